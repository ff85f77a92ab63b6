//! Fetches WAL from before this standby was cloned. The standby's own WAL begins at its base backup, but a copied logical slot may have to decode
//! from further back. The leader keeps those segments for the same slot. They are read from it while the local server runs, and put in place while
//! the local server is stopped and cannot remove them.
//!
//! Until then they are kept in `pg_wal` under names that PostgreSQL treats as its own temporary files. It removes those after a crash and never reads
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use howdah_core::types::Lsn;
use howdah_support::durable;

use crate::control::ControlData;
use crate::directory;
use crate::files::write::FileError;
use crate::sql::{Session, SqlError};
use crate::wal::remote_files::{download, list};
use crate::wal::spool::Spool;

/// The most WAL that is fetched, in bytes. A slot that needs more is copied once its consumer has advanced.
const MAX_FETCH_BYTES: u64 = 1 << 30;
const TEMP_FILE_PREFIX: &str = "xlogtemp.howdah.";
const UNFINISHED_FILE: &str = "xlogtemp.howdah-unfinished";

/// The range of WAL that decoding needs and this server may lack. It ends at the last checkpoint, since the server could not start without the WAL
/// after that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// Where the slot decodes from.
    pub from: Lsn,
    /// Where this server's last checkpoint begins.
    redo: Lsn,
    segment_size: u32,
}

impl Span {
    /// The range from `from` to this server's last checkpoint.
    #[must_use]
    pub fn new(from: Lsn, here: &ControlData) -> Span {
        Span {
            from,
            redo: here.redo,
            segment_size: here.wal_segment_size.max(1),
        }
    }

    fn number_of(&self, name: &str) -> Option<u64> {
        segment_number(name, self.segment_size)
    }

    /// The numbers of the segments that are neither present nor already fetched.
    fn missing(&self, names: &[String]) -> BTreeSet<u64> {
        let size = u64::from(self.segment_size);
        let present: BTreeSet<u64> = names
            .iter()
            .map(|name| name.strip_prefix(TEMP_FILE_PREFIX).unwrap_or(name))
            .filter_map(|name| self.number_of(name))
            .collect();
        (self.from.0 / size..=self.redo.0 / size)
            .filter(|number| !present.contains(number))
            .collect()
    }

    /// Checks that the missing segments fit within both the limit and half of the `free` bytes.
    fn check_size(&self, missing: &BTreeSet<u64>, free: u64) -> Result<(), WalError> {
        let bytes = missing.len() as u64 * u64::from(self.segment_size);
        let limit = MAX_FETCH_BYTES.min(free / 2);
        if bytes > limit {
            let from = self.from;
            return Err(WalError::TooMuch { from, bytes, limit });
        }
        Ok(())
    }

    /// The leader's files for the missing segments. A segment may exist once per timeline. All of them are returned, and the server chooses by its
    /// history.
    fn files<'a>(
        &self,
        missing: &BTreeSet<u64>,
        on_leader: &'a [String],
    ) -> Result<Vec<&'a str>, WalError> {
        let mut files: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
        for name in on_leader {
            if let Some(number) = self.number_of(name) {
                files.entry(number).or_default().push(name);
            }
        }
        let mut wanted = Vec::new();
        for number in missing {
            let names = files.remove(number);
            wanted.extend(names.ok_or(WalError::Gone { from: self.from })?);
        }
        Ok(wanted)
    }
}

/// A segment's sequence number, regardless of its timeline. Returns `None` if `name` is not a segment's name.
pub(crate) fn segment_number(name: &str, segment_size: u32) -> Option<u64> {
    if name.len() != 24 || !name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let part = |range| u64::from_str_radix(name.get(range)?, 16).ok();
    let per_id = (0x1_0000_0000 / u64::from(segment_size)).max(1);
    part(8..16)?.checked_mul(per_id)?.checked_add(part(16..24)?)
}

