//! Finds the logical slots of a server that is not running.

use std::path::Path;

/// Where a slot's file has the OID of its database, after a header and the name (`ReplicationSlotOnDisk`). A physical slot has zero there.
const DATABASE_AT: usize = 16 + 64;

/// The name of a logical slot in this data directory, if there is one.
#[must_use]
pub fn first(data_dir: &Path) -> Option<String> {
    let slots = std::fs::read_dir(data_dir.join("pg_replslot"))
        .ok()?
        .flatten();
    let names = slots.filter_map(|slot| {
        let state = std::fs::read(slot.path().join("state")).ok()?;
        let is_logical = state.get(DATABASE_AT..DATABASE_AT + 4)? != [0; 4];
        // The server removes an unfinished slot, whose name ends in `.tmp`.
        slot.file_name()
            .into_string()
            .ok()
            .filter(|name| is_logical && !name.contains('.'))
    });
    names.min()
}
