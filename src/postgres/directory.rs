//! The data directory on disk: what it contains, and which user it belongs to (spec/postgres-management.md §1.3).
//!
//! Data is deleted only by [`remove`], which takes the reason (safety rule S4).

pub(crate) mod clone_locations;
pub mod disk;
pub mod exchange;
mod filling;
pub mod former_primary;
pub mod left_behind;
pub mod lock;
pub mod membership;
pub mod misplaced;
pub(crate) mod outside;
pub(crate) mod own_files;
pub mod promotion;
pub mod receive_stop;
mod removal;
pub mod roles;
mod set_aside;
pub mod syncing;
pub mod temporary;
pub mod unusable;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use howdah_core::ha::observation::Unusable;
use howdah_core::types::PgVersion;

use crate::files::write::FileError;

pub use filling::fill;
pub use removal::{Removal, remove};
pub use set_aside::{SetAside, check_set_aside, move_aside, remove_diverged, set_aside_diverged};
pub(crate) use set_aside::{keep_if_served, set_aside_with_lost_commits};

/// The marker file in a directory that we are still filling. Such a directory is incomplete and may be removed.
///
/// Because of the leading dot, a directory that has only this file still counts as empty (§1.3).
const INCOMPLETE_MARKER: &str = ".howdah-incomplete";

/// Why this node cannot use its data directory.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// The path exists but is not a directory.
    #[error("{} is not a directory; set postgresql.data_dir to one", path.display())]
    NotADirectory { path: PathBuf },
    /// The data directory is the root of a file system whose `lost+found` has files, or is not ours to remove.
    #[error(
        "{0}; PostgreSQL's tools refuse a directory with lost+found, so move that away, or set the data directory to a subdirectory of the volume"
    )]
    LostAndFound(FileError),
    /// The directory was emptied or removed since it was last checked.
    #[error("{} is empty; not starting PostgreSQL there", path.display())]
    Emptied { path: PathBuf },
    /// The directory's files do not belong together. PostgreSQL would not notice.
    #[error("not starting PostgreSQL in {}: {}", path.display(), why.damage)]
    Unusable { path: PathBuf, why: Unusable },
    /// The directory belongs to another user, so PostgreSQL would refuse it.
    #[error("{} belongs to user {owner}, but PostgreSQL runs as user {me}; change its owner (chown -R {me})", path.display())]
    WrongOwner {
        path: PathBuf,
        owner: u32,
        /// The user that PostgreSQL will run as.
        me: u32,
    },
    /// The directory's permissions are too open, so PostgreSQL would refuse it.
    #[error("{} has permissions {mode:04o}; PostgreSQL demands 0700 or 0750 (chmod it)", path.display())]
    TooOpen { path: PathBuf, mode: u32 },
    /// The directory was created by another major version.
    #[error("{} was created by PostgreSQL {found}, the binaries are {programs}; use an image or packages that have PostgreSQL {found} as well, and then `patronictl upgrade {programs}`",
        path.display())]
    OtherMajor {
        path: PathBuf,
        /// `PG_VERSION`.
        found: String,
        /// The major version of the binaries.
        programs: String,
    },
    /// An operation of the file system failed.
    #[error(transparent)]
    File(#[from] FileError),
}

/// A directory that the server needs, and why it cannot be used (spec/configuration.md §6.4).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{}' is defined in {setting}, {why}", path.display())]
pub struct SupportError {
    pub path: PathBuf,
    /// The setting that names it.
    pub setting: &'static str,
    /// `couldn't create the directory`, `the directory is not writable`, `is not a directory`.
    pub why: &'static str,
}

