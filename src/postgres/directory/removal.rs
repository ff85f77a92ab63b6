//! The only place that deletes a data directory, a copy of one, or its WAL directory and tablespaces (safety rule S4).
//!
//! [`Removal`] lists every reason. To see when one applies, search for its name.

use std::io;
use std::path::Path;

use super::{FillMethod, INCOMPLETE_MARKER, disk, outside};
use crate::files::write::FileError;

/// Why data may be deleted. Only `OwnUnfinished`, `Reinitialise` and `Configured` delete the member's data directory under its own name, and
/// they appear in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// A bootstrap or clone of ours did not finish, or a clone is about to fill a directory that counts as empty. Such a directory can
    /// hold hidden files, which pg_basebackup would refuse.
    OwnUnfinished,
    /// An operator asked for a reinitialisation, or for a major upgrade in which a replica's new copy cannot be made beside its old data.
    Reinitialise,
    /// The configuration allows it, as with `remove_data_directory_on_rewind_failure` or `remove_data_directory_on_diverged_timelines`.
    /// This also covers a `.diverged` copy whose space a clone needs. Without such a setting, a directory that cannot be rewound is
    /// only renamed (`only_if_kept` in `postgres::clone`).
    Configured,
    /// A directory that was set aside earlier (`.failed`, `.diverged`) makes way for a newer one of the same name.
    OlderSetAside,
    /// A restore or an upgrade prepared this directory to replace the data directory, and it is not going to.
    UnusedReplacement,
    /// These are the files of the old major version, and the upgraded ones have taken their place.
    ReplacedByUpgrade,
    /// This is the working directory of a restore, a trial restore or an upgrade.
    Scratch,
    /// A clone uses this staging directory for its WAL or a tablespace, and no finished clone is in it.
    CloneStaging,
    /// A lost data directory left this WAL or tablespace behind, and an operator asked for a reinitialisation or a major upgrade.
    OrphanedAndReinitialised,
    /// What an earlier lost data directory left behind (`howdah-remains`) makes way for what the latest one left.
    OlderRemains,
    /// Before PostgreSQL 11, pg_rewind copies the source's replication slots, which would hold back WAL here.
    SlotsOfRewindSource,
    /// This is the source's log or TLS file in the place of the member's own, or a spare copy of that ([`super::own_files`]).
    CopyOfOwnFile,
    /// These hard links kept the member's WAL through a rewind, which has ended.
    LinksToOwnWal,
    /// A query has left these, and every process of the server has ended.
    TemporaryFiles,
}

/// Deletes `path`, which may be missing. Only `OwnUnfinished`, `Reinitialise` and `Configured` follow the links to the WAL directory and the
/// tablespaces, because the links in any other copy may lead to files that are in use. `Configured` may follow the links of a `.diverged` copy,
/// because they lead to renamed directories.
///
/// # Errors
/// Something could not be removed.
pub fn remove(path: &Path, why: Removal) -> Result<(), FileError> {
    match why {
        Removal::OwnUnfinished | Removal::Reinitialise | Removal::Configured => {
            remove_with_linked_parts(path, why)
        }
        // An operator may have put the link's target to use again.
        Removal::OlderSetAside if path.is_symlink() => disk::remove_all(path),
        Removal::OlderSetAside => remove_tree(path),
        Removal::UnusedReplacement
        | Removal::ReplacedByUpgrade
        | Removal::Scratch
        | Removal::CloneStaging
        | Removal::OrphanedAndReinitialised
        | Removal::OlderRemains
        | Removal::CopyOfOwnFile
        | Removal::LinksToOwnWal
        | Removal::TemporaryFiles => disk::remove_all(path),
        Removal::SlotsOfRewindSource => empty_directory(path),
    }
}

