//! Keeps a failed or diverged data directory under another name, together with its WAL directory and tablespaces (spec/postgres-management.md §14).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use howdah_core::ha::observation::Damage;

use super::{
    FillMethod, Removal, behind_link, disk, exchange, free_space, incomplete, outside, remove,
    size, unusable, with_suffix,
};
use crate::files::write::FileError;

/// Moves a failed data directory to `<data_dir>.failed`, along with its external WAL directory and tablespaces. The server must be stopped. An older
/// `.failed` is removed first.
///
/// # Errors
/// Returns the error of the first step that failed. A mount point cannot be moved (resource busy).
pub fn move_aside(data_dir: &Path) -> Result<PathBuf, FileError> {
    rename_in_place(data_dir, ".failed")
}

/// Moves an interrupted bootstrap aside if clients could commit in it. One that cannot be kept stays marked, so the next attempt removes it.
///
/// # Errors
/// A link could not be read, or its target could not be created again.
pub(crate) fn keep_if_served(data_dir: &Path) -> Result<(), FileError> {
    if incomplete(data_dir) != Some(FillMethod::Hook) {
        return Ok(());
    }
    let parts = outside::parts(data_dir)?;
    let moved = match space_shortage(&behind_link(data_dir), u64::MAX, false) {
        Ok(Some(reason)) => Err(reason),
        _ => move_aside(data_dir).map_err(|error| error.to_string()),
    };
    match moved {
        Ok(kept) => tracing::warn!(
            "a bootstrap was interrupted while its server admitted clients; look for their commits in {}",
            kept.display()
        ),
        Err(reason) => tracing::warn!(
            "cannot keep the interrupted bootstrap in {}: {reason}. Clients that committed there must repeat their work",
            data_dir.display()
        ),
    }
    // The next run of the hook expects the locations of its tablespaces.
    let places = parts.iter().map(|part| &part.place);
    places
        .filter(|place| !place.exists() && with_suffix(place, ".failed").exists())
        .try_for_each(|place| disk::create_private(place))
}

/// The suffix of a diverged data directory that the settings allow to be deleted. It is kept until the next one replaces it or its space is needed.
const DIVERGED_SUFFIX: &str = ".diverged";

/// The suffix of a data directory that cannot be rewound and that no setting allows to be deleted. Only an operator removes it (S4).
const UNREWINDABLE_SUFFIX: &str = ".unrewindable";

/// How the suffix of a former leader's directory begins that has commits which a failover has lost. Only an operator removes it (S4).
const LOST_COMMITS_SUFFIX: &str = ".lost-commits-";

/// The latest directory that is kept for its lost commits.
pub(super) fn with_lost_commits(data_dir: &Path) -> Option<PathBuf> {
    let beginning = with_suffix(&behind_link(data_dir), LOST_COMMITS_SUFFIX);
    let all = disk::entries(disk::parent(&beginning)).ok()?.into_iter();
    all.filter(|path| super::name_of(path).starts_with(&*super::name_of(&beginning)))
        .max_by_key(|path| path.metadata().and_then(|it| it.modified()).ok())
}

/// Renames a stopped server's directory to `<data_dir>.lost-commits-<label>`, under the conditions of [`set_aside_diverged`]. The error is the reason
/// why it stays where it is.
pub(crate) fn set_aside_with_lost_commits(
    data_dir: &Path,
    limit: u64,
    label: &str,
) -> Result<PathBuf, String> {
    set_aside(data_dir, limit, &format!("{LOST_COMMITS_SUFFIX}{label}"))
}

fn set_aside(data_dir: &Path, limit: u64, suffix: &str) -> Result<PathBuf, String> {
    check_can_keep(&behind_link(data_dir), limit, suffix)?;
    rename_in_place(data_dir, suffix).map_err(|error| error.to_string())
}

/// Where a directory is kept that must not be deleted.
pub(super) fn unrewindable(data_dir: &Path) -> PathBuf {
    with_suffix(&behind_link(data_dir), UNREWINDABLE_SUFFIX)
}

/// What became of a diverged directory that is about to be replaced.
#[derive(Debug)]
pub enum SetAside {
    /// The directory was renamed to this path.
    Kept(PathBuf),
    /// The directory was not set aside and is unchanged.
    NotKept {
        /// The explanation that is logged.
        reason: String,
    },
}