/// Why WAL was not fetched.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// The leader cannot be asked.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// A file here cannot be written.
    #[error(transparent)]
    File(#[from] FileError),
    /// Too much WAL is missing.
    #[error(
        "its position {from} is {} MB before the first WAL of this server; at most {} MB are fetched from the leader, and no more than half \
         of what is free here: it is copied when its consumer has moved on", bytes >> 20, limit >> 20
    )]
    TooMuch {
        /// Where the slot decodes from.
        from: Lsn,
        /// The bytes that are missing locally.
        bytes: u64,
        /// The most bytes that may be fetched.
        limit: u64,
    },
    /// The leader has removed the WAL.
    #[error("the leader no longer has the WAL starting at {from}")]
    Gone {
        /// Where the slot decodes from.
        from: Lsn,
    },
}

fn names_in(directory: &Path) -> Result<Vec<String>, FileError> {
    super::names(directory).map_err(FileError::wrap("read", directory))
}

/// Whether all segments of `span` are present or already fetched.
///
/// # Errors
/// `pg_wal` cannot be read.
pub fn is_here(data_dir: &Path, span: Span) -> Result<bool, FileError> {
    let names = names_in(&super::directory_of(data_dir))?;
    Ok(span.missing(&names).is_empty())
}

/// Fetches the missing segments. If the future is dropped, the complete segments stay, and the next call continues after them.
///
/// # Errors
/// [`WalError`] if too much is missing, the leader has removed a segment, or a query or file operation fails.
pub async fn fetch(session: &Session, data_dir: &Path, span: Span) -> Result<(), WalError> {
    let wal = super::directory_of(data_dir);
    let missing = span.missing(&names_in(&wal)?);
    if missing.is_empty() {
        return Ok(());
    }
    let free =
        directory::free_space(&wal).map_err(FileError::wrap("check the free space of", &wal))?;
    span.check_size(&missing, free)?;
    let on_leader = list(session, "pg_wal").await?;
    let unfinished = wal.join(UNFINISHED_FILE);
    for name in span.files(&missing, &on_leader)? {
        let file = format!("pg_wal/{name}");
        if !download::<WalError>(session, &file, span.segment_size, &unfinished, data_dir).await? {
            return Err(WalError::Gone { from: span.from });
        }
        let draft = wal.join(format!("{TEMP_FILE_PREFIX}{name}"));
        durable::rename(&unfinished, &draft).map_err(FileError::wrap("rename", &unfinished))?;
    }
    tracing::info!(
        segments = missing.len(),
        "fetched the WAL starting at {} from the leader, for a logical slot that is older than this server",
        span.from
    );
    Ok(())
}

/// Gives the fetched segments their real names, in the data directory of a stopped server. They count as archived.
pub(crate) fn put_in_place(data_dir: &Path) -> Result<(), FileError> {
    let wal = super::directory_of(data_dir);
    for name in names_in(&wal)? {
        let Some(segment) = name.strip_prefix(TEMP_FILE_PREFIX) else {
            continue;
        };
        let (draft, place) = (wal.join(&name), wal.join(segment));
        if place.exists() {
            fs::remove_file(&draft).map_err(FileError::wrap("remove", &draft))?;
            continue;
        }
        Spool::at(&wal).adopt(&draft, segment)?;
    }
    Ok(())
}