/// Checks the directories that the server and its tools need, and creates missing ones: those for sockets, statistics and the password file. Relative
/// paths are inside the data directory, and are created only once it has content.
///
/// # Errors
/// Returns the first directory that cannot be used. The server would not start without it.
pub fn ensure_support(
    settings: &crate::Settings,
    stats_temp_directory: Option<&str>,
) -> Result<(), SupportError> {
    let data_dir = &settings.data_dir;
    let sockets = settings.unix_socket_directories.iter().flatten();
    // `@name` is a socket without a file.
    let sockets = sockets.filter(|directory| !directory.is_empty() && !directory.starts_with('@'));
    let mut needed: Vec<(&'static str, PathBuf)> = sockets
        .map(|d| ("unix_socket_directories", data_dir.join(d)))
        .collect();
    needed.extend(stats_temp_directory.map(|d| ("stats_temp_directory", data_dir.join(d))));
    if settings.krbsrvname.is_none() {
        needed.extend(
            settings
                .pgpass
                .parent()
                .map(|d| ("postgresql.pgpass", d.to_owned())),
        );
    }
    let has_content = !matches!(is_empty(data_dir), Ok(true));
    for (setting, path) in needed {
        let fail = |why| SupportError {
            path: path.clone(),
            setting,
            why,
        };
        if path.starts_with(data_dir) && !has_content {
            continue;
        }
        if !path.exists() {
            disk::create_all(&path).map_err(|_| fail("couldn't create the directory"))?;
        } else if !path.is_dir() {
            return Err(fail("is not a directory"));
        } else if rustix::fs::access(
            &path,
            rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK,
        )
        .is_err()
        {
            return Err(fail("the directory is not writable"));
        }
    }
    Ok(())
}

/// What the data directory contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contents {
    /// Missing, or nothing but hidden files and `lost+found`.
    Empty,
    /// We began to fill the directory and did not finish, so it may be removed.
    Incomplete(FillMethod),
    /// A cluster of this major version.
    Cluster(PgVersion),
    /// Files that we did not create, without `PG_VERSION` or `global/pg_control`. They are never removed unless that is requested.
    Unrecognised,
}

/// What fills a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FillMethod {
    /// initdb or a custom bootstrap.
    Bootstrap,
    /// The `post_bootstrap` hook, whose server admits clients too.
    Hook,
    /// A replica method.
    Clone,
}

impl FillMethod {
    fn word(self) -> &'static str {
        match self {
            FillMethod::Bootstrap => "bootstrap",
            FillMethod::Hook => "hook",
            FillMethod::Clone => "clone",
        }
    }

    fn of_word(word: &str) -> FillMethod {
        match word {
            "bootstrap" => FillMethod::Bootstrap,
            "hook" => FillMethod::Hook,
            _ => FillMethod::Clone,
        }
    }
}

/// Determines what the directory contains.
///
/// # Errors
/// The path exists and cannot be read, or is not a directory.
pub fn contents(data_dir: &Path) -> Result<Contents, DirectoryError> {
    if is_empty(data_dir)? {
        return Ok(Contents::Empty);
    }
    if let Some(filling) = incomplete(data_dir) {
        return Ok(Contents::Incomplete(filling));
    }
    match major_version(data_dir) {
        Some(version) if data_dir.join("global/pg_control").exists() => {
            Ok(Contents::Cluster(version))
        }
        _ => Ok(Contents::Unrecognised),
    }
}

/// Whether the directory counts as empty (§1.3): it is missing, or holds only hidden names and `lost+found`. A directory with `global/pg_control` is
/// never empty.
///
/// # Errors
/// The path exists and cannot be read, or is not a directory.
pub fn is_empty(data_dir: &Path) -> Result<bool, DirectoryError> {
    if data_dir.join("global/pg_control").exists() {
        return Ok(false);
    }
    match disk::entries(data_dir) {
        Err(error) if error.source.kind() == io::ErrorKind::NotADirectory => {
            Err(DirectoryError::NotADirectory { path: error.path })
        }
        entries => Ok(!entries?.iter().any(|it| is_content(&name_of(it)))),
    }
}

pub(crate) fn name_of(path: &Path) -> std::borrow::Cow<'_, str> {
    path.file_name().unwrap_or_default().to_string_lossy()
}

/// Whether an entry with this name keeps a directory from counting as empty.
fn is_content(name: &str) -> bool {
    !name.starts_with('.') && name != "lost+found"
}

/// Removes the empty `lost+found` of a new file system. initdb and pg_basebackup refuse to write beside it, and a server that cannot read it
/// cannot be cloned. fsck makes another when it needs one.
pub fn remove_lost_and_found(data_dir: &Path) -> Result<(), DirectoryError> {
    let path = data_dir.join("lost+found");
    match path.exists() {
        true => disk::remove_dir(&path).map_err(DirectoryError::LostAndFound),
        false => Ok(()),
    }
}

/// Checks that a server may start in the directory. Call it before writing anything for a start, because our own files in an emptied directory would
/// later be taken for foreign content.
///
/// # Errors
/// The directory is empty ([`DirectoryError::Emptied`]), is marked as unusable ([`DirectoryError::Unusable`]), or cannot be read.
pub fn check_startable(data_dir: &Path) -> Result<(), DirectoryError> {
    let path = data_dir.to_owned();
    if is_empty(data_dir)? {
        return Err(DirectoryError::Emptied { path });
    }
    match unusable::read(data_dir) {
        Some(why) => Err(DirectoryError::Unusable { path, why }),
        None => Ok(()),
    }
}

