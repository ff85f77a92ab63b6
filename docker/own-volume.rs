//! `own-volume DIRECTORY`: makes the calling user the owner of an empty directory. Docker creates the directory for a volume, bind mount or tmpfs as
//! root, but PostgreSQL must own its data directory.
//!
//! The directory must be below `/var/lib/postgresql`, a mount point, or the socket directory. It must belong to root or be the image's placeholder.
//!
//! The image's user is not root. Only this program has `CAP_CHOWN`, if the container allows it, so it does nothing else. It opens the directory once
//! and makes every check on that descriptor, so that the path cannot be swapped in between.

use std::fs::{File, read_dir, read_link, read_to_string};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

fn own(directory: &str) -> std::io::Result<bool> {
    let opened = File::open(directory)?;
    let found = opened.metadata()?;
    let itself = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
    let place = read_link(&itself)?;
    let is_below = place.starts_with("/var/lib/postgresql");
    // System mounts never count as volumes.
    let is_of_system = ["/proc", "/sys", "/dev", "/run"].iter().any(|top| place.starts_with(top));
    let is_volume = !is_of_system && itself.join("..").metadata()?.dev() != found.dev();
    // A named volume takes the owner and the mode of the image's empty data directory.
    let is_placeholder = place == Path::new("/var/lib/postgresql/data") && found.mode() & 0o7777 == 0o1777;
    if !((is_below || is_volume) && found.is_dir() && (found.uid() == 0 || is_placeholder)) {
        return Ok(false);
    }
    for entry in read_dir(&itself)? {
        // A new file system has `lost+found` at its root and still counts as empty.
        if entry?.file_name() != "lost+found" {
            return Ok(false);
        }
    }
    let status = read_to_string("/proc/self/status")?;
    fchown(&opened, real_id(&status, "Uid:"), real_id(&status, "Gid:"))?;
    Ok(true)
}

fn real_id(status: &str, name: &str) -> Option<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

fn main() -> ExitCode {
    let directory = std::env::args().nth(1).unwrap_or_default();
    match own(&directory) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) | Err(_) => ExitCode::FAILURE,
    }
}
