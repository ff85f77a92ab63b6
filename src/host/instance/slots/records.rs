//! Keeps a [list of slot names](Record) in memory and on the disk.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use howdah_postgres::wal::slots::records::Record;

use crate::host::blocking_worker::BlockingWorker;

/// A list of the running server's data directory.
pub(super) struct KeptRecord {
    record: Record,
    /// The names, or `None` if there is no list.
    pub(super) names: Option<BTreeSet<String>>,
    /// What the disk has.
    saved: Option<BTreeSet<String>>,
}

/// The way to the data directory in one turn.
pub(super) struct Disk<'a> {
    pub(super) worker: &'a BlockingWorker,
    pub(super) data_dir: &'a Path,
    pub(super) limit: Duration,
}

impl KeptRecord {
    /// Reads the list into `kept`, unless it is there. Returns the problem for the log if that fails.
    pub(super) async fn load(
        kept: &mut Option<KeptRecord>,
        record: Record,
        disk: &Disk<'_>,
    ) -> Option<String> {
        if kept.is_some() {
            return None;
        }
        let data_dir = disk.data_dir.to_owned();
        let read = disk.worker.run(disk.limit, move || record.read(&data_dir));
        let error = match read.await {
            Ok(Ok(names)) => {
                let saved = names.clone();
                *kept = Some(KeptRecord {
                    record,
                    names,
                    saved,
                });
                return None;
            }
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Some(format!(
            "the notes in pg_replslot are unreadable, so no logical slot is created and no consumer's slot is dropped: {error}"
        ))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.names.iter().any(|names| names.contains(name))
    }

    /// Writes the list if it has changed. Returns the problem for the log if that fails.
    pub(super) async fn save(&mut self, disk: &Disk<'_>) -> Option<String> {
        if self.names == self.saved {
            return None;
        }
        let (record, data_dir, names) = (self.record, disk.data_dir.to_owned(), self.names.clone());
        let writing = move || record.write(&data_dir, names.as_ref());
        let error = match disk.worker.run(disk.limit, writing).await {
            Ok(Ok(())) => {
                self.saved.clone_from(&self.names);
                return None;
            }
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Some(format!(
            "the notes in pg_replslot cannot be updated; retrying in the next cycle: {error}"
        ))
    }
}