/// The major version that created the directory, or `None` if `PG_VERSION` is missing or unreadable.
#[must_use]
pub fn major_version(data_dir: &Path) -> Option<PgVersion> {
    let text = fs::read_to_string(data_dir.join("PG_VERSION")).ok()?;
    PgVersion::from_major(text.lines().next()?).ok()
}

/// Whether the directory is a base backup without the WAL segment at which its recovery begins.
#[must_use]
pub fn lacks_first_wal(data_dir: &Path) -> bool {
    fs::read_to_string(data_dir.join("backup_label")).is_ok_and(|label| {
        let first = label
            .split_once("(file ")
            .and_then(|(_, rest)| rest.split_once(')'));
        first.is_none_or(|(name, _)| !data_dir.join("pg_wal").join(name).exists())
    })
}

/// Whether Howdah has run on this directory. The lock beside it is lost if only the directory is a volume, and the record if its data is copied anew.
#[must_use]
pub fn has_been_served(data_dir: &Path) -> bool {
    membership::read(data_dir).is_some() || with_suffix(data_dir, lock::SUFFIX).exists()
}

/// Whether the directory has a signal file or `recovery.conf`, so that its server is a standby or recovers without taking writes.
#[must_use]
pub fn is_standby(data_dir: &Path) -> bool {
    ["standby.signal", "recovery.signal", "recovery.conf"]
        .iter()
        .any(|name| data_dir.join(name).exists())
}

/// Durably writes the marker file which says that we are filling or deleting the directory. The directory must exist.
pub fn mark_incomplete(data_dir: &Path, filling: FillMethod) -> Result<(), FileError> {
    let path = data_dir.join(INCOMPLETE_MARKER);
    match disk::write(&path, filling.word()) {
        // The file counts even if a full disk leaves it empty.
        Err(error) if !path.exists() => Err(error),
        _ => disk::sync(data_dir),
    }
}

/// Removes the marker, because the directory is complete. Also removes other marks, which refer to the previous content.
///
/// # Errors
/// A marker could not be removed. The directory would later be taken for incomplete.
pub fn mark_complete(data_dir: &Path) -> Result<(), FileError> {
    unusable::clear(data_dir)?;
    unmark_incomplete(data_dir)
}

pub(crate) fn unmark_incomplete(data_dir: &Path) -> Result<(), FileError> {
    filling::clear(data_dir)?;
    disk::remove_file(&data_dir.join(INCOMPLETE_MARKER))
}

/// Finishes a deletion or a [`move_aside`] that has left the directory empty. initdb refuses a lone marker, and a link without a target.
pub(crate) fn finish_clearing(data_dir: &Path) -> Result<(), FileError> {
    let target = behind_link(data_dir);
    if target != data_dir && !target.exists() && with_suffix(&target, ".failed").exists() {
        disk::create_private(&target)?;
    }
    unmark_incomplete(data_dir)
}

/// What was filling the directory, or `None` if the content is not our unfinished work.
#[must_use]
pub fn incomplete(data_dir: &Path) -> Option<FillMethod> {
    match fs::read(data_dir.join(INCOMPLETE_MARKER)) {
        Ok(word) => Some(FillMethod::of_word(String::from_utf8_lossy(&word).trim())),
        Err(_) => filling::read(data_dir),
    }
}

/// Checks the owner and permissions as PostgreSQL does at start-up, so that the error can say what to do. `user` is the user that PostgreSQL will run
/// as.
///
/// # Errors
/// The owner is wrong, the permissions are too open, or the path is not a directory. A missing directory is not an error.
pub fn check_access(data_dir: &Path, user: u32) -> Result<(), DirectoryError> {
    let metadata = match fs::metadata(data_dir) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(FileError::wrap("read", data_dir)(error).into()),
    };
    let path = data_dir.to_owned();
    if !metadata.is_dir() {
        return Err(DirectoryError::NotADirectory { path });
    }
    if metadata.uid() != user {
        return Err(DirectoryError::WrongOwner {
            path,
            owner: metadata.uid(),
            me: user,
        });
    }
    let mode = metadata.mode() & 0o7777;
    // An empty directory gets its permissions from initdb or pg_basebackup.
    if mode & 0o027 != 0 && !is_empty(data_dir)? {
        return Err(DirectoryError::TooOpen { path, mode });
    }
    Ok(())
}

