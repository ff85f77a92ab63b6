//! Keeps track of what the files hold on disk, and takes the rest away in a power cut.
//!
//! This is what ext4 and XFS do: changes to directories reach the journal in order, and a file's content only when it is synced. Losing the last
//! changes to directories leaves the same names as an earlier cut, so they all stay.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::directory::disk;

#[derive(Default)]
struct Disks {
    root: PathBuf,
    /// The synced content of each file, by device and inode. tmpfs does not reuse an inode's number.
    synced: BTreeMap<(u64, u64), Vec<u8>>,
}

thread_local! {
    static DISKS: RefCell<Disks> = RefCell::default();
    /// A planted fault: the sync of a whole data directory does nothing.
    pub(super) static SKIPS_DATA_DIRECTORIES: Cell<bool> = const { Cell::new(false) };
}

fn identity(file: &Path) -> Option<(u64, u64)> {
    let found = file.metadata().ok().filter(fs::Metadata::is_file)?;
    Some((found.dev(), found.ino()))
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries = disk::entries(directory).unwrap().into_iter();
    let below = |it: PathBuf| {
        if it.is_dir() {
            files_below(&it)
        } else {
            vec![it]
        }
    };
    entries
        .filter(|it| !it.is_symlink())
        .flat_map(below)
        .collect()
}

/// Begins with everything below `root` on disk.
pub(super) fn switch_on(root: &Path) {
    DISKS.set(Disks {
        root: root.to_owned(),
        synced: BTreeMap::new(),
    });
    files_below(root).iter().for_each(|it| sync(it));
}

pub(super) fn sync(file: &Path) {
    if let Some(identity) = identity(file) {
        DISKS.with_borrow_mut(|it| it.synced.insert(identity, fs::read(file).unwrap()));
    }
}

/// What `initdb --sync-only` does, which follows the links to WAL and tablespaces.
pub(super) fn sync_data_directory(data_dir: &Path) {
    if SKIPS_DATA_DIRECTORIES.get() {
        return;
    }
    let outside = crate::directory::outside::parts(data_dir).unwrap();
    let places = outside
        .iter()
        .map(|it| it.place.as_path())
        .chain([data_dir]);
    places.flat_map(files_below).for_each(|it| sync(&it));
}

pub(super) fn sync_file_system(path: &Path) {
    let device = path.metadata().unwrap().dev();
    for file in files_below(&DISKS.with_borrow(|it| it.root.clone())) {
        if identity(&file).is_some_and(|(it, _)| it == device) {
            sync(&file);
        }
    }
}

/// The files that hold something else on disk, with that content.
fn unsynced() -> Vec<(PathBuf, Vec<u8>)> {
    DISKS.with_borrow(|disks| {
        let on_disk = |file: PathBuf| {
            let content = disks
                .synced
                .get(&identity(&file)?)
                .cloned()
                .unwrap_or_default();
            (fs::read(&file).unwrap() != content).then_some((file, content))
        };
        files_below(&disks.root)
            .into_iter()
            .filter_map(on_disk)
            .collect()
    })
}

pub(super) fn is_anything_at_risk() -> bool {
    !unsynced().is_empty()
}

pub(super) fn cut() {
    for (file, content) in unsynced() {
        fs::write(file, content).unwrap();
    }
}
