//! Reads the header of one WAL record directly from its file.
//!
//! pg_waldump gives the same information, but needs a process for each record. It also takes the segment size from whichever file the directory lists
//! first, and fails if PostgreSQL has preallocated that file and not yet written to it.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use howdah_core::types::{Lsn, PgVersion};

use super::{ControlData, wal_file};

/// The size of a page, unless PostgreSQL was compiled with another one.
const PAGE_BYTES: u64 = 8192;
/// The size of a record header from 9.5 on. It holds the length, the transaction ID, the previous record's position, two bytes for the type, and a
/// checksum.
const HEADER_BYTES: usize = 24;

/// The record types that matter for finding the end of a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    ShutdownCheckpoint,
    /// A segment switch. The rest of the segment is empty.
    Switch,
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) kind: Kind,
    pub(super) previous: Lsn,
}

/// Reads the header of the record at this position on the control file's timeline. Returns `None` if it cannot be read directly, so that the caller
/// must use pg_waldump.
pub(super) fn head(
    data_dir: &Path,
    control: &ControlData,
    at: Lsn,
    version: PgVersion,
) -> Option<RecordHeader> {
    let on_page = at.0 % PAGE_BYTES;
    if !version.at_least(10) || on_page + HEADER_BYTES as u64 > PAGE_BYTES {
        return None;
    }
    let name = wal_file(control.timeline, at, control.wal_segment_size);
    let file = File::open(data_dir.join("pg_wal").join(name)).ok()?;
    let mut bytes = [0; HEADER_BYTES];
    let offset = at.0 % u64::from(control.wal_segment_size.max(1));
    file.read_exact_at(&mut bytes, offset).ok()?;
    decode(&bytes, at)
}

fn decode(bytes: &[u8; HEADER_BYTES], at: Lsn) -> Option<RecordHeader> {
    let length = u64::from(u32::from_ne_bytes(bytes[..4].try_into().ok()?));
    let previous = Lsn(u64::from_ne_bytes(bytes[8..16].try_into().ok()?));
    // This is not a record. The file may be another server's, or have another page size.
    if length < HEADER_BYTES as u64 || previous >= at {
        return None;
    }
    // The low four bits of the info byte are flags that any record may have.
    let kind = match (bytes[17], bytes[16] & 0xF0) {
        (0, 0x00) => Kind::ShutdownCheckpoint,
        (0, 0x40) => Kind::Switch,
        _ => Kind::Other,
    };
    Some(RecordHeader { kind, previous })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(length: u32, previous: u64, info: u8, manager: u8) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&length.to_ne_bytes());
        bytes[8..16].copy_from_slice(&previous.to_ne_bytes());
        (bytes[16], bytes[17]) = (info, manager);
        bytes
    }

    #[test]
    fn a_head_tells_what_the_record_is() {
        let at = Lsn(0x150_0718);
        let found = decode(&record(114, 0x150_06A0, 0, 0), at).unwrap();
        assert_eq!(found.kind, Kind::ShutdownCheckpoint);
        assert_eq!(found.previous, Lsn(0x150_06A0));

        let kind = |info, manager| decode(&record(30, 1, info, manager), at).unwrap().kind;
        assert_eq!(kind(0x40, 0), Kind::Switch);
        assert_eq!(
            kind(0x10, 0),
            Kind::Other,
            "a checkpoint of a running server"
        );
        assert_eq!(kind(0x00, 1), Kind::Other, "a commit");
        assert_eq!(decode(&[0; HEADER_BYTES], at), None);
    }
}
