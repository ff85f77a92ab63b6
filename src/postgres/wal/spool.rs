//! The marks in `archive_status`, and the copies of segments that the archive may lack. No other code touches them. [`crate::wal::custody`] decides
//! what happens to each.
//!
//! | Below `pg_wal` | Meaning |
//! | --- | --- |
//! | `archive_status/NAME.ready`, `.done` | PostgreSQL's own marks |
//! | `archive_status/NAME.inherited` | Without a mark of its own, PostgreSQL keeps the segment, and its archiver leaves it alone until a checkpoint wants it gone. |
//! | `archive_status/NAME.missing` | an inherited segment that this server lacks |
//! | `howdah-unarchived/NAME`, `position` | [`Place::Spare`], and [`WalInventory::position`] |
//! | `howdah-refused/NAME`, `NAME.checksum` | [`Place::Refused`], and the file's time of modification with its checksum |
//! | `howdah-refused/NAME.sought`, `.accepted` | [`WalInventory::sought`], and [`WalInventory::accepted`] |
//!
//! Copies are not hard links, because PostgreSQL reuses a segment's file for later WAL.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use howdah_core::types::{PgVersion, Segment, Timeline};
use howdah_core::wal::custody::{Change, HistoryFile, Place, WalInventory};
use howdah_core::wal::history::Layout;
use howdah_support::durable;
use howdah_support::threads::spawn_blocking_with;

use super::{if_present, names, remote_files};
use crate::directory::{self, Removal, disk, free_space};
use crate::files::atomic_write::sync_directory;
use crate::files::write::FileError;
use crate::sql::{Session, SqlError};

const STATUSES: &str = "archive_status";
const READY: &str = "ready";
const DONE: &str = "done";
const INHERITED: &str = "inherited";
const MISSING: &str = "missing";
/// The marks of a file that the archive is not known to have.
const WAITING: [&str; 3] = [READY, INHERITED, MISSING];

const CHECKSUM: &str = "checksum";
const SOUGHT: &str = "sought";
const ACCEPTED: &str = "accepted";
const POSITION: &str = "position";

/// A file has this name until it is complete. PostgreSQL removes files with this prefix from its own directory after a crash.
const DRAFT: &str = "xlogtemp.howdah-collected";

/// The spool of one data directory. Its methods block unless they are `async`, and fail if a file operation does.
#[derive(Debug, Clone)]
pub struct Spool {
    wal: PathBuf,
}

/// The names in `files` that have one of these suffixes, without it.
fn stems<'a>(files: &'a [String], suffixes: &'a [&str]) -> impl Iterator<Item = &'a str> {
    let split = files.iter().filter_map(|file| file.rsplit_once('.'));
    split
        .filter(|(_, it)| suffixes.contains(it))
        .map(|(stem, _)| stem)
}

fn segments<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> BTreeSet<Segment> {
    names
        .into_iter()
        .filter_map(|it| it.as_ref().parse().ok())
        .collect()
}

/// Reads the listings of [`Spool::directories`].
fn inventory_of([statuses, wal, spare, refused]: [Vec<String>; 4]) -> WalInventory {
    let marked = |mark| segments(stems(&statuses, &[mark]));
    let unmeasured = |all: BTreeSet<Segment>| all.into_iter().map(|it| (it, None)).collect();
    let inherited = marked(INHERITED);
    let is_own = |name: &str| !name.parse().is_ok_and(|it| inherited.contains(&it));
    WalInventory {
        files: segments(wal),
        ready: marked(READY),
        done: marked(DONE),
        missing: marked(MISSING),
        histories: (stems(&statuses, &[INHERITED]))
            .filter_map(|it| {
                u32::from_str_radix(it.strip_suffix(".history")?, 16)
                    .ok()
                    .map(Timeline)
            })
            .collect(),
        has_queue: stems(&statuses, &[READY]).any(is_own),
        inherited,
        spare: segments(spare),
        refused: unmeasured(segments(&refused)),
        sought: unmeasured(segments(stems(&refused, &[SOUGHT]))),
        accepted: segments(stems(&refused, &[ACCEPTED])),
        position: None,
        free_bytes: 0,
    }
}

fn list(directory: &Path) -> io::Result<Vec<String>> {
    Ok(if_present(names(directory))?.unwrap_or_default())
}

fn remove(path: &Path) -> io::Result<()> {
    if_present(fs::remove_file(path)).map(drop)
}

