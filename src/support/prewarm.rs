//! Reads the pages that a primary has in its shared buffers into the page cache of a standby's host.
//!
//! A standby cannot create a function, and without `pg_prewarm` in every database nothing loads pages into its shared buffers. The page cache needs
//! no function, and it is the disk that a cold server waits for. Pages that are read ahead begin on the kernel's inactive list, so they displace
//! nothing that the standby's own readers use.

use std::fs::{self, File};
use std::num::{NonZeroU32, NonZeroU64};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use howdah_core::types::PgVersion;
use procfs::FromRead as _;
use procfs::process::Io;
use rustix::fs::{Advice, fadvise};
use serde::{Deserialize, Serialize};

/// The most extents in one batch.
pub const MAX_BATCH_EXTENTS: u32 = 500;
/// The longest extent. Cloud volumes count a read of this size as one operation.
pub const MAX_EXTENT_BYTES: u64 = 128 << 10;
/// Without a rate, so many reads are in flight at once.
const QUEUE_DEPTH: u32 = 16;

const DEFAULT_TABLESPACE: u32 = 1663;
const GLOBAL_TABLESPACE: u32 = 1664;

/// A part of a relation's file. It is all numbers, so it cannot name another file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent(RelationFile, u64, u64);

/// The tablespace, database, file node, fork and segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct RelationFile(u32, u32, u32, u8, u32);

impl RelationFile {
    fn path(self, data_dir: &Path, version: PgVersion) -> Option<PathBuf> {
        let RelationFile(tablespace, database, node, fork, segment) = self;
        let directory = match tablespace {
            GLOBAL_TABLESPACE => data_dir.join("global"),
            DEFAULT_TABLESPACE => data_dir.join(format!("base/{database}")),
            _ => {
                let ours = format!("PG_{}_", version.0 / 10_000);
                let mut versions = fs::read_dir(data_dir.join(format!("pg_tblspc/{tablespace}")))
                    .ok()?
                    .flatten();
                let found =
                    versions.find(|it| it.file_name().to_string_lossy().starts_with(&ours))?;
                found.path().join(database.to_string())
            }
        };
        let fork = ["", "_fsm", "_vm"].get(usize::from(fork))?;
        Some(directory.join(match segment {
            0 => format!("{node}{fork}"),
            _ => format!("{node}{fork}.{segment}"),
        }))
    }
}

/// The body of `POST /prewarm`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    pub extents: Vec<Extent>,
    /// The most disk reads per second, or `None` for no limit.
    pub rate: Option<NonZeroU32>,
    /// The bytes that the standby has read from its disk for the earlier batches of this list.
    pub read_before: u64,
}

/// Reads a batch into the page cache, and returns how many bytes came from the disk. Returns `None` if there is no room for more. It blocks.
#[must_use]
pub fn load(data_dir: &Path, version: PgVersion, batch: &Batch) -> Option<u64> {
    // The other half is left for pages that the standby's readers have used only once so far.
    let room =
        spare_memory(|path| fs::read_to_string(path).ok()).map_or(u64::MAX, |spare| spare / 2);
    let (mut open, mut read, mut reads): (Option<(RelationFile, Option<File>)>, u64, u32) =
        (None, 0, 0);
    for Extent(name, offset, length) in batch.extents.iter().copied() {
        if batch.read_before.saturating_add(read) >= room {
            return None;
        }
        if open.as_ref().is_none_or(|(before, _)| *before != name) {
            open = Some((
                name,
                name.path(data_dir, version)
                    .and_then(|path| File::open(path).ok()),
            ));
        }
        // The standby may have dropped the relation already, or not have it yet.
        let (Some((_, Some(file))), Some(length)) =
            (&open, NonZeroU64::new(length.min(MAX_EXTENT_BYTES)))
        else {
            continue;
        };
        let before = bytes_read_by_thread();
        let _ = fadvise(file, offset, Some(length), Advice::WillNeed);
        let fetched = bytes_read_by_thread()
            .zip(before)
            .map_or(length.get(), |(after, before)| after.saturating_sub(before));
        if fetched == 0 {
            continue;
        }
        (read, reads) = (read + fetched, reads + 1);
        if reads.is_multiple_of(QUEUE_DEPTH) {
            // The advice only queues the read, and this waits for it.
            let _ = file.read_at(&mut [0], offset);
        }
        if let Some(rate) = batch.rate {
            std::thread::sleep(Duration::from_secs(1) / rate.get());
        }
    }
    Some(read)
}

