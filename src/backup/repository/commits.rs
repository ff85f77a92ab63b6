//! Reads commits from the archive. Segments are fetched one by one, so any period takes the space of two.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use howdah_core::types::{Lsn, PgVersion};
use howdah_postgres::wal::archive;
use howdah_postgres::wal::commits::{Commit, Reader};
use howdah_postgres::wal::content::LocalWal;
use howdah_postgres::{Settings, directory};
use tokio::task::spawn_blocking;

use crate::options::{Address, WorkDirectory};

/// How long the archive may take to supply one segment.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);

/// The archived WAL of one history.
pub(crate) struct ArchivedWal {
    settings: Settings,
    restore_command: String,
    wal: LocalWal,
    version: PgVersion,
    reader: Reader,
    fetched: BTreeSet<Lsn>,
    _directory: tempfile::TempDir,
}

impl ArchivedWal {
    /// `data` is a data directory of the cluster, by which pgBackRest chooses the major version. `work` is the member's own work directory.
    pub(crate) fn open(
        address: &Address,
        data: &Settings,
        work: &WorkDirectory,
        wal: impl FnOnce(PathBuf) -> LocalWal,
    ) -> anyhow::Result<ArchivedWal> {
        let version = directory::major_version(&data.data_dir)
            .context("the data directory has no version")?;
        let directory = tempfile::Builder::new()
            .prefix("wal-")
            .tempdir_in(work.dir())?;
        Ok(ArchivedWal {
            settings: data.clone(),
            // An asynchronous fetch would share its spool with the member's own server.
            restore_command: format!(
                "export PGBACKREST_ARCHIVE_ASYNC=n; {}",
                address.restore_command_at(&data.data_dir)
            ),
            wal: wal(directory.path().to_owned()),
            version,
            reader: Reader::new(version),
            fetched: BTreeSet::new(),
            _directory: directory,
        })
    }

    pub(crate) fn wal(&self) -> &LocalWal {
        &self.wal
    }

    /// The commits that begin in the segment at `segment`.
    pub(crate) async fn commits(&mut self, segment: Lsn) -> anyhow::Result<Vec<Commit>> {
        let needed = [segment, Lsn(segment.0 + self.wal.segment_bytes())];
        while let Some(at) = self.fetched.iter().copied().find(|at| !needed.contains(at)) {
            self.fetched.remove(&at);
            tokio::fs::remove_file(self.wal.directory().join(self.wal.name(at))).await?;
        }
        for at in needed {
            let name = self.wal.name(at);
            let (path, late) = (
                self.wal.directory().join(&name),
                tokio::time::sleep(FETCH_TIMEOUT),
            );
            if !self.fetched.contains(&at)
                && archive::fetch(&self.settings, &self.restore_command, &name, &path, late).await?
            {
                self.fetched.insert(at);
            }
        }
        let (wal, mut reader) = (
            self.wal.clone(),
            std::mem::replace(&mut self.reader, Reader::new(self.version)),
        );
        let (commits, reader) =
            spawn_blocking(move || (reader.segment(&wal, segment), reader)).await?;
        self.reader = reader;
        commits.with_context(|| format!("the archive does not supply {}", self.wal.name(segment)))
    }

    /// The last commit that begins within `range`.
    pub(crate) async fn last_commit(
        &mut self,
        range: Range<Lsn>,
    ) -> anyhow::Result<Option<Commit>> {
        let mut end = range.end;
        while end > range.start {
            end = self.wal.segment_before(end);
            if let Some(last) = self
                .commits(end)
                .await?
                .into_iter()
                .rfind(|it| range.contains(&it.start))
            {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }
}
