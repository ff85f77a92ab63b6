//! Notices that WAL which a standby has replayed was overwritten with other WAL.
//!
//! A WAL receiver begins at the start of a segment and writes over what is there. If its upstream has another history under the same timeline
//! number, the standby applies that history on top of its own, or stops at "incorrect prev-link". Either way its files no longer show it.
//! Histories are compared before a standby is pointed anywhere, but PostgreSQL also reconnects by itself.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::time::SystemTime;

use super::content::LocalWal;
use crate::types::Lsn;

/// A checksum of the last WAL that a standby has replayed.
#[derive(Debug, Clone)]
pub struct Replayed {
    wal: LocalWal,
    stretch: Range<Lsn>,
    digest: u32,
    /// The file and its time of modification when it last matched.
    file: Option<(PathBuf, SystemTime)>,
}

fn file(wal: &LocalWal, at: Lsn) -> Option<(PathBuf, SystemTime)> {
    let (path, _) = wal.file(at)?;
    let modified = fs::metadata(&path).ok()?.modified().ok()?;
    Some((path, modified))
}

impl Replayed {
    /// Remembers the WAL before `end`. A standby that `may_reconnect` remembers all of the last segment, because an upstream with less WAL
    /// overwrites only the beginning.
    #[must_use]
    pub fn up_to(wal: LocalWal, end: Lsn, may_reconnect: bool) -> Option<Replayed> {
        // A receiver that begins at the next segment overwrites nothing.
        if end.0.is_multiple_of(wal.segment_bytes()) {
            return None;
        }
        // The next timeline's file holds this WAL too, but only once the receiver has filled it that far.
        let wal = wal.up_to(end);
        let stretch = match may_reconnect {
            true => wal.segment_before(end)..end,
            false => wal.window(end),
        };
        Some(Replayed {
            file: file(&wal, stretch.start),
            digest: wal.checksum(&stretch)?,
            wal,
            stretch,
        })
    }

    /// Whether this holds all that [`Replayed::up_to`] would remember.
    #[must_use]
    pub fn covers(&self, end: Lsn, may_reconnect: bool) -> bool {
        // A server that has just started is still replaying what was remembered for it.
        let is_whole = self.stretch.start == self.wal.segment_before(end);
        self.stretch.end > end || (self.stretch.end == end && (is_whole || !may_reconnect))
    }

    /// Whether the file holds other WAL than it did. A file that is gone has been recycled.
    pub fn is_overwritten(&mut self) -> bool {
        let now = file(&self.wal, self.stretch.start);
        // A new file under another name belongs to another timeline, and may not have been received up to here yet.
        let is_same_file = now.as_ref().map(|it| &it.0) == self.file.as_ref().map(|it| &it.0);
        if !is_same_file || now == self.file {
            return false;
        }
        let digest = self.wal.checksum(&self.stretch);
        let is_overwritten = digest.is_some_and(|it| it != self.digest);
        if !is_overwritten {
            self.file = now;
        }
        is_overwritten
    }
}

#[cfg(test)]
mod tests {
    use super::super::content::Lineage;
    use super::*;
    use crate::types::Timeline;
    use crate::types::history::HistoryEntry;

    #[test]
    fn a_segment_of_the_next_timeline_that_is_being_filled_overwrites_nothing() {
        const SEGMENT_BYTES: u32 = 1 << 20;
        let (dir, fork) = (tempfile::tempdir().unwrap(), Lsn(500_000));
        let left = HistoryEntry {
            timeline: Timeline(1),
            switch_point: fork,
            reason: String::new(),
        };
        let lineage = Lineage::new(&[left], Timeline(2));
        let wal = LocalWal::fetched(dir.path().to_owned(), SEGMENT_BYTES, lineage);
        let write = |timeline: u32, byte: u8, second: u64| {
            let path = dir.path().join(format!("{timeline:08X}{:016X}", 0));
            fs::write(&path, vec![byte; SEGMENT_BYTES as usize]).unwrap();
            let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(second);
            fs::File::open(path).unwrap().set_modified(time).unwrap();
        };
        write(1, 7, 1);
        write(2, 0, 1);
        let mut replayed = Replayed::up_to(wal, fork, true).unwrap();
        write(2, 7, 2);
        assert!(!replayed.is_overwritten());
        write(1, 8, 3);
        assert!(replayed.is_overwritten());
    }
}
