//! Replaces a file so that a power failure leaves its old or its new content, and never an empty file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Replaces the file at `path` by way of the file `draft`, which must be on the same file system. A new file gets `mode`, less the umask.
pub fn replace(path: &Path, draft: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = (options.write(true).create(true).truncate(true).mode(mode)).open(draft)?;
    file.write_all(content)?;
    file.sync_all()?;
    rename(draft, path)
}

/// Renames a file or a directory whose content is on disk already, and makes the new name survive a power failure.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    let directory = to.parent().filter(|it| !it.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}
