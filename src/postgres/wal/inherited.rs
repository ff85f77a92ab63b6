//! The WAL that a promoted standby has received and its former primary may not have archived. PostgreSQL marks received WAL as archived, so without
//! this module such a segment would never reach the archive.
//!
//! An inherited segment has a mark of its own in `archive_status` and none of PostgreSQL's. PostgreSQL keeps such a segment
//! (`XLogArchiveCheckDone`), and its archiver leaves it alone until a checkpoint wants it gone. That matters because the archive may have the
//! segment after all: many commands refuse a second copy, and one refusal holds up everything behind it.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::content::LocalWal;
use super::spare::Spares;
use super::{if_present, names};
use crate::cluster::Unarchived;
use crate::postgres::files::atomic_write::sync_directory;
use crate::types::{Lsn, Timeline};

/// The suffixes of the files in `archive_status`.
const INHERITED: &str = "inherited";
const READY: &str = "ready";
const DONE: &str = "done";
/// An inherited segment that this server lacks, and another member may have ([`super::unarchived::Standbys`]).
const MISSING: &str = "missing";

/// Limits the marks for a published position that is long out of date.
const MAX_MISSING: usize = 4096;

fn statuses(wal: &Path) -> PathBuf {
    wal.join("archive_status")
}

fn status(wal: &Path, name: &str, suffix: &str) -> PathBuf {
    statuses(wal).join(format!("{name}.{suffix}"))
}

fn with_status(wal: &Path, suffix: &str) -> io::Result<Vec<String>> {
    let all = names(&statuses(wal))?;
    let stems = all
        .iter()
        .filter_map(|name| name.strip_suffix(suffix)?.strip_suffix('.'));
    Ok(stems.map(str::to_owned).collect())
}

/// The files that wait for PostgreSQL's archiver, oldest first.
pub(crate) fn ready(wal: &Path) -> io::Result<Vec<String>> {
    with_status(wal, READY)
}

fn remove(path: &Path) -> io::Result<()> {
    if_present(fs::remove_file(path)).map(drop)
}

/// Where the WAL begins that this member must not let go. A refused segment counts until this member has set it aside too.
#[must_use]
pub fn owed_from(wal: &LocalWal, published: &Unarchived) -> Lsn {
    let spares = Spares::refused(wal.directory());
    let unsaved = published.refused.iter().filter_map(|name| {
        wal.locate(name)
            .filter(|_| !spares.has(name) && spares.original(name).is_some())
    });
    unsaved
        .map(|(_, start)| start)
        .fold(published.lsn, Lsn::min)
}

/// Makes a new primary of `timeline` responsible for the WAL that its predecessors have not archived, including the copies that it has kept as a
/// standby. `published` has the timelines and the first position of that WAL, according to the store.
///
/// # Errors
/// A directory cannot be read or changed. Another call completes the work.
pub fn take_over(
    wal: &LocalWal,
    timeline: Timeline,
    published: Option<(Range<Timeline>, Lsn)>,
) -> io::Result<()> {
    let (directory, spares) = (wal.directory(), Spares::unarchived(wal.directory()));
    let asked = spares.position()?.map(|from| (Timeline(1)..timeline, from));
    for (timelines, from) in published.into_iter().chain(asked) {
        for name in spares.segments()? {
            let place = wal.locate(&name);
            if place.is_some_and(|(of, start)| timelines.contains(&of) && start >= from) {
                // A checkpoint may remove the segment for as long as it has this mark.
                remove(&status(directory, &name, DONE))?;
                fs::rename(spares.directory.join(&name), directory.join(&name))?;
            }
        }
        mark_missing(wal, &timelines, from)?;
        mark(wal, timelines, from)?;
    }
    spares.clear()
}

fn mark_missing(wal: &LocalWal, timelines: &Range<Timeline>, from: Lsn) -> io::Result<()> {
    let (directory, size) = (wal.directory(), wal.segment_bytes());
    let starts = (from.0 / size..wal.lineage().last_begin().0 / size).map(|it| Lsn(it * size));
    let missing = starts.map(|start| wal.name(start)).filter(|name| {
        let is_inherited = wal.locate(name).is_some_and(|it| timelines.contains(&it.0));
        is_inherited && !directory.join(name).exists()
    });
    for name in missing.take(MAX_MISSING) {
        File::create(status(directory, &name, MISSING))?;
    }
    sync_directory(&statuses(directory))
}

