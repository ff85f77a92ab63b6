//! Tells mount points from ordinary files and directories.

use std::path::Path;

/// Whether something is mounted at this path. The device would not show a bind mount from the same file system. It blocks.
#[must_use]
pub fn is_mount_point(path: &Path) -> bool {
    let (Ok(path), Ok(mounts)) = (path.canonicalize(), std::fs::read("/proc/self/mountinfo"))
    else {
        return false;
    };
    let escaped = path
        .to_string_lossy()
        .replace('\\', "\\134")
        .replace(' ', "\\040");
    let mounts = String::from_utf8_lossy(&mounts);
    mounts
        .lines()
        .any(|line| line.split(' ').nth(4) == Some(&escaped))
}