fn read(path: &Path) -> io::Result<String> {
    Ok(if_present(fs::read_to_string(path))?.unwrap_or_default())
}

fn checksum_of(path: &Path) -> io::Result<u32> {
    let (mut file, mut buffer, mut sum) = (File::open(path)?, vec![0; 64 << 10], 0);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(sum),
            length => sum = crc32c::crc32c_append(sum, &buffer[..length]),
        }
    }
}

impl Spool {
    #[must_use]
    pub fn of(data_dir: &Path) -> Spool {
        Spool::at(&super::directory_of(data_dir))
    }

    /// The spool in this WAL directory.
    #[must_use]
    pub fn at(wal: &Path) -> Spool {
        Spool {
            wal: wal.to_owned(),
        }
    }

    #[must_use]
    pub fn directory(&self, place: Place) -> PathBuf {
        match place {
            Place::Wal => self.wal.clone(),
            Place::Spare => self.wal.join("howdah-unarchived"),
            Place::Refused => self.wal.join("howdah-refused"),
        }
    }

    /// In this order, a segment that is being set aside is in at least one listing.
    fn directories(&self) -> [PathBuf; 4] {
        let [wal, spare, refused] =
            [Place::Wal, Place::Spare, Place::Refused].map(|it| self.directory(it));
        [self.wal.join(STATUSES), wal, spare, refused]
    }

    fn file(&self, segment: Segment, place: Place) -> PathBuf {
        self.directory(place).join(segment.to_string())
    }

    fn mark(&self, name: impl std::fmt::Display, mark: &str) -> PathBuf {
        self.wal.join(STATUSES).join(format!("{name}.{mark}"))
    }

    fn note(&self, segment: Segment, kind: &str) -> PathBuf {
        self.file(segment, Place::Refused).with_extension(kind)
    }

    fn marked(&self, marks: &[&str]) -> io::Result<Vec<String>> {
        let all = list(&self.wal.join(STATUSES))?;
        let mut names: Vec<String> = stems(&all, marks).map(str::to_owned).collect();
        names.dedup();
        Ok(names)
    }

    /// The files that the archive is not known to have, oldest first. Segments that are set aside do not count.
    pub fn waiting(&self) -> io::Result<Vec<String>> {
        self.marked(&WAITING)
    }

    /// Since when a file has been [waiting](Self::waiting), if it does.
    #[must_use]
    pub fn waits_since(&self, name: &str) -> Option<SystemTime> {
        let marks = WAITING
            .iter()
            .filter_map(|it| self.mark(name, it).metadata().ok());
        marks.filter_map(|it| it.modified().ok()).min()
    }

    /// The files that wait for PostgreSQL's archiver, oldest first.
    pub fn queue(&self) -> io::Result<Vec<String>> {
        self.marked(&[READY])
    }

    /// The first file of the [queue](Self::queue) that is not inherited.
    pub fn first_queued(&self) -> io::Result<Option<String>> {
        let mut queue = self.queue()?.into_iter();
        Ok(queue.find(|it| !self.mark(it, INHERITED).exists()))
    }

    pub(crate) fn enqueue(&self, name: &str) -> io::Result<()> {
        File::create(self.mark(name, READY)).map(drop)
    }

    /// Queues a file that waits no longer, and returns whether there is such a file.
    pub fn repeat(&self, name: &str) -> io::Result<bool> {
        if !self.wal.join(name).exists() || self.waits_since(name).is_some() {
            return Ok(false);
        }
        remove(&self.mark(name, DONE))?;
        self.enqueue(name).map(|()| true)
    }

    #[must_use]
    pub fn is_archived(&self, name: &str) -> bool {
        self.mark(name, DONE).exists()
    }

    /// Records that a file waits no longer, so that PostgreSQL may remove it.
    pub fn release(&self, name: &str) -> io::Result<()> {
        if self.wal.join(name).exists() {
            File::create(self.mark(name, DONE))?;
        }
        WAITING
            .iter()
            .try_for_each(|it| remove(&self.mark(name, it)))
    }

    /// Moves a file for which the archive does not wait into the WAL directory, and marks it as `pg_basebackup` marks its own.
    pub fn adopt(&self, file: &Path, name: &str) -> Result<(), FileError> {
        disk::write(&self.mark(name, DONE), "")?;
        disk::sync(&self.wal.join(STATUSES))?;
        disk::rename(file, &self.wal.join(name))?;
        disk::sync(&self.wal)
    }

