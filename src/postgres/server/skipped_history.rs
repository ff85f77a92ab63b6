//! The history files of timeline numbers that a promotion skips, because the store or the archive says that they are taken.
//!
//! PostgreSQL gives a promotion the first number for which it finds no history file, so each number to skip gets a *placeholder*: a history file
//! without entries. No timeline descends from it, so a running standby that finds one only logs that.
//!
//! Every skipped number must keep a file. A standby asks its upstream for each number up to the new one (`WalRcvFetchTimeLineHistoryFiles` in
//! PostgreSQL's `walreceiver.c`), and a restore looks for the latest timeline only up to the first number that the archive lacks.

use std::fs;
use std::io;
use std::time::Duration;

use howdah_core::types::{PgVersion, Timeline};

use crate::Settings;
use crate::directory::disk;
use crate::files::newer_history::{self, PLACEHOLDER};
use crate::files::write::FileError;
use crate::process::binaries::ToolError;
use crate::wal::archive;
use crate::wal::history::{history_file, newest_timeline, read_history};
use crate::wal::spool::Spool;

/// How long the archiver may take for a placeholder. It looks for work once a minute.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(150);

fn is_placeholder(settings: &Settings, version: PgVersion, number: Timeline) -> bool {
    let text = fs::read_to_string(history_file(settings, version, number));
    text.is_ok_and(|text| text == PLACEHOLDER)
}

/// Lets a promotion see which history files above the limit the archive has, but not what is in them. [`limit_histories`](crate::files::write::limit_histories) ends that.
pub fn mask_histories(settings: &Settings) -> Result<(), FileError> {
    let limit = settings.data_dir.join(newer_history::LIMIT_FILE);
    let mask = settings.data_dir.join(newer_history::MASK_FILE);
    match disk::rename(&limit, &mask) {
        Err(error) if error.source.kind() == io::ErrorKind::NotFound => Ok(()),
        renamed => renamed,
    }
}

/// Makes the promotion of a standby on timeline `current` take the number `reserved`, or a higher one if the archive has that.
pub fn skip_to(
    settings: &Settings,
    version: PgVersion,
    current: Timeline,
    reserved: Timeline,
) -> io::Result<()> {
    let wal = archive::wal_dir(settings, version);
    let paths =
        (current.0 + 1..reserved.0).map(|number| history_file(settings, version, Timeline(number)));
    for path in paths.filter(|path| !path.exists()) {
        let new = wal.join("howdah.history.new");
        howdah_support::durable::replace(&path, &new, 0o666, PLACEHOLDER.as_bytes())?;
    }
    Ok(())
}

/// Removes the placeholders of a promotion that did not happen. A standby would take the last of them for its target, and refuse to start.
pub fn remove_unused(settings: &Settings, version: PgVersion) -> io::Result<()> {
    while let Some(number) =
        newest_timeline(settings, version).filter(|it| is_placeholder(settings, version, *it))
    {
        fs::remove_file(history_file(settings, version, number))?;
    }
    Ok(())
}

/// The numbers between the newest local timeline and its parent.
fn skipped(settings: &Settings, version: PgVersion) -> impl Iterator<Item = Timeline> + use<> {
    let newest = newest_timeline(settings, version).unwrap_or(Timeline(1));
    let history = read_history(&history_file(settings, version, newest));
    let parent = history.and_then(|entries| Some(entries.last()?.timeline));
    (parent.unwrap_or(newest).0 + 1..newest.0).map(Timeline)
}

/// Passes a primary's placeholders to its archiver, once the archive has taken the history file of its own timeline. If the archive then refuses a
/// placeholder, it has the real file. The placeholder is withdrawn, because it would hold up all WAL.
pub fn archive_placeholders(settings: &Settings, version: PgVersion) -> io::Result<()> {
    let spool = Spool::at(&archive::wal_dir(settings, version));
    let name = Timeline::history_name;
    let is_archive_behind =
        newest_timeline(settings, version).is_some_and(|it| spool.waits_since(&name(it)).is_some());
    for number in skipped(settings, version).filter(|it| !spool.is_archived(&name(*it))) {
        match spool.waits_since(&name(number)) {
            Some(since) if since.elapsed().is_ok_and(|it| it > ARCHIVE_TIMEOUT) => {
                spool.release(&name(number))?
            }
            None if !is_archive_behind && is_placeholder(settings, version, number) => {
                spool.enqueue(&name(number))?
            }
            Some(_) | None => {}
        }
    }
    Ok(())
}

