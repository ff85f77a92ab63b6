//! The commits that a rewind would discard, and the two ways to keep them: the whole data directory, or else a copy of its diverged WAL.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use howdah_core::timestamps::{self, PgTimestamp};
use howdah_core::types::{Lsn, PgVersion};

use crate::comparison::{connect_to_leader, end_of_wal};
use crate::directory::{self, Removal, disk, own_files, with_suffix};
use crate::files::conninfo::Upstream;
use crate::wal::commits;
use crate::wal::content::{Lineage, LocalWal};
use crate::{Settings, control};

/// What a stopped server's WAL has after the point where the leader's history leaves it.
#[derive(Debug, Clone)]
pub struct Discarded {
    wal: LocalWal,
    /// From the fork to the end of the WAL. It is empty if the end cannot be read.
    range: Range<Lsn>,
    commits: usize,
    /// The times of the earliest and the latest commit.
    period: Option<(PgTimestamp, PgTimestamp)>,
    /// All of that WAL could be read. Checkpoints may have removed its beginning.
    is_complete: bool,
}

impl Discarded {
    /// Asks the leader for its history, and reads the local WAL from the fork on.
    ///
    /// # Errors
    /// The control file cannot be read, or the leader cannot be asked.
    pub async fn find(
        settings: &Settings,
        version: PgVersion,
        leader: &Upstream,
    ) -> anyhow::Result<Discarded> {
        let control = control::read(settings).await?;
        let asking = async {
            let session = connect_to_leader(settings, version, leader, &control).await?;
            let identity = session.identify_system().await?;
            let history = session.timeline_history(identity.timeline).await?;
            anyhow::Ok((Lineage::new(&history, identity.timeline), identity.position))
        };
        let (leaders, position) = asking.await.context("ask the leader for its history")?;
        let settings = settings.clone();
        let reading = move || {
            let (wal, end) = end_of_wal(&settings, version, &control).unzip();
            let wal = wal.unwrap_or_else(|| {
                LocalWal::of(&settings, version, &control, control.latest_timeline())
            });
            let fork = wal
                .lineage()
                .divergence_point(&leaders)
                .at
                .unwrap_or(position);
            Discarded::read(wal, version, fork, end.map(|it| it.last.next))
        };
        Ok(tokio::task::spawn_blocking(reading).await?)
    }

    fn read(wal: LocalWal, version: PgVersion, fork: Lsn, end: Option<Lsn>) -> Discarded {
        let range = fork..end.unwrap_or(fork);
        let (mut commits, mut period, mut is_complete) = (0, None, end.is_some());
        for found in commits::by_segment(&wal, version, range.clone()) {
            is_complete &= found.is_some();
            for at in found.into_iter().flatten().map(|it| it.at) {
                let (first, last) = period.unwrap_or((at, at));
                period = Some((at.min(first), at.max(last)));
                commits += 1;
            }
        }
        Discarded {
            wal,
            range,
            commits,
            period,
            is_complete,
        }
    }

    /// WAL that cannot be read counts as a commit.
    #[must_use]
    pub fn may_have_commits(&self) -> bool {
        self.commits > 0 || !self.is_complete
    }

    /// The timeline and the fork, as in `1-3000158`. They give each loss a name of its own, which a second attempt arrives at too.
    fn label(&self) -> String {
        format!("{}-{:X}", self.wal.lineage().timeline(), self.range.start.0)
    }

    /// Renames the data directory, if it has at most `limit` bytes and a clone fits beside it. Returns its new name.
    ///
    /// # Errors
    /// The reason why the directory stays where it is.
    pub fn set_data_aside(&self, data_dir: &Path, limit: u64) -> Result<PathBuf, String> {
        directory::set_aside_with_lost_commits(data_dir, limit, &self.label())
    }

    /// Copies the segments from the fork on into a directory in `pg_wal`, which outlasts rewinds and clones as one of the member's [`own_files`].
    /// That place is on a volume even if the data directory is a mount point. pg_rewind overwrites segments in place, so links would not do.
    ///
    /// # Errors
    /// There is no such segment, or the copy fails. Nothing is left of it then.
    pub fn copy_wal(&self) -> anyhow::Result<PathBuf> {
        let directory = self.wal.directory();
        let place = directory.join(format!("{}{}", own_files::LOST_WAL_PREFIX, self.label()));
        if place.exists() {
            return Ok(place);
        }
        let mut segments = disk::entries(directory)?;
        segments.retain(|path| {
            let start = self.wal.locate(&directory::name_of(path)).map(|it| it.1);
            start.is_some_and(|it| (self.wal.floor(self.range.start)..self.range.end).contains(&it))
        });
        if segments.is_empty() {
            bail!(
                "{} has no segment from {} on that can be read",
                directory.display(),
                self.range.start
            );
        }
        let draft = with_suffix(&place, own_files::DRAFT);
        directory::remove(&draft, Removal::CopyOfOwnFile)?;
        disk::create_private(&draft)?;
        let copy =
            |path: &PathBuf| disk::copy(path, &draft.join(path.file_name().unwrap_or_default()));
        if let Err(error) = segments
            .iter()
            .try_for_each(copy)
            .and_then(|()| disk::sync(&draft))
        {
            directory::remove(&draft, Removal::CopyOfOwnFile)?;
            return Err(error.into());
        }
        disk::rename(&draft, &place)?;
        disk::sync(directory)?;
        Ok(place)
    }
}

/// For example, `2 commits after 0/3000158 on timeline 1, from 2026-03-01 12:00:00+00:00 to 2026-03-01 12:00:02+00:00`.
impl fmt::Display for Discarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (fork, timeline) = (self.range.start, self.wal.lineage().timeline());
        let plural = if self.commits == 1 { "" } else { "s" };
        write!(
            f,
            "{} commit{plural} after {fork} on timeline {timeline}",
            self.commits
        )?;
        if let Some((first, last)) = self.period {
            let [first, last] = [first, last].map(timestamps::of_postgres);
            write!(f, ", from {first} to {last}")?;
        }
        if !self.is_complete {
            write!(
                f,
                ", and perhaps others in WAL that is gone or cannot be read"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::types::Timeline;

    use super::*;

    #[test]
    fn wal_that_cannot_be_read_may_have_commits() {
        let empty = tempfile::tempdir().unwrap();
        let wal = LocalWal::fetched(
            empty.path().to_owned(),
            1 << 20,
            Lineage::new(&[], Timeline(1)),
        );
        let may_have = |end| {
            Discarded::read(wal.clone(), PgVersion(150_000), Lsn(0x10_0100), end).may_have_commits()
        };
        assert!(may_have(None) && may_have(Some(Lsn(0x10_0200))));
        assert!(!may_have(Some(Lsn(0x10_0100))));
    }
}
