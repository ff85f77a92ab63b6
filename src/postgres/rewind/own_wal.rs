//! Keeps a member's own WAL segments through a rewind.
//!
//! A rewound server replays from the redo point of the last common checkpoint. pg_rewind deletes every segment that the source lacks, and a busy
//! source has soon removed those. Without an archive, the server could then never reach the point from which it streams.
//!
//! The segments wait as hard links beside the directory, and return before it loses its mark ([`crate::directory::unusable`]). So links that a killed rewind
//! has left are never needed, and are only removed.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use howdah_core::types::{Lsn, PgVersion};

use crate::directory::disk::{self, entries};
use crate::directory::{Removal, remove, with_suffix};
use crate::files::write::FileError;
use crate::wal::content::LocalWal;
use crate::wal::spool::Spool;
use crate::wal::{self, archive, records};
use crate::{Settings, control};

/// A hard link cannot leave its volume, and pg_rewind would remove a directory inside the data.
fn shelf(data_dir: &Path) -> PathBuf {
    let wal = wal::directory_of(data_dir);
    let beside = if wal.is_symlink() { &wal } else { data_dir };
    let real = fs::canonicalize(beside);
    with_suffix(real.as_deref().unwrap_or(beside), ".own-wal")
}

/// The segments of a stopped server from before its rewind. Dropping it removes the links that were not put back.
pub(super) struct OwnWal {
    shelf: PathBuf,
    /// The server's history before the rewind.
    before: LocalWal,
}

impl OwnWal {
    /// Links every segment. Returns `None`, with a warning, if that is impossible. The rewind often succeeds without them.
    pub(super) async fn keep(settings: &Settings, version: PgVersion) -> Option<OwnWal> {
        discard(&settings.data_dir);
        let kept = OwnWal {
            shelf: shelf(&settings.data_dir),
            // pg_rewind itself reports a control file that cannot be read.
            before: history(settings, version).await?,
        };
        match kept.link() {
            Ok(()) => Some(kept),
            Err(error) => {
                tracing::warn!(
                    "this member's WAL cannot be kept through the rewind: {error}. If the leader has removed WAL that the member needs, and there is no archive, run patronictl reinit"
                );
                None
            }
        }
    }

    fn link(&self) -> Result<(), FileError> {
        disk::create_private(&self.shelf)?;
        for path in entries(self.before.directory())? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if archive::is_segment(&name) {
                disk::hard_link(&path, &self.shelf.join(&*name))?;
            }
        }
        Ok(())
    }

    /// Returns the segments that the rewound server needs and lacks. A failure is only logged, because the rewind has succeeded.
    pub(super) async fn put_back(self, settings: &Settings, version: PgVersion) {
        let (Some(after), Some(redo)) =
            (history(settings, version).await, redo(&settings.data_dir))
        else {
            return tracing::warn!(
                "this member's WAL is not put back: the control file or backup_label in {} cannot be read",
                settings.data_dir.display()
            );
        };
        match self.put_back_from(redo, &after) {
            Ok(0) => {}
            Ok(segments) => tracing::info!(
                segments,
                "kept this member's own WAL from {redo} on, which the source has removed"
            ),
            Err(error) => tracing::warn!("this member's WAL is not put back: {error}"),
        }
    }

    /// Returns the number of segments that were put back.
    fn put_back_from(&self, redo: Lsn, after: &LocalWal) -> Result<usize, FileError> {
        let Some(fork) = self.before.lineage().divergence_point(after.lineage()).at else {
            return Ok(0);
        };
        let size = after.segment_bytes();
        let wal = after.directory();
        let waiting = after.moved_to(self.shelf.clone());
        let mut count = 0;
        // The fork's own segment and all later ones hold the WAL that was undone.
        for start in (redo.0 / size..fork.0 / size).map(|number| Lsn(number * size)) {
            let name = after.name(start);
            let (link, place) = (self.shelf.join(&name), wal.join(&name));
            // pg_rewind overwrites a file in place, and a crash recovery renames old segments for reuse. Both reach through the link.
            let is_whole = fs::metadata(&link).is_ok_and(|it| it.len() == size && it.nlink() == 1);
            if place.exists() || !is_whole || !records::is_begun(&waiting, start) {
                continue;
            }
            // The source has removed the segment, so nothing waits for it to be archived.
            Spool::at(wal).adopt(&link, &name)?;
            count += 1;
        }
        Ok(count)
    }
}

