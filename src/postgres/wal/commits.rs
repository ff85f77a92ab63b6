//! Reads commits from the WAL: when they happened, and what they removed. The layouts are those of `xact.h` and `standbydefs.h`, which are the same
//! from PostgreSQL 9.5 on.

use std::collections::BTreeMap;

use howdah_core::timestamps::PgTimestamp;
use howdah_core::types::{Lsn, PgVersion};

use super::content::LocalWal;
use super::records::{self, Content, WalRecord};

/// The resource managers.
const TRANSACTION: u8 = 1;
const DATABASE: u8 = 4;
const STANDBY: u8 = 8;

/// Microseconds from 1970 to 2000, where PostgreSQL's times begin.
const EPOCH_MICROS: i64 = 946_684_800_000_000;

/// One committed transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Commit {
    pub start: Lsn,
    /// Where the next record begins.
    pub next: Lsn,
    pub at: PgTimestamp,
    pub xid: u32,
    /// The OID of its database. With `wal_level = logical` every commit has it.
    pub database: Option<u32>,
    /// How many relations' files it removed, as dropping, truncating and rewriting do.
    pub removed_files: usize,
    /// The relations that it had locked exclusively, as OIDs of database and relation.
    pub locked: Vec<(u32, u32)>,
    /// The OID of the database that it dropped.
    pub dropped_database: Option<u32>,
}

/// What a transaction has done before its end.
#[derive(Debug, Default)]
struct Open {
    locked: Vec<(u32, u32)>,
    dropped_database: Option<u32>,
}

/// Reads segments in order, and remembers the transactions that span them.
#[derive(Debug)]
pub struct Reader {
    version: PgVersion,
    open: BTreeMap<u32, Open>,
}

/// The fields of a record's main data.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    /// Skips the headers before the main data. The records that are read here refer to no block.
    fn of(content: &'a Content) -> Option<Fields<'a>> {
        let mut fields = Fields(&content.data);
        loop {
            match fields.take::<1>()? {
                [255] => return fields.skip(1).map(|()| fields),
                [254] => return fields.skip(4).map(|()| fields),
                [253] => fields.skip(2)?,
                [252] => fields.skip(4)?,
                _ => return None,
            }
        }
    }

    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    fn skip(&mut self, bytes: usize) -> Option<()> {
        self.0 = self.0.get(bytes..)?;
        Some(())
    }

    fn number(&mut self) -> Option<u32> {
        self.take().map(u32::from_ne_bytes)
    }
}

impl Reader {
    #[must_use]
    pub fn new(version: PgVersion) -> Reader {
        Reader {
            version,
            open: BTreeMap::new(),
        }
    }

    /// The commits that begin in the segment at `segment`, or `None` if it cannot be read. The last one may need the next segment's file.
    pub fn segment(&mut self, wal: &LocalWal, segment: Lsn) -> Option<Vec<Commit>> {
        let mut commits = Vec::new();
        let visit =
            |record: WalRecord, content: &Content| commits.extend(self.note(record, content));
        records::visit_segment(wal, segment, &[TRANSACTION, DATABASE, STANDBY], visit)
            .then_some(commits)
    }

    fn note(&mut self, record: WalRecord, content: &Content) -> Option<Commit> {
        let mut fields = Fields::of(content)?;
        let drop_database = if self.version.at_least(15) {
            0x20
        } else {
            0x10
        };
        match (content.manager, content.info & 0x70) {
            (STANDBY, 0x00) => {
                for _ in 0..fields.number()? {
                    let (xid, relation) = (fields.number()?, (fields.number()?, fields.number()?));
                    let locked = &mut self.open.entry(xid).or_default().locked;
                    // Each checkpoint lists the locks again.
                    if !locked.contains(&relation) {
                        locked.push(relation);
                    }
                }
            }
            (DATABASE, kind) if kind == drop_database => {
                self.open.entry(content.xid).or_default().dropped_database = fields.number();
            }
            (TRANSACTION, 0x00 | 0x30) => return self.commit(record, content, fields),
            (TRANSACTION, 0x20) => drop(self.open.remove(&content.xid)),
            _ => {}
        }
        None
    }

    fn commit(
        &mut self,
        record: WalRecord,
        content: &Content,
        mut fields: Fields<'_>,
    ) -> Option<Commit> {
        let at = PgTimestamp(i64::from_ne_bytes(fields.take()?).checked_add(EPOCH_MICROS)?);
        let parts = if content.info & 0x80 == 0 {
            0
        } else {
            fields.number()?
        };
        let mut database = None;
        if parts & 1 != 0 {
            database = fields.number();
            fields.skip(4)?;
        }
        let mut open = self.open.remove(&content.xid).unwrap_or_default();
        let subtransactions = if parts & 2 == 0 { 0 } else { fields.number()? };
        for _ in 0..subtransactions {
            open.locked.extend(
                self.open
                    .remove(&fields.number()?)
                    .unwrap_or_default()
                    .locked,
            );
        }
        let removed_files = if parts & 4 == 0 { 0 } else { fields.number()? };
        Some(Commit {
            start: record.start,
            next: record.next,
            at,
            xid: content.xid,
            database,
            removed_files: usize::try_from(removed_files).ok()?,
            locked: open.locked,
            dropped_database: open.dropped_database,
        })
    }
}

/// Whether the local WAL has a commit in `range` that `counts`. Returns `None` if a part of that WAL cannot be read.
#[must_use]
pub(crate) fn any_in(
    wal: &LocalWal,
    version: PgVersion,
    range: std::ops::Range<Lsn>,
    counts: impl Fn(&Commit) -> bool,
) -> Option<bool> {
    for commits in by_segment(wal, version, range) {
        if commits?.iter().any(&counts) {
            return Some(true);
        }
    }
    Some(false)
}

/// The commits in `range` of the local WAL, one segment at a time. A segment that cannot be read is `None`.
pub(crate) fn by_segment(
    wal: &LocalWal,
    version: PgVersion,
    range: std::ops::Range<Lsn>,
) -> impl Iterator<Item = Option<Vec<Commit>>> {
    let mut reader = Reader::new(version);
    let (size, end) = (wal.segment_bytes(), range.end.0);
    let first = if range.is_empty() {
        end
    } else {
        wal.floor(range.start).0
    };
    let segments = std::iter::successors(Some(first), move |at| at.checked_add(size));
    segments.take_while(move |at| *at < end).map(move |at| {
        let mut commits = reader.segment(wal, Lsn(at))?;
        commits.retain(|it| range.contains(&it.start));
        Some(commits)
    })
}
