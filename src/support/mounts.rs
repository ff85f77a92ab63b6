//! Tells mount points from ordinary files and directories. All calls block.

use std::path::{Path, PathBuf};

/// The device would not show a bind mount from the same file system.
fn mount_points() -> Vec<PathBuf> {
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mounts = String::from_utf8_lossy(&mounts);
    let places = mounts.lines().filter_map(|line| line.split(' ').nth(4));
    places
        .map(|it| it.replace("\\040", " ").replace("\\134", "\\").into())
        .collect()
}

#[must_use]
pub fn is_mount_point(path: &Path) -> bool {
    path.canonicalize()
        .is_ok_and(|it| mount_points().contains(&it))
}

/// Whether no volume is mounted at this path or above it, so that in a container it is lost with the container.
#[must_use]
pub fn is_on_root_file_system(path: &Path) -> bool {
    let mounts = mount_points();
    let is_mounted = |path: &Path| {
        mounts
            .iter()
            .any(|it| it.parent().is_some() && path.starts_with(it))
    };
    // The name alone decides first, because a mount may hang.
    !mounts.is_empty()
        && !is_mounted(path)
        && path
            .ancestors()
            .find_map(|it| it.canonicalize().ok())
            .is_some_and(|it| !is_mounted(&it))
}