/// Renames a diverged data directory before a clone replaces it, so that commits which only this node had can still be looked up. It does so only if
/// the clone will fit next to it and the directory has at most `limit` bytes.
///
/// With `may_delete`, the directory becomes `<data_dir>.diverged` and replaces an older one. Otherwise it becomes
/// `<data_dir>.unrewindable`, unless that exists already.
#[must_use]
pub fn set_aside_diverged(data_dir: &Path, limit: u64, may_delete: bool) -> SetAside {
    let suffix = if may_delete {
        DIVERGED_SUFFIX
    } else {
        UNREWINDABLE_SUFFIX
    };
    match set_aside(data_dir, limit, suffix) {
        Ok(path) => SetAside::Kept(path),
        Err(reason) => SetAside::NotKept { reason },
    }
}

/// Checks, without changing anything, that a directory which must not be deleted can be set aside. The server may be running.
///
/// # Errors
/// The reason why it cannot be set aside.
pub fn check_set_aside(data_dir: &Path, limit: u64) -> Result<(), String> {
    let data_dir = &behind_link(data_dir);
    check_can_keep(data_dir, limit, UNREWINDABLE_SUFFIX)?;
    let parts = outside::parts(data_dir).map_err(|error| error.to_string())?;
    match first_mount_point(data_dir, &parts) {
        Some(place) => Err(format!("{} is a mount point", place.display())),
        None => Ok(()),
    }
}

/// The first mount point among the data directory and the targets of its links. A mount point cannot be renamed.
fn first_mount_point<'a>(data_dir: &'a Path, parts: &'a [outside::Part]) -> Option<&'a Path> {
    let outside = parts.iter().map(|part| part.place.as_path());
    let mut places = outside.chain([data_dir]);
    places.find(|place| exchange::is_known_mount_point(place.components().as_path()))
}

/// Checks that the directory can be kept next to a new copy. The error is the reason why it cannot.
fn check_can_keep(data_dir: &Path, limit: u64, suffix: &str) -> Result<(), String> {
    let may_delete = suffix == DIVERGED_SUFFIX;
    if !may_delete {
        let parts = outside::parts(data_dir).map_err(|error| error.to_string())?;
        // A part that is missing has been renamed by an attempt that was killed.
        let places = parts
            .into_iter()
            .filter(|part| part.own.iter().any(|own| own.exists()))
            .map(|part| part.place);
        let mut names = places
            .chain([data_dir.to_owned()])
            .map(|place| with_suffix(&place, suffix));
        // Such an attempt may also have left an empty directory.
        let is_left = |name: &Path| {
            unusable::read_own(data_dir).is_some()
                && disk::entries(name).is_ok_and(|it| it.is_empty())
        };
        if let Some(kept) = names.find(|name| name.exists() && !is_left(name)) {
            return Err(format!("{} is kept already", kept.display()));
        }
    }
    match space_shortage(data_dir, limit, may_delete) {
        Ok(None) => Ok(()),
        Ok(Some(reason)) => Err(reason),
        Err(error) => Err(format!("the free space is unknown: {error}")),
    }
}

/// The reason why this directory is too large to keep next to a new copy, if it is. WAL and tablespaces are counted on their own file systems.
/// The space of an older `.diverged` copy counts as free only with `may_delete`, because only then does this directory replace that copy.
fn space_shortage(data_dir: &Path, limit: u64, may_delete: bool) -> io::Result<Option<String>> {
    let parts = outside::parts(data_dir).map_err(io::Error::other)?;
    // Each directory, and the place of its older copy. A tablespace's copy is inside the renamed location.
    let mut sources = vec![(data_dir.to_owned(), with_suffix(data_dir, DIVERGED_SUFFIX))];
    for part in &parts {
        let older = with_suffix(&part.place, DIVERGED_SUFFIX);
        sources.extend(part.own.iter().map(|own| {
            let inside = own.strip_prefix(&part.place).unwrap_or(own);
            (own.clone(), older.join(inside))
        }));
    }
    // For each device: the bytes used, and the bytes that will be free after the rename.
    let mut volumes: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for (part, older) in sources {
        let Ok(found) = fs::metadata(&part) else {
            continue;
        };
        let (used, free) = match volumes.entry(found.dev()) {
            Entry::Occupied(volume) => volume.into_mut(),
            Entry::Vacant(volume) => volume.insert((0, free_space(&part)?)),
        };
        *used += size(&part);
        if may_delete {
            *free = free.saturating_add(size(&older));
        }
    }
    let all: u64 = volumes.values().map(|(used, _)| used).sum();
    if all > limit {
        return Ok(Some(format!(
            "it has {all} bytes, more than postgresql.keep_diverged_limit = {limit}"
        )));
    }
    let full = volumes
        .values()
        .find(|(used, free)| *free < used.saturating_add(used / 10));
    Ok(full.map(|(used, free)| {
        format!("{free} bytes free are too few for a second directory of {used} bytes")
    }))
}