/// The inherited segments that this server lacks, oldest first.
pub(super) fn missing(wal: &Path) -> io::Result<Vec<String>> {
    with_status(wal, MISSING)
}

/// Ends the search for a missing segment, and puts its `copy` in place if one was found.
pub(super) fn settle_missing(wal: &Path, name: &str, copy: Option<&Path>) -> io::Result<()> {
    let Some(copy) = copy else {
        return remove(&status(wal, name, MISSING));
    };
    remove(&status(wal, name, DONE))?;
    fs::rename(copy, wal.join(name))?;
    sync_directory(wal)?;
    fs::rename(status(wal, name, MISSING), status(wal, name, INHERITED))
}

/// Marks the segments of the `timelines` as inherited, from the position `from` on. An earlier one that PostgreSQL does not count as archived is
/// marked too, because another leader has probably archived it. Returns how many were marked.
fn mark(wal: &LocalWal, timelines: Range<Timeline>, from: Lsn) -> io::Result<usize> {
    let directory = wal.directory();
    let mut count = 0;
    for name in names(directory)? {
        let Some((timeline, start)) = wal.locate(&name) else {
            continue;
        };
        let done = status(directory, &name, DONE);
        if timelines.contains(&timeline) && (start >= from || !done.exists()) {
            File::create(status(directory, &name, INHERITED))?;
            remove(&done)?;
            remove(&status(directory, &name, READY))?;
            count += 1;
        }
    }
    if count > 0 {
        sync_directory(directory)?;
        sync_directory(&statuses(directory))?;
    }
    Ok(count)
}

/// What a primary has yet to archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backlog {
    /// Where the first such segment begins.
    pub first: Lsn,
    pub has_inherited: bool,
}

impl Backlog {
    /// The backlog of a primary that has these `files` in `archive_status`.
    pub(super) fn of(wal: &LocalWal, flushed: Lsn, files: &[String]) -> Backlog {
        let mut backlog = Backlog {
            first: Lsn(flushed.0 - flushed.0 % wal.segment_bytes()),
            has_inherited: false,
        };
        for file in files {
            if let Some((name, suffix @ (READY | INHERITED | MISSING))) = file.split_once('.') {
                backlog.has_inherited |= suffix != READY;
                backlog.first = wal
                    .locate(name)
                    .map_or(backlog.first, |(_, start)| start.min(backlog.first));
            }
        }
        backlog
    }
}

/// The backlog of a primary that has flushed its WAL up to `flushed`.
///
/// # Errors
/// The status directory cannot be read.
pub fn backlog(wal: &LocalWal, flushed: Lsn) -> io::Result<Backlog> {
    let files = names(&statuses(wal.directory()))?;
    Ok(Backlog::of(wal, flushed, &files))
}

/// The inherited segments that wait for the archive, oldest first. Marks that have become obsolete are removed.
///
/// # Errors
/// The status directory cannot be read or changed.
pub fn waiting(wal: &Path) -> io::Result<Vec<String>> {
    let mut waiting = Vec::new();
    for name in with_status(wal, INHERITED)? {
        match wal.join(&name).exists() && !status(wal, &name, DONE).exists() {
            true => waiting.push(name),
            false => remove(&status(wal, &name, INHERITED))?,
        }
    }
    Ok(waiting)
}

/// A file that waits for PostgreSQL's archiver behind the inherited segment `name`, if a checkpoint has passed that one to the archiver.
///
/// # Errors
/// The status directory cannot be read.
pub fn held_up_by(wal: &Path, name: &str) -> io::Result<Option<String>> {
    let ready = ready(wal)?;
    let is_with_archiver = ready.iter().any(|it| it == name);
    let mut own = ready
        .into_iter()
        .filter(|it| !status(wal, it, INHERITED).exists());
    Ok(own.next().filter(|_| is_with_archiver))
}

/// Records that the archive has this file.
///
/// # Errors
/// The status directory cannot be changed.
pub fn mark_archived(wal: &Path, name: &str) -> io::Result<()> {
    File::create(status(wal, name, DONE))?;
    remove(&status(wal, name, READY))?;
    remove(&status(wal, name, INHERITED))
}

