//! `own-volume DIRECTORY`: gives an empty directory of root's, below /var/lib/postgresql or at the top of a mounted file system, to whoever asks.
//! Docker makes such a one for a volume, a bind mount or a tmpfs, and PostgreSQL wants to own its data directory.
//!
//! The image's user is not root. This program alone has the capability for that, if the container leaves it one, and so does nothing else: the
//! directory is opened once, and everything is asked of what was opened.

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
    // What the engine mounts for the system is nobody's volume.
    let is_of_system = ["/proc", "/sys", "/dev", "/run"].iter().any(|top| place.starts_with(top));
    let is_volume = !is_of_system && itself.join("..").metadata()?.dev() != found.dev();
    let is_for_sockets = place == Path::new("/dev/shm/postgresql");
    // A named volume takes the owner and the mode of the image's empty data directory.
    let is_placeholder = place == Path::new("/var/lib/postgresql/data") && found.mode() & 0o7777 == 0o1777;
    if !((is_below || is_volume || is_for_sockets) && found.is_dir() && (found.uid() == 0 || is_placeholder)) {
        return Ok(false);
    }
    for entry in read_dir(&itself)? {
        // What a file system has at its top.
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
