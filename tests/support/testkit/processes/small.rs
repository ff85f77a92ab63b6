//! A small file system, for tests that run out of space.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::cluster::give;

/// A tmpfs that is unmounted on drop.
pub struct Small(PathBuf);

impl Small {
    #[track_caller]
    pub fn mount(place: &Path, options: &str) -> Small {
        let mounting = Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "tmpfs"])
            .arg(place)
            .status();
        assert!(
            mounting.unwrap().success(),
            "NOT TESTED: a full repository needs the right to mount a file system here"
        );
        give(place);
        Small(place.to_owned())
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        // Unmount lazily, because a process that is exiting may still have a file open there.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
