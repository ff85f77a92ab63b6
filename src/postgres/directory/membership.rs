//! The file in which a member records its store and its peers. Clones, rewinds, backups and upgrades leave its directory empty.
//!
//! New data gets the file before it counts as complete. Without it, the member would lead in any store that it starts with.

use std::io::ErrorKind;
use std::path::Path;

use super::{disk, with_suffix};
use crate::files::write::FileError;

const FILE: &str = "pg_replslot/howdah.membership";

pub fn read(data_dir: &Path) -> Option<String> {
    let path = data_dir.join(FILE);
    let text = std::fs::read_to_string(&path);
    if let Err(error) = &text
        && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
    {
        tracing::warn!(
            "cannot read {}: {error}; a change of store may go unnoticed, so make sure that all members use the same one",
            path.display()
        );
    }
    text.ok()
}

pub fn write(data_dir: &Path, text: &str) -> Result<(), FileError> {
    let path = data_dir.join(FILE);
    disk::replace(&path, &with_suffix(&path, "-new"), text)
}

/// Gives new data the member's record, if there is one.
pub fn pass_on(text: Option<&str>, data_dir: &Path) -> Result<(), FileError> {
    match text.map_or(Ok(()), |text| write(data_dir, text)) {
        // No server starts without that directory, and PostgreSQL's own message says so best.
        Err(error) if error.source.kind() == ErrorKind::NotFound => Ok(()),
        written => written,
    }
}
