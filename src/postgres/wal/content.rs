//! The bytes of the local WAL, by position. Timeline numbers and positions can be the same in two different histories, and these bytes cannot.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use super::archive;
use super::history::{history_file, read_history};
use crate::postgres::Settings;
use crate::postgres::control::{ControlData, wal_file};
use crate::types::history::HistoryEntry;
use crate::types::{Lsn, PgVersion, Timeline};

/// How much WAL before a position stands for the history up to there. It holds many records, most of them with a time or a transaction ID.
const WINDOW_BYTES: u64 = 8192;

/// The timelines of one history, oldest first, each with the position at which it begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lineage(Vec<(Timeline, Lsn)>);

/// The place where two histories part, according to their history files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parting {
    /// Where the first of them leaves their last common timeline, or `None` if both are still on it.
    pub at: Option<Lsn>,
    /// Each has a timeline of its own under the same number.
    pub has_twins: bool,
}

impl Lineage {
    /// The lineage of `timeline`, whose history file has these entries.
    #[must_use]
    pub fn new(history: &[HistoryEntry], timeline: Timeline) -> Lineage {
        let numbers = history.iter().map(|entry| entry.timeline).chain([timeline]);
        let begins = history.iter().map(|entry| entry.switch_point);
        let mut all: Vec<_> = numbers.zip([Lsn::ZERO].into_iter().chain(begins)).collect();
        // A restore that ends on an earlier timeline still lists the timelines in between, with their switch points from before the restore.
        let mut next = Lsn(u64::MAX);
        all.reverse();
        all.retain(|(_, begin)| {
            let was_reached = *begin <= next;
            next = next.min(*begin);
            was_reached
        });
        all.reverse();
        Lineage(all)
    }

    /// The timeline that holds the byte just before `end`.
    #[must_use]
    pub fn timeline_before(&self, end: Lsn) -> Timeline {
        let found = self.0.iter().rfind(|(_, begin)| *begin < end);
        found.or(self.0.first()).map_or(Timeline(1), |it| it.0)
    }

    /// Where the newest timeline begins.
    #[must_use]
    pub fn last_begin(&self) -> Lsn {
        self.0.last().map_or(Lsn::ZERO, |(_, begin)| *begin)
    }

    #[must_use]
    pub fn parting(&self, other: &Lineage) -> Parting {
        let pairs = self.0.iter().zip(&other.0);
        let common = pairs.take_while(|(mine, theirs)| mine == theirs).count();
        let (mine, theirs) = (&self.0[common..], &other.0[common..]);
        let firsts = mine.first().into_iter().chain(theirs.first());
        Parting {
            at: firsts.map(|(_, begin)| *begin).min(),
            has_twins: mine
                .iter()
                .any(|(number, _)| theirs.iter().any(|it| it.0 == *number)),
        }
    }
}

