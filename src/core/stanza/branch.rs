//! The owner's history within one archive, and the WAL there that is not part of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::types::{Lsn, Segment, Timeline, WallTime};
use crate::wal::history::{Layout, Lineage};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Branch {
    /// The timelines that lead to the owner's data.
    pub lineage: Lineage,
    pub foreign: Vec<Foreign>,
    /// Older timelines whose end the owner has not seen. A writer that knows no record may still be on one of them.
    pub unproven: BTreeSet<Timeline>,
}

/// Segments in a row, on one timeline, under whose names the archive has another history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Foreign {
    pub first: Segment,
    pub last: Segment,
    /// When an operator last confirmed that the stanza is the owner's all the same.
    pub reviewed: Option<WallTime>,
}

/// What a primary finds in the archive of its data.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Listing {
    /// The archive's name, such as `17-1`.
    pub name: String,
    /// The timelines that have WAL, or a history file that is not known to be a placeholder.
    pub timelines: BTreeSet<Timeline>,
    /// The history files that [`Branch::unchecked`] has asked for.
    pub histories: BTreeMap<Timeline, Lineage>,
    /// The timelines that the times of their commits have shown to be foreign ([`super::succession`]).
    pub strangers: BTreeSet<Timeline>,
    /// An earlier timeline has gone on beside the primary's, or that has not been ruled out yet.
    pub may_have_competitor: bool,
    /// The last whole segment on the primary's timeline.
    pub last: Option<Segment>,
}

/// A primary's WAL, as of a moment after the archive was listed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnWal {
    pub layout: Layout,
    pub written: Lsn,
    /// The segments that wait for the archive.
    pub waiting: BTreeSet<Segment>,
    /// The last segment that the archive has accepted on this timeline.
    pub archived: Option<Segment>,
    /// A segment that the archive has with other content, within this history.
    pub conflict: Option<Segment>,
}

impl Foreign {
    #[must_use]
    pub fn whole(timeline: Timeline) -> Foreign {
        Foreign::from(Segment::first_of(timeline))
    }

    /// This segment and all later ones of its timeline.
    #[must_use]
    pub fn from(first: Segment) -> Foreign {
        Foreign {
            first,
            last: Segment::last_of(first.timeline),
            reviewed: None,
        }
    }

    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.first.timeline
    }

    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.first == Segment::first_of(self.timeline()) && self.is_endless()
    }

    fn is_endless(&self) -> bool {
        self.last == Segment::last_of(self.timeline())
    }

    #[must_use]
    pub fn contains(&self, segment: Segment) -> bool {
        segment.timeline == self.timeline() && (self.first..=self.last).contains(&segment)
    }
}

impl fmt::Display for Foreign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Foreign { first, last, .. } = self;
        match self.timeline() {
            timeline if self.is_whole() => write!(f, "timeline {timeline}"),
            timeline if self.is_endless() => write!(f, "timeline {timeline} from {first} on"),
            _ if first == last => write!(f, "the segment {first}"),
            _ => write!(f, "the segments {first} to {last}"),
        }
    }
}

impl OwnWal {
    fn timeline(&self) -> Timeline {
        self.layout.lineage.timeline()
    }

    /// The stretch of this timeline that somebody else has written, if the archive has a segment that this server has not finished.
    pub(super) fn overtaken(&self, listing: &Listing) -> Option<Foreign> {
        let current = self.layout.segment(self.written);
        listing.last.filter(|last| *last >= current)?;
        let mut waiting = self.waiting.iter().copied();
        let first = waiting.find(|it| it.timeline == current.timeline && Some(*it) > self.archived);
        Some(Foreign::from(first.unwrap_or(current)))
    }

    /// A conflict says nothing about later segments that the archive has taken from this cluster.
    fn conflicting(&self) -> Option<Foreign> {
        let segment = self.conflict?;
        let mut foreign = Foreign::from(segment);
        if segment.timeline != self.timeline() || self.archived > Some(segment) {
            foreign.last = segment;
        }
        Some(foreign)
    }
}

impl Branch {
    /// The timelines of `own` whose history files a primary must compare with the archive's, because another server may have used their numbers.
    pub fn unchecked(recorded: Option<&Branch>, own: &Lineage) -> impl Iterator<Item = Timeline> {
        let new = own.timelines().filter(move |timeline| match recorded {
            Some(branch) => !own.shares(&branch.lineage, *timeline),
            None => false,
        });
        new.chain([own.timeline()])
            .collect::<BTreeSet<_>>()
            .into_iter()
    }

    /// Whether `own` descends from the recorded timeline.
    fn leads_to(&self, own: &Lineage) -> bool {
        own.shares(&self.lineage, self.lineage.timeline())
    }