/// Removes fetched segments that were not put in place.
pub fn discard(data_dir: &Path) -> Result<(), FileError> {
    let wal = super::directory_of(data_dir);
    for name in names_in(&wal)? {
        if name.starts_with(TEMP_FILE_PREFIX) || name == UNFINISHED_FILE {
            let path = wal.join(name);
            fs::remove_file(&path).map_err(FileError::wrap("remove", &path))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u32 = 16 << 20;

    fn span(from: u64, redo: u64, segment_size: u32) -> Span {
        let at = |number: u64| Lsn(number * u64::from(segment_size) + 40);
        Span {
            from: at(from),
            redo: at(redo),
            segment_size,
        }
    }

    #[test]
    fn names_of_segments() {
        let number_of = |name, size| span(0, 0, size).number_of(name);
        assert_eq!(number_of("000000010000000000000002", SIZE), Some(2));
        assert_eq!(number_of("0000000300000002000000FF", SIZE), Some(0x2FF));
        assert_eq!(number_of("000000010000000100000003", 1 << 30), Some(7));
        for other in ["00000002.history", "000000010000000000000002.partial", ""] {
            assert_eq!(number_of(other, SIZE), None, "{other}");
        }
    }

    #[test]
    fn what_is_missing_reaches_from_the_slot_to_the_checkpoint() {
        let names = [
            "000000010000000000000005",
            "000000020000000000000006",
            "xlogtemp.howdah.000000010000000000000003",
            "archive_status",
        ]
        .map(str::to_owned);
        let missing = |from| Vec::from_iter(span(from, 6, SIZE).missing(&names));
        assert_eq!(missing(2), [2, 4]);
        assert_eq!(missing(3), [4]);
        assert_eq!(missing(5), [0; 0]);
        assert_eq!(missing(9), [0; 0], "after the checkpoint");
    }

    #[test]
    fn no_more_is_fetched_than_the_limit_and_half_of_what_is_free() {
        let ask = |segments, free: u64| {
            let span = span(1, segments, SIZE);
            span.check_size(&span.missing(&[]), free << 20)
        };
        assert!(ask(64, 2048).is_ok());
        let refused = ask(65, 1 << 20).unwrap_err().to_string();
        assert!(
            refused.starts_with(
                "its position 0/1000028 is 1040 MB before the first WAL of this server; at most 1024 MB"
            ),
            "{refused}"
        );
        assert!(matches!(
            ask(64, 2046),
            Err(WalError::TooMuch { bytes, limit, .. }) if bytes == 1 << 30 && limit == 1023 << 20
        ));
    }

    #[test]
    fn nothing_is_fetched_when_the_leader_has_removed_a_part() {
        let names = [
            "000000010000000000000003",
            "000000010000000000000004",
            "000000020000000000000004",
            "00000002.history",
            "000000020000000000000005.partial",
        ]
        .map(str::to_owned);
        let ask = |from, redo| {
            let span = span(from, redo, SIZE);
            span.files(&span.missing(&[]), &names)
        };
        assert_eq!(ask(3, 4).unwrap(), &names[..3], "of each timeline");
        for (from, redo) in [(2, 4), (3, 5)] {
            assert!(matches!(ask(from, redo), Err(WalError::Gone { .. })));
        }
    }

    #[test]
    fn what_was_fetched_is_put_in_place_once_and_never_archived() {
        let dir = tempfile::tempdir().unwrap();
        let wal = dir.path().join("pg_wal");
        fs::create_dir_all(wal.join("archive_status")).unwrap();
        let (new, there) = ("000000010000000000000002", "000000010000000000000003");
        fs::write(wal.join(format!("{TEMP_FILE_PREFIX}{new}")), "fetched").unwrap();
        fs::write(wal.join(format!("{TEMP_FILE_PREFIX}{there}")), "fetched").unwrap();
        fs::write(wal.join(there), "own").unwrap();
        fs::write(wal.join(UNFINISHED_FILE), "half").unwrap();
        put_in_place(dir.path()).unwrap();
        discard(dir.path()).unwrap();
        let mut names = names_in(&wal).unwrap();
        names.sort();
        assert_eq!(names, [new, there, "archive_status"]);
        assert_eq!(fs::read_to_string(wal.join(new)).unwrap(), "fetched");
        assert_eq!(fs::read_to_string(wal.join(there)).unwrap(), "own");
        let done = names_in(&wal.join("archive_status")).unwrap();
        assert_eq!(done, [format!("{new}.done")]);
    }
}
