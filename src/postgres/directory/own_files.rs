//! Keeps a member's own files through a rewind or a new clone, which would replace them with the source's. These are the server's log and its TLS
//! files, which PostgreSQL puts into the data directory by default, and the copies of its diverged WAL.
//!
//! They wait in a directory beside the data, each under its relative path, until the next start. So it does not matter where the job ends.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use futures_util::future::join_all;

use super::disk::{self, entries};
use super::{Removal, remove, with_suffix};
use crate::Settings;
use crate::files::introspect;
use crate::files::write::FileError;

/// The settings that name such files, with the default to assume if the server's configuration cannot be read.
const SETTINGS: [(&str, &str); 5] = [
    ("log_directory", "log"),
    ("ssl_cert_file", "server.crt"),
    ("ssl_key_file", "server.key"),
    ("ssl_ca_file", ""),
    ("ssl_crl_file", ""),
];

/// Stands for a slash in the name of a waiting file.
const SEPARATOR: &str = "%2F";

/// The suffix of a copy that is not complete yet.
pub(crate) const DRAFT: &str = ".howdah-draft";

/// How the name of a directory in `pg_wal` begins that has WAL with commits which a rewind has discarded.
pub(crate) const LOST_WAL_PREFIX: &str = "howdah-lost-commits-";

fn shelf(data_dir: &Path) -> PathBuf {
    with_suffix(data_dir, ".own-files")
}

/// Moves the member's own files out of a stopped server's directory. A file that cannot be moved stays, with a warning.
pub(crate) async fn take_out(settings: &Settings) {
    let data_dir = &settings.data_dir;
    let values = join_all(SETTINGS.map(async |(name, default)| {
        let value = introspect::value_by_files(settings, name).await;
        value.unwrap_or_else(|_| default.to_owned())
    }));
    for name in values
        .await
        .iter()
        .filter_map(|value| inside(data_dir, value))
        .chain(lost_wal(data_dir))
    {
        let (from, to) = (
            data_dir.join(&name),
            shelf(data_dir).join(name.replace('/', SEPARATOR)),
        );
        // A file that is waiting already is from an attempt that was killed. The one in its place is then the source's.
        if !exists(&from) || exists(&to) {
            continue;
        }
        let moved = disk::create_all(&shelf(data_dir));
        if let Err(error) = moved.and_then(|()| move_to(&from, &to)) {
            tracing::warn!(
                "{} cannot be kept, and the source's replaces it: {error}",
                from.display()
            );
        }
    }
}

/// The complete copies of diverged WAL, relative to the data directory.
fn lost_wal(data_dir: &Path) -> Vec<String> {
    let all = ["pg_wal", "pg_xlog"].map(|it| entries(&data_dir.join(it)).unwrap_or_default());
    let copies = all.iter().flatten().filter(|path| {
        let name = super::name_of(path);
        name.starts_with(LOST_WAL_PREFIX) && !name.ends_with(DRAFT)
    });
    copies
        .filter_map(|path| Some(path.strip_prefix(data_dir).ok()?.to_str()?.to_owned()))
        .collect()
}

/// The path relative to the data directory, if it is inside it and not among the database's files.
fn inside(data_dir: &Path, value: &str) -> Option<String> {
    let path = data_dir.join(value);
    let relative = path.strip_prefix(data_dir).ok()?.components();
    let relative: PathBuf = relative.filter(|it| *it != Component::CurDir).collect();
    let first = relative.iter().next()?.to_str()?;
    let is_data =
        matches!(first, "base" | "global") || (first.starts_with("pg_") && first != "pg_log");
    let leaves = relative.components().any(|it| it == Component::ParentDir);
    (!is_data && !leaves).then(|| relative.to_str().map(str::to_owned))?
}

/// Puts the waiting files back, in place of the source's.
///
/// # Errors
/// A file could not be moved. It keeps waiting.
pub(crate) fn put_back(data_dir: &Path) -> Result<(), FileError> {
    let shelf = shelf(data_dir);
    for waiting in entries(&shelf)? {
        let name = waiting.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(DRAFT) {
            remove(&waiting, Removal::CopyOfOwnFile)?;
            continue;
        }
        let place = data_dir.join(name.replace(SEPARATOR, "/"));
        disk::create_all(disk::parent(&place))?;
        remove(&place, Removal::CopyOfOwnFile)?;
        move_to(&waiting, &place)?;
    }
    // An empty directory that stays does no harm.
    let _ = disk::remove_dir(&shelf);
    Ok(())
}

fn exists(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

/// Moves a file or a directory durably, also to another volume. Each name has the whole of it or nothing.
fn move_to(from: &Path, to: &Path) -> Result<(), FileError> {
    match disk::rename(from, to) {
        Err(error) if error.source.kind() == io::ErrorKind::CrossesDevices => {
            let (draft, moved) = (with_suffix(to, DRAFT), with_suffix(from, DRAFT));
            remove(&draft, Removal::CopyOfOwnFile)?;
            copy(from, &draft)?;
            disk::rename(&draft, to)?;
            disk::sync(disk::parent(to))?;
            disk::rename(from, &moved)?;
            remove(&moved, Removal::CopyOfOwnFile)
        }
        renamed => renamed.and_then(|()| disk::sync(disk::parent(to))),
    }
}

fn copy(from: &Path, to: &Path) -> Result<(), FileError> {
    let found = fs::symlink_metadata(from).map_err(FileError::wrap("read", from))?;
    if found.is_symlink() {
        let target = fs::read_link(from).map_err(FileError::wrap("read", from))?;
        return disk::link(&target, to);
    }
    if found.is_dir() {
        disk::create_private(to)?;
        disk::set_mode(to, found.permissions().mode())?;
        for entry in entries(from)? {
            copy(&entry, &to.join(entry.file_name().unwrap_or_default()))?;
        }
    } else if found.is_file() {
        disk::copy(from, to)?;
    } else {
        return Ok(());
    }
    disk::sync(to)
}

/// Removes what pg_rewind would fail on half-way: the sockets and their lock files, and the lack of write permission on other files. After a rewind,
/// it removes the copies of the source's.
///
/// # Errors
/// The directory cannot be read, or a socket cannot be removed.
pub(crate) fn clear_obstacles(data_dir: &Path) -> Result<(), FileError> {
    for path in entries(data_dir)? {
        let Ok(found) = fs::symlink_metadata(&path) else {
            continue;
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if found.file_type().is_socket() || name.starts_with(".s.PGSQL.") {
            disk::remove_file(&path)?;
        } else if found.is_file() && found.permissions().mode() & 0o200 == 0 {
            // pg_rewind says so itself if this fails and the file is in its way.
            let _ = disk::set_mode(&path, found.permissions().mode() | 0o200);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_inside_the_directory_and_outside_the_database_are_taken_out() {
        let of = |value| inside(Path::new("/pg/data"), value);
        assert_eq!(of("./tls/server.key").unwrap(), "tls/server.key");
        assert_eq!(of("/pg/data/pg_log/").unwrap(), "pg_log");
        for value in [
            "",
            ".",
            "../log",
            "/var/log",
            "base",
            "pg_wal/log",
            "a/../global",
        ] {
            assert_eq!(of(value), None, "{value}");
        }
    }
}