    /// Makes PostgreSQL keep the files that the archive has too.
    pub(crate) fn forget_archived(&self) -> io::Result<()> {
        (self.marked(&[DONE])?.iter()).try_for_each(|it| remove(&self.mark(it, DONE)))
    }

    /// Takes inventory. It reads no segment, so it knows only the checksums that [`Self::measure`] has found.
    pub fn inventory(&self) -> io::Result<WalInventory> {
        let [statuses, wal, spare, refused] = self.directories();
        let mut inventory = inventory_of([
            names(&statuses)?,
            list(&wal)?,
            list(&spare)?,
            list(&refused)?,
        ]);
        for (segment, checksum) in &mut inventory.refused {
            *checksum = self.checksum(*segment)?;
        }
        for (segment, checksum) in &mut inventory.sought {
            *checksum = read(&self.note(*segment, SOUGHT))?.parse().ok();
        }
        inventory.position = read(&spare.join(POSITION))?.parse().ok();
        inventory.free_bytes = free_space(&self.wal)?;
        Ok(inventory)
    }

    /// What a note of a refused copy's checksum begins with. Other versions and pg_rewind replace a copy without its note.
    fn generation(&self, segment: Segment) -> io::Result<String> {
        let found = if_present(self.file(segment, Place::Refused).metadata())?;
        Ok(found.map_or_else(String::new, |it| {
            format!("{}.{} ", it.mtime(), it.mtime_nsec())
        }))
    }

    fn checksum(&self, segment: Segment) -> io::Result<Option<u32>> {
        let note = read(&self.note(segment, CHECKSUM))?;
        Ok((note.strip_prefix(&self.generation(segment)?)).and_then(|it| it.parse().ok()))
    }

    /// Takes inventory, with the checksums of all refused copies.
    pub fn measure(&self) -> io::Result<WalInventory> {
        let mut inventory = self.inventory()?;
        for (segment, known) in inventory.refused.iter_mut().filter(|(_, it)| it.is_none()) {
            let checksum = checksum_of(&self.file(*segment, Place::Refused))?;
            // A full disk must not end the work, and a note that is lost is made again.
            let _ = fs::write(
                self.note(*segment, CHECKSUM),
                format!("{}{checksum}", self.generation(*segment)?),
            );
            *known = Some(checksum);
        }
        Ok(inventory)
    }

    /// Makes the changes, and then makes them survive a power failure. A mark of PostgreSQL's that comes back would let a segment go.
    pub fn apply(&self, changes: &[Change]) -> io::Result<()> {
        changes.iter().try_for_each(|it| self.change(it))?;
        if changes.iter().any(|it| {
            matches!(
                it,
                Change::Inherit(_) | Change::Miss(_) | Change::History(..)
            )
        }) {
            sync_directory(&self.wal.join(STATUSES))?;
        }
        Ok(())
    }

    fn change(&self, change: &Change) -> io::Result<()> {
        match *change {
            Change::Inherit(segment) => {
                self.mark_inherited(segment)?;
                if_present(durable::rename(
                    &self.file(segment, Place::Spare),
                    &self.file(segment, Place::Wal),
                ))
                .map(drop)
            }
            Change::History(timeline, state) => {
                let name = timeline.history_name();
                match state {
                    HistoryFile::Inherited if self.wal.join(&name).exists() => {
                        self.mark_inherited(&name)
                    }
                    HistoryFile::PassedToArchiver => {
                        durable::rename(&self.mark(&name, INHERITED), &self.mark(&name, READY))
                    }
                    HistoryFile::Inherited | HistoryFile::Released => self.release(&name),
                }
            }
            Change::Miss(segment) => File::create(self.mark(segment, MISSING)).map(drop),
            Change::Seek(segment, checksum) => {
                let text = checksum.map(|it| it.to_string()).unwrap_or_default();
                self.write(Place::Refused, &self.note(segment, SOUGHT), &text)
            }
            Change::Copy(segment, to) => self.copy(segment, to),
            Change::SetAside(segment) => {
                self.copy(segment, Place::Refused)?;
                self.release(&segment.to_string())
            }
            Change::Release(segment) => self.release(&segment.to_string()),
            Change::PassToArchiver(segment) => {
                durable::rename(&self.mark(segment, INHERITED), &self.mark(segment, READY))
            }
            Change::Accept(segment) => {
                self.write(Place::Refused, &self.note(segment, ACCEPTED), "")?;
                remove(&self.file(segment, Place::Refused))?;
                [CHECKSUM, SOUGHT]
                    .iter()
                    .try_for_each(|it| remove(&self.note(segment, it)))
            }
            Change::Drop(_, Place::Wal) => Ok(()),
            Change::Drop(segment, Place::Spare) => remove(&self.file(segment, Place::Spare)),
            Change::Drop(segment, Place::Refused) => {
                remove(&self.file(segment, Place::Refused))?;
                [CHECKSUM, SOUGHT, ACCEPTED]
                    .iter()
                    .try_for_each(|it| remove(&self.note(segment, it)))
            }
            Change::DropSpares => {
                directory::remove(&self.directory(Place::Spare), Removal::Scratch)
                    .map_err(|it| it.source)
            }
            Change::SetPosition(position) => {
                let path = self.directory(Place::Spare).join(POSITION);
                position.map_or_else(
                    || remove(&path),
                    |it| self.write(Place::Spare, &path, &it.to_string()),
                )
            }
        }
    }

