//! Decides who holds, copies, fetches, offers or drops each segment that the archive may lack. **Every segment that a surviving member has reaches
//! the archive, or is reported as a gap.**
//!
//! 1. The leader publishes where its unarchived WAL begins ([`Keeper`]). Standbys hold their WAL from there on, and copy what no slot holds.
//! 2. PostgreSQL marks all WAL that a standby receives as archived. So a new leader [inherits](inherit) the segments from that position on,
//!    fetches those that it lacks from the other members, and offers them to the archive ([`Planner`]).
//! 3. A leader that stops in order archives its last segments after it has given up the key. It then says how far it got, and its successor
//!    offers only the rest.
//! 4. The archive may have a segment already, and many commands refuse a second copy just as they fail in an outage. So a refused segment is
//!    compared with what `restore_command` supplies. If that proves nothing while the archive takes other files, the segment is set aside, where
//!    it holds nothing up. Every member keeps a copy, and every leader lists it and offers it again, until the archive has it.

mod histories;
mod keeper;
mod planner;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

pub use self::keeper::{Keeper, Situation};
pub use self::planner::Planner;
use super::history::Layout;
use crate::backoff::Backoff;
use crate::cluster::Unarchived;
use crate::types::{Lsn, MemberName, Moment, Segment, Timeline};

/// The most refused WAL that a member keeps.
const REFUSED_BYTES: u64 = 1 << 30;
/// A standby holds this much WAL for the archive, however little space is free.
const ALWAYS_HELD_BYTES: u64 = 64 << 20;
/// A primary fetches no WAL into the last of its free space, because it stops when it cannot write its own.
const RESERVE_BYTES: u64 = 1 << 30;
/// Limits the search for a published position that is long out of date.
const MAX_MISSING: usize = 4096;
/// How many of the refused segments that the archive has accepted a leader lists.
const MAX_ACCEPTED: usize = 64;
/// A segment is set aside once it has been refused this many times, each time after the archive has taken another file.
const REFUSALS: u32 = 3;
/// The pauses before a segment that is set aside is offered again.
const OFFER_DELAYS: Backoff = Backoff::millis(5000, 3_600_000);
/// How long a new leader waits for its predecessor to show that it is stopping, and then for the end of that stop.
const PREDECESSOR_TIMEOUTS: (Duration, Duration) =
    (Duration::from_secs(3), Duration::from_secs(60));
/// How long the search for a missing segment waits for members that cannot be asked. Standbys hold all later WAL meanwhile.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(300);

/// What a member's disk holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WalInventory {
    /// The segments in [`Place::Wal`].
    pub files: BTreeSet<Segment>,
    /// Those that wait for PostgreSQL's archiver.
    pub ready: BTreeSet<Segment>,
    /// Those that PostgreSQL counts as archived.
    pub done: BTreeSet<Segment>,
    /// Those that a predecessor may not have archived. A checkpoint that wants one gone makes it ready too.
    pub inherited: BTreeSet<Segment>,
    /// The inherited segments that this member lacks.
    pub missing: BTreeSet<Segment>,
    /// The timelines whose history file a predecessor may not have archived.
    pub histories: BTreeSet<Timeline>,
    /// A file that is not inherited waits for PostgreSQL's archiver.
    pub has_queue: bool,
    /// The copies in [`Place::Spare`].
    pub spare: BTreeSet<Segment>,
    /// The copies in [`Place::Refused`], with their checksums if those are known.
    pub refused: BTreeMap<Segment, Option<u32>>,
    /// The refused segments that a predecessor has listed, and of which this member lacks a copy.
    pub sought: BTreeMap<Segment, Option<u32>>,
    /// See [`Unarchived::accepted`].
    pub accepted: BTreeSet<Segment>,
    /// Where the unarchived WAL of a leader begins that does not publish it.
    pub position: Option<Lsn>,
    pub free_bytes: u64,
}

impl WalInventory {
    /// The segments that the archive is not known to have, without those that are set aside.
    pub fn waiting(&self) -> impl Iterator<Item = &Segment> {
        self.ready.union(&self.inherited).chain(&self.missing)
    }

    /// Where the WAL begins that a primary has yet to archive.
    #[must_use]
    pub fn first_unarchived(&self, layout: &Layout, flushed: Lsn) -> Lsn {
        let begins =
            (layout.lineage.begins()).filter(|(timeline, _)| self.histories.contains(timeline));
        (self.waiting().filter_map(|it| layout.locate(*it)))
            .chain(begins.map(|(_, begin)| layout.floor(begin)))
            .fold(layout.floor(flushed), Lsn::min)
    }