impl Drop for OwnWal {
    fn drop(&mut self) {
        remove_shelf(&self.shelf);
    }
}

/// Frees the space of the links that a killed rewind has left.
pub(crate) fn discard(data_dir: &Path) {
    remove_shelf(&shelf(data_dir));
}

fn remove_shelf(shelf: &Path) {
    if let Err(error) = remove(shelf, Removal::LinksToOwnWal) {
        tracing::warn!("{error}; remove it to free its space");
    }
}

pub(super) async fn history(settings: &Settings, version: PgVersion) -> Option<LocalWal> {
    let control = control::read(settings).await.ok()?;
    Some(LocalWal::of(
        settings,
        version,
        &control,
        control.latest_timeline(),
    ))
}

/// Where the replay begins, from `START WAL LOCATION: 0/2000028 (file …)` in the label that pg_rewind writes.
fn redo(data_dir: &Path) -> Option<Lsn> {
    let label = fs::read_to_string(data_dir.join("backup_label")).ok()?;
    let rest = label.strip_prefix("START WAL LOCATION: ")?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt as _, symlink};

    use howdah_core::types::Timeline;
    use howdah_core::types::history::parse_history;

    use super::*;
    use crate::wal::content::Lineage;

    const SIZE: u32 = 1 << 20;

    fn name(number: u64) -> String {
        format!("00000001000000000000000{number:X}")
    }

    /// Writes a segment whose first page says that it is the segment `number`.
    fn write(path: &Path, number: u64) {
        let file = fs::File::create(path).unwrap();
        file.set_len(SIZE.into()).unwrap();
        file.write_all_at(&(number << 20).to_ne_bytes(), 8).unwrap();
        file.write_all_at(&8192_u32.to_ne_bytes(), 36).unwrap();
    }

    #[test]
    fn only_whole_missing_segments_between_the_redo_point_and_the_fork_return() {
        let root = tempfile::tempdir().unwrap();
        let (data, wal) = (root.path().join("data"), root.path().join("data/pg_wal"));
        fs::create_dir_all(wal.join("archive_status")).unwrap();
        let path = |number| wal.join(name(number));
        (1..=9).for_each(|number| write(&path(number), number));
        let of = |history, timeline| {
            let lineage = Lineage::new(&parse_history(history).unwrap(), Timeline(timeline));
            LocalWal::fetched(wal.clone(), SIZE, lineage)
        };
        let kept = OwnWal {
            shelf: shelf(&data),
            before: of("", 1),
        };
        kept.link().unwrap();

        // One is cut short, one is reused, one waits for reuse under a later name, and one is the source's.
        fs::File::options()
            .write(true)
            .open(path(3))
            .unwrap()
            .set_len(u64::from(SIZE) / 2)
            .unwrap();
        write(&path(4), 11);
        fs::hard_link(path(5), path(12)).unwrap();
        (1..=9).for_each(|number| fs::remove_file(path(number)).unwrap());
        fs::write(path(6), "the source's").unwrap();

        kept.put_back_from(Lsn(0x20_0028), &of("1 0/800100 promoted", 2))
            .unwrap();
        drop(kept);
        let present: Vec<u64> = (1..=9).filter(|number| path(*number).exists()).collect();
        assert_eq!(present, [2, 6, 7]);
        assert_eq!(fs::read_to_string(path(6)).unwrap(), "the source's");
        assert!(
            wal.join(format!("archive_status/{}.done", name(2)))
                .exists()
        );
        assert!(!shelf(&data).exists());
    }

    #[test]
    fn the_links_wait_on_the_volume_of_the_wal() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        for directory in ["data", "volume/wal"] {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        symlink("../volume/wal", root.join("data/pg_wal")).unwrap();
        assert_eq!(shelf(&root.join("data")), root.join("volume/wal.own-wal"));
    }
}