/// Removes the data directory and its files in the linked WAL directory and tablespaces, but no other cluster's files there. A mount point is only
/// emptied. So is the target of a link, because the next data belongs on the same volume.
fn remove_with_linked_parts(data_dir: &Path, why: Removal) -> Result<(), FileError> {
    let reason = match why {
        Removal::Reinitialise => "the member is reinitialized",
        Removal::Configured => "a remove_data_directory_* setting allows it",
        _ => "it holds no finished bootstrap or clone",
    };
    tracing::info!(directory = %data_dir.display(), reason, "Removing data directory");
    let target = super::behind_link(data_dir);
    let keeps_link = target != data_dir;
    // An agent that was killed while it set the data aside has left the link without its target.
    if keeps_link && !target.exists() && target.parent().is_some_and(Path::is_dir) {
        return disk::create_private(&target);
    }
    if data_dir.is_file() || (keeps_link && !target.exists()) {
        return disk::remove_file(data_dir);
    }
    if !data_dir.exists() {
        return Ok(());
    }
    let parts = outside::parts(data_dir)?;
    mark_deleting(data_dir)?;
    for part in parts {
        let is_wal = part.link.parent() == Some(data_dir);
        let mut own = part.own.iter();
        let removed = own.try_for_each(|own| match *own == part.place {
            // What a lost data directory has left is no part of our unfinished work.
            true if why == Removal::OwnUnfinished => empty_except(own, &[outside::LEFTOVERS_DIR]),
            // It may be a mount point.
            true => empty_directory(own),
            false => remove_tree(own),
        });
        match removed {
            Err(error) if is_wal => return Err(error),
            Err(error) => tracing::warn!(%error, "a tablespace could not be removed"),
            Ok(()) => {}
        }
    }
    if !keeps_link {
        return remove_tree(data_dir);
    }
    empty_directory(data_dir)?;
    match target.join("lost+found").exists() {
        true => link_below(data_dir, &target),
        false => Ok(()),
    }
}

/// Points a link to the root of a volume, which pg_basebackup refuses, at a new directory on that volume.
fn link_below(link: &Path, volume: &Path) -> Result<(), FileError> {
    let target = volume.join("data");
    tracing::warn!(
        "{} links to the root of a volume, which pg_basebackup refuses; linking it to {} instead",
        link.display(),
        target.display()
    );
    // In the other order, a kill would leave a directory with foreign content.
    disk::link(&target, link)?;
    disk::create_private(&target)
}

/// Marks the directory as incomplete before the first file goes. PostgreSQL starts without a tablespace or most of its tables, and streams.
fn mark_deleting(data_dir: &Path) -> Result<(), FileError> {
    if matches!(super::is_empty(data_dir), Ok(true)) {
        return Ok(());
    }
    super::mark_incomplete(data_dir, FillMethod::Clone).or_else(|error| {
        // A volume may be too full for another file, which is a common reason to delete the directory.
        let spare = data_dir.join("postgresql.auto.conf");
        disk::rename(&spare, &data_dir.join(INCOMPLETE_MARKER))
            .and_then(|()| disk::sync(data_dir))
            .map_err(|_| error)
    })
}

/// Removes everything in a directory except `lost+found`. The marker of an incomplete directory goes last.
fn empty_directory(directory: &Path) -> Result<(), FileError> {
    empty_except(directory, &[])
}

fn empty_except(directory: &Path, spared: &[&str]) -> Result<(), FileError> {
    let marker = directory.join(INCOMPLETE_MARKER);
    for path in disk::entries(directory)? {
        let mut spared = spared.iter().chain(&["lost+found", INCOMPLETE_MARKER]);
        if !spared.any(|name| path.ends_with(name)) {
            disk::remove_all(&path)?;
        }
    }
    if marker.exists() {
        disk::sync(directory)?;
    }
    disk::remove_file(&marker)
}

/// Removes a directory. It is only emptied if it is a mount point or its parent is not writable.
fn remove_tree(directory: &Path) -> Result<(), FileError> {
    empty_directory(directory)?;
    if directory.is_symlink() {
        return disk::remove_file(directory);
    }
    disk::remove_dir(directory).or_else(|error| match error.source.kind() {
        io::ErrorKind::NotFound
        | io::ErrorKind::ResourceBusy
        | io::ErrorKind::PermissionDenied
        | io::ErrorKind::DirectoryNotEmpty => Ok(()),
        _ => Err(error),
    })
}