    /// What the primary `by` publishes when it has flushed its WAL up to `flushed`.
    #[must_use]
    pub fn unarchived(&self, by: &MemberName, layout: &Layout, flushed: Lsn) -> Unarchived {
        let refused = self.refused.iter().chain(&self.sought);
        Unarchived {
            by: by.clone(),
            timeline: layout.lineage.timeline(),
            lsn: self.first_unarchived(layout, flushed),
            refused: refused.map(|(segment, sum)| (*segment, *sum)).collect(),
            accepted: self.accepted.clone(),
        }
    }

    fn has(&self, segment: Segment) -> bool {
        self.files.contains(&segment) || self.spare.contains(&segment)
    }

    /// Two histories can have a segment of the same name.
    fn has_refused(&self, segment: Segment, checksum: Option<u32>) -> bool {
        let own = self.refused.get(&segment);
        own.is_some_and(|own| own.zip(checksum).is_none_or(|(own, it)| own == it))
    }

    /// How many segments fit into `limit` bytes, and into half of the space that would be free without the `kept` ones.
    fn room(&self, layout: &Layout, kept: usize, limit: u64) -> usize {
        let size = layout.segment_bytes();
        let free = self.free_bytes.saturating_add(kept as u64 * size);
        usize::try_from(limit.min(free / 2) / size).unwrap_or(usize::MAX)
    }

    /// The oldest of the refused copies and the `new` ones, for which there is no room.
    fn surplus(&self, layout: &Layout, new: &BTreeSet<Segment>) -> BTreeSet<Segment> {
        if new.is_empty() {
            return BTreeSet::new();
        }
        let all: BTreeSet<Segment> = self.refused.keys().chain(new).copied().collect();
        let room = self.room(layout, self.refused.len(), REFUSED_BYTES);
        all.into_iter().rev().skip(room).collect()
    }
}

/// Where a member keeps a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// PostgreSQL's own directory.
    Wal,
    /// A standby's copies of its leader's unarchived WAL.
    Spare,
    /// The copies of segments that a working archive refuses.
    Refused,
}

/// A change to the [`WalInventory`] that needs only the local disk.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Makes a segment or its spare copy inherited.
    Inherit(Segment),
    /// Makes the history file of a timeline inherited, or ends that.
    History(Timeline, HistoryFile),
    /// Notes that an inherited segment is missing.
    Miss(Segment),
    /// Notes that a refused segment with this checksum is sought.
    Seek(Segment, Option<u32>),
    /// Copies a segment from the spare copies or PostgreSQL's directory. A copy among the refused ones ends the search for it.
    Copy(Segment, Place),
    /// Copies an inherited segment to the refused ones, and then releases it.
    SetAside(Segment),
    /// Ends the custody of an inherited or missing segment. PostgreSQL may then remove it.
    Release(Segment),
    /// Makes an inherited segment ready, because only PostgreSQL's archiver can use an `archive_library`.
    PassToArchiver(Segment),
    /// Notes that the archive has a refused segment, and drops the copy or ends the search.
    Accept(Segment),
    /// Removes the copy and the notes of a segment from a place other than [`Place::Wal`].
    Drop(Segment, Place),
    /// Removes all spare copies, and the position.
    DropSpares,
    SetPosition(Option<Lsn>),
}

/// What becomes of a history file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HistoryFile {
    Inherited,
    PassedToArchiver,
    Released,
}

/// A fact that costs a query, and is asked for only when it matters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Question {
    /// [`Outcome::Archiver`].
    Archiver,
    /// [`Outcome::Limit`].
    Limit,
    /// [`Outcome::Backlog`] of this leader.
    Backlog(MemberName),
}

/// What users are told.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Report {
    /// A gap: no member has supplied these segments.
    Lost(Vec<Segment>),
    /// A gap: this refused segment is given up for lack of room.
    Discarded(Segment),
    /// This segment is set aside, with what the archive has under its name.
    SetAside(Segment, Archived),
    /// This standby has no room for all copies of that place.
    NoRoom(Place),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    Change(Change),
    /// Fetches a segment from any place of another member. In [`Place::Wal`] it is inherited. A file with another checksum is [`Outcome::Absent`].
    Fetch {
        segment: Segment,
        from: MemberName,
        to: Place,
        checksum: Option<u32>,
    },
    /// Runs the archive command for the segment in this place.
    Offer(Segment, Place),
    /// Runs the archive command for the history file of this timeline.
    OfferHistory(Timeline),
    /// Archives the first file of PostgreSQL's queue that is not inherited, because the archiver is stuck before it.
    OfferQueued,
    Ask(Question),
    Report(Report),
}

/// What `restore_command` supplies for a segment that the archive has refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Archived {
    Different,
    Nothing,
    /// There is no such command, or its answer proves nothing.
    Unknown,
}

/// How an action has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// For an offer: the archive has accepted the file.
    Done,
    Failed,
    /// The other member does not have the segment.
    Absent,
    /// The archive has refused the segment, and supplies the same content.
    Duplicate,
    Refused(Archived),
    /// Whether the server archives by a command, and how many files its archiver has archived.
    Archiver {
        has_command: bool,
        archived: u64,
    },
    /// The most WAL that the user lets this server keep for others, in bytes.
    Limit(u64),
    /// Where the leader's unarchived WAL begins.
    Backlog(Lsn),
}

