//! The calls that change a data directory. Every operation that fills, moves or deletes one makes them here, so that the tests of
//! `postgres::operations` can fail each call and kill the operation before it.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, XattrFlags};

use crate::files::write::FileError;

type Result<T = ()> = std::result::Result<T, FileError>;

fn call<T>(action: &'static str, path: &Path, work: impl FnOnce() -> io::Result<T>) -> Result<T> {
    #[cfg(test)]
    let work = || crate::test_hooks::before_call(action, path).and_then(|()| work());
    work().map_err(FileError::wrap(action, path))
}

/// The entries of a directory, or an empty list if it does not exist.
pub fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let listed = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.and_then(|all| all.map(|entry| Ok(entry?.path())).collect()),
    };
    listed.map_err(FileError::wrap("read", directory))
}

pub fn parent(path: &Path) -> &Path {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Creates a directory and its parents, where they are missing.
pub(crate) fn create_all(path: &Path) -> Result {
    match path.is_dir() {
        true => Ok(()),
        false => call("create", path, || fs::create_dir_all(path)),
    }
}

/// Creates an empty directory with the permissions of a data directory.
pub(crate) fn create_private(path: &Path) -> Result {
    let create = || fs::DirBuilder::new().mode(0o700).create(path);
    call("create", path, create)
}

/// Writes a file and syncs its content. A failure may leave it empty.
pub fn write(path: &Path, text: &str) -> Result {
    call("write", path, || File::create(path))?;
    append(path, text)
}

/// Appends to a file, which may be missing, and syncs its content.
pub fn append(path: &Path, text: &str) -> Result {
    let file = call("write", path, || {
        let mut file = File::options().append(true).create(true).open(path)?;
        file.write_all(text.as_bytes()).map(|()| file)
    })?;
    call("sync", path, || file.sync_all())
}

/// Durably replaces a file in one step, by way of the file `draft`.
pub fn replace(path: &Path, draft: &Path, text: &str) -> Result {
    write(draft, text)?;
    rename(draft, path)?;
    sync(parent(path))
}

pub fn truncate(path: &Path, length: usize) -> Result {
    let open = || File::options().write(true).open(path);
    call("truncate", path, || open()?.set_len(length as u64))?;
    sync(path)
}

/// Copies a file with its permissions, and syncs the copy's content.
pub fn copy(from: &Path, to: &Path) -> Result {
    call("copy", from, || fs::copy(from, to).map(drop))?;
    sync(to)
}

pub(crate) fn set_mode(path: &Path, mode: u32) -> Result {
    let change = || fs::set_permissions(path, fs::Permissions::from_mode(mode));
    call("change the permissions of", path, change)
}

/// Durably sets an extended attribute, or removes it if `text` is `None`.
pub(crate) fn set_attribute(path: &Path, name: &str, text: Option<&str>) -> Result {
    let set = |text: &str| rustix::fs::setxattr(path, name, text.as_bytes(), XattrFlags::empty());
    match text {
        Some(text) => call("write", path, || Ok(set(text)?))?,
        None => call("unmark", path, || Ok(rustix::fs::removexattr(path, name)?))?,
    }
    sync(path)
}

pub fn rename(from: &Path, to: &Path) -> Result {
    call("rename", from, || fs::rename(from, to))
}

/// Moves each of `paths` into `directory`.
pub(crate) fn move_into(paths: &[PathBuf], directory: &Path) -> Result {
    for path in paths {
        rename(path, &directory.join(path.file_name().unwrap_or_default()))?;
    }
    sync(directory)
}

/// Swaps two names in one step.
pub fn swap(one: &Path, other: &Path) -> Result {
    let swap = || rustix::fs::renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE);
    call("exchange", one, || Ok(swap()?))
}

pub(crate) fn hard_link(file: &Path, link: &Path) -> Result {
    call("link", link, || fs::hard_link(file, link))
}

/// Durably points a symbolic link, which may exist, at `target` in one step.
pub fn link(target: &Path, link: &Path) -> Result {
    let draft = super::with_suffix(link, ".link");
    remove_file(&draft)?;
    call("link", link, || std::os::unix::fs::symlink(target, &draft))?;
    rename(&draft, link.components().as_path()).or_else(|it| remove_file(&draft).and(Err(it)))?;
    sync(parent(link))
}

/// Makes a file's content, or the names in a directory, survive a power failure.
pub fn sync(path: &Path) -> Result {
    call("sync", path, || File::open(path)?.sync_all())
}

/// Makes everything on the file system of `path` survive a power failure.
pub(crate) fn sync_file_system(path: &Path) -> Result {
    call("sync the file system of", path, || {
        Ok(rustix::fs::syncfs(File::open(path)?)?)
    })
}

/// Durably removes a file or a link, which may be missing.
pub fn remove_file(path: &Path) -> Result {
    match path.symlink_metadata() {
        // On a read-only file system, removing even a missing file fails.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        _ => call("remove", path, || fs::remove_file(path)).and_then(|()| sync(parent(path))),
    }
}

/// Removes an empty directory.
pub fn remove_dir(path: &Path) -> Result {
    call("remove", path, || fs::remove_dir(path))
}

/// Removes a file, a link or a whole directory, which may be missing. It is meant for [`super::remove`] alone (S4).
pub(super) fn remove_all(path: &Path) -> Result {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(found) if found.is_dir() => {
            // A kill or a failure can also come when half of the directory is gone.
            #[cfg(test)]
            entries(path)?.iter().try_for_each(|it| remove_all(it))?;
            call("remove", path, || fs::remove_dir_all(path))
        }
        _ => call("remove", path, || fs::remove_file(path)),
    }
}
