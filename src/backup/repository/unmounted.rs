//! Detects a backup directory that is temporarily unmounted, which leaves an empty directory at its path. A new stanza there would receive WAL that
//! is missing from the real repository once that is back. So each member remembers which directories held its cluster's stanza.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use howdah_config::backup::Location;
use howdah_config::env::{ChildKind, inherited};
use howdah_config::{Backup, Environment as _, IN_CONTAINER, ProcessEnvironment};
use howdah_core::types::{Moment, SystemId};
use howdah_postgres::upgrade::marks;
use howdah_support::clock;
use howdah_support::mounts::is_on_root_file_system;
use howdah_view::backups::inventory::Inventory;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::options::WorkDirectory;
use crate::pgbackrest;

/// How long a member waits for a missing directory before it creates a new stanza at that path.
const MISSING_DIRECTORY_TIMEOUT: Duration = Duration::from_secs(3600);

/// A directory as it was when it held this cluster's stanza.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct KnownDirectory {
    path: PathBuf,
    /// Distinguishes the directory from the empty mount point that is left when it is unmounted.
    inode: u64,
    cluster: String,
}

/// The cluster whose directories are compared.
#[derive(Debug)]
struct Identity {
    stanza: String,
    system_id: String,
    /// The system identifier before the last major upgrade. The directories that were remembered under it are still this cluster's.
    predecessor: Option<String>,
}

/// The remembered directories, by repository number.
type Directories = BTreeMap<u32, KnownDirectory>;

/// The repositories whose directory is missing, and since when.
#[derive(Debug, Default)]
pub(crate) struct MissingRepositories(BTreeMap<u32, Moment>);

impl MissingRepositories {
    /// Compares the directories with those that this member remembers, and marks the missing ones as unusable in `inventory`.
    pub(crate) async fn look(
        &mut self,
        backup: &Backup,
        data_dir: &Path,
        inventory: &mut Inventory,
        ours: &SystemId,
    ) {
        let candidates = inventory.usable().filter(|it| {
            let owner = it.present().and_then(|part| part.owner.as_ref());
            owner.is_none_or(|owner| owner == ours)
        });
        let directories: Vec<(u32, PathBuf, bool)> = candidates
            .filter_map(|it| {
                Some((
                    it.number,
                    directory(backup, it.number)?,
                    !it.parts.is_empty(),
                ))
            })
            .collect();
        let (data_dir, ours) = (data_dir.to_owned(), ours.to_string());
        let stanza = backup.stanza.as_str().to_owned();
        let looking = spawn_blocking(move || {
            let file = WorkDirectory::of(&data_dir).dir().join("directories.json");
            let cluster = Identity {
                stanza,
                system_id: ours,
                predecessor: marks::predecessor(&data_dir).map(|id| id.to_string()),
            };
            compare(&file, directories, &cluster)
        });
        let away = looking.await.unwrap_or_default();
        let now = clock::now();
        self.0.retain(|number, _| away.contains_key(number));
        for there in &mut inventory.repositories {
            let Some(path) = away.get(&there.number) else {
                continue;
            };
            let since = *self.0.entry(there.number).or_insert(now);
            let waited = now.since(since);
            if waited < MISSING_DIRECTORY_TIMEOUT {
                let left = (MISSING_DIRECTORY_TIMEOUT - waited).as_secs().div_ceil(60);
                there.trouble = Some(format!(
                    "{} is not the directory that has the backups: is it mounted? Otherwise this member starts a new repository there in {left} min",
                    path.display()
                ));
            }
        }
    }

    /// Whether this member is still waiting for any directory. If so, no stanza is created.
    pub(crate) fn is_any(&self) -> bool {
        let now = clock::now();
        self.0
            .values()
            .any(|since| now.since(*since) < MISSING_DIRECTORY_TIMEOUT)
    }
}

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

