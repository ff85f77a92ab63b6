//! Reads the table of contents of a dump in `pg_dump`'s directory format (`ReadHead` and `ReadToc` in `pg_backup_archiver.c`).
//!
//! `pg_restore --list` cannot be used instead. It separates names with spaces, so an object's name could pass for a part of its owner's.

use std::ops::Range;

/// The order in which the parts of a dump are loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Section {
    #[default]
    PreData,
    Data,
    PostData,
}

/// One object, or the rows of one table.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) id: u32,
    /// The object's OID on the source.
    pub(super) oid: u32,
    /// Such as `TABLE` or `FK CONSTRAINT`.
    pub(super) kind: String,
    pub(super) section: Section,
    pub(super) schema: String,
    /// The object's name. That of a function ends with its arguments, and that of a constraint or a trigger begins with its table.
    pub(super) tag: String,
    pub(super) owner: String,
    /// The statements that create the object.
    pub(super) definition: String,
    pub(super) depends_on: Vec<u32>,
    /// Where the entry is in the file.
    pub(super) bytes: Range<usize>,
    /// The size of the file with its rows, which the table of contents does not have.
    pub(super) data_size: u64,
}

/// The kinds that describe the dump itself.
const HEADINGS: [&str; 3] = ["ENCODING", "STDSTRINGS", "SEARCHPATH"];

/// A table of contents as it is stored.
pub(super) struct Stored {
    file: Vec<u8>,
    /// Where the number of entries is.
    count: Range<usize>,
    headings: Vec<Range<usize>>,
}

impl Stored {
    /// `entries` are all that [`parse`] has found in the file.
    pub(super) fn new(file: Vec<u8>, entries: &[Entry]) -> Stored {
        let first = entries.first().map_or(file.len(), |it| it.bytes.start);
        let headings = entries.iter().filter(|it| HEADINGS.contains(&&*it.kind));
        Stored {
            count: first - usize::from(file[INT_SIZE_AT]) - 1..first,
            headings: headings.map(|it| it.bytes.clone()).collect(),
            file,
        }
    }

    pub(super) fn whole(&self) -> Vec<u8> {
        self.file.clone()
    }

    /// A table of contents with only these entries. `pg_restore` reads all that it has, however few it loads.
    pub(super) fn only(&self, entries: &[&Entry]) -> Vec<u8> {
        let others = entries.iter().filter(|it| !HEADINGS.contains(&&*it.kind));
        let parts = Vec::from_iter(self.headings.iter().chain(others.map(|it| &it.bytes)));
        let count = (parts.len() as u64).to_le_bytes();
        let mut file = self.file[..self.count.start].to_vec();
        file.extend([0].iter().chain(&count).take(self.count.len()));
        parts
            .into_iter()
            .for_each(|it| file.extend(&self.file[it.clone()]));
        file
    }
}

/// The position of the byte that gives the size of the file's integers.
const INT_SIZE_AT: usize = 8;

/// Returns the entries in an order in which they can be loaded, or `None` if this is no known format. `decode` converts a name from the dump's
/// encoding.
pub(super) fn parse(file: &[u8], mut decode: impl FnMut(&[u8]) -> String) -> Option<Vec<Entry>> {
    let (&[1, minor, _revision, int_size, _offset_size, _format], rest) =
        file.strip_prefix(b"PGDMP")?.split_first_chunk()?
    else {
        return None;
    };
    let mut reader = Reader {
        rest,
        int_size: int_size.into(),
    };
    // The compression and the time of the dump, then the database's name and two versions.
    reader.take(if minor >= 15 { 1 } else { reader.int_size + 1 })?;
    reader.take(7 * (reader.int_size + 1))?;
    reader.skip_texts(3)?;

    let (mut entries, mut section) = (Vec::new(), Section::PreData);
    for _ in 0..reader.int()? {
        let start = file.len() - reader.rest.len();
        let id = reader.int()?.try_into().ok()?;
        let _has_data = reader.int()?;
        let _catalog = reader.text()?;
        let oid = number(reader.text()?)?;
        let tag = decode(reader.text()?);
        let kind = decode(reader.text()?);
        // Comments and privileges belong to the section of their object, which precedes them.
        section = match reader.int()? {
            2 => Section::PreData,
            3 => Section::Data,
            4 => Section::PostData,
            _ => section,
        };
        let definition = String::from_utf8_lossy(reader.text()?).into_owned();
        // The statements that drop and fill the object.
        reader.skip_texts(2)?;
        let schema = decode(reader.text()?);
        // The tablespace, the access method and the kind of relation.
        reader.skip_texts(if minor >= 14 { 2 } else { 1 })?;
        if minor >= 16 {
            reader.int()?;
        }
        let owner = decode(reader.text()?);
        let _has_oids = reader.text()?;
        let mut depends_on = Vec::new();
        while let id @ [_, ..] = reader.text()? {
            depends_on.push(number(id)?);
        }
        let _data_file = reader.text()?;
        entries.push(Entry {
            id,
            oid,
            kind,
            section,
            schema,
            tag,
            owner,
            definition,
            depends_on,
            bytes: start..file.len() - reader.rest.len(),
            data_size: 0,
        });
    }
    reader.rest.is_empty().then_some(entries)
}

fn number(text: &[u8]) -> Option<u32> {
    str::from_utf8(text).ok()?.parse().ok()
}

struct Reader<'a> {
    rest: &'a [u8],
    int_size: usize,
}

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..count)
    }

    /// Reads a sign and a magnitude, whose lowest byte comes first.
    fn int(&mut self) -> Option<i64> {
        let (sign, magnitude) = self.take(self.int_size + 1)?.split_first()?;
        let push = |sum: i64, byte: &u8| sum.checked_mul(256)?.checked_add((*byte).into());
        let magnitude = magnitude.iter().rev().try_fold(0, push)?;
        Some(if *sign == 0 { magnitude } else { -magnitude })
    }

    /// Reads a text. One that is absent is empty.
    fn text(&mut self) -> Option<&'a [u8]> {
        let length = self.int()?;
        self.take(length.try_into().unwrap_or(0))
    }

    fn skip_texts(&mut self, count: usize) -> Option<()> {
        (0..count).try_for_each(|_| self.text().map(drop))
    }
}