/// Copies the history files of skipped timelines from the archive into the WAL directory of a new primary. Returns how many were copied.
///
/// # Errors
/// `restore_command` could not be run.
pub async fn supply(
    settings: &Settings,
    version: PgVersion,
    restore_command: &str,
) -> Result<usize, ToolError> {
    let mut brought = 0;
    for timeline in skipped(settings, version) {
        let path = history_file(settings, version, timeline);
        // A placeholder has to go to the archive only if that lacks the real file.
        let real = path.with_extension("fetched");
        let name = timeline.history_name();
        let never = std::future::pending::<()>();
        let is_known = path.exists() && !is_placeholder(settings, version, timeline);
        if !is_known && archive::fetch(settings, restore_command, &name, &real, never).await? {
            match Spool::at(&archive::wal_dir(settings, version)).adopt(&real, &name) {
                Ok(()) => brought += 1,
                Err(error) => tracing::debug!("{error}"),
            }
        }
    }
    Ok(brought)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::write::tests::settings_in;

    #[test]
    fn placeholders_stay_and_are_archived_only_below_a_real_timeline() {
        let dir = tempfile::tempdir().unwrap();
        let (settings, version) = (settings_in(dir.path()), PgVersion(150_000));
        let wal = archive::wal_dir(&settings, version);
        fs::create_dir_all(wal.join("archive_status")).unwrap();
        skip_to(&settings, version, Timeline(1), Timeline(2)).unwrap();
        assert_eq!(newest_timeline(&settings, version), None);
        skip_to(&settings, version, Timeline(1), Timeline(4)).unwrap();
        assert_eq!(newest_timeline(&settings, version), Some(Timeline(3)));
        remove_unused(&settings, version).unwrap();
        assert_eq!(newest_timeline(&settings, version), None);

        skip_to(&settings, version, Timeline(1), Timeline(3)).unwrap();
        fs::write(wal.join("00000003.history"), "1\t0/2000000\tx\n").unwrap();
        remove_unused(&settings, version).unwrap();
        let status = |name: &str| wal.join("archive_status").join(name);
        fs::write(status("00000003.history.ready"), "").unwrap();
        archive_placeholders(&settings, version).unwrap();
        assert!(!status("00000002.history.ready").exists());
        fs::remove_file(status("00000003.history.ready")).unwrap();
        archive_placeholders(&settings, version).unwrap();
        let ready = fs::File::open(status("00000002.history.ready")).unwrap();
        ready.set_modified(std::time::UNIX_EPOCH).unwrap();
        archive_placeholders(&settings, version).unwrap();
        assert!(status("00000002.history.done").exists());
    }

    #[tokio::test]
    async fn histories_between_the_parent_and_the_newest_timeline_are_brought() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings_in(dir.path());
        let version = PgVersion(150_000);
        let wal = archive::wal_dir(&settings, version);
        fs::create_dir_all(wal.join("archive_status")).unwrap();
        let command = "test %f != 00000005.history && echo 1 > %p";
        assert_eq!(supply(&settings, version, command).await.unwrap(), 0);
        fs::write(wal.join("00000003.history"), "2\t0/2000000\tx\n").unwrap();
        assert_eq!(supply(&settings, version, command).await.unwrap(), 0);
        fs::write(wal.join("00000007.history"), "3\t0/3000000\tx\n").unwrap();
        assert_eq!(supply(&settings, version, command).await.unwrap(), 2);
        assert!(wal.join("00000004.history").exists() && !wal.join("00000005.history").exists());
        assert!(wal.join("archive_status/00000006.history.done").exists());
    }
}