    /// Whether the owner's history goes on in `own`. A release that records nothing may have restored the cluster to an earlier timeline, and the
    /// archive then ends on one of `own`.
    pub(super) fn is_continued_by(&self, own: &Lineage, listing: &Listing) -> bool {
        let is_foreign = |timeline: &Timeline| {
            listing.strangers.contains(timeline)
                || self.foreign.iter().any(|it| it.timeline() == *timeline)
        };
        let newest = listing.timelines.iter().rfind(|it| !is_foreign(it));
        let is_own = |it: &Timeline| {
            (listing.histories.get(it)).is_some_and(|theirs| own.shares(theirs, *it))
        };
        self.leads_to(own) || newest.is_some_and(|it| *it > self.lineage.timeline() && is_own(it))
    }

    /// Whether a later leader has been recorded than one with this lineage can be.
    pub(super) fn is_beyond(&self, own: &Lineage) -> bool {
        self.lineage.timeline() >= own.timeline() && !self.leads_to(own)
    }

    /// Whether the owner's timeline can take no more of its WAL.
    #[must_use]
    pub(crate) fn is_forked(&self) -> bool {
        (self.foreign.iter()).any(|it| it.timeline() == self.lineage.timeline() && it.is_endless())
    }

    /// The branch that a primary records. `is_heir` says that its cluster has not recorded the `last` one.
    pub(super) fn next(
        last: Option<&Branch>,
        is_heir: bool,
        own: &OwnWal,
        listing: &Listing,
    ) -> Branch {
        let (lineage, timeline) = (&own.layout.lineage, own.timeline());
        let mut next = Branch {
            lineage: lineage.clone(),
            foreign: last.map(|it| it.foreign.clone()).unwrap_or_default(),
            unproven: last.map(|it| it.unproven.clone()).unwrap_or_default(),
        };
        if let Some(last) = last.filter(|it| is_heir && !it.is_continued_by(lineage, listing)) {
            // From where the two histories part, each is what the other calls foreign.
            let divergence_point = lineage
                .timelines()
                .filter(|it| lineage.shares(&last.lineage, *it))
                .max();
            (next.foreign)
                .retain(|it| Some(it.timeline()) < divergence_point || !lineage.has(it.timeline()));
            let unrecorded = listing.timelines.range(last.lineage.timeline()..).copied();
            for theirs in
                (last.lineage.timelines().chain(unrecorded)).filter(|it| !lineage.has(*it))
            {
                next.add(Foreign::whole(theirs));
            }
        }
        // An operator has restored this cluster in place from these timelines. The archive has the very WAL that was replayed.
        let is_adopted = |other: Timeline| {
            !is_heir
                && other < timeline
                && last.is_some_and(|it| !it.lineage.has(other) && !it.leads_to(lineage))
                && (listing.histories.get(&other)).is_some_and(|it| lineage.shares(it, other))
        };
        next.foreign
            .retain(|it| !(it.is_whole() && is_adopted(it.timeline())));
        let recorded = last.map(|it| it.lineage.timeline());
        for &other in &listing.timelines {
            let is_unseen = match is_heir || last.is_none() {
                true => Some(other) >= recorded,
                false => Some(other) > recorded && !lineage.has(other),
            };
            let is_duplicate = (listing.histories.get(&other))
                .is_some_and(|it| !lineage.shares(it, other))
                && last.is_none_or(|it| !lineage.shares(&it.lineage, other));
            let is_stranger = listing.strangers.contains(&other) && !lineage.has(other);
            if other > timeline || is_duplicate || is_stranger {
                next.add(Foreign::whole(other));
            } else if other < timeline && is_unseen {
                next.unproven.insert(other);
            }
        }
        for foreign in own.conflicting().into_iter().chain(own.overtaken(listing)) {
            next.add(foreign);
        }
        let is_there = |it: &Timeline| listing.timelines.contains(it) || *it == timeline;
        next.foreign.retain(|it| is_there(&it.timeline()));
        next.unproven.retain(is_there);
        next
    }

    fn add(&mut self, new: Foreign) {
        let covers =
            |one: &Foreign, other: &Foreign| one.contains(other.first) && one.contains(other.last);
        if !self.foreign.iter().any(|known| covers(known, &new)) {
            self.foreign.retain(|known| !covers(&new, known));
            self.foreign.push(new);
        }
    }

    /// Takes an operator's word that this is the history to restore.
    pub(super) fn review(&mut self, at: WallTime) {
        self.unproven.clear();
        for foreign in &mut self.foreign {
            foreign.reviewed = Some(at);
        }
    }
}
