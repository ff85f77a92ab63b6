//! Finds the repositories that are directories, and those among them on which no volume is mounted.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;

use howdah_config::backup::Location;
use howdah_config::env::{ChildKind, inherited};
use howdah_config::{Backup, Environment as _, IN_CONTAINER, ProcessEnvironment};
use howdah_support::mounts::is_on_root_file_system;

use crate::pgbackrest;

/// The directories of all repositories that are local ones.
pub(crate) fn directories(backup: &Backup) -> impl Iterator<Item = PathBuf> {
    let number = |(name, _): (OsString, _)| {
        let rest = name.to_str()?.strip_prefix("PGBACKREST_REPO")?;
        rest.strip_suffix("_PATH")?.parse().ok()
    };
    let others = inherited(ChildKind::Tool).into_iter().filter_map(number);
    let numbers: BTreeSet<u32> = others.chain([1]).collect();
    numbers.into_iter().filter_map(|it| directory(backup, it))
}

/// Says which repository is a directory of the container itself, whose backups would vanish with it. It blocks.
#[must_use]
pub fn in_container(backup: &Backup) -> Option<String> {
    let is_container = ProcessEnvironment.variables().contains_key(IN_CONTAINER);
    let found = directories(backup).find(|it| is_container && is_on_root_file_system(it))?;
    Some(format!(
        "{} is on the container's own file system, so the backups are lost with the container",
        found.display()
    ))
}

/// The directory of a repository, or `None` if the repository is not a directory or is on another host.
fn directory(backup: &Backup, number: u32) -> Option<PathBuf> {
    let option = |name: &str| pgbackrest::given(&format!("repo{number}-{name}"));
    if option("HOST").is_some() || option("TYPE").is_some_and(|it| it != "posix") {
        return None;
    }
    match (option("PATH"), &backup.repository.place) {
        (Some(path), _) => Some(PathBuf::from(path)),
        (None, Location::Directory(path)) if number == 1 => Some(path.clone()),
        (None, _) => None,
    }
}
