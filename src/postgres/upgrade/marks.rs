//! The marker files of an upgraded data directory. They record which cluster it was upgraded from, and that no server has been started on it yet.
//!
//! Until that first start, the replaced directory is intact and can be put back (PostgreSQL documentation, pg_upgrade, "Reverting to old cluster").

use std::fs;
use std::path::Path;

use howdah_core::types::SystemId;

use crate::directory::disk;
use crate::directory::exchange::{Replacement, contents};
use crate::files::write::FileError;

/// The file with the system identifier from before the upgrade. A copy of the directory inherits it.
const PREDECESSOR_FILE: &str = ".howdah-succeeds";
/// A marker that exists until the first start after the upgrade.
const NOT_STARTED_MARKER: &str = ".howdah-upgraded";

/// The path of the control file, and the name to which `pg_upgrade --link` renames it so that the old server cannot be started.
const CONTROL_FILES: [&str; 2] = ["global/pg_control", "global/pg_control.old"];

/// Marks the directory as upgraded from the cluster with the identifier `before`, and as not yet started.
pub fn write(dir: &Path, before: &SystemId) -> Result<(), FileError> {
    disk::write(&dir.join(PREDECESSOR_FILE), before.as_str())?;
    disk::write(&dir.join(NOT_STARTED_MARKER), "")?;
    disk::sync(dir)
}

/// Marks the directory of a standby that has been upgraded in place. There is no way back for it, because its leader has started.
pub fn write_for_standby(dir: &Path, before: &SystemId) -> Result<(), FileError> {
    write(dir, before).and_then(|()| mark_started(dir))
}

/// The system identifier that these data had before their upgrade, if there was one.
#[must_use]
pub fn predecessor(data_dir: &Path) -> Option<SystemId> {
    let text = fs::read_to_string(data_dir.join(PREDECESSOR_FILE)).ok()?;
    text.trim().parse().ok()
}

/// Whether these data were upgraded, and no server has been started on them.
#[must_use]
pub fn is_unused(data_dir: &Path) -> bool {
    data_dir.join(NOT_STARTED_MARKER).exists()
}

/// Removes the marker before a server is started here. From then on the upgrade cannot be reverted.
pub fn mark_started(data_dir: &Path) -> Result<(), FileError> {
    disk::remove_file(&data_dir.join(NOT_STARTED_MARKER))
}

/// Restores the name of the control file after an unfinished upgrade has renamed it.
pub(crate) fn restore_control_file(dir: &Path) -> Result<(), FileError> {
    let [name, disabled] = CONTROL_FILES.map(|name| dir.join(name));
    if name.exists() || !disabled.exists() {
        return Ok(());
    }
    disk::rename(&disabled, &name)
}

/// Reverts the upgrade by putting the old data directory back. Call it only if the new one is unused ([`is_unused`]).
///
/// # Errors
/// The old directory could not be put back.
pub fn undo(data_dir: &Path) -> Result<(), FileError> {
    // An earlier attempt may have come half-way, and a second exchange would undo it.
    if contents::is_pending(data_dir) {
        return contents::resume(data_dir);
    }
    restore_control_file(&Replacement::Upgrade.kept_path(data_dir))?;
    Replacement::Upgrade.undo(data_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_data_make_way_for_those_from_which_they_were_made() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        for (dir, control) in [
            (data.clone(), "global/pg_control.old"),
            (
                Replacement::Upgrade.staging_path(&data),
                "global/pg_control",
            ),
        ] {
            fs::create_dir_all(dir.join("global")).unwrap();
            fs::write(dir.join(control), "").unwrap();
        }
        let before: SystemId = "7000000001".parse().unwrap();
        write(&Replacement::Upgrade.staging_path(&data), &before).unwrap();
        Replacement::Upgrade.exchange(&data).unwrap();
        assert_eq!(predecessor(&data), Some(before));
        assert!(is_unused(&data));
        undo(&data).unwrap();
        assert!(data.join("global/pg_control").exists() && predecessor(&data).is_none());
        assert!(!Replacement::Upgrade.kept_path(&data).exists());
    }

    #[test]
    fn a_control_file_is_revived_only_where_there_is_none() {
        let root = tempfile::tempdir().unwrap();
        let global = root.path().join("global");
        fs::create_dir(&global).unwrap();
        restore_control_file(root.path()).unwrap();
        fs::write(global.join("pg_control.old"), "old").unwrap();
        restore_control_file(root.path()).unwrap();
        assert_eq!(
            fs::read_to_string(global.join("pg_control")).unwrap(),
            "old"
        );
        fs::write(global.join("pg_control.old"), "older").unwrap();
        restore_control_file(root.path()).unwrap();
        assert_eq!(
            fs::read_to_string(global.join("pg_control")).unwrap(),
            "old"
        );
        write(root.path(), &"7000000001".parse().unwrap()).unwrap();
        mark_started(root.path()).unwrap();
        mark_started(root.path()).unwrap();
        assert!(!is_unused(root.path()) && predecessor(root.path()).is_some());
    }
}
