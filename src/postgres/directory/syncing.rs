//! Makes a whole data directory survive a power failure, with its WAL and its tablespaces.
//!
//! One `fsync` for each file takes longer than the copy itself if there are many small ones. `syncfs` takes one call, but also waits for whatever
//! the neighbours have written. So it is used only for many files, and only where it reports failed writes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{disk, major_version, outside};
use crate::Settings;
use crate::files::write::FileError;
use crate::process::binaries;

/// From this number of files on, `syncfs` is used. An empty database has about 300.
const MANY_FILES: usize = 5000;
/// Before this version of Linux, `syncfs` succeeds even if a write has failed.
const REPORTING_KERNEL: (u32, u32) = (5, 8);
/// The magic numbers of ext4, XFS, Btrfs and F2FS. Network file systems and FUSE may not pass the call on.
const LOCAL_FILE_SYSTEMS: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010];

/// Syncs everything that a program has written into `settings.data_dir`. It blocks.
pub async fn sync_all(settings: &Settings) -> Result<(), FileError> {
    let data_dir = &settings.data_dir;
    if let Some(places) = places_for_syncfs(data_dir) {
        return places.iter().try_for_each(|it| disk::sync_file_system(it));
    }
    let mut initdb = settings.tool("initdb");
    initdb.arg("--sync-only");
    initdb.arg(format!("--pgdata={}", data_dir.display()));
    let synced = binaries::run_checked(initdb).await;
    (synced.map(drop).map_err(io::Error::other)).map_err(FileError::wrap("sync", data_dir))
}

/// The setting with which a server syncs this directory as [`sync_all`] does, before its recovery. `None` if the default does that. It blocks.
#[must_use]
pub fn server_setting(data_dir: &Path) -> Option<(&'static str, &'static str)> {
    major_version(data_dir).filter(|it| it.at_least(14))?;
    places_for_syncfs(data_dir).map(|_| ("recovery_init_sync_method", "syncfs"))
}

/// A directory on each file system that has a part of the data, or `None` if each file is to be synced.
fn places_for_syncfs(data_dir: &Path) -> Option<Vec<PathBuf>> {
    let outside = outside::parts(data_dir).ok()?.into_iter();
    let mut places = vec![data_dir.to_owned()];
    places.extend(outside.flat_map(|it| it.own));
    let is_local = |place: &PathBuf| {
        rustix::fs::statfs(place).is_ok_and(|it| LOCAL_FILE_SYSTEMS.contains(&(it.f_type as u32)))
    };
    let kernel = rustix::system::uname();
    let is_safe = reports_failures(kernel.release().to_str().ok()?) && places.iter().all(is_local);
    (is_safe && has_many_files(places.clone())).then_some(places)
}

fn reports_failures(kernel: &str) -> bool {
    let mut numbers = kernel.split(['.', '-']).map_while(|it| it.parse().ok());
    numbers.next().zip(numbers.next()) >= Some(REPORTING_KERNEL)
}

fn has_many_files(mut directories: Vec<PathBuf>) -> bool {
    let mut count = 0;
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            count += 1;
            if count >= MANY_FILES {
                return true;
            }
            if entry.file_type().is_ok_and(|it| it.is_dir()) {
                directories.push(entry.path());
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_kernel_is_not_trusted() {
        assert!(reports_failures("5.8.0-63-generic") && reports_failures("6.1-rc2"));
        assert!(!reports_failures("5.4.0-216-generic") && !reports_failures("4.18.0-553.el8"));
        assert!(!reports_failures(""));
    }

    #[test]
    fn many_files_are_counted_in_all_folders_and_need_a_known_file_system() {
        let data = tempfile::tempdir_in("/dev/shm").unwrap();
        let fill = |database: &str| {
            let directory = data.path().join("base").join(database);
            fs::create_dir_all(&directory).unwrap();
            for number in 0..MANY_FILES / 2 {
                fs::write(directory.join(number.to_string()), "").unwrap();
            }
            has_many_files(vec![data.path().to_owned()])
        };
        assert!(!fill("1"));
        assert!(fill("5"));
        assert_eq!(places_for_syncfs(data.path()), None);
    }
}