/// Removes the `.diverged` directory because a new copy needs its space. Returns whether that has freed any. A link stays, because removing it
/// would free nothing and would hide where the old data is.
pub fn remove_diverged(data_dir: &Path) -> Result<bool, FileError> {
    let kept = with_suffix(&behind_link(data_dir), DIVERGED_SUFFIX);
    let takes_space = kept.exists() && !kept.is_symlink();
    if takes_space {
        // An agent that was killed while it set the directory aside has left links to places that are in use again.
        let is_renamed = |part: &outside::Part| {
            has_suffix(&part.place, DIVERGED_SUFFIX) || part.place.starts_with(&kept)
        };
        let why = match outside::parts(&kept)?.iter().all(is_renamed) {
            true => Removal::Configured,
            false => Removal::OlderSetAside,
        };
        remove(&kept, why)?;
    }
    Ok(takes_space)
}

fn has_suffix(path: &Path, suffix: &str) -> bool {
    super::name_of(path).ends_with(suffix)
}

/// Renames the data on its own volume. If `data_dir` is a link, it stays, and leads to an empty directory.
fn rename_in_place(data_dir: &Path, suffix: &str) -> Result<PathBuf, FileError> {
    let target = behind_link(data_dir);
    let kept = rename_with_links(&target, suffix)?;
    if target != data_dir {
        disk::create_private(&target)?;
    }
    Ok(kept)
}