/// Sets the mode to 0700 if PostgreSQL would refuse the current one. This is needed because a mount point keeps its permissions when a tool fills it.
/// A mode with group access that PostgreSQL allows (0750) is kept.
///
/// # Errors
/// The permissions could not be read or changed.
pub fn restrict_permissions(data_dir: &Path) -> Result<(), FileError> {
    let metadata = fs::metadata(data_dir).map_err(FileError::wrap("read", data_dir))?;
    let mode = metadata.mode() & 0o7777;
    if mode & 0o027 == 0 {
        return Ok(());
    }
    disk::set_mode(data_dir, 0o700)
}

/// Checks that the directory has the same major version as the binaries. An empty directory always passes.
///
/// # Errors
/// Returns [`DirectoryError::OtherMajor`] if the versions differ.
pub fn check_major(data_dir: &Path, programs: PgVersion) -> Result<(), DirectoryError> {
    match major_version(data_dir) {
        Some(found) if found.major() != programs.major() => Err(DirectoryError::OtherMajor {
            path: data_dir.to_owned(),
            found: found.major(),
            programs: programs.major(),
        }),
        _ => Ok(()),
    }
}

/// Bytes free for this user on the file system of `path` (or of its nearest existing parent).
pub fn free_space(path: &Path) -> io::Result<u64> {
    let existing = path
        .ancestors()
        .find(|p| p.exists())
        .unwrap_or(Path::new("/"));
    let stat = rustix::fs::statvfs(existing)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// The total size in bytes of all files below `path`. Links are not followed, and files that vanish meanwhile are not counted.
#[must_use]
pub fn size(path: &Path) -> u64 {
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return 0;
    };
    if !metadata.is_dir() {
        return metadata.len();
    }
    let entries = disk::entries(path).unwrap_or_default();
    entries.iter().map(|entry| size(entry)).sum()
}

/// The place where the data is: the target of `data_dir` if that is a link, and otherwise `data_dir` itself. The link says on which volume the data
/// belongs, so whatever replaces the data leaves the link alone.
fn behind_link(data_dir: &Path) -> PathBuf {
    let link = data_dir.components().as_path();
    match fs::read_link(link) {
        Ok(target) => {
            fs::canonicalize(link).unwrap_or_else(|_| link.parent().unwrap_or(link).join(target))
        }
        Err(_) => data_dir.to_owned(),
    }
}

pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    // Strip a trailing slash, or the suffix would name a file inside the directory.
    let mut name = path.components().as_path().as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    pub(super) fn cluster(root: &Path) -> PathBuf {
        let data = root.join("data");
        fs::create_dir_all(data.join("global")).unwrap();
        fs::create_dir_all(data.join("pg_tblspc")).unwrap();
        fs::write(data.join("global/pg_control"), "x").unwrap();
        fs::write(data.join("PG_VERSION"), "15\n").unwrap();
        data
    }

    #[test]
    fn hidden_names_do_not_fill_a_directory() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        assert_eq!(contents(&data).unwrap(), Contents::Empty);
        fs::create_dir_all(data.join("lost+found")).unwrap();
        fs::write(data.join(".x"), "").unwrap();
        assert_eq!(contents(&data).unwrap(), Contents::Empty);
        fs::write(data.join("PG_VERSION"), "15").unwrap();
        assert_eq!(contents(&data).unwrap(), Contents::Unrecognised);
        mark_incomplete(&data, FillMethod::Clone).unwrap();
        assert_eq!(
            contents(&data).unwrap(),
            Contents::Incomplete(FillMethod::Clone)
        );
        mark_complete(&data).unwrap();
        cluster(root.path());
        assert_eq!(
            contents(&data).unwrap(),
            Contents::Cluster(PgVersion(150_000))
        );
        fs::write(root.path().join("file"), "").unwrap();
        assert!(matches!(
            contents(&root.path().join("file")),
            Err(DirectoryError::NotADirectory { .. })
        ));
    }

    #[test]
    fn an_emptied_directory_is_named() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let error = check_startable(&data).unwrap_err().to_string();
        assert_eq!(
            error,
            format!("{} is empty; not starting PostgreSQL there", data.display())
        );
        check_startable(&cluster(root.path())).unwrap();
    }

    #[test]
    fn nothing_starts_in_a_half_rewound_directory_until_it_is_filled_anew() {
        let root = tempfile::tempdir().unwrap();
        let data = cluster(root.path());
        let version = fs::read(data.join("PG_VERSION")).unwrap();
        unusable::mark(&data, howdah_core::ha::observation::Damage::HalfRewound).unwrap();
        let error = check_startable(&data).unwrap_err().to_string();
        assert!(error.contains("pg_rewind did not finish"), "{error}");
        assert!(matches!(contents(&data), Ok(Contents::Cluster(_))));
        unusable::clear(&data).unwrap();
        check_startable(&data).unwrap();
        assert_eq!(
            fs::read(data.join("PG_VERSION")).unwrap().trim_ascii(),
            version.trim_ascii()
        );

        // Released versions have left these files.
        for mark in [
            root.path().join("data.rewinding"),
            data.join(".howdah-half-rewound"),
        ] {
            fs::write(&mark, "").unwrap();
            // A trailing slash in the configured path makes no difference.
            assert!(check_startable(&data.join("")).is_err());
            mark_incomplete(&data, FillMethod::Clone).unwrap();
            assert_eq!(unusable::read(&data), None);
            mark_complete(&data).unwrap();
            assert_eq!(unusable::read(&data), None);
            assert!(!mark.exists());
        }
    }

    #[test]
    fn what_postgresql_would_refuse_is_said_before() {
        let root = tempfile::tempdir().unwrap();
        let data = cluster(root.path());
        let me = fs::metadata(&data).unwrap().uid();
        fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).unwrap();
        assert!(matches!(
            check_access(&data, me),
            Err(DirectoryError::TooOpen { mode: 0o755, .. })
        ));
        fs::set_permissions(&data, fs::Permissions::from_mode(0o750)).unwrap();
        assert!(check_access(&data, me).is_ok());
        assert!(matches!(
            check_access(&data, me + 1),
            Err(DirectoryError::WrongOwner { .. })
        ));
        assert!(check_major(&data, PgVersion(150_004)).is_ok());
        let error = check_major(&data, PgVersion(170_000))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("created by PostgreSQL 15, the binaries are 17"),
            "{error}"
        );
    }

    #[test]
    fn directories_of_the_server_are_made_where_they_are_missing() {
        let root = tempfile::tempdir().unwrap();
        let mut settings = crate::files::write::tests::settings_in(root.path());
        let sockets = root.path().join("run/pg");
        settings.unix_socket_directories = Some(vec![
            sockets.display().to_string(),
            "inside".into(),
            "@abstract".into(),
        ]);
        ensure_support(&settings, Some("stats")).unwrap();
        assert!(sockets.is_dir() && !settings.data_dir.join("inside").exists());
        cluster(root.path());
        ensure_support(&settings, Some("stats")).unwrap();
        assert!(
            settings.data_dir.join("inside").is_dir() && settings.data_dir.join("stats").is_dir()
        );
        settings.unix_socket_directories = Some(vec![
            settings.data_dir.join("PG_VERSION").display().to_string(),
        ]);
        let error = ensure_support(&settings, None).unwrap_err().to_string();
        assert!(
            error
                .ends_with("PG_VERSION' is defined in unix_socket_directories, is not a directory"),
            "{error}"
        );
    }

    #[test]
    fn a_link_to_the_data_volume_outlives_an_unfinished_clone() {
        let root = tempfile::tempdir().unwrap();
        let (volume, data) = (root.path().join("volume"), root.path().join("data"));
        fs::create_dir(&volume).unwrap();
        fs::write(volume.join("half"), "").unwrap();
        symlink(&volume, &data).unwrap();
        remove(&data, Removal::OwnUnfinished).unwrap();
        assert!(data.is_symlink());
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 0);

        // No clone could ever succeed in a directory with lost+found.
        fs::create_dir(volume.join("lost+found")).unwrap();
        remove(&data, Removal::OwnUnfinished).unwrap();
        assert_eq!(fs::read_link(&data).unwrap(), volume.join("data"));
        assert!(data.is_dir());
    }

    #[test]
    fn removing_takes_wal_and_tablespaces_along() {
        let root = tempfile::tempdir().unwrap();
        let data = cluster(root.path());
        let wal = root.path().join("wal");
        fs::create_dir(&wal).unwrap();
        fs::write(wal.join("segment"), "").unwrap();
        symlink(&wal, data.join("pg_wal")).unwrap();
        remove(&data, Removal::OwnUnfinished).unwrap();
        assert!(!data.exists());
        assert!(!wal.join("segment").exists());
        let link = root.path().join("link");
        symlink(&wal, &link).unwrap();
        remove(&link, Removal::Reinitialise).unwrap();
        assert!(link.is_symlink() && wal.exists());
    }
}
