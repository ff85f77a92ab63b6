//! Checks that an undo has reached the end of the history that the restore left. The archive cannot show that it lacks that end.
//!
//! A restore in place notes the LSN in a comment of its history file, which PostgreSQL copies into those of all later timelines. Releases up to
//! 0.2.0 noted only the time of a last commit.

use anyhow::{Context as _, bail};
use howdah_core::timestamps::iso_utc;
use howdah_core::types::history::{HistoryEntry, parse_history};
use howdah_core::types::{Lsn, Timeline, WallTime};
use howdah_postgres::control::{self, ControlData};
use howdah_postgres::directory::exchange::Replacement;
use howdah_postgres::sql::Target;
use howdah_postgres::wal::history::history_file;
use howdah_postgres::{Settings, comparison, directory, wal};
use howdah_support::threads::spawn_blocking_with;
use howdah_view::backups::timelines::Incarnation;

use super::end_of_archive;
use super::history_file::edit_history;

/// The comment before a restore's entry. A timeline and an LSN follow.
const NOTE: &str = "# The next entry is a restore, which left timeline ";
/// The size of the header on a segment's first page.
const SEGMENT_HEADER_BYTES: u64 = 40;
const REMEDY: &str = "The leader of that time has kept its data as data.before-restore. To do without the last commits, use --to-time";

/// The restore that is to be undone.
#[derive(Debug)]
pub(crate) struct Undo {
    entry: HistoryEntry,
    abandoned_at: Option<WallTime>,
    /// The cluster's present timeline.
    timeline: Timeline,
}

/// Notes in the restored data where the stopped server's WAL ends.
///
/// # Errors
/// Fails if the control file cannot be read, or the history file cannot be written.
pub async fn note_end(settings: &Settings) -> anyhow::Result<()> {
    let control = control::read(settings).await?;
    let timeline = control.timeline;
    let reading = spawn_blocking_with(settings, move |it| Ok(end_of_commits(it, &control)));
    let end = reading.await?;
    let wal = wal::directory_of(&Replacement::Restore.staging_path(&settings.data_dir));
    let noting = spawn_blocking_with(&wal, move |it| {
        edit_history(it, |text| Some(with_end(text, timeline, end)))
    });
    noting
        .await
        .context("note the end of the previous data in the history file")
}

/// The name of the segment in which a stopped server's WAL ends. After a crash, that may be far beyond its last checkpoint.
///
/// # Errors
/// Fails if the control file cannot be read.
pub async fn last_segment(settings: &Settings) -> anyhow::Result<String> {
    let control = control::read(settings).await?;
    let reading = spawn_blocking_with(settings, move |it| {
        let found = directory::major_version(&it.data_dir)
            .and_then(|version| comparison::end_of_wal(it, version, &control));
        let name = found.map(|(wal, end)| wal.name(Lsn(end.last.end.0 - 1)));
        Ok(name.unwrap_or(control.redo_wal_file))
    });
    Ok(reading.await?)
}

/// The LSN that a recovery must reach to have every commit of a stopped server.
fn end_of_commits(settings: &Settings, control: &ControlData) -> Lsn {
    let found = directory::major_version(&settings.data_dir)
        .and_then(|version| comparison::end_of_wal(settings, version, control));
    match found.map(|(_, end)| end.last) {
        // The server has crashed while it was being stopped.
        Some(last) if last.start > control.checkpoint => last.end,
        // A server that archives writes its shutdown checkpoint into a new segment, which has no commit.
        _ => match control.checkpoint.0 % u64::from(control.wal_segment_size) {
            offset @ ..=SEGMENT_HEADER_BYTES => Lsn(control.checkpoint.0 - offset),
            _ => control.checkpoint,
        },
    }
}

fn with_end(history: &str, timeline: Timeline, end: Lsn) -> String {
    let (earlier, last) = history.split_at(history.trim_end().rfind('\n').map_or(0, |at| at + 1));
    format!("{earlier}{NOTE}{timeline} at {end}\n{last}")
}

fn noted_end(history: &str, entry: &HistoryEntry) -> Option<(Timeline, Lsn)> {
    let is_entry = |line: &str| parse_history(line).is_ok_and(|it| it.first() == Some(entry));
    let (note, _) = history
        .lines()
        .zip(history.lines().skip(1))
        .find(|(_, line)| is_entry(line))?;
    let (timeline, end) = note.strip_prefix(NOTE)?.split_once(" at ")?;
    Some((Timeline(timeline.parse().ok()?), end.parse().ok()?))
}

impl Undo {
    /// The restore that has begun this incarnation.
    pub(crate) fn of(incarnation: &Incarnation) -> Option<Undo> {
        Some(Undo {
            entry: incarnation.restore()?.0.clone(),
            abandoned_at: incarnation.abandoned_at(),
            timeline: incarnation.timeline,
        })
    }

    /// Fails unless the running `scratch` server has replayed all that the restore has left. `own` is the member's server.
    pub(crate) async fn check(&self, own: &Settings, scratch: &Settings) -> anyhow::Result<()> {
        const LAST_COMMIT_QUERY: &str = "SELECT ceil(extract(epoch FROM pg_catalog.pg_last_xact_replay_timestamp()) * 1000)::bigint";

        let session = Target::local(scratch).connect().await?;
        let file = history_file(own, session.version().await?, self.timeline);
        let history = wal::if_present(tokio::fs::read_to_string(file).await)?.unwrap_or_default();
        let (reached, _) = end_of_archive::end(scratch).await?;
        let lacked = match (noted_end(&history, &self.entry), self.abandoned_at) {
            (Some((timeline, end)), _) => (reached.timeline != timeline
                || reached.switch_point < end)
                .then(|| format!("{end} on timeline {timeline}")),
            (None, Some(at)) => {
                let last: Option<i64> = session
                    .query_one(LAST_COMMIT_QUERY, &[])
                    .await?
                    .try_get(0)?;
                (last < Some(at.0)).then(|| iso_utc(at))
            }
            (None, None) => None,
        };
        match lacked {
            Some(end) => bail!(
                "the cluster had written up to {end} before the restore, but the archive ends at {} on timeline {}. {REMEDY}",
                reached.switch_point,
                reached.timeline
            ),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_belongs_to_its_own_restore_and_changes_no_entry() {
        let first = with_end(
            "1\t0/3000100\treached consistency\n",
            Timeline(3),
            Lsn(9 << 24),
        );
        let history = format!("{first}\n4\t0/5000000\tbefore 2027-01-01\n");
        let entries = parse_history(&history).unwrap();
        assert_eq!(noted_end(&history, &entries[1]), None);
        let history = with_end(&history, Timeline(5), Lsn(7));
        assert_eq!(parse_history(&history).unwrap(), entries);
        assert_eq!(
            noted_end(&history, &entries[0]),
            Some((Timeline(3), Lsn(9 << 24)))
        );
        assert_eq!(
            noted_end(&history, &entries[1]),
            Some((Timeline(5), Lsn(7)))
        );
    }
}