    fn mark_inherited(&self, name: impl std::fmt::Display) -> io::Result<()> {
        File::create(self.mark(&name, INHERITED))?;
        [DONE, READY, MISSING]
            .iter()
            .try_for_each(|it| remove(&self.mark(&name, it)))
    }

    /// The path at which to write a file for that place. A directory of copies is created with its first file.
    fn draft(&self, place: Place) -> io::Result<PathBuf> {
        let directory = self.directory(place);
        if !directory.exists() {
            fs::create_dir(&directory)?;
            sync_directory(&self.wal)?;
        }
        Ok(directory.join(DRAFT))
    }

    fn write(&self, place: Place, path: &Path, text: &str) -> io::Result<()> {
        let draft = self.draft(place)?.with_extension("note");
        durable::replace(path, &draft, 0o666, text.as_bytes())
    }

    /// Gives the complete draft its name.
    fn finish(&self, segment: Segment, place: Place) -> io::Result<()> {
        let draft = self.draft(place)?;
        File::open(&draft)?.sync_all()?;
        if place == Place::Wal {
            // A checkpoint may remove the segment for as long as it has this mark.
            remove(&self.mark(segment, DONE))?;
        }
        durable::rename(&draft, &self.file(segment, place))?;
        match place {
            Place::Wal => self.mark_inherited(segment),
            Place::Spare => Ok(()),
            Place::Refused => [SOUGHT, ACCEPTED]
                .iter()
                .try_for_each(|it| remove(&self.note(segment, it))),
        }
    }

    fn copy(&self, segment: Segment, to: Place) -> io::Result<()> {
        // A spare copy goes first, because PostgreSQL may remove its own file at any time.
        let spare = Some(self.file(segment, Place::Spare)).filter(|it| it.exists());
        let original = spare.unwrap_or_else(|| self.file(segment, Place::Wal));
        fs::copy(&original, self.draft(to)?)?;
        // PostgreSQL renames a file before it reuses it, so the copy is good if the name is still there afterwards.
        original.metadata()?;
        self.finish(segment, to)
    }
}

/// Another member's spool, read through its server.
pub struct Remote {
    session: Session,
    /// Its paths are relative to the data directory.
    spool: Spool,
    pub inventory: WalInventory,
}

impl Remote {
    /// Lists what the server has.
    pub async fn list(session: Session, version: PgVersion) -> Result<Remote, SqlError> {
        let spool = Spool::at(Path::new(super::directory_name(version)));
        let mut listings = [const { Vec::new() }; 4];
        for (listing, directory) in listings.iter_mut().zip(spool.directories()) {
            *listing = remote_files::list(&session, &directory.to_string_lossy()).await?;
        }
        Ok(Remote {
            session,
            spool,
            inventory: inventory_of(listings),
        })
    }

