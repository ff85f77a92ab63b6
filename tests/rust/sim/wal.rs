//! The facts about a simulated server's WAL that the core's judgements take.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;

use howdah_core::ha::observation::ControlState;
use howdah_core::types::history::HistoryEntry;
use howdah_core::types::{Lsn, Segment, Timeline};
use howdah_core::wal::comparison::{Content, LocalPosition, Relation, judge};
use howdah_core::wal::history::{Layout, Lineage};
use howdah_core::wal::replayed::Files;

use crate::postgres::Pg;

/// The size of a WAL file for the search for overwritten WAL. A run fills less than one.
const FILE_BYTES: u32 = 1 << 24;

impl Pg {
    /// What the history file says. It does not show the branches within a timeline.
    pub(crate) fn lineage(&self) -> Lineage {
        let switches = self
            .history
            .windows(2)
            .filter(|it| it[0].timeline != it[1].timeline);
        let entries = switches.map(|pair| HistoryEntry {
            timeline: Timeline(pair[0].timeline),
            switch_point: Lsn(pair[1].start),
            reason: String::new(),
        });
        Lineage::new(&entries.collect::<Vec<_>>(), Timeline(self.timeline()))
    }

    pub(crate) fn layout(&self) -> Layout {
        Layout::new(self.lineage(), FILE_BYTES)
    }

    /// Compares this server's history with the leader's. The first record of a branch counts as written when the branch begins.
    pub(crate) fn judge(&self, leader: &Pg) -> Relation {
        let (own, leaders) = (self.lineage(), leader.lineage());
        let common = self.end.min(
            own.divergence_point(&leaders)
                .at
                .map_or(leader.end, |it| it.0),
        );
        let is_shared = |timeline| leader.history.iter().any(|it| it.timeline == timeline);
        let mine = self
            .history
            .iter()
            .filter(|it| it.start <= common && is_shared(it.timeline));
        let theirs = leader.history.iter().filter(|it| it.start < common);
        let is_same = mine
            .chain(theirs)
            .all(|it| self.history.contains(it) && leader.history.contains(it));
        let position = LocalPosition {
            timeline: Timeline(self.timeline()),
            lsn: Lsn(self.end),
            is_own: matches!(
                self.control,
                ControlState::InProduction | ControlState::ShutDown
            ),
        };
        let content = match is_same && self.data_version == leader.data_version {
            true => Content::Same,
            false => Content::Differs(Lsn(common)),
        };
        judge(&position, &own, (&leaders, Lsn(leader.end)), content)
    }

    /// Stands for the bytes of the WAL before `end`.
    fn bytes_before(&self, end: u64) -> u32 {
        let mut hasher = DefaultHasher::new();
        let branches = self.history.iter().filter(|it| it.start < end);
        branches.for_each(|it| it.branch.hash(&mut hasher));
        hasher.finish() as u32
    }
}

impl Files for Pg {
    fn generation(&self, file: Segment) -> Option<(i64, i64)> {
        let exists = self.history.iter().any(|it| it.timeline == file.timeline.0);
        exists.then(|| (self.end.cast_signed(), self.bytes_before(self.end).into()))
    }

    /// The receiver fills a new timeline's file from its beginning, so that file is blank until WAL of the timeline arrives.
    fn checksum(&self, file: Segment, stretch: &Range<Lsn>) -> Option<u32> {
        let first = self
            .history
            .iter()
            .find(|it| it.timeline == file.timeline.0)?;
        Some(if first.start == self.end {
            0
        } else {
            self.bytes_before(stretch.end.0)
        })
    }
}
