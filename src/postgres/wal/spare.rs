//! Spare copies of segments that the archive may lack, in directories below `pg_wal` that PostgreSQL ignores. They are not hard links, because
//! PostgreSQL reuses a segment's file for later WAL.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::archive::is_segment;
use super::{if_present, names};
use crate::postgres::directory::{self, Removal, free_space};
use crate::postgres::files::atomic_write::sync_directory;
use crate::types::Lsn;

/// The most [refused](Spares::refused) WAL that a member keeps.
pub const REFUSED_BYTES: u64 = 1 << 30;

/// A file has this name until it is complete.
const DRAFT: &str = "draft";
/// Says where the unarchived WAL of a leader begins that does not publish it.
const POSITION: &str = "position";

/// One directory of copies. It is created with its first file. Every method blocks, and fails if a file operation does.
#[derive(Debug, Clone)]
pub struct Spares {
    wal: PathBuf,
    pub directory: PathBuf,
}

impl Spares {
    /// What a standby keeps of its leader's unarchived WAL.
    #[must_use]
    pub fn unarchived(wal: &Path) -> Spares {
        let (wal, directory) = (wal.to_owned(), wal.join("howdah-unarchived"));
        Spares { wal, directory }
    }

    /// Inherited segments that a working archive refuses.
    #[must_use]
    pub fn refused(wal: &Path) -> Spares {
        let (wal, directory) = (wal.to_owned(), wal.join("howdah-refused"));
        Spares { wal, directory }
    }

    /// The names of the copies, oldest first.
    pub(crate) fn segments(&self) -> io::Result<Vec<String>> {
        let mut names = if_present(names(&self.directory))?.unwrap_or_default();
        names.retain(|name| is_segment(name));
        Ok(names)
    }

    /// How many segments of `size` bytes fit into `limit` bytes, and into half of the space that would be free without these copies.
    pub(super) fn room(&self, size: u64, limit: u64) -> io::Result<usize> {
        let free = free_space(&self.wal)? + self.segments()?.len() as u64 * size;
        Ok(usize::try_from(limit.min(free / 2) / size.max(1)).unwrap_or(usize::MAX))
    }

    /// The path at which to write a file for [`Self::finish`].
    pub(super) fn draft(&self) -> io::Result<PathBuf> {
        if !self.directory.exists() {
            fs::create_dir(&self.directory)?;
            sync_directory(&self.wal)?;
        }
        Ok(self.directory.join(DRAFT))
    }

    pub(super) fn finish(&self, name: &str) -> io::Result<()> {
        let draft = self.directory.join(DRAFT);
        File::open(&draft)?.sync_all()?;
        fs::rename(draft, self.directory.join(name))?;
        sync_directory(&self.directory)
    }

    /// This member's file of a segment. Its copy goes first, because PostgreSQL may remove its own at any time.
    pub(super) fn original(&self, name: &str) -> Option<PathBuf> {
        let places = [&Spares::unarchived(&self.wal).directory, &self.wal];
        places.iter().map(|it| it.join(name)).find(|it| it.exists())
    }

    /// Copies a segment. Returns `false` if this member does not have it.
    pub(super) fn copy(&self, name: &str) -> io::Result<bool> {
        let Some(original) = self.original(name) else {
            return Ok(false);
        };
        // PostgreSQL renames a file before it reuses it, so the copy is good if the name is still there afterwards.
        if if_present(fs::copy(&original, self.draft()?))?.is_none() || !original.exists() {
            return Ok(false);
        }
        self.finish(name).map(|()| true)
    }

    /// Makes [room](Self::room) for the `offered` segments at the expense of the oldest. Returns those that fit.
    pub(super) fn admit(
        &self,
        mut offered: Vec<String>,
        size: u64,
        limit: u64,
    ) -> io::Result<Vec<String>> {
        let mut all = self.segments()?;
        all.retain(|name| !offered.contains(name));
        all.extend_from_slice(&offered);
        all.sort();
        for dropped in all.iter().rev().skip(self.room(size, limit)?) {
            offered.retain(|name| name != dropped);
            if self.has(dropped) {
                warn_of_loss(dropped);
                self.remove(dropped)?;
            }
        }
        Ok(offered)
    }

    /// Copies a segment of the local server, if it is [admitted](Self::admit). It replaces a copy with this name, which may be of another history.
    pub(crate) fn push(&self, name: &str, limit: u64) -> io::Result<()> {
        let size = fs::metadata(self.wal.join(name))?.len();
        if self.admit(vec![name.to_owned()], size, limit)?.is_empty() {
            warn_of_loss(name);
            return Ok(());
        }
        self.copy(name).map(drop)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.directory.join(name).exists()
    }

    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        if_present(fs::remove_file(self.directory.join(name))).map(drop)
    }

    pub(crate) fn clear(&self) -> io::Result<()> {
        directory::remove(&self.directory, Removal::Scratch).map_err(|error| error.source)
    }

    pub(super) fn position(&self) -> io::Result<Option<Lsn>> {
        let text = if_present(fs::read_to_string(self.directory.join(POSITION)))?;
        Ok(text.and_then(|text| text.parse().ok()))
    }

    pub(super) fn set_position(&self, position: Option<Lsn>) -> io::Result<()> {
        match position {
            _ if position == self.position()? => Ok(()),
            Some(position) => {
                fs::write(self.draft()?, position.to_string())?;
                self.finish(POSITION)
            }
            None => self.remove(POSITION),
        }
    }
}

fn warn_of_loss(name: &str) {
    tracing::warn!(
        "there is no room to keep {name}, which the archive refuses: take a new backup unless the archive has it"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_with_the_same_name_is_replaced() {
        let wal = tempfile::tempdir().unwrap();
        let (spares, name) = (Spares::refused(wal.path()), format!("{:024X}", 1));
        for content in [[1; 10], [2; 10]] {
            fs::write(wal.path().join(&name), content).unwrap();
            spares.push(&name, 25).unwrap();
            assert_eq!(fs::read(spares.directory.join(&name)).unwrap(), content);
        }
    }

    #[test]
    fn the_oldest_copies_make_room() {
        let wal = tempfile::tempdir().unwrap();
        let spares = Spares::refused(wal.path());
        let names = [1, 2, 3, 4].map(|number| format!("{number:024X}"));
        let push = |at: usize, limit| {
            fs::write(wal.path().join(&names[at]), [0; 10]).unwrap();
            spares.push(&names[at], limit).unwrap();
            spares.segments().unwrap()
        };
        assert_eq!(push(0, 25), names[..1]);
        assert_eq!(push(1, 25), names[..2]);
        assert_eq!(push(1, 25), names[..2]);
        assert_eq!(push(2, 25), names[1..3]);
        assert_eq!(push(0, 25), names[1..3]);
        assert!(push(3, 9).is_empty());
    }
}