/// The bytes that this thread has requested from a disk, if the kernel counts them.
fn bytes_read_by_thread() -> Option<u64> {
    Some(Io::from_file("/proc/thread-self/io").ok()?.read_bytes)
}

/// The memory that is free or holds inactive file pages, on the host and within the container's limit. `read` returns a file's text.
fn spare_memory(read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let host = read("/proc/meminfo")?;
    let host = (field(&host, "MemFree:")? + field(&host, "Inactive(file):")?) << 10;
    let container = |directory: &str, limit: &str, used: &str, inactive: &str| {
        let text = |name: &str| read(&format!("/sys/fs/cgroup/{directory}memory.{name}"));
        let number = |name: &str| text(name)?.trim().parse::<u64>().ok();
        Some(
            number(limit)?
                .saturating_sub(number(used)?)
                .saturating_add(field(&text("stat")?, inactive)?),
        )
    };
    let container = container("", "max", "current", "inactive_file").or_else(|| {
        container(
            "memory/",
            "limit_in_bytes",
            "usage_in_bytes",
            "total_inactive_file",
        )
    });
    Some(container.map_or(host, |container| container.min(host)))
}

/// The number after `name` on its line.
fn field(text: &str, name: &str) -> Option<u64> {
    let mut words = text.split_whitespace().skip_while(|word| *word != name);
    words.nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extent_names_a_file_of_a_relation() {
        let dir = tempfile::tempdir().unwrap();
        for version in ["PG_15_202209061", "PG_17_202406281"] {
            fs::create_dir_all(dir.path().join("pg_tblspc/9").join(version)).unwrap();
        }
        let path = |text: &str| {
            let Extent(file, ..) = serde_json::from_str(text).unwrap();
            Some(
                file.path(dir.path(), PgVersion(170_002))?
                    .strip_prefix(dir.path())
                    .ok()?
                    .to_str()?
                    .to_owned(),
            )
        };
        assert_eq!(path("[[1663,5,77,0,0],0,1]").unwrap(), "base/5/77");
        assert_eq!(path("[[1664,0,77,2,0],0,1]").unwrap(), "global/77_vm");
        assert_eq!(
            path("[[9,5,77,0,3],0,1]").unwrap(),
            "pg_tblspc/9/PG_17_202406281/5/77.3"
        );
        assert_eq!(path("[[1663,5,77,3,0],0,1]"), None);
    }

    #[test]
    fn memory_in_active_use_is_not_spare() {
        let spare = |limit: &'static str| {
            spare_memory(|path| {
                let text = match path {
                    "/proc/meminfo" => {
                        "MemFree: 100 kB\nActive(file): 9000 kB\nInactive(file): 50 kB\n"
                    }
                    "/sys/fs/cgroup/memory.max" => limit,
                    "/sys/fs/cgroup/memory.current" => "4000\n",
                    "/sys/fs/cgroup/memory.stat" => "active_file 3000\ninactive_file 200\n",
                    _ => return None,
                };
                Some(text.to_owned())
            })
        };
        assert_eq!(spare("max\n"), Some(150 << 10));
        assert_eq!(spare("5000\n"), Some(1200));
    }

    #[test]
    fn nothing_is_loaded_beyond_the_spare_memory() {
        let extents = vec![Extent(RelationFile(1663, 5, 77, 0, 0), 0, 8192)];
        let load = |read_before| {
            load(
                Path::new("/nonexistent"),
                PgVersion(170_002),
                &Batch {
                    extents: extents.clone(),
                    rate: None,
                    read_before,
                },
            )
        };
        assert_eq!(load(0), Some(0));
        assert_eq!(load(1 << 60), None);
    }
}
