//! The bytes of the local WAL, by position. Timeline numbers and positions can be the same in two different histories, and these bytes cannot.

use std::fs::File;
use std::ops::{Deref, Range};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;

use howdah_core::types::{Lsn, PgVersion, Segment, Timeline};
use howdah_core::wal::history::Layout;
use howdah_core::wal::replayed::Files;

use super::archive;
use super::history::{history_file, read_history};
use crate::Settings;
use crate::control::ControlData;

pub use howdah_core::wal::history::{DivergencePoint, Lineage};

/// The WAL files of a data directory, as one history sees them.
#[derive(Debug, Clone)]
pub struct LocalWal {
    directory: PathBuf,
    layout: Layout,
}

impl Deref for LocalWal {
    type Target = Layout;

    fn deref(&self) -> &Layout {
        &self.layout
    }
}

impl LocalWal {
    /// The WAL of `timeline` and its ancestors.
    #[must_use]
    pub fn of(
        settings: &Settings,
        version: PgVersion,
        control: &ControlData,
        timeline: Timeline,
    ) -> LocalWal {
        let history = read_history(&history_file(settings, version, timeline));
        let lineage = Lineage::new(&history.unwrap_or_default(), timeline);
        let directory = archive::wal_dir(settings, version);
        LocalWal::fetched(directory, control.wal_segment_size, lineage)
    }

    /// The WAL of one history, whose files have been fetched into `directory`.
    #[must_use]
    pub fn fetched(directory: PathBuf, segment_bytes: u32, lineage: Lineage) -> LocalWal {
        let layout = Layout::new(lineage, segment_bytes);
        LocalWal { directory, layout }
    }

    /// The same history, with its files in another directory.
    #[must_use]
    pub(crate) fn moved_to(&self, directory: PathBuf) -> LocalWal {
        LocalWal {
            directory,
            ..self.clone()
        }
    }

    #[must_use]
    pub fn directory(&self) -> &std::path::Path {
        &self.directory
    }

    /// The name of this history's segment that holds the position.
    #[must_use]
    pub fn name(&self, at: Lsn) -> String {
        self.segment(at).to_string()
    }

    /// The timeline and the first position of the segment with this name, if it is part of this history.
    #[must_use]
    pub fn locate(&self, name: &str) -> Option<(Timeline, Lsn)> {
        let segment: Segment = name.parse().ok()?;
        Some((segment.timeline, self.layout.locate(segment)?))
    }

    #[must_use]
    pub fn lineage(&self) -> &Lineage {
        &self.layout.lineage
    }

    /// The file that PostgreSQL would read at this position, and its timeline.
    #[must_use]
    pub fn file(&self, at: Lsn) -> Option<(PathBuf, Timeline)> {
        let mut files = self.files(at).map(|it| (self.path(it), it.timeline));
        files.find(|(path, _)| path.exists())
    }

    fn path(&self, segment: Segment) -> PathBuf {
        self.directory.join(segment.to_string())
    }

    /// The bytes of a stretch within one segment, or `None` if its file is gone. They are whatever the file holds, written yet or not.
    #[must_use]
    pub fn read(&self, stretch: &Range<Lsn>) -> Option<Vec<u8>> {
        let (path, _) = self.file(stretch.start)?;
        let mut bytes = vec![0; usize::try_from(stretch.end.0 - stretch.start.0).ok()?];
        let offset = stretch.start.0 % self.segment_bytes();
        File::open(path)
            .ok()?
            .read_exact_at(&mut bytes, offset)
            .ok()?;
        Some(bytes)
    }

    /// A checksum of the [window](Layout::window) before `end`, or `None` if its file is gone.
    #[must_use]
    pub fn digest(&self, end: Lsn) -> Option<u32> {
        let window = self.window(end);
        let file = self.files(window.start).find(|it| self.path(*it).exists());
        self.checksum(file?, &window)
    }
}

impl Files for LocalWal {
    fn generation(&self, file: Segment) -> Option<(i64, i64)> {
        let found = self.path(file).metadata().ok()?;
        Some((found.mtime(), found.mtime_nsec()))
    }

    /// It reads in pieces, because fresh memory for a whole segment costs more than the checksum.
    fn checksum(&self, file: Segment, stretch: &Range<Lsn>) -> Option<u32> {
        let file = File::open(self.path(file)).ok()?;
        let (mut buffer, mut sum) = (vec![0; 64 << 10], 0);
        for at in (stretch.start.0..stretch.end.0).step_by(buffer.len()) {
            let length = buffer.len().min(usize::try_from(stretch.end.0 - at).ok()?);
            let piece = &mut buffer[..length];
            file.read_exact_at(piece, at % self.segment_bytes()).ok()?;
            sum = crc32c::crc32c_append(sum, piece);
        }
        Some(sum)
    }
}
