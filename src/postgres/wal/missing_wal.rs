//! Detects a standby that needs WAL which its upstream has already removed.
//!
//! A standby that was away for longer than its upstream keeps WAL requests the missing segment again and again, and reports that only in its own log.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;

use howdah_core::types::{Lsn, PgVersion, Timeline};

use crate::Settings;
use crate::control::{self, wal_file};
use crate::files::conninfo::Upstream;
use crate::sql::{SqlError, Target};
use crate::wal::older_wal::segment_number;

/// The size of a WAL page. A page begins with magic, flags, timeline and its own position (`XLogPageHeaderData` in PostgreSQL's `xlog_internal.h`).
const PAGE_BYTES: u64 = 8192;

/// WAL that a standby needs and its upstream has removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingWal {
    /// The standby's position when the gap was found. Once the standby has advanced, nothing is missing.
    pub at: Lsn,
    /// The segment that the standby needs next.
    pub segment: String,
}

/// The segment that the local standby needs next, if `upstream` lacks it but has later ones.
///
/// # Errors
/// Fails if either server cannot be queried.
pub async fn look(
    settings: &Settings,
    version: PgVersion,
    upstream: &Upstream,
) -> Result<Option<MissingWal>, SqlError> {
    // Before PostgreSQL 10, the directory and the functions have other names.
    if !version.at_least(10) {
        return Ok(None);
    }
    let Ok(here) = control::read(settings).await else {
        return Ok(None);
    };
    let position = "SELECT GREATEST(pg_catalog.pg_last_wal_replay_lsn(), pg_catalog.pg_last_wal_receive_lsn())";
    let session = Target::local(settings).connect().await?;
    let rows = session.simple(position).await?;
    let at = rows
        .first()
        .and_then(|row| row.first()?.as_deref()?.parse().ok());
    let Some(at) = at else {
        return Ok(None);
    };
    let settings = &*settings.towards(upstream);
    let credentials = settings.rewind_credentials(version);
    let there = Target::remote(upstream, &settings.database, credentials)
        .of_system(Some(here.system_id.clone()));
    let list = "SELECT pg_catalog.pg_ls_dir('pg_wal', false, false)";
    let rows = there.connect().await?.simple(list).await?;
    let names: Vec<String> = rows.into_iter().flatten().flatten().collect();
    let size = here.wal_segment_size.max(1);
    let timeline = here.latest_timeline();
    let wal = settings.data_dir.join("pg_wal");
    let next = next_segment(&wal, timeline, at, size);
    let missing = is_gone(&names, next, size).then(|| MissingWal {
        at,
        segment: wal_file(timeline, Lsn(next * u64::from(size)), size),
    });
    Ok(missing)
}

/// Whether there are later segments, and not this one.
fn is_gone(names: &[String], next: u64, size: u32) -> bool {
    let mut numbers: Vec<u64> = names
        .iter()
        .filter_map(|name| segment_number(name, size))
        .collect();
    numbers.sort_unstable();
    numbers.binary_search(&next).is_err() && numbers.last().is_some_and(|last| *last > next)
}

/// The number of the first segment, from this position on, that is not complete in the local WAL directory.
pub(super) fn next_segment(wal: &Path, timeline: Timeline, at: Lsn, size: u32) -> u64 {
    let size_of = u64::from(size);
    let mut number = at.0 / size_of;
    while is_whole(
        &wal.join(wal_file(timeline, Lsn(number * size_of), size)),
        number,
        size_of,
    ) {
        number += 1;
    }
    number
}

/// Whether the file's last page was written for this segment. The length proves nothing, because WAL files are preallocated and recycled.
fn is_whole(path: &Path, number: u64, size: u64) -> bool {
    let last = size.saturating_sub(PAGE_BYTES);
    let read = || -> std::io::Result<[u8; 16]> {
        let mut header = [0; 16];
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(last))?;
        file.read_exact(&mut header)?;
        Ok(header)
    };
    let Ok(header) = read() else {
        return false;
    };
    let position: [u8; 8] = std::array::from_fn(|at| header[at + 8]);
    u64::from_ne_bytes(position) == number * size + last
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u32 = 1 << 20;

    #[test]
    fn wal_is_gone_when_only_later_segments_are_there() {
        let names = [
            "000000010000000000000004",
            "000000010000000000000005",
            "00000002.history",
            "archive_status",
        ]
        .map(str::to_owned);
        let gone = |next| is_gone(&names, next, SIZE);
        assert_eq!([3, 4, 5, 6].map(gone), [true, false, false, false]);
        assert!(!is_gone(&[], 3, SIZE));
    }

    #[test]
    fn a_segment_that_was_received_to_its_end_is_not_needed_again() {
        let dir = tempfile::tempdir().unwrap();
        let size = u64::from(SIZE);
        let write = |number: u64, written_for: u64| {
            let mut bytes = vec![0; SIZE as usize];
            let last = (size - PAGE_BYTES) as usize;
            let position = written_for * size + size - PAGE_BYTES;
            bytes[last + 8..last + 16].copy_from_slice(&position.to_ne_bytes());
            let name = wal_file(Timeline(1), Lsn(number * size), SIZE);
            std::fs::write(dir.path().join(name), bytes).unwrap();
        };
        let next = || next_segment(dir.path(), Timeline(1), Lsn(3 * size + 40), SIZE);
        assert_eq!(next(), 3, "not there");
        write(3, 3);
        assert_eq!(next(), 4);
        write(4, 2);
        assert_eq!(next(), 4, "made of an old one");
    }
}
