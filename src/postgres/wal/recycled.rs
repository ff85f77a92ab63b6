//! Takes the deletion of recycled WAL files out of a promotion.
//!
//! A busy standby has up to `max_wal_size` of files that wait for later WAL. A promotion reuses ten of them, and deletes the others one by one, each
//! with a flush, before it accepts writes (`RemoveNonParentXlogFiles`). Removing the name of an open file is quick, because its blocks are freed
//! only when it is closed.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use howdah_core::types::{PgVersion, Timeline};

use super::content::LocalWal;
use super::names;
use crate::{Settings, control};

/// How many files PostgreSQL reuses for the new timeline.
pub(crate) const REUSED: usize = 10;
/// Each file takes a descriptor, of which a process may have only 1,024.
const MAX_FILES: usize = 256;
/// The pause before each file is freed, which leaves the disk to the first commits.
const CLOSE_INTERVAL: Duration = Duration::from_millis(250);

/// Deletes in the background the files of `timeline` that the running promotion would delete. After a failure, PostgreSQL deletes the rest.
pub fn discard_surplus(settings: &Settings, version: PgVersion, timeline: Timeline) {
    let settings = settings.clone();
    let discard = move || {
        let control = control::read_file(&settings.data_dir).ok()?;
        for file in unlink_surplus(&LocalWal::of(&settings, version, &control, timeline)).ok()? {
            std::thread::sleep(CLOSE_INTERVAL);
            drop(file);
        }
        Some(())
    };
    if let Err(error) = std::thread::Builder::new().spawn(discard) {
        tracing::debug!("recycled WAL files are left to the promotion: {error}");
    }
}

fn unlink_surplus(wal: &LocalWal) -> io::Result<Vec<File>> {
    let mut unused = Vec::new();
    for name in names(wal.directory())?.iter().rev() {
        let Some((_, start)) = wal.locate(name) else {
            continue;
        };
        let (path, mut address) = (wal.directory().join(name), [0; 8]);
        let file = File::open(&path)?;
        // The first page has its own position here, and that of earlier WAL in a recycled file.
        file.read_exact_at(&mut address, 8)?;
        if u64::from_ne_bytes(address) >= start.0 || unused.len() == MAX_FILES + REUSED {
            break;
        }
        unused.push((path, file));
    }
    unused.truncate(unused.len().saturating_sub(REUSED));
    let unlink = |(path, file)| fs::remove_file(path).map(|()| file);
    unused.into_iter().map(unlink).collect()
}

#[cfg(test)]
mod tests {
    use howdah_core::types::Lsn;

    use super::*;
    use crate::wal::content::Lineage;

    #[test]
    fn only_unused_files_far_beyond_all_wal_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let wal = LocalWal::fetched(dir.path().into(), 1 << 24, Lineage::new(&[], Timeline(1)));
        let name = |number: u64| wal.name(Lsn(number << 24));
        // Segment 20 was copied in by hand, beyond a stretch that is to come from the archive.
        for number in 2..=35 {
            let written_as: u64 = if matches!(number, 2 | 20) { number } else { 1 };
            let header = [[0; 8], (written_as << 24).to_ne_bytes()].concat();
            fs::write(dir.path().join(name(number)), header).unwrap();
        }
        let of_next_timeline = "000000020000000000000040".to_owned();
        fs::write(dir.path().join(&of_next_timeline), [0; 16]).unwrap();
        assert_eq!(unlink_surplus(&wal).unwrap().len(), 5);
        let kept: Vec<_> = (2..=30).map(name).chain([of_next_timeline]).collect();
        assert_eq!(names(dir.path()).unwrap(), kept);
    }
}
