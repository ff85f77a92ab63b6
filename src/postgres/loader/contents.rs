//! Reads the table of contents of a dump in `pg_dump`'s directory format (`ReadHead` and `ReadToc` in `pg_backup_archiver.c`).
//!
//! `pg_restore --list` cannot be used instead. It separates names with spaces, so an object's name could pass for a part of its owner's.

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
}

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
