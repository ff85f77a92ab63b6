//! Replaces a data directory with another one, and keeps the old one beside it under another name.
//!
//! The swap is atomic (`renameat2` with `RENAME_EXCHANGE`), so after any crash the next server finds a complete data directory. If the data directory
//! is a mount point, the swap takes several steps ([`contents`]).

pub mod contents;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use crate::directory::{Removal, disk, membership, outside, remove, with_suffix};
use crate::files::write::FileError;

/// The marker file of a replacement on which no server has run. Just before the swap, it has the name that the old data has just after.
const REPLACEMENT_MARKER: &str = ".howdah-replacement";

/// Keeps this data from ever being taken for an unused replacement.
pub(crate) fn mark_in_use(data_dir: &Path) -> Result<(), FileError> {
    disk::remove_file(&data_dir.join(REPLACEMENT_MARKER))
}

/// Why the data directory is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replacement {
    /// A restore to an earlier moment.
    Restore,
    /// An upgrade to another major version.
    Upgrade,
    /// A clone of a cluster that has gone back to its data from before an upgrade.
    Undo,
}

impl Replacement {
    /// The suffix of the directory in which the replacement is prepared. A directory with this name is unfinished and may be removed, so the name
    /// must be one that users would not choose for a manual restore.
    fn staging_suffix(self) -> &'static str {
        match self {
            Replacement::Restore => ".howdah-restoring",
            Replacement::Upgrade | Replacement::Undo => ".howdah-upgrading",
        }
    }

    /// The suffix under which the replaced data directory is kept.
    fn kept(self) -> &'static str {
        match self {
            // Only an operator removes this directory (S4).
            Replacement::Restore => ".before-restore",
            // On the leader this shares its data files with the new directory, and is removed once the new server has started. On a replica it is
            // the whole old directory, and is removed right after the exchange.
            Replacement::Upgrade => ".before-upgrade",
            // This has the only copy of the writes since the upgrade. Only an operator removes it (S4).
            Replacement::Undo => ".undone-upgrade",
        }
    }

    /// The alternative to suggest when the exchange is impossible.
    fn alternative(self) -> &'static str {
        match self {
            Replacement::Restore => "restore into a new cluster",
            Replacement::Upgrade => "import into a new cluster",
            Replacement::Undo => "stop this member and move the data away",
        }
    }
}

