//! Finds where the local WAL ends, by reading its records as PostgreSQL's recovery would (`xlogreader.c`). Nothing is written.
//!
//! A control file does not say where a crashed server's WAL ends, and a recovery that would tell writes a checkpoint of its own there.
//! pg_waldump reads only one timeline and formats every record. The layout that is read here is the same from PostgreSQL 9.5 on.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use crc32c::crc32c_append;
use howdah_core::types::{Lsn, PgVersion, Timeline};

use super::content::LocalWal;

/// The first version with this layout and checksum.
pub const READABLE_SINCE: PgVersion = PgVersion(90_500);

const RECORD_HEADER_BYTES: usize = 24;
/// Where a record's checksum stands in its header. It covers the data, and then the header up to here.
const CHECKSUM_AT: usize = 20;
const PAGE_HEADER_BYTES: u64 = 24;
/// The header of a segment's first page. It ends with the size of a page.
const LONG_PAGE_HEADER_BYTES: u64 = 40;
/// Page flag: the page begins with the rest of a record.
const XLP_FIRST_IS_CONTRECORD: u16 = 0x0001;
/// Page flag: the record that this page should continue was given up after a crash.
const XLP_FIRST_IS_OVERWRITE_CONTRECORD: u16 = 0x0008;
const ALIGNMENT: u64 = 8;
/// How much of a file is read at once. Every page size divides it, and it divides every segment size.
const CHUNK_BYTES: u64 = 128 * 1024;

/// One valid record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalRecord {
    pub start: Lsn,
    /// The end of its own bytes.
    pub end: Lsn,
    /// The position that a server reports once it has replayed this record. After a segment switch, that is the next segment.
    pub next: Lsn,
    pub timeline: Timeline,
    pub kind: Kind,
    previous: Lsn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    ShutdownCheckpoint,
    /// Any other record that holds the time of day: a checkpoint, the end of a transaction, or the end of a recovery.
    Dated,
    Other,
}

/// What reading the WAL has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct End {
    pub last: WalRecord,
    /// The last record with the time of day in it. Two histories can end with the same record of any other kind.
    pub last_dated: Option<WalRecord>,
    /// How far the WAL may reach, if the record after `last` was written only in part.
    pub reach: Lsn,
    /// A valid record follows that names another record than `last` as its predecessor. PostgreSQL logs "incorrect prev-link".
    pub is_link_broken: bool,
}

/// Reads from the record at `start` to the end of the WAL. Returns `None` if there is no valid record there.
#[must_use]
pub fn end_from(wal: &LocalWal, start: Lsn) -> Option<End> {
    Reader::open(wal, start)?.follow(start.0, Lsn(u64::MAX))
}

/// Like [`end_from`], from the first record that begins in the segment at `segment` or later.
#[must_use]
pub(crate) fn end_from_segment(wal: &LocalWal, segment: Lsn) -> Option<End> {
    let first = Reader::open(wal, segment)?.first_record_from(segment.0)?;
    end_from(wal, Lsn(first))
}

/// Reads up to the first record that reaches `limit`, or to the end of the WAL. It begins in the segment before `limit`, so it is quick.
#[must_use]
pub fn end_near(wal: &LocalWal, limit: Lsn) -> Option<End> {
    let from = |segment: Lsn| {
        let mut reader = Reader::open(wal, segment)?;
        let first = reader.first_record_from(segment.0)?;
        reader
            .follow(first, limit)
            .filter(|end| end.last.start < limit)
    };
    let segment = wal.segment_before(limit);
    // A record that began in the segment before may be all that this one has.
    from(segment).or_else(|| from(wal.segment_before(segment)))
}

/// The first record of the segment that holds `at`, if it has no predecessor. initdb and pg_resetwal begin the WAL with such a record.
#[must_use]
pub fn restart_in(wal: &LocalWal, at: Lsn) -> Option<Lsn> {
    let first = Reader::open(wal, at)?.record(at.0 - at.0 % wal.segment_bytes())?;
    (first.previous == Lsn::ZERO).then_some(first.start)
}

/// Whether the segment that begins at `segment` has been written to. A recycled file has not.
#[must_use]
pub fn is_begun(wal: &LocalWal, segment: Lsn) -> bool {
    Reader::open(wal, segment).is_some_and(|mut reader| reader.page(segment.0).is_some())
}

