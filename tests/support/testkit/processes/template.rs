//! Copies a new data directory from a template, which takes a tenth of the processor time of initdb.
//!
//! The templates last as long as one run of `tests/run.sh`, which names their directory. Without it, initdb itself runs.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// Writes a program into `folder` that does what the initdb in `programs` does, and returns its path.
pub fn initdb(programs: &Path, folder: &Path) -> Option<PathBuf> {
    let templates = PathBuf::from(std::env::var_os("HOWDAH_TEST_TEMPLATES")?);
    let script = format!(
        "#!/bin/sh\ninitdb='{}/initdb' templates='{}' test={}\n{}",
        programs.display(),
        templates.display(),
        std::process::id(),
        include_str!("initdb.sh")
    );
    let path = folder.join("initdb");
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    Some(path)
}