/// Why a data directory cannot be exchanged.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// The directory that an earlier exchange kept still exists.
    #[error("{} is left over from an earlier {word}: remove it, or move it away", path.display())]
    StillKept {
        path: PathBuf,
        /// The earlier operation: "restore" or "upgrade".
        word: &'static str,
    },
    /// The data directory is a mount point or a symbolic link.
    #[error(
        "{} is a mount point or a link, and can only be replaced where it is a directory in a volume: {instead}",
        path.display()
    )]
    NoDirectory {
        path: PathBuf,
        /// What the user can do instead.
        instead: &'static str,
    },
    /// WAL or a tablespace is outside the data directory.
    #[error("{} belongs to the data but is outside the data directory: {instead}", path.display())]
    Outside {
        path: PathBuf,
        /// What the user can do instead.
        instead: &'static str,
    },
    /// The file system cannot exchange two directories atomically.
    #[error("the file system of {} cannot exchange two directories: {instead} ({source})", path.display())]
    Unable {
        /// What the user can do instead.
        instead: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// An operation of the file system failed.
    #[error(transparent)]
    File(#[from] FileError),
}

impl Replacement {
    /// The path at which the replaced data directory is kept.
    #[must_use]
    pub fn kept_path(self, data_dir: &Path) -> PathBuf {
        self.place(data_dir, self.kept())
    }

    /// The path at which the replacement is prepared.
    #[must_use]
    pub fn staging_path(self, data_dir: &Path) -> PathBuf {
        self.place(data_dir, self.staging_suffix())
    }

    /// A path beside the data directory. For an upgrade on a mount point the path is inside it, because the parent is on another volume.
    fn place(self, data_dir: &Path, name: &str) -> PathBuf {
        match self.is_inside(data_dir) {
            true => data_dir.join(name),
            false => with_suffix(data_dir, name),
        }
    }

    /// Whether the working directories go inside the data directory. A restore's never do, because its kept directory stays for a long time and would
    /// end up in every copy and backup.
    fn is_inside(self, data_dir: &Path) -> bool {
        self == Replacement::Upgrade && !data_dir.is_symlink() && is_mount_point(data_dir)
    }

    /// Call this before deleting the staging or the kept directory, and hold the result. During an exchange on a mount point, both have parts of
    /// the data.
    pub fn settle(self, data_dir: &Path) -> Result<Option<MutexGuard<'static, ()>>, FileError> {
        let is_inside = self.is_inside(data_dir);
        is_inside.then(|| contents::settle(data_dir)).transpose()
    }

    /// Removes an unfinished replacement.
    ///
    /// # Errors
    /// Fails if the directory cannot be removed.
    pub fn clear(self, data_dir: &Path) -> Result<(), FileError> {
        let _settled = self.settle(data_dir)?;
        remove(&self.staging_path(data_dir), Removal::UnusedReplacement)
    }

    /// Removes the kept directory from a copy of a data directory that had one inside it.
    ///
    /// # Errors
    /// Fails if the directory cannot be removed.
    pub fn clear_copy(self, copy: &Path) -> Result<(), FileError> {
        remove(&copy.join(self.kept()), Removal::ReplacedByUpgrade)
    }

    /// Checks that the data directory can be exchanged, and creates an empty directory for its replacement.
    ///
    /// # Errors
    /// [`ExchangeError`] if the exchange is not possible or a file operation fails.
    pub fn begin(self, data_dir: &Path) -> Result<PathBuf, ExchangeError> {
        let instead = self.alternative();
        let before = self.kept_path(data_dir);
        if before.join(REPLACEMENT_MARKER).exists() {
            self.clear(data_dir)?;
            disk::rename(&before, &self.staging_path(data_dir))?;
        }
        if before.exists() {
            return Err(ExchangeError::StillKept {
                path: before,
                word: match self {
                    Replacement::Restore => "restore",
                    Replacement::Upgrade | Replacement::Undo => "upgrade",
                },
            });
        }
        let is_inside = self.is_inside(data_dir);
        if data_dir.is_symlink() || (is_mount_point(data_dir) && !is_inside) {
            let path = data_dir.to_owned();
            return Err(ExchangeError::NoDirectory { path, instead });
        }
        self.check_inside(data_dir)?;
        self.clear(data_dir)?;
        let place = self.staging_path(data_dir);
        let probe = with_suffix(&place, ".probe");
        disk::create_private(&place)?;
        if is_inside {
            return Ok(place);
        }
        let tried = disk::create_all(&probe).map(|()| disk::swap(&place, &probe));
        let removed = disk::remove_dir(&probe);
        if let Err(FileError { source, .. }) = tried? {
            self.clear(data_dir)?;
            return Err(ExchangeError::Unable {
                instead,
                path: data_dir.to_owned(),
                source,
            });
        }
        removed?;
        Ok(place)
    }

    /// Checks that the WAL and all tablespaces are inside the data directory. Anything outside would be shared with the kept directory.
    ///
    /// # Errors
    /// [`ExchangeError::Outside`] if a part is outside, or [`ExchangeError::File`] if the directory cannot be read.
    pub fn check_inside(self, data_dir: &Path) -> Result<(), ExchangeError> {
        match outside::parts(data_dir)?.into_iter().next() {
            Some(part) => Err(ExchangeError::Outside {
                path: part.place,
                instead: self.alternative(),
            }),
            None => Ok(()),
        }
    }

    /// Puts the prepared replacement in place of the data directory, and returns the path of the old one. No server may run on either.
    ///
    /// # Errors
    /// Fails if a rename or a sync fails. On a mount point, [`contents::resume`] completes the exchange. Elsewhere the exchange is undone.
    /// If that fails too, the old data has the name of the kept directory.
    pub fn exchange(self, data_dir: &Path) -> Result<PathBuf, FileError> {
        let (ready, kept) = (self.staging_path(data_dir), self.kept_path(data_dir));
        // A clone has brought a newer record.
        if membership::read(&ready).is_none() {
            membership::pass_on(membership::read(data_dir).as_deref(), &ready)?;
        }
        if self.is_inside(data_dir) {
            contents::exchange(data_dir, self.kept(), self.staging_suffix())?;
            return Ok(kept);
        }
        mark_in_use(data_dir)?;
        disk::write(&ready.join(REPLACEMENT_MARKER), "")?;
        disk::sync(&ready)?;
        // Rename the replacement first. A directory with the unfinished name may be removed at any time, so the old data must never get that name.
        disk::rename(&ready, &kept)?;
        let error = match disk::swap(data_dir, &kept).map(|()| disk::sync(disk::parent(data_dir))) {
            Ok(Ok(())) => return Ok(kept),
            // `kept` holds the old data at this point.
            Ok(Err(unsynced)) => disk::swap(data_dir, &kept).map(|()| unsynced)?,
            Err(unswapped) => unswapped,
        };
        disk::rename(&kept, &ready)?;
        Err(error)
    }

    /// Undoes the exchange. The kept directory becomes the data directory again, and the replacement gets the name of an unfinished one.
    ///
    /// # Errors
    /// Fails if a file operation fails. Then either nothing has changed, or only the replacement's rename is missing, or [`contents::resume`]
    /// completes the operation.
    pub fn undo(self, data_dir: &Path) -> Result<(), FileError> {
        let (unfinished, kept) = (self.staging_path(data_dir), self.kept_path(data_dir));
        self.clear(data_dir)?;
        if self.is_inside(data_dir) {
            return contents::exchange(data_dir, self.staging_suffix(), self.kept());
        }
        disk::swap(data_dir, &kept)?;
        disk::sync(disk::parent(data_dir))?;
        disk::rename(&kept, &unfinished)
    }
}