/// What a record says, as opposed to where it is.
#[derive(Debug, Clone, Default)]
pub(super) struct Content {
    pub(super) manager: u8,
    /// The type of record within its resource manager.
    pub(super) info: u8,
    pub(super) xid: u32,
    /// Everything after the header.
    pub(super) data: Vec<u8>,
}

/// Calls `visit` for each record of these resource managers that begins in the segment at `segment`. Returns whether the segment could be read.
pub(super) fn visit_segment(
    wal: &LocalWal,
    segment: Lsn,
    managers: &'static [u8],
    mut visit: impl FnMut(WalRecord, &Content),
) -> bool {
    let Some(mut reader) = Reader::open(wal, segment) else {
        return false;
    };
    reader.managers = managers;
    let end = segment.0 + wal.segment_bytes();
    let mut next = reader.first_record_from(segment.0);
    let mut last = None;
    while let Some(record) = next.filter(|at| *at < end).and_then(|at| reader.record(at))
        && last.is_none_or(|last| last == record.previous)
    {
        if managers.contains(&reader.content.manager) {
            visit(record, &reader.content);
        }
        (last, next) = (Some(record.start), Some(record.next.0));
    }
    true
}

struct Reader<'a> {
    wal: &'a LocalWal,
    /// The resource managers whose records are kept in `content`.
    managers: &'static [u8],
    content: Content,
    page_bytes: u64,
    /// The open segment: its first position, its file and that file's timeline.
    segment: Option<(u64, File, Timeline)>,
    chunk: Vec<u8>,
    chunk_at: Option<u64>,
    /// The end of the last page that a record has run through.
    reach: u64,
}

struct PageHeader {
    flags: u16,
    /// How many bytes of a record from an earlier page are still to come.
    remaining: u64,
    /// The position after the header.
    body: u64,
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at + N)?.try_into().ok()
}