    /// Fetches a segment into that place of the local data directory. Returns `false` if the server has no whole file of it with this checksum.
    ///
    /// # Errors
    /// A query or a file operation fails.
    pub async fn fetch(
        &self,
        (segment, checksum): (Segment, Option<u32>),
        layout: &Layout,
        (data_dir, to): (&Path, Place),
    ) -> anyhow::Result<bool> {
        let places = [
            (Place::Spare, self.inventory.spare.contains(&segment)),
            // A file of another history may be incomplete, or a recycled one.
            (
                Place::Wal,
                self.inventory.files.contains(&segment) && layout.locate(segment).is_some(),
            ),
            (
                Place::Refused,
                self.inventory.refused.contains_key(&segment),
            ),
        ];
        let (local, size) = (Spool::of(data_dir), layout.segment_bytes().try_into()?);
        for (place, _) in places.into_iter().filter(|(_, has_it)| *has_it) {
            let (file, draft) = (
                self.spool.file(segment, place),
                spawn_blocking_with(&local, move |it| it.draft(to)).await?,
            );
            if !remote_files::download::<anyhow::Error>(
                &self.session,
                &file.to_string_lossy(),
                size,
                &draft,
                data_dir,
            )
            .await?
            {
                continue;
            }
            let finishing = move |local: &Spool| match checksum {
                Some(wanted) if checksum_of(&draft)? != wanted => remove(&draft).map(|()| false),
                Some(_) | None => local.finish(segment, to).map(|()| true),
            };
            if spawn_blocking_with(&local, finishing).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::types::Lsn;

    use super::*;

    fn segment(number: u32) -> Segment {
        format!("00000001{number:016X}").parse().unwrap()
    }

    /// A spool with these files below its WAL directory. `#` stands for the beginning of a segment's name.
    fn spool_with(files: &[(&str, &str)]) -> (tempfile::TempDir, Spool) {
        let wal = tempfile::tempdir().unwrap();
        for (name, content) in [&[("archive_status/other", "")], files].concat() {
            let path = wal
                .path()
                .join(name.replace('#', "00000001000000000000000"));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        let spool = Spool::at(wal.path());
        (wal, spool)
    }

    #[test]
    fn what_released_versions_have_left_is_read() {
        let (_wal, spool) = spool_with(&[
            ("#2", ""),
            ("archive_status/#1.missing", ""),
            ("archive_status/#2.inherited", ""),
            ("archive_status/#2.ready", ""),
            ("archive_status/#3.done", ""),
            ("howdah-unarchived/#4", ""),
            ("howdah-unarchived/position", "0/4000000"),
            ("howdah-unarchived/draft", ""),
            ("howdah-refused/#5", "123456789"),
        ]);
        let inventory = spool.measure().unwrap();
        let expected = WalInventory {
            files: [segment(2)].into(),
            ready: [segment(2)].into(),
            done: [segment(3)].into(),
            inherited: [segment(2)].into(),
            missing: [segment(1)].into(),
            spare: [segment(4)].into(),
            refused: [(segment(5), Some(0xE306_9283))].into(),
            position: Some(Lsn(0x400_0000)),
            free_bytes: inventory.free_bytes,
            ..WalInventory::default()
        };
        assert_eq!(inventory, expected);
        assert_eq!(spool.inventory().unwrap().refused, expected.refused);
        assert_eq!(
            spool.waiting().unwrap(),
            [1, 2].map(|it| segment(it).to_string())
        );
    }

    #[test]
    fn a_spare_copy_is_inherited_and_replaces_a_refused_one_of_the_same_name() {
        let (_wal, spool) = spool_with(&[
            ("archive_status/#1.done", ""),
            ("howdah-unarchived/#1", "ours"),
            ("howdah-refused/#1", "of another history"),
        ]);
        let one = segment(1);
        let changes = [
            Change::Seek(one, Some(7)),
            Change::Inherit(one),
            Change::DropSpares,
        ];
        spool.apply(&changes).unwrap();
        let inventory = spool.inventory().unwrap();
        assert!(
            inventory.inherited.contains(&one)
                && inventory.done.is_empty()
                && inventory.sought[&one] == Some(7)
        );

        spool.apply(&[Change::SetAside(one)]).unwrap();
        assert_eq!(read(&spool.file(one, Place::Refused)).unwrap(), "ours");
        assert!(
            spool.waiting().unwrap().is_empty() && spool.inventory().unwrap().sought.is_empty()
        );
    }

    #[test]
    fn only_what_the_archive_has_is_forgotten() {
        let (_wal, spool) = spool_with(&[
            ("archive_status/#1.done", ""),
            ("archive_status/#2.inherited", ""),
            ("archive_status/#3.ready", ""),
        ]);
        spool.forget_archived().unwrap();
        assert!(!spool.is_archived(&segment(1).to_string()));
        assert_eq!(spool.waiting().unwrap().len(), 2);
    }
}