/// Appends a suffix to the data directory and to its external WAL directory and tablespaces. If one of them cannot be renamed, the earlier
/// renames are undone.
fn rename_with_links(data_dir: &Path, suffix: &str) -> Result<PathBuf, FileError> {
    let kept = with_suffix(data_dir, suffix);
    let mut parts = outside::parts(data_dir)?;
    // An attempt that was killed has finished with these.
    if unusable::read_own(data_dir).is_some() {
        parts.retain(|part| !has_suffix(&part.place, suffix) && !part.place.starts_with(&kept));
    }
    // Each rename deletes the older copy in its way, so a foreseeable failure must come before the first.
    if let Some(place) = first_mount_point(data_dir, &parts) {
        let error = io::Error::new(io::ErrorKind::ResourceBusy, "it is a mount point");
        return Err(FileError::wrap("rename", place)(error));
    }
    // A target inside the data directory moves with it.
    let real = fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let relative = |path: &Path| {
        let relative = path.strip_prefix(data_dir).or(path.strip_prefix(&real));
        relative.ok().map(Path::to_owned)
    };
    let (mut renames, mut links, mut containers) = (Vec::new(), Vec::new(), Vec::new());
    for part in &parts {
        let mut new = with_suffix(&part.place, suffix);
        if let Some(inside) = relative(&part.place) {
            new = kept.join(inside);
        } else if !part.place.exists() {
            // If an attempt that was killed has renamed it, only the link is left to change.
            if !new.exists() {
                continue;
            }
        } else if part.owns_location() {
            renames.push((part.place.clone(), new.clone()));
        } else {
            let name = |path: &PathBuf| new.join(path.file_name().unwrap_or_default());
            renames.extend(part.own.iter().map(|own| (own.clone(), name(own))));
            containers.push(new.clone());
        }
        let old = fs::read_link(&part.link).map_err(FileError::wrap("read", &part.link))?;
        links.push((&part.link, old, new));
    }
    // Between two steps, the directory lacks its WAL or a tablespace.
    let needs_mark = !parts.is_empty()
        && super::major_version(data_dir).is_some()
        && unusable::read_own(data_dir).is_none();
    if needs_mark {
        unusable::mark(data_dir, Damage::HalfMoved)?;
    }
    let rename = |old: &Path, new: &Path| {
        remove(new, Removal::OlderSetAside)?;
        disk::create_all(disk::parent(new))?;
        disk::rename(old, new)
    };
    // The directory itself goes last, because nothing would finish the work once it is gone.
    let mut done = 0;
    let renamed = (renames.iter())
        .try_for_each(|(old, new)| rename(old, new).map(|()| done += 1))
        .and_then(|()| (links.iter()).try_for_each(|(link, _, new)| disk::link(new, link)))
        .and_then(|()| rename(data_dir, &kept));
    if let Err(error) = renamed {
        for (link, old, _) in &links {
            if !fs::read_link(link).is_ok_and(|it| it == *old) {
                disk::link(old, link)?;
            }
        }
        for (old, new) in renames[..done].iter().rev() {
            disk::rename(new, old)?;
        }
        for container in &containers {
            let _ = disk::remove_dir(container);
        }
        if needs_mark {
            unusable::clear_own(data_dir)?;
        }
        return Err(error);
    }
    if unusable::read_own(&kept) == Some(Damage::HalfMoved) {
        unusable::clear_own(&kept)?;
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::super::tests::cluster;
    use super::*;

    #[test]
    fn moving_aside_takes_wal_and_tablespaces_along() {
        let root = tempfile::tempdir().unwrap();
        let data = cluster(root.path());
        let (wal, space) = (root.path().join("wal"), root.path().join("space"));
        fs::create_dir(&wal).unwrap();
        fs::write(wal.join("segment"), "").unwrap();
        fs::create_dir_all(space.join("PG_15_202209061")).unwrap();
        symlink(&wal, data.join("pg_wal")).unwrap();
        symlink(&space, data.join("pg_tblspc/16384")).unwrap();
        fs::create_dir_all(root.path().join("data.failed/old")).unwrap();
        let failed = move_aside(&data).unwrap();
        assert!(!data.exists() && !wal.exists() && !space.exists());
        assert!(!failed.join("old").exists());
        assert!(failed.join("pg_wal/segment").exists());
        assert_eq!(
            fs::read_link(failed.join("pg_tblspc/16384")).unwrap(),
            root.path().join("space.failed")
        );
    }

    #[test]
    fn only_an_unfinished_directory_that_clients_could_reach_is_kept() {
        let root = tempfile::tempdir().unwrap();
        let data = cluster(root.path());
        keep_if_served(&data).unwrap();
        for method in [FillMethod::Bootstrap, FillMethod::Clone, FillMethod::Hook] {
            super::super::mark_incomplete(&data, method).unwrap();
            keep_if_served(&data).unwrap();
            let is_kept = root.path().join("data.failed/PG_VERSION").exists();
            assert_eq!(is_kept, method == FillMethod::Hook, "{method:?}");
        }
    }

    /// pg_upgrade leaves tablespaces like this, and so do two clusters that share one volume.
    #[test]
    fn another_clusters_files_in_a_tablespaces_place_stay_where_they_are() {
        let root = tempfile::tempdir().unwrap();
        let space = root.path().join("space");
        let (own, others) = (space.join("PG_15_202209061"), space.join("PG_14_202107181"));
        fs::create_dir_all(&others).unwrap();
        let fill = || {
            let data = cluster(root.path());
            symlink(&space, data.join("pg_tblspc/16384")).unwrap();
            fs::create_dir(&own).unwrap();
            fs::write(own.join("table"), "").unwrap();
            data
        };
        let failed = move_aside(&fill()).unwrap();
        assert!(others.exists() && !own.exists());
        let moved = failed.join("pg_tblspc/16384/PG_15_202209061/table");
        assert!(moved.exists(), "{}", moved.display());
        remove(&fill(), Removal::Reinitialise).unwrap();
        assert!(others.exists() && !own.exists());
        // With a control file, the catalog version identifies the subdirectory exactly.
        let newer = space.join("PG_15_202301010");
        fs::create_dir(&newer).unwrap();
        let data = fill();
        let mut control = [0; 64];
        control[12..16].copy_from_slice(&202_209_061_u32.to_ne_bytes());
        fs::write(data.join("global/pg_control"), control).unwrap();
        remove(&data, Removal::Reinitialise).unwrap();
        assert!(newer.exists() && !own.exists());
    }

    #[test]
    fn a_link_that_was_set_aside_makes_way_for_the_next_copy() {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("volume");
        fs::create_dir(&volume).unwrap();
        symlink(&volume, root.path().join("data.diverged")).unwrap();
        let data = cluster(root.path());
        let kept = set_aside_diverged(&data, u64::MAX, true);
        assert!(matches!(kept, SetAside::Kept(path) if path.join("PG_VERSION").exists()));
    }

    #[test]
    fn linked_data_is_set_aside_on_its_own_volume_and_the_link_stays() {
        let (root, volume) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let data = root.path().join("data");
        symlink(cluster(volume.path()), &data).unwrap();
        let kept = set_aside_diverged(&data, u64::MAX, false);
        assert!(
            matches!(kept, SetAside::Kept(path) if path.starts_with(volume.path()) && path.join("PG_VERSION").exists())
        );
        assert!(data.is_symlink());
        assert_eq!(fs::read_dir(&data).unwrap().count(), 0);
    }

    #[test]
    fn an_older_link_to_the_same_volume_does_not_empty_it() {
        let (root, volume) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (data, real) = (root.path().join("data"), cluster(volume.path()));
        symlink(&real, &data).unwrap();
        symlink(&real, root.path().join("data.diverged")).unwrap();
        let kept = set_aside_diverged(&data, u64::MAX, true);
        assert!(matches!(kept, SetAside::Kept(path) if path.join("PG_VERSION").exists()));
    }

    #[test]
    fn a_relative_link_follows_its_target_aside() {
        let root = tempfile::tempdir().unwrap();
        let (data, wal) = (cluster(root.path()), root.path().join("wal"));
        fs::create_dir(&wal).unwrap();
        fs::write(wal.join("old"), "").unwrap();
        symlink("../wal", data.join("pg_wal")).unwrap();
        let kept = set_aside_diverged(&data, u64::MAX, true);
        assert!(matches!(kept, SetAside::Kept(path) if path.join("pg_wal/old").exists()));
        fs::create_dir(&wal).unwrap();
        fs::write(wal.join("new"), "").unwrap();
        assert!(remove_diverged(&data).unwrap() && wal.join("new").exists());
    }

    #[test]
    fn a_link_whose_path_runs_through_the_data_directory_follows_its_target_aside() {
        for (target, place) in [
            ("{data}/../wal", "wal"),
            ("global/../../wal", "wal"),
            ("{data}/inner", "data/inner"),
            ("inner", "data/inner"),
            ("global/../inner", "data/inner"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let (data, wal) = (cluster(root.path()), root.path().join(place));
            fs::create_dir(&wal).unwrap();
            fs::write(wal.join("old"), "").unwrap();
            let target = target.replace("{data}", data.to_str().unwrap());
            symlink(&target, data.join("pg_wal")).unwrap();
            let alias = root.path().join("alias");
            symlink(root.path(), &alias).unwrap();
            let kept = move_aside(&alias.join("data")).unwrap();
            assert!(kept.join("pg_wal/old").exists(), "{target}");
            assert!(!wal.exists(), "{target}");
        }
    }

    #[test]
    fn a_rename_that_fails_undoes_the_earlier_ones() {
        let root = tempfile::tempdir().unwrap();
        let (data, wal) = (cluster(root.path()), root.path().join("wal"));
        // With the suffix, this name is longer than a file system allows.
        let space = root.path().join("s".repeat(255));
        fs::create_dir(&wal).unwrap();
        fs::write(wal.join("segment"), "").unwrap();
        fs::create_dir_all(space.join("PG_15_202209061")).unwrap();
        symlink(&wal, data.join("pg_wal")).unwrap();
        symlink(&space, data.join("pg_tblspc/16384")).unwrap();
        move_aside(&data).unwrap_err();
        assert!(data.join("pg_wal/segment").exists());
        assert!(data.join("pg_tblspc/16384/PG_15_202209061").exists());
        assert!(!root.path().join("wal.failed").exists());
    }

    #[test]
    fn a_link_that_was_set_aside_frees_no_space() {
        let (root, volume) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let kept = root.path().join("data.diverged");
        symlink(cluster(volume.path()), &kept).unwrap();
        assert!(!remove_diverged(&root.path().join("data")).unwrap());
        assert!(kept.join("PG_VERSION").exists());
    }

    #[test]
    fn an_older_copy_counts_as_free_space_only_if_it_is_replaced() {
        let root = tempfile::tempdir().unwrap();
        let data = cluster(root.path());
        let older = root.path().join("data.diverged");
        fs::create_dir(&older).unwrap();
        // Sparse files have a size without taking up space.
        let large = free_space(&data).unwrap() + (1 << 30);
        for (place, size) in [(&data, large), (&older, 2 * large)] {
            let file = fs::File::create(place.join("large")).unwrap();
            file.set_len(size).unwrap();
        }
        let refused = set_aside_diverged(&data, u64::MAX, false);
        assert!(matches!(refused, SetAside::NotKept { reason } if reason.contains("too few")));
        let kept = set_aside_diverged(&data, u64::MAX, true);
        assert!(matches!(kept, SetAside::Kept(path) if path == older));
    }

    #[test]
    fn a_diverged_directory_that_was_given_up_is_kept_once() {
        let root = tempfile::tempdir().unwrap();
        for content in ["one", "two"] {
            let data = cluster(root.path());
            fs::write(data.join("which"), content).unwrap();
            let SetAside::Kept(path) = set_aside_diverged(&data, u64::MAX, true) else {
                panic!("not kept")
            };
            assert_eq!(path, root.path().join("data.diverged"));
            assert!(!data.exists());
            assert_eq!(fs::read_to_string(path.join("which")).unwrap(), content);
        }
        let data = cluster(root.path());
        fs::write(data.join("much"), [0; 100]).unwrap();
        let SetAside::NotKept { reason } = set_aside_diverged(&data, 99, true) else {
            panic!("kept")
        };
        assert!(reason.contains("keep_diverged_limit"), "{reason}");
        assert!(data.exists());
        // Files outside the data directory count too.
        let wal = root.path().join("wal");
        fs::create_dir(&wal).unwrap();
        fs::write(wal.join("segment"), [0; 1 << 20]).unwrap();
        symlink(&wal, data.join("pg_wal")).unwrap();
        let SetAside::NotKept { reason } = set_aside_diverged(&data, 1 << 20, true) else {
            panic!("kept")
        };
        assert!(reason.contains("keep_diverged_limit"), "{reason}");
        assert!(remove_diverged(&data).unwrap() && !remove_diverged(&data).unwrap());
        assert!(!root.path().join("data.diverged").exists());
    }

    #[test]
    fn each_loss_of_commits_has_a_copy_that_nothing_replaces() {
        let root = tempfile::tempdir().unwrap();
        let keep = |label| set_aside_with_lost_commits(&cluster(root.path()), u64::MAX, label);
        let data = root.path().join("data");
        assert_eq!(with_lost_commits(&data), None);
        let (first, second) = (keep("1-100").unwrap(), keep("3-200").unwrap());
        assert!(keep("1-100").unwrap_err().ends_with("is kept already"));
        assert!(!remove_diverged(&data).unwrap() && data.exists() && first.exists());
        fs::remove_dir_all(first).unwrap();
        assert_eq!(with_lost_commits(&data), Some(second));
    }

    #[test]
    fn what_nobody_gave_up_makes_room_for_nothing() {
        let root = tempfile::tempdir().unwrap();
        let data = cluster(root.path());
        let wal = root.path().join("wal");
        fs::create_dir(&wal).unwrap();
        symlink(&wal, data.join("pg_wal")).unwrap();
        let SetAside::Kept(kept) = set_aside_diverged(&data, u64::MAX, false) else {
            panic!("not kept")
        };
        assert_eq!(kept, root.path().join("data.unrewindable"));
        let data = cluster(root.path());
        assert!(!remove_diverged(&data).unwrap() && kept.exists());
        let SetAside::Kept(other) = set_aside_diverged(&data, u64::MAX, true) else {
            panic!("not kept")
        };
        assert!(other != kept && kept.exists());
        // An `.unrewindable` directory is not replaced by a newer one, and neither is its WAL directory.
        let data = cluster(root.path());
        let refused = |data: &Path| match set_aside_diverged(data, u64::MAX, false) {
            SetAside::NotKept { reason } => reason,
            SetAside::Kept(_) => panic!("another was given up"),
        };
        let reason = refused(&data);
        assert!(
            reason.ends_with("data.unrewindable is kept already"),
            "{reason}"
        );
        fs::remove_dir_all(&kept).unwrap();
        fs::create_dir(&wal).unwrap();
        symlink(&wal, data.join("pg_wal")).unwrap();
        let reason = refused(&data);
        assert!(
            reason.ends_with("wal.unrewindable is kept already"),
            "{reason}"
        );
    }
}