fn is_mount_point(path: &Path) -> bool {
    // On older kernels a different device number reveals a mount point, except for a bind mount.
    let device = |path: &Path| fs::metadata(path).map(|it| it.dev()).ok();
    is_known_mount_point(path)
        || device(path).is_some_and(|it| Some(it) != device(disk::parent(path)))
}

/// Whether the kernel reports that `path` is a mount point, which it does from Linux 5.8 on.
pub(super) fn is_known_mount_point(path: &Path) -> bool {
    let attributes = statx(
        CWD,
        path,
        AtFlags::SYMLINK_NOFOLLOW,
        StatxFlags::BASIC_STATS,
    );
    attributes.is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const RESTORE: Replacement = Replacement::Restore;

    fn directory(root: &Path, content: &str) -> PathBuf {
        let data = root.join("data");
        fs::create_dir(&data).unwrap();
        fs::write(data.join("which"), content).unwrap();
        data
    }

    #[test]
    fn the_restored_files_take_the_place_and_the_others_are_kept() {
        let root = tempfile::tempdir().unwrap();
        let data = directory(root.path(), "present");
        // The leftovers of an unfinished restore are removed.
        fs::create_dir(RESTORE.staging_path(&data)).unwrap();
        fs::write(RESTORE.staging_path(&data).join("half"), "").unwrap();
        let place = RESTORE.begin(&data).unwrap();
        assert_eq!(fs::read_dir(&place).unwrap().count(), 0);
        fs::write(place.join("which"), "past").unwrap();
        let kept = RESTORE.exchange(&data).unwrap();
        let which = |dir: &Path| fs::read_to_string(dir.join("which")).unwrap();
        assert_eq!(which(&data), "past");
        assert_eq!(which(&kept), "present");
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 2);
        let refused = RESTORE.begin(&data).unwrap_err().to_string();
        assert!(
            refused.contains("data.before-restore is left over"),
            "{refused}"
        );
        assert_eq!(which(&kept), "present");
        RESTORE.undo(&data).unwrap();
        assert_eq!(which(&data), "present");
        assert_eq!(which(&RESTORE.staging_path(&data)), "past");
        assert!(!kept.exists());
    }

    #[test]
    fn without_restored_files_nothing_changes() {
        let root = tempfile::tempdir().unwrap();
        let data = directory(root.path(), "present");
        RESTORE.exchange(&data).unwrap_err();
        assert!(data.join("which").exists() && !RESTORE.kept_path(&data).exists());
    }

    #[test]
    fn what_cannot_be_replaced_is_refused_before_anything_is_copied() {
        let root = tempfile::tempdir().unwrap();
        let data = directory(root.path(), "present");
        symlink(root.path(), data.join("pg_wal")).unwrap();
        assert!(matches!(
            RESTORE.begin(&data),
            Err(ExchangeError::Outside { .. })
        ));
        let link = root.path().join("link");
        symlink(&data, &link).unwrap();
        assert!(matches!(
            RESTORE.begin(&link),
            Err(ExchangeError::NoDirectory { .. })
        ));
        assert!(is_mount_point(Path::new("/proc")) && !is_mount_point(&data));
        assert!(!RESTORE.staging_path(&data).exists());
    }
}