/// Records in `file` the directories that hold this cluster's stanza. Returns those that held it earlier and are now missing or replaced.
fn compare(
    file: &Path,
    directories: Vec<(u32, PathBuf, bool)>,
    cluster: &Identity,
) -> BTreeMap<u32, PathBuf> {
    let known = fs::read(file).ok();
    let known = known.and_then(|text| serde_json::from_slice::<Directories>(&text).ok());
    let mut known = known.unwrap_or_default();
    let before = known.clone();
    let mut away = BTreeMap::new();
    for (number, path, has_place) in directories {
        let inode = fs::metadata(&path).ok().map(|it| it.ino());
        let is_known = |seen: &KnownDirectory| {
            let id = &seen.cluster;
            seen.path == path
                && (*id == cluster.system_id || Some(id) == cluster.predecessor.as_ref())
        };
        // The directory may have been unmounted since pgBackRest read it, and then `inode` is that of the empty mount point.
        let info = path.join(format!("archive/{}/archive.info", cluster.stanza));
        match (known.get(&number).filter(|seen| is_known(seen)), inode) {
            (_, Some(inode)) if has_place && info.exists() => {
                let cluster = cluster.system_id.clone();
                known.insert(
                    number,
                    KnownDirectory {
                        path,
                        inode,
                        cluster,
                    },
                );
            }
            (Some(seen), inode) if !has_place && inode != Some(seen.inode) => {
                away.insert(number, path);
            }
            _ => {}
        }
    }
    if known != before
        && let Ok(text) = serde_json::to_string(&known)
        && let Err(error) = pgbackrest::place(file, &text)
    {
        tracing::warn!("cannot write {}: {error}", file.display());
    }
    away
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A backup directory with a stanza, and a member that looks at it.
    struct Site(tempfile::TempDir);

    impl Site {
        fn new() -> Site {
            let site = Site(tempfile::tempdir().unwrap());
            let archive = site.place().join("archive/demo");
            fs::create_dir_all(&archive).unwrap();
            fs::write(archive.join("archive.info"), "").unwrap();
            site
        }

        fn place(&self) -> PathBuf {
            self.0.path().join("backups")
        }

        fn unmount(&self) {
            fs::rename(self.place(), self.0.path().join("elsewhere")).unwrap();
        }

        /// `ids` are the cluster's system identifier and, after an upgrade, the one before it.
        fn is_away(&self, has_place: bool, ids: &[&str]) -> bool {
            let cluster = Identity {
                stanza: "demo".to_owned(),
                system_id: ids[0].to_owned(),
                predecessor: ids.get(1).map(|id| (*id).to_owned()),
            };
            let file = self.0.path().join("known/it");
            !compare(&file, vec![(1, self.place(), has_place)], &cluster).is_empty()
        }
    }

    #[test]
    fn a_directory_that_is_away_is_told_from_one_that_was_emptied() {
        let site = Site::new();
        assert!(!site.is_away(false, &["a"]));
        assert!(!site.is_away(true, &["a"]));
        // The directory was emptied, but it is the same directory.
        assert!(!site.is_away(false, &["a"]));
        site.unmount();
        assert!(site.is_away(false, &["a"]));
        fs::create_dir(site.place()).unwrap();
        assert!(site.is_away(false, &["a"]));
        assert!(!site.is_away(false, &["another cluster"]));
        fs::remove_dir(site.place()).unwrap();
        fs::rename(site.0.path().join("elsewhere"), site.place()).unwrap();
        assert!(!site.is_away(true, &["a"]));
    }

    #[test]
    fn a_directory_is_still_known_after_an_upgrade() {
        let site = Site::new();
        assert!(!site.is_away(true, &["old"]));
        site.unmount();
        assert!(site.is_away(false, &["new", "old"]));
    }

    #[test]
    fn a_mount_point_is_not_taken_for_the_directory_that_was_just_read() {
        let site = Site::new();
        assert!(!site.is_away(true, &["a"]));
        site.unmount();
        fs::create_dir(site.place()).unwrap();
        site.is_away(true, &["a"]);
        assert!(site.is_away(false, &["a"]));
    }
}
