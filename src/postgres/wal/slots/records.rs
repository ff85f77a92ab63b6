//! The lists of slot names that outlast an agent. They lie among the slots, so clones, rewinds, backups and upgrades leave them behind too.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::directory::{disk, with_suffix};
use crate::files::write::FileError;
use crate::wal::if_present;

/// A list of slot names in a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record {
    /// The permanent logical slots that a restore has lost, and that have not been created again.
    LostInRestore,
    /// A standby's slots that [no consumer has made there](howdah_core::slots::users::not_of_consumers). A primary has no such list.
    NotOfConsumers,
}

impl Record {
    fn path(self, data_dir: &Path) -> PathBuf {
        data_dir.join(match self {
            Record::LostInRestore => "pg_replslot/howdah.lost-in-restore",
            Record::NotOfConsumers => "pg_replslot/howdah.not-of-consumers",
        })
    }

    /// The names, or `None` if the directory has no such list.
    pub fn read(self, data_dir: &Path) -> Result<Option<BTreeSet<String>>, FileError> {
        let path = self.path(data_dir);
        let text = if_present(fs::read_to_string(&path)).map_err(FileError::wrap("read", &path))?;
        Ok(text.map(|text| text.lines().map(str::to_owned).collect()))
    }

    /// Replaces the list durably. `None` removes it.
    pub fn write(self, data_dir: &Path, names: Option<&BTreeSet<String>>) -> Result<(), FileError> {
        let path = self.path(data_dir);
        let Some(names) = names else {
            return disk::remove_file(&path);
        };
        let text: String = names.iter().flat_map(|name| [name, "\n"]).collect();
        disk::replace(&path, &with_suffix(&path, "-new"), &text)
    }
}