impl<'a> Reader<'a> {
    fn open(wal: &'a LocalWal, at: Lsn) -> Option<Reader<'a>> {
        let mut reader = Reader {
            wal,
            page_bytes: 0,
            managers: &[],
            content: Content::default(),
            segment: None,
            chunk: vec![0; CHUNK_BYTES as usize],
            chunk_at: None,
            reach: 0,
        };
        let header = reader.bytes(at.0 - at.0 % wal.segment_bytes(), LONG_PAGE_HEADER_BYTES)?;
        let page_bytes = u64::from(u32::from_ne_bytes(field(header, 36)?));
        reader.page_bytes = page_bytes;
        (page_bytes.is_power_of_two() && (1024..=CHUNK_BYTES).contains(&page_bytes))
            .then_some(reader)
    }

    /// The bytes at a position. They must lie within one page.
    fn bytes(&mut self, at: u64, length: u64) -> Option<&[u8]> {
        let chunk_at = at - at % CHUNK_BYTES;
        if self.chunk_at != Some(chunk_at) {
            self.chunk_at = None;
            let begin = at - at % self.wal.segment_bytes();
            if self.segment.as_ref().is_none_or(|open| open.0 != begin) {
                let (path, timeline) = self.wal.file(Lsn(begin))?;
                self.segment = Some((begin, File::open(path).ok()?, timeline));
            }
            let (_, file, _) = self.segment.as_ref()?;
            file.read_exact_at(&mut self.chunk, chunk_at - begin).ok()?;
            self.chunk_at = Some(chunk_at);
        }
        let offset = usize::try_from(at - chunk_at).ok()?;
        self.chunk
            .get(offset..offset + usize::try_from(length).ok()?)
    }

    /// The header of the page at this position, if the page was written for it. A recycled file has the pages of an earlier position.
    fn page(&mut self, at: u64) -> Option<PageHeader> {
        let length = match at % self.wal.segment_bytes() {
            0 => LONG_PAGE_HEADER_BYTES,
            _ => PAGE_HEADER_BYTES,
        };
        let header = self.bytes(at, length)?;
        (u64::from_ne_bytes(field(header, 8)?) == at).then_some(PageHeader {
            flags: u16::from_ne_bytes(field(header, 2)?),
            remaining: u64::from(u32::from_ne_bytes(field(header, 16)?)),
            body: at + length,
        })
    }

    /// The first record that begins on the page at `at` or later.
    fn first_record_from(&mut self, mut at: u64) -> Option<u64> {
        loop {
            let page = self.page(at)?;
            let rest = match page.flags & XLP_FIRST_IS_CONTRECORD {
                0 => 0,
                _ => page.remaining.next_multiple_of(ALIGNMENT),
            };
            at += self.page_bytes;
            if page.body + rest < at {
                return Some(page.body + rest);
            }
        }
    }

    fn follow(&mut self, start: u64, limit: Lsn) -> Option<End> {
        let mut last = self.record(start)?;
        let (mut last_dated, mut is_link_broken) = (None, false);
        loop {
            if last.kind != Kind::Other {
                last_dated = Some(last);
            }
            let Some(next) = self.record(last.next.0) else {
                break;
            };
            if next.previous != last.start {
                // Behind the end of a partly written page, a recycled file has old records that are valid in themselves.
                is_link_broken = last.next.0.is_multiple_of(self.page_bytes);
                break;
            }
            if last.next >= limit {
                break;
            }
            last = next;
        }
        Some(End {
            last,
            last_dated,
            reach: last.next.max(Lsn(self.reach)),
            is_link_broken,
        })
    }

    /// The record at `start`, or the first of the page that begins there, if it is whole and its checksum is right.
    fn record(&mut self, mut start: u64) -> Option<WalRecord> {
        'record: loop {
            if start.is_multiple_of(self.page_bytes) {
                start = self
                    .page(start)
                    .filter(|page| page.flags & XLP_FIRST_IS_CONTRECORD == 0)?
                    .body;
            }
            let length = u64::from(u32::from_ne_bytes(field(self.bytes(start, 4)?, 0)?));
            if length < RECORD_HEADER_BYTES as u64 {
                return None;
            }
            let file_timeline = self.segment.as_ref()?.2;
            let (mut header, mut filled, mut checksum) = ([0; RECORD_HEADER_BYTES], 0, 0);
            let (mut at, mut remaining) = (start, length);
            let (managers, mut kept) = (self.managers, Vec::new());
            while remaining > 0 {
                if at.is_multiple_of(self.page_bytes) {
                    self.reach = at;
                    let page = self.page(at)?;
                    if page.flags & XLP_FIRST_IS_OVERWRITE_CONTRECORD != 0 {
                        start = at;
                        continue 'record;
                    }
                    at = Some(page)
                        .filter(|it| {
                            it.flags & XLP_FIRST_IS_CONTRECORD != 0 && it.remaining == remaining
                        })?
                        .body;
                }
                let taken = remaining.min(self.page_bytes - at % self.page_bytes);
                let bytes = self.bytes(at, taken)?;
                let (of_header, data) =
                    bytes.split_at(bytes.len().min(RECORD_HEADER_BYTES - filled));
                header[filled..filled + of_header.len()].copy_from_slice(of_header);
                filled += of_header.len();
                checksum = crc32c_append(checksum, data);
                if managers.contains(&header[17]) {
                    kept.extend_from_slice(data);
                }
                (at, remaining) = (at + taken, remaining - taken);
            }
            if crc32c_append(checksum, &header[..CHECKSUM_AT]).to_ne_bytes()
                != header[CHECKSUM_AT..]
            {
                return None;
            }
            self.content = Content {
                manager: header[17],
                info: header[16] & 0xF0,
                xid: u32::from_ne_bytes(field(&header, 4)?),
                data: kept,
            };
            // The resource manager, and its type of record.
            let (kind, rounded_to) = match (header[17], header[16] & 0xF0) {
                (0, 0x00) => (Kind::ShutdownCheckpoint, ALIGNMENT),
                (0, 0x40) => (Kind::Other, self.wal.segment_bytes()),
                (0, 0x10 | 0x90) => (Kind::Dated, ALIGNMENT),
                (1, kind) if kind & 0x70 <= 0x40 => (Kind::Dated, ALIGNMENT),
                _ => (Kind::Other, ALIGNMENT),
            };
            return Some(WalRecord {
                start: Lsn(start),
                end: Lsn(at),
                next: Lsn(at.next_multiple_of(rounded_to)),
                timeline: self
                    .wal
                    .lineage()
                    .timeline_before(Lsn(at))
                    .min(file_timeline),
                kind,
                previous: Lsn(u64::from_ne_bytes(field(&header, 8)?)),
            });
        }
    }
}