/// A member's part for the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Duty {
    /// This member cannot inherit any WAL.
    KeepNothing,
    Keep(Standby),
    Archive(Primary),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standby {
    pub layout: Layout,
    /// No later WAL is copied, because the local server still needs it.
    pub replayed: Lsn,
    /// The oldest position that a local slot holds.
    held_from: Option<Lsn>,
    /// The WAL that was unarchived when the leader last published its position.
    published: Option<Range<Lsn>>,
    /// The last publication. A former leader's lists count too, because that leader's own copies may be gone.
    last: Option<Unarchived>,
    /// The leader, if it runs and has this standby's history.
    leader: Option<MemberName>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Primary {
    pub layout: Layout,
    /// When this member began to lead on its timeline.
    since: Moment,
    /// The other members, and whether each has reached this timeline. Until then its segments may be incomplete, or of another history.
    others: Vec<(MemberName, bool)>,
    /// A member that has left the store is expected back.
    is_anybody_away: bool,
    /// The predecessor may still be archiving.
    awaits_predecessor: bool,
    /// What the predecessor had left unarchived when it had stopped.
    left: Option<Unarchived>,
}

impl Duty {
    #[must_use]
    pub fn layout(&self) -> Option<&Layout> {
        match self {
            Duty::KeepNothing => None,
            Duty::Keep(Standby { layout, .. }) | Duty::Archive(Primary { layout, .. }) => {
                Some(layout)
            }
        }
    }

    /// Whether the loop should look again soon, because inherited WAL waits for the predecessor's last word.
    #[must_use]
    pub fn is_waiting(&self, inventory: &WalInventory) -> bool {
        matches!(self, Duty::Archive(it) if it.awaits_predecessor)
            && !(inventory.inherited.is_empty() && inventory.histories.is_empty())
    }
}

/// Makes the new primary `me` responsible for the WAL that its predecessors have not archived, by the `last` publication or by its own note.
/// Repeating the changes completes them.
#[must_use]
pub fn inherit(
    me: &MemberName,
    last: Option<&Unarchived>,
    layout: &Layout,
    inventory: &WalInventory,
) -> Vec<Change> {
    let timeline = layout.lineage.timeline();
    let last = last.filter(|it| it.timeline < timeline);
    let mut changes = Vec::new();
    for (&segment, &checksum) in last.iter().flat_map(|it| &it.refused) {
        if !inventory.has_refused(segment, checksum) {
            changes.push(Change::Seek(segment, checksum));
            // The first checkpoint would remove the file before it is copied.
            if inventory.has(segment) && layout.locate(segment).is_some() {
                changes.push(Change::Inherit(segment));
            }
        }
    }
    let accepted = last.iter().flat_map(|it| &it.accepted);
    changes.extend(accepted.map(|it| Change::Accept(*it)));
    if let Some(from) = last
        .map(|it| it.lsn)
        .into_iter()
        .chain(inventory.position)
        .min()
    {
        // This server's own marks are right for the files that it has written.
        let is_own = |it: &Segment| {
            inventory.position.is_none()
                && last.is_some_and(|last| last.by == *me && it.timeline <= last.timeline)
        };
        for &segment in inventory
            .files
            .union(&inventory.spare)
            .filter(|it| it.timeline < timeline)
        {
            let is_file = inventory.files.contains(&segment);
            // An earlier file that PostgreSQL does not count as archived is left to this plan, because another leader has probably archived it.
            let is_owed = |start| start >= from || (is_file && !inventory.done.contains(&segment));
            if layout.locate(segment).is_some_and(is_owed) && !(is_file && is_own(&segment)) {
                changes.push(Change::Inherit(segment));
            }
        }
        // A leader that has left its own timeline behind was restored in place, and has replayed this WAL from the archive.
        let is_restored = last.is_some_and(|it| {
            is_own(&Segment::first_of(it.timeline)) && !layout.lineage.has(it.timeline)
        });
        let missing = (layout.segments(from..layout.lineage.last_begin()))
            .filter(|it| !is_restored && !inventory.has(*it));
        changes.extend(missing.take(MAX_MISSING).map(Change::Miss));
        // A server archives a history file before the first segment of its timeline.
        let begun = (layout.lineage.begins().skip(1))
            .filter(|(it, begin)| *it < timeline && layout.floor(*begin) >= from);
        let owed = begun.filter(|(it, _)| !is_own(&Segment::first_of(*it)));
        changes.extend(owed.map(|(it, _)| Change::History(it, HistoryFile::Inherited)));
    }
    changes.push(Change::DropSpares);
    changes
}

#[cfg(test)]
mod tests;
