//! One history of WAL: its timelines, and the segments that hold it.

use std::ops::Range;

use crate::types::history::HistoryEntry;
use crate::types::{Lsn, Segment, Timeline};

/// How much WAL before a position stands for the history up to there. It holds many records, most of them with a time or a transaction ID.
const WINDOW_BYTES: u64 = 8192;

/// The timelines of one history, oldest first, each with the position at which it begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lineage(Vec<(Timeline, Lsn)>);

/// The place where two histories part, according to their history files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DivergencePoint {
    /// Where the first of them leaves their last common timeline, or `None` if both are still on it.
    pub at: Option<Lsn>,
    /// Each has a timeline of its own under the same number.
    pub has_duplicate_timeline: bool,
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

    /// The newest timeline.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.0.last().map_or(Timeline(1), |it| it.0)
    }

    /// The timelines, oldest first, each with the position at which it begins.
    pub fn begins(&self) -> impl Iterator<Item = (Timeline, Lsn)> {
        self.0.iter().copied()
    }

    pub fn timelines(&self) -> impl Iterator<Item = Timeline> {
        self.begins().map(|(timeline, _)| timeline)
    }

    #[must_use]
    pub fn has(&self, timeline: Timeline) -> bool {
        self.timelines().any(|it| it == timeline)
    }

    /// Whether both have this timeline, and it begins at the same position in both.
    #[must_use]
    pub(crate) fn shares(&self, other: &Lineage, timeline: Timeline) -> bool {
        self.begins()
            .any(|it| it.0 == timeline && other.0.contains(&it))
    }

    /// Where the newest timeline begins.
    #[must_use]
    pub fn last_begin(&self) -> Lsn {
        self.0.last().map_or(Lsn::ZERO, |(_, begin)| *begin)
    }

    #[must_use]
    pub fn divergence_point(&self, other: &Lineage) -> DivergencePoint {
        let pairs = self.0.iter().zip(&other.0);
        let common = pairs.take_while(|(mine, theirs)| mine == theirs).count();
        let (mine, theirs) = (&self.0[common..], &other.0[common..]);
        let firsts = mine.first().into_iter().chain(theirs.first());
        DivergencePoint {
            at: firsts.map(|(_, begin)| *begin).min(),
            has_duplicate_timeline: mine
                .iter()
                .any(|(number, _)| theirs.iter().any(|it| it.0 == *number)),
        }
    }
}

impl FromIterator<(Timeline, Lsn)> for Lineage {
    fn from_iter<T: IntoIterator<Item = (Timeline, Lsn)>>(begins: T) -> Lineage {
        Lineage(begins.into_iter().collect())
    }
}

/// A history and the size of its segments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    pub lineage: Lineage,
    segment_bytes: u64,
}

impl Layout {
    #[must_use]
    pub fn new(lineage: Lineage, segment_bytes: u32) -> Layout {
        let segment_bytes = u64::from(segment_bytes.max(1));
        Layout {
            lineage,
            segment_bytes,
        }
    }

    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// The history up to `end`, without the timelines that begin there or later.
    #[must_use]
    pub fn up_to(mut self, end: Lsn) -> Layout {
        self.lineage.0.retain(|(_, begin)| *begin < end);
        self
    }

    /// Where the segment begins that holds the position.
    #[must_use]
    pub fn floor(&self, at: Lsn) -> Lsn {
        Lsn(at.0 - at.0 % self.segment_bytes)
    }

    /// This history's segment that holds the position.
    #[must_use]
    pub fn segment(&self, at: Lsn) -> Segment {
        let end = Lsn(self.floor(at).0.saturating_add(self.segment_bytes));
        Segment::at(self.lineage.timeline_before(end), at, self.segment_bytes)
    }

    /// This history's segments from the one that holds the start, up to the last one that ends within the stretch.
    pub fn segments(&self, stretch: Range<Lsn>) -> impl Iterator<Item = Segment> {
        let size = self.segment_bytes;
        (stretch.start.0 / size..stretch.end.0 / size).map(move |it| self.segment(Lsn(it * size)))
    }

    /// Where a segment begins, if it is part of this history.
    #[must_use]
    pub fn locate(&self, segment: Segment) -> Option<Lsn> {
        let start = segment.start(self.segment_bytes)?;
        (self.segment(start) == segment).then_some(start)
    }

    /// How many bytes at the start of a segment's file belong to this history. A timeline's last file has leftovers behind them.
    #[must_use]
    pub fn bytes_in(&self, segment: Segment) -> u64 {
        let mut later = self
            .lineage
            .begins()
            .filter(|(it, _)| *it > segment.timeline);
        let end = later.next().map_or(Lsn(u64::MAX), |(_, begin)| begin);
        let start = segment
            .start(self.segment_bytes)
            .filter(|_| self.lineage.has(segment.timeline));
        start.map_or(0, |start| end.ahead_of(start).min(self.segment_bytes))
    }

    /// The files that may hold a position, in the order in which PostgreSQL tries them. A timeline's first file begins with a copy of its
    /// parent's WAL.
    pub fn files(&self, at: Lsn) -> impl Iterator<Item = Segment> {
        let begun = (self.lineage.0.iter().rev())
            .filter(move |(_, begin)| self.floor(*begin) <= self.floor(at));
        begun.map(move |(timeline, _)| Segment::at(*timeline, at, self.segment_bytes))
    }

    /// Where the segment begins that holds the byte just before `end`.
    #[must_use]
    pub fn segment_before(&self, end: Lsn) -> Lsn {
        self.floor(Lsn(end.0.saturating_sub(1)))
    }

    /// The stretch of WAL that stands for the history up to `end`. It lies within one segment.
    #[must_use]
    pub fn window(&self, end: Lsn) -> Range<Lsn> {
        Lsn(end.0.saturating_sub(WINDOW_BYTES)).max(self.segment_before(end))..end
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
        let divergence_point = |mine: &Lineage, theirs: &Lineage| {
            let divergence_point = mine.divergence_point(theirs);
            (
                divergence_point.at.map(|at| at.0),
                divergence_point.has_duplicate_timeline,
            )
        };
        let second = lineage(&[(1, 100)], 2);
        assert_eq!(divergence_point(&second, &second), (None, false));
        assert_eq!(
            divergence_point(&lineage(&[], 1), &second),
            (Some(100), false)
        );
        assert_eq!(
            divergence_point(&second, &lineage(&[(1, 150)], 3)),
            (Some(100), false)
        );
        assert_eq!(
            divergence_point(&second, &lineage(&[(1, 90), (2, 200)], 3)),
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
