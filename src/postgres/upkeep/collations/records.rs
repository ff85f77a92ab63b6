//! What a member keeps about collations between its starts. Clones and backups leave the directory's contents out. All calls block.

use std::path::{Path, PathBuf};
use std::{fs, io};

use howdah_support::durable;

use super::StaleObjects;

/// The file that asks for the first check.
#[must_use]
pub fn first_check(data_dir: &Path) -> PathBuf {
    data_dir.join("pg_replslot/howdah.collations-unchecked")
}

fn left(data_dir: &Path) -> PathBuf {
    data_dir.join("pg_replslot/howdah.collations-left")
}

fn place(path: &Path, text: &str) -> io::Result<()> {
    durable::replace(path, &path.with_extension("new"), 0o600, text.as_bytes())
}

/// Asks for a check of the indexes before clients are admitted. The request outlasts a start that is interrupted.
pub fn await_first_check(data_dir: &Path) -> io::Result<()> {
    place(&first_check(data_dir), "")
}

#[must_use]
pub fn is_first_check_awaited(data_dir: &Path) -> bool {
    first_check(data_dir).exists()
}

/// # Errors
/// The file cannot be removed.
pub fn end_first_check(data_dir: &Path) -> io::Result<()> {
    fs::remove_file(first_check(data_dir))
}

/// Indexes that are created later are sound, so a database is known by its name and versions alone.
fn line(stale: &StaleObjects) -> String {
    format!("{:?} {:?}", stale.database, stale.versions)
}

pub(super) fn was_left(data_dir: &Path, stale: &StaleObjects) -> bool {
    let text = fs::read_to_string(left(data_dir)).unwrap_or_default();
    text.lines().any(|it| it == line(stale))
}

pub(super) fn note_left(data_dir: &Path, all: &[StaleObjects]) -> io::Result<()> {
    place(
        &left(data_dir),
        &Vec::from_iter(all.iter().map(line)).join("\n"),
    )
}
