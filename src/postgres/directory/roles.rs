//! Reads the superusers of an existing data directory from the file of `pg_authid`.
//!
//! The agent must know which role to log in as before it can query the server. The server may be down, a standby, or in need of a rewind, and a start
//! in single-user mode would write to its data. The few fields that are read have the layout of PostgreSQL 9.5 to 18. Nothing here writes to the data
//! directory.

use std::fs;
use std::path::Path;

use howdah_config::superusers::Superusers;
use howdah_core::secret::Secret;

/// The OID of `pg_authid` in every database cluster. Its file number may differ after `VACUUM FULL`.
const PG_AUTHID: u32 = 1260;

/// The OID of the role that initdb creates.
const BOOTSTRAP_SUPERUSER: u32 = 10;

/// Length of a `name`.
const NAME_LENGTH: usize = 64;

/// The superusers that may log in, or `None` if the files do not reveal them.
#[must_use]
pub fn superusers(data_dir: &Path) -> Option<Superusers> {
    let map = fs::read(data_dir.join("global/pg_filenode.map")).ok()?;
    let file = file_of(&map, PG_AUTHID)?;
    let table = fs::read(data_dir.join("global").join(file.to_string())).ok()?;
    let mut found = rows(&table);
    found.retain(|role| role.is_superuser && role.may_log_in);
    found.sort_by_key(|role| role.oid != BOOTSTRAP_SUPERUSER);
    let found = found.into_iter().map(|role| (role.name, role.password));
    Superusers::new(found.collect())
}

/// Looks up a table's file number in the contents of `pg_filenode.map`.
fn file_of(map: &[u8], table: u32) -> Option<u32> {
    const RELMAPPER_MAGIC: u32 = 0x0059_2717;
    let map = Fields(map);
    let count = map.u32(4).filter(|_| map.u32(0) == Some(RELMAPPER_MAGIC))?;
    let entries = (0..usize::try_from(count).ok()?).map(|n| 8 + n * 8);
    let mut files = entries.map_while(|at| Some((map.u32(at)?, map.u32(at + 4)?)));
    files.find(|(oid, _)| *oid == table).map(|(_, file)| file)
}

struct StoredRole {
    oid: u32,
    name: String,
    is_superuser: bool,
    may_log_in: bool,
    /// `rolpassword`.
    password: Option<Secret>,
}

/// The live rows of `pg_authid`, judged by their hint bits without the commit log. Every login reads this table, which sets the hint bits.
fn rows(table: &[u8]) -> Vec<StoredRole> {
    // The page header contains the page size, as a multiple of 256.
    let Some(length) = Fields(table)
        .u16(18)
        .map(|size_and_version| usize::from(size_and_version & 0xff00))
    else {
        return Vec::new();
    };
    if length == 0 {
        return Vec::new();
    }
    table.chunks(length).flat_map(rows_of_page).collect()
}

fn rows_of_page(bytes: &[u8]) -> Vec<StoredRole> {
    const PAGE_HEADER_BYTES: usize = 24;
    const LP_NORMAL: u32 = 1;
    let page = Fields(bytes);
    let end = page.u16(12).map_or(0, usize::from);
    (PAGE_HEADER_BYTES..end)
        .step_by(4)
        .filter_map(|at| {
            let pointer = page.u32(at)?;
            // Little-endian machines have the first of the three bit fields at the bottom, big-endian ones at the top.
            let (offset, flags, length) = match cfg!(target_endian = "little") {
                true => (pointer & 0x7fff, pointer >> 15 & 3, pointer >> 17),
                false => (pointer >> 17, pointer >> 15 & 3, pointer & 0x7fff),
            };
            let offset = usize::try_from(offset).ok()?;
            let end = offset + usize::try_from(length).ok()?;
            let row = bytes.get(offset..end).filter(|_| flags == LP_NORMAL)?;
            role(&Fields(row))
        })
        .collect()
}

fn role(row: &Fields<'_>) -> Option<StoredRole> {
    const HAS_NULL: u16 = 0x0001;
    const HAS_OID: u16 = 0x0008;
    const XMAX_LOCKS_ONLY: u16 = 0x0080;
    const XMIN_COMMITTED: u16 = 0x0100;
    const XMIN_INVALID: u16 = 0x0200;
    const XMAX_INVALID: u16 = 0x0800;
    /// The position of `rolpassword`, counted from the last column. Only `rolvaliduntil` follows it.
    const PASSWORD_FROM_END: usize = 2;
    let (columns, flags) = (row.u16(18)?, row.u16(20)?);
    // Both bits together mean that the row is frozen.
    let was_undone = flags & (XMIN_COMMITTED | XMIN_INVALID) == XMIN_INVALID;
    let is_replaced = row.u32(4)? != 0 && flags & (XMAX_INVALID | XMAX_LOCKS_ONLY) == 0;
    if was_undone || is_replaced {
        return None;
    }
    let data = usize::from(*row.0.get(22)?);
    // Before PostgreSQL 12, the OID is in the row header and not a column.
    let (oid, name) = match flags & HAS_OID {
        0 => (row.u32(data)?, data + 4),
        _ => (row.u32(data.checked_sub(4)?)?, data),
    };
    let text = row.0.get(name..name + NAME_LENGTH)?;
    let text = text.split(|byte| *byte == 0).next()?;
    let after = name + NAME_LENGTH;
    let is_set = |at: usize| row.0.get(after + at).is_some_and(|byte| *byte == 1);
    let column = usize::from(columns & 0x07ff).checked_sub(PASSWORD_FROM_END)?;
    let has_password = flags & HAS_NULL == 0
        || (row.0.get(23 + column / 8)).is_some_and(|bits| bits >> (column % 8) & 1 == 1);
    Some(StoredRole {
        oid,
        name: String::from_utf8(text.to_vec()).ok()?,
        is_superuser: is_set(0),
        may_log_in: is_set(4),
        // The password follows seven booleans and an aligned 32-bit integer.
        password: match has_password {
            true => read_text(
                row.0
                    .get(data + (after + 7 - data).next_multiple_of(4) + 4..)?,
            ),
            false => None,
        },
    })
}

/// Reads a `text` value. A value of fewer than 127 bytes has a one-byte header. A SCRAM verifier is longer, and has an aligned four-byte header.
fn read_text(bytes: &[u8]) -> Option<Secret> {
    let first = *bytes.first()?;
    let little = cfg!(target_endian = "little");
    let is_short = first & (if little { 0x01 } else { 0x80 }) != 0;
    let (header, length) = match (is_short, little) {
        (true, true) => (1, usize::from(first >> 1)),
        (true, false) => (1, usize::from(first & 0x7f)),
        (false, _) => {
            let word = Fields(bytes).u32(0)?;
            let length = if little {
                word >> 2
            } else {
                word & 0x3fff_ffff
            };
            (4, usize::try_from(length).ok()?)
        }
    };
    let text = String::from_utf8(bytes.get(header..length)?.to_vec());
    text.ok().map(Secret::new)
}

/// Reads integers in native byte order, since this machine wrote them.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn u16(&self, at: usize) -> Option<u16> {
        let bytes = self.0.get(at..at + 2)?.try_into().ok()?;
        Some(u16::from_ne_bytes(bytes))
    }

    fn u32(&self, at: usize) -> Option<u32> {
        let bytes = self.0.get(at..at + 4)?.try_into().ok()?;
        Some(u32::from_ne_bytes(bytes))
    }
}
