//! The mark of a data directory whose files do not belong together. PostgreSQL would start there and notice nothing, so no server may (S3).
//!
//! The mark is a second line in `PG_VERSION`, of which PostgreSQL reads only the first word. That is the one file that pg_rewind leaves alone, and
//! it is on the data's own volume. The mark needs no free space, and it goes away with the data when an operator puts other data there.

use std::fs;
use std::path::Path;

use howdah_core::ha::observation::{Damage, Unusable};

use super::{disk, with_suffix};
use crate::files::write::FileError;

const FILE: &str = "PG_VERSION";

/// The mark's line. It is short, because some of PostgreSQL's programs refuse a file of more than 64 bytes.
fn line(damage: Damage) -> &'static str {
    match damage {
        Damage::HalfRewound => "unusable: half rewound",
        Damage::HalfMoved => "unusable: half moved",
        Damage::TwoHistories => "unusable: two histories",
    }
}

/// The files with which versions up to `f936d37` marked an unfinished rewind.
fn released_marks(data_dir: &Path) -> [std::path::PathBuf; 2] {
    [
        with_suffix(data_dir, ".rewinding"),
        data_dir.join(".howdah-half-rewound"),
    ]
}

/// Durably marks the directory. Call it before the first change.
///
/// # Errors
/// `PG_VERSION` cannot be written.
pub fn mark(data_dir: &Path, damage: Damage) -> Result<(), FileError> {
    if read_own(data_dir).is_some() {
        return Ok(());
    }
    let path = data_dir.join(FILE);
    keep_first_line(&path)?;
    disk::append(&path, &format!("{}\n", line(damage)))
}

/// Leaves the file with its first line alone, which ends with a line feed.
fn keep_first_line(path: &Path) -> Result<(), FileError> {
    let text = fs::read(path).map_err(FileError::wrap("read", path))?;
    match text.iter().position(|byte| *byte == b'\n') {
        Some(end) => disk::truncate(path, end + 1),
        None => disk::append(path, "\n"),
    }
}

pub(super) fn read_own(data_dir: &Path) -> Option<Damage> {
    let text = fs::read_to_string(data_dir.join(FILE)).ok()?;
    let all = [Damage::HalfRewound, Damage::HalfMoved, Damage::TwoHistories];
    let second = text.lines().nth(1)?;
    all.into_iter().find(|damage| line(*damage) == second)
}

/// Why no server may start in the directory, if that is so. It can then only be replaced by a new copy.
#[must_use]
pub fn read(data_dir: &Path) -> Option<Unusable> {
    // A directory that is being filled again has lost the marked data.
    if super::incomplete(data_dir).is_some() {
        return None;
    }
    let released = released_marks(data_dir).into_iter().find(|it| it.exists());
    let released = released.map(|file| Unusable {
        damage: Damage::HalfRewound,
        file: Some(file.display().to_string()),
    });
    released.or_else(|| {
        let damage = read_own(data_dir)?;
        Some(Unusable { damage, file: None })
    })
}

/// Removes the mark, after the last change or when nothing was changed.
///
/// # Errors
/// The mark could not be removed. No server will start while it exists.
pub fn clear(data_dir: &Path) -> Result<(), FileError> {
    for mark in released_marks(data_dir) {
        disk::remove_file(&mark)?;
    }
    clear_own(data_dir)
}

pub(super) fn clear_own(data_dir: &Path) -> Result<(), FileError> {
    read_own(data_dir).map_or(Ok(()), |_| keep_first_line(&data_dir.join(FILE)))
}