/// Passes an inherited segment to PostgreSQL's archiver, which alone can use an `archive_library`.
///
/// # Errors
/// The status directory cannot be changed.
pub fn pass_to_archiver(wal: &Path, name: &str) -> io::Result<()> {
    fs::rename(status(wal, name, INHERITED), status(wal, name, READY))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::wal::content::Lineage;
    use crate::types::history::parse_history;

    const SEGMENT: u64 = 16 << 20;

    fn name(timeline: u32, number: u32) -> String {
        format!("{timeline:08X}00000000{number:08X}")
    }

    /// A standby that was promoted in segment 6. Segment 7 of the old timeline is a recycled file.
    fn promoted(dir: &Path) -> LocalWal {
        fs::create_dir(statuses(dir)).unwrap();
        for name in (2..=7).map(|number| name(1, number)) {
            File::create(dir.join(&name)).unwrap();
            File::create(status(dir, &name, DONE)).unwrap();
        }
        File::create(dir.join(name(2, 6))).unwrap();
        let history = parse_history("1\t0/6000100\tno recovery target specified\n").unwrap();
        LocalWal::fetched(
            dir.to_owned(),
            16 << 20,
            Lineage::new(&history, Timeline(2)),
        )
    }

    #[test]
    fn whole_segments_from_the_published_position_on_are_inherited() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, wal) = (dir.path(), promoted(dir.path()));
        fs::rename(
            status(dir, &name(1, 2), DONE),
            status(dir, &name(1, 2), READY),
        )
        .unwrap();
        mark(&wal, Timeline(1)..Timeline(2), Lsn(4 * SEGMENT)).unwrap();
        assert_eq!(waiting(dir).unwrap(), [name(1, 2), name(1, 4), name(1, 5)]);

        let flushed = Lsn(6 * SEGMENT + 500);
        for (archived, first) in [(2, 4), (4, 5), (5, 6)] {
            mark_archived(dir, &name(1, archived)).unwrap();
            let expected = Backlog {
                first: Lsn(first * SEGMENT),
                has_inherited: first < 6,
            };
            assert_eq!(backlog(&wal, flushed).unwrap(), expected);
        }
    }

    #[test]
    fn copies_are_inherited_only_if_they_are_unarchived_and_of_this_history() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, wal) = (dir.path(), promoted(dir.path()));
        let spares = Spares::unarchived(dir);
        for name in [name(1, 2), name(1, 3), name(1, 6)] {
            assert!(spares.copy(&name).unwrap());
            fs::remove_file(dir.join(&name)).unwrap();
        }
        spares.set_position(Some(Lsn(3 * SEGMENT))).unwrap();
        take_over(&wal, Timeline(2), None).unwrap();
        assert_eq!(waiting(dir).unwrap(), [name(1, 3), name(1, 4), name(1, 5)]);
        assert!(!dir.join(name(1, 6)).exists() && !spares.directory.exists());
    }

    #[test]
    fn a_missing_segment_counts_as_unarchived_until_the_search_ends() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, wal) = (dir.path(), promoted(dir.path()));
        let published = (Timeline(1)..Timeline(2), Lsn(SEGMENT));
        take_over(&wal, Timeline(2), Some(published)).unwrap();
        assert_eq!(missing(dir).unwrap(), [name(1, 1)]);
        let first = || backlog(&wal, Lsn(6 * SEGMENT)).unwrap().first;
        assert_eq!(first(), Lsn(SEGMENT));
        settle_missing(dir, &name(1, 1), None).unwrap();
        assert_eq!(first(), Lsn(2 * SEGMENT));
    }

    #[test]
    fn a_refused_segment_is_owed_until_it_is_set_aside_here() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, wal) = (dir.path(), promoted(dir.path()));
        // Segment 1 is older than this member, and only a copy is left of segment 3.
        assert!(Spares::unarchived(dir).copy(&name(1, 3)).unwrap());
        fs::remove_file(dir.join(name(1, 3))).unwrap();
        let published = Unarchived {
            by: crate::types::MemberName::new("a").unwrap(),
            timeline: Timeline(2),
            lsn: Lsn(6 * SEGMENT),
            refused: vec![name(1, 1), name(1, 3), name(1, 4)],
        };
        for number in [3, 4] {
            assert_eq!(
                owed_from(&wal, &published),
                Lsn(u64::from(number) * SEGMENT)
            );
            assert!(Spares::refused(dir).copy(&name(1, number)).unwrap());
        }
        assert_eq!(owed_from(&wal, &published), published.lsn);
    }

    #[test]
    fn a_restarted_primary_inherits_nothing_from_itself() {
        let dir = tempfile::tempdir().unwrap();
        let wal = promoted(dir.path());
        assert_eq!(mark(&wal, Timeline(2)..Timeline(2), Lsn(0)).unwrap(), 0);
    }
}