/// The WAL files of a data directory, as one history sees them.
#[derive(Debug, Clone)]
pub struct LocalWal {
    directory: PathBuf,
    segment_bytes: u32,
    lineage: Lineage,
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
        LocalWal {
            directory: archive::wal_dir(settings, version),
            segment_bytes: control.wal_segment_size.max(1),
            lineage: Lineage::new(&history.unwrap_or_default(), timeline),
        }
    }

    /// The WAL of one history, whose files have been fetched into `directory`.
    #[must_use]
    pub fn fetched(directory: PathBuf, segment_bytes: u32, lineage: Lineage) -> LocalWal {
        LocalWal {
            directory,
            segment_bytes: segment_bytes.max(1),
            lineage,
        }
    }

    /// The history up to `end`, without the timelines that begin there or later.
    #[must_use]
    pub fn up_to(mut self, end: Lsn) -> LocalWal {
        self.lineage.0.retain(|(_, begin)| *begin < end);
        self
    }

    /// The same history, with its files in another directory.
    #[must_use]
    pub fn moved_to(&self, directory: PathBuf) -> LocalWal {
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
        let end = Lsn((at.0 / self.segment_bytes() + 1) * self.segment_bytes());
        wal_file(self.lineage.timeline_before(end), at, self.segment_bytes)
    }

    /// The timeline and the first position of the segment with this name, if it is part of this history.
    #[must_use]
    pub fn locate(&self, name: &str) -> Option<(Timeline, Lsn)> {
        let start = Lsn(super::older_wal::segment_number(name, self.segment_bytes)?
            .checked_mul(self.segment_bytes())?);
        let timeline = Timeline(u32::from_str_radix(name.get(..8)?, 16).ok()?);
        (self.name(start) == name).then_some((timeline, start))
    }

    #[must_use]
    pub fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        u64::from(self.segment_bytes)
    }

    /// Where the segment begins that holds the byte just before `end`.
    #[must_use]
    pub fn segment_before(&self, end: Lsn) -> Lsn {
        let last = end.0.saturating_sub(1);
        Lsn(last - last % self.segment_bytes())
    }

    /// The file that PostgreSQL would read at this position, and its timeline. A timeline's first file begins with a copy of its parent's WAL.
    #[must_use]
    pub fn file(&self, at: Lsn) -> Option<(PathBuf, Timeline)> {
        let segment = |lsn: Lsn| lsn.0 / self.segment_bytes();
        let begun = self
            .lineage
            .0
            .iter()
            .rev()
            .filter(|(_, begin)| segment(*begin) <= segment(at));
        begun
            .map(|(timeline, _)| {
                (
                    self.directory
                        .join(wal_file(*timeline, at, self.segment_bytes)),
                    *timeline,
                )
            })
            .find(|(path, _)| path.exists())
    }

    /// The stretch of WAL that stands for the history up to `end`. It lies within one segment.
    #[must_use]
    pub fn window(&self, end: Lsn) -> Range<Lsn> {
        Lsn(end.0.saturating_sub(WINDOW_BYTES)).max(self.segment_before(end))..end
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

    /// A checksum of the [window](Self::window) before `end`, or `None` if its file is gone.
    #[must_use]
    pub fn digest(&self, end: Lsn) -> Option<u32> {
        self.checksum(&self.window(end))
    }

    /// A checksum of what [`Self::read`] would return. It reads in pieces, because fresh memory for a whole segment costs more than the checksum.
    #[must_use]
    pub fn checksum(&self, stretch: &Range<Lsn>) -> Option<u32> {
        let file = File::open(self.file(stretch.start)?.0).ok()?;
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

#[cfg(test)]
mod tests {
    use super::*;

    fn lineage(left: &[(u32, u64)], timeline: u32) -> Lineage {
        let entry = |(timeline, at): &(u32, u64)| HistoryEntry {
            timeline: Timeline(*timeline),
            switch_point: Lsn(*at),
            reason: String::new(),
        };
        Lineage::new(
            &left.iter().map(entry).collect::<Vec<_>>(),
            Timeline(timeline),
        )
    }

    #[test]
    fn histories_part_where_the_first_leaves_their_last_common_timeline() {
        let parting = |mine: &Lineage, theirs: &Lineage| {
            let parting = mine.parting(theirs);
            (parting.at.map(|at| at.0), parting.has_twins)
        };
        let second = lineage(&[(1, 100)], 2);
        assert_eq!(parting(&second, &second), (None, false));
        assert_eq!(parting(&lineage(&[], 1), &second), (Some(100), false));
        assert_eq!(
            parting(&second, &lineage(&[(1, 150)], 3)),
            (Some(100), false)
        );
        assert_eq!(
            parting(&second, &lineage(&[(1, 90), (2, 200)], 3)),
            (Some(90), true)
        );
    }

    #[test]
    fn a_position_belongs_to_the_timeline_that_was_current_there() {
        let restored = lineage(&[(1, 100), (2, 300), (3, 200)], 4);
        let timelines = [100, 101, 200, 201].map(|end| restored.timeline_before(Lsn(end)).0);
        assert_eq!(timelines, [1, 2, 2, 4]);
    }
}
