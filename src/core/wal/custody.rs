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

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::history::Layout;
use crate::backoff::Backoff;
use crate::cluster::{Cluster, Member, Unarchived};
use crate::ha::observation::Position;
use crate::ha::{self, Observation};
use crate::types::{Lsn, MemberName, Moment, PgState, Role, Segment, Timeline};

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

/// What a member knows at the end of a turn.
#[derive(Clone, Copy)]
pub struct Situation<'a> {
    pub obs: &'a Observation,
    pub memory: &'a ha::Memory,
    pub cluster: &'a Cluster,
    pub leads: bool,
    /// `archive_mode` is `on`.
    pub archives: bool,
    /// The oldest position that a local slot holds.
    pub held_from: Option<Lsn>,
}

/// What a member publishes and holds. The loop updates it in each turn, before a checkpoint can remove WAL.
#[derive(Debug, Default)]
pub struct Keeper {
    /// What this primary has found last.
    own: Option<Unarchived>,
    /// The primary has stopped since, so `own` is its last word.
    is_final: bool,
    succession: Option<Succession>,
    /// The position beyond which this standby does not advance its slots. It lasts through a promotion, until the WAL has been inherited.
    pub holds_from: Option<Lsn>,
    /// This standby has too little space for all WAL that the archive lacks.
    pub is_short: bool,
}

#[derive(Debug)]
struct Succession {
    since: Moment,
    predecessor: Option<(MemberName, Timeline)>,
    left: Option<Unarchived>,
}

impl Keeper {
    /// The timeline whose [`WalInventory`] this turn needs for [`Keeper::note`], and whether to [`inherit`] first. Without one, the duty is to keep
    /// nothing if the server does not archive.
    pub fn wanted_inventory(&mut self, situation: Situation<'_>) -> Option<(Timeline, bool)> {
        let is_published = situation.cluster.status.unarchived.is_some();
        match *situation.obs.postgres.position.as_ref()? {
            Position::Primary { timeline, .. } if situation.leads && situation.archives => {
                let is_new = self.own.as_ref().is_none_or(|it| it.timeline != timeline);
                Some((timeline, is_new))
            }
            Position::Standby { timeline, .. }
                if !situation.leads && (situation.archives || is_published) =>
            {
                Some((timeline?, false))
            }
            Position::Primary { .. } | Position::Standby { .. } => {
                if !situation.archives {
                    *self = Keeper::default();
                }
                None
            }
        }
    }

    /// Takes in the inventory that [`Keeper::wanted_inventory`] has asked for.
    pub fn note(
        &mut self,
        situation: Situation<'_>,
        layout: Layout,
        inventory: &WalInventory,
    ) -> Duty {
        match situation.obs.postgres.position {
            Some(Position::Primary { lsn, .. }) => {
                Duty::Archive(self.lead(situation, layout, inventory, lsn))
            }
            Some(Position::Standby { replayed, .. }) => {
                self.follow(situation, layout, inventory, replayed)
            }
            None => Duty::KeepNothing,
        }
    }

    /// The timeline on which this member has taken inventory as the primary.
    #[must_use]
    pub fn timeline(&self) -> Option<Timeline> {
        self.own.as_ref().map(|it| it.timeline)
    }

    /// Takes in what a primary has left unarchived after a clean shutdown.
    pub fn note_stop(&mut self, left: Unarchived) {
        if self.timeline() == Some(left.timeline) {
            (self.own, self.is_final) = (Some(left), true);
        }
    }

    /// The value for this member's own document.
    #[must_use]
    pub fn left(&self) -> Option<&Unarchived> {
        self.own.as_ref().filter(|_| self.is_final)
    }

    /// The value for `status`, from a leader whose server is a `primary` on that timeline or none. The last leader's stays until this one has
    /// inherited the WAL that it names.
    #[must_use]
    pub fn status(
        &self,
        primary: Option<Timeline>,
        published: Option<Unarchived>,
    ) -> Option<Unarchived> {
        let stopped = published.as_ref().filter(|_| self.is_final);
        let timeline = primary.or(stopped.map(|it| it.timeline));
        (self.own.clone().filter(|it| Some(it.timeline) == timeline)).or(published)
    }

    fn lead(
        &mut self,
        situation: Situation<'_>,
        layout: Layout,
        inventory: &WalInventory,
        flushed: Lsn,
    ) -> Primary {
        let (me, now, cluster) = (&situation.obs.me, situation.obs.now, situation.cluster);
        let timeline = layout.lineage.timeline();
        if self.timeline() != Some(timeline) {
            self.succession = None;
        }
        let last = cluster.status.unarchived.as_ref();
        let succession = self.succession.get_or_insert_with(|| Succession {
            since: now,
            predecessor: last
                .filter(|it| it.by != *me)
                .map(|it| (it.by.clone(), it.timeline)),
            left: None,
        });
        let predecessor = succession.predecessor.as_ref();
        let predecessor =
            predecessor.and_then(|(name, on)| Some((cluster.members.get(name)?, *on)));
        if let Some((member, on)) = predecessor
            && let Some(left) = member.unarchived.as_ref().filter(|it| it.timeline == on)
        {
            succession.left = Some(left.clone());
        }
        let others = || cluster.members.values().filter(|it| it.name != *me);
        let waited = now.since(succession.since);
        let may_archive = (predecessor.is_some() && waited < PREDECESSOR_TIMEOUTS.0)
            || (others().any(|it| it.state == Some(PgState::Stopping))
                && waited < PREDECESSOR_TIMEOUTS.1);
        let can_be_asked =
            |it: &Member| it.state == Some(PgState::Running) && it.timeline == Some(timeline);
        let is_present = |slot: &String| cluster.members.values().any(|it| it.slot_name() == *slot);
        self.own = Some(inventory.unarchived(me, &layout, flushed));
        (self.is_final, self.holds_from, self.is_short) = (false, None, false);
        Primary {
            layout,
            since: succession.since,
            others: others()
                .map(|it| (it.name.clone(), can_be_asked(it)))
                .collect(),
            is_anybody_away: !cluster.status.retain_slots.iter().all(is_present),
            awaits_predecessor: may_archive && succession.left.is_none(),
            left: succession.left.clone(),
        }
    }

    fn follow(
        &mut self,
        situation: Situation<'_>,
        layout: Layout,
        inventory: &WalInventory,
        replayed: Lsn,
    ) -> Duty {
        let (obs, cluster) = (situation.obs, situation.cluster);
        let (last, end) = (cluster.status.unarchived.as_ref(), cluster.status.optime);
        let is_news = |own: &Unarchived| {
            last.is_some_and(|it| {
                it.timeline == own.timeline || (it.timeline > own.timeline && it.lsn < own.lsn)
            })
        };
        self.own = self.own.take().filter(|own| self.is_final && is_news(own));
        let copies =
            situation.archives && obs.settings.standby_cluster.is_none() && !obs.tags.never_leads();
        let wanted = last.map(|last| {
            // A refused segment is held until this member has set it aside too.
            let unsaved = (last.refused.keys())
                .filter(|it| copies && inventory.has(**it) && !inventory.refused.contains_key(it));
            let first = unsaved
                .filter_map(|it| layout.locate(*it))
                .fold(last.lsn, Lsn::min);
            // A slot keeps the whole segment in which it stands.
            Lsn(first.0.saturating_add(layout.segment_bytes() - 1))
        });
        self.holds_from =
            wanted.map(|it| affordable(it, self.holds_from, end, inventory.free_bytes));
        self.is_short = self.holds_from > wanted;
        if !copies {
            return Duty::KeepNothing;
        }
        let leader = cluster.leader.as_ref().map(|it| &it.name);
        let running = (cluster.leader_member())
            // A new leader has taken inventory of its inheritance by the time of its first checkpoint.
            .filter(|it| it.role == Some(Role::Primary) && it.checkpoint_after_promote)
            .filter(|it| {
                it.state == Some(PgState::Running)
                    && ha::shares_history(obs, situation.memory, cluster)
            });
        Duty::Keep(Standby {
            layout,
            replayed,
            held_from: situation.held_from,
            // On Kubernetes, the value outlives a change to a leader that publishes none.
            published: (last.filter(|it| leader.is_none_or(|leader| *leader == it.by)))
                .map(|it| it.lsn..end),
            last: last.cloned(),
            leader: running.map(|it| it.name.clone()),
        })
    }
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

/// The earliest position from `wanted` on for which the WAL up to `end` takes no more space than it leaves free. The WAL is `held` from some
/// position on so far.
fn affordable(wanted: Lsn, held: Option<Lsn>, end: Lsn, free: u64) -> Lsn {
    if end.ahead_of(wanted) <= ALWAYS_HELD_BYTES {
        return wanted;
    }
    let held = held.map_or(0, |held| end.ahead_of(held.max(wanted)));
    wanted.max(Lsn(end.0.saturating_sub(free.saturating_add(held) / 2)))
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

/// Plans the work of a [`Duty`], and remembers how it went. The work is done in rounds, and a round tries each action once.
#[derive(Debug, Default)]
pub struct Planner {
    /// The timeline of the primary that has learnt the following.
    timeline: Option<Timeline>,
    /// The segments that the archive has.
    archived: BTreeSet<Segment>,
    /// How many files the archive has accepted from this member, beside those from PostgreSQL's archiver.
    delivered: u64,
    refusals: BTreeMap<Segment, Refusal>,
    lacks: BTreeSet<(Segment, MemberName)>,
    histories: histories::Offers,
    round: Round,
}

#[derive(Debug, Default)]
struct Round {
    tried: BTreeSet<Action>,
    archiver: Option<(bool, u64)>,
    limit: Option<u64>,
    backlog: Option<Lsn>,
}

#[derive(Debug)]
struct Refusal {
    at: Moment,
    /// How many files the archive had accepted by then.
    accepted: u64,
    archived: Archived,
    /// How often it was refused by an archive that works.
    count: u32,
    /// When to offer it again once it is set aside.
    retry: (Moment, Backoff),
}

impl Planner {
    pub fn begin_round(&mut self, duty: &Duty) {
        let timeline = match duty {
            Duty::Archive(primary) => Some(primary.layout.lineage.timeline()),
            Duty::Keep(_) | Duty::KeepNothing => None,
        };
        if timeline.is_none() || timeline != self.timeline {
            *self = Planner::default();
        }
        (self.timeline, self.round) = (timeline, Round::default());
    }

    /// What is left to do in this round, in order.
    pub fn plan(&mut self, duty: &Duty, inventory: &WalInventory, now: Moment) -> Vec<Action> {
        let is_kept =
            |it: &Segment| inventory.inherited.contains(it) || inventory.refused.contains_key(it);
        self.archived.retain(is_kept);
        self.refusals.retain(|it, _| is_kept(it));
        let mut actions = match duty {
            Duty::KeepNothing => vec![Action::Change(Change::DropSpares)],
            Duty::Keep(standby) => [
                self.keep_spares(standby, inventory),
                keep_refused(standby, inventory),
            ]
            .concat(),
            Duty::Archive(primary) => {
                let settling = self.settle(primary, inventory);
                match settling.iter().all(|it| self.round.tried.contains(it)) {
                    true => [
                        self.search(primary, inventory, now),
                        self.offer(primary, inventory, now),
                    ]
                    .concat(),
                    false => settling,
                }
            }
        };
        actions.retain(|it| !self.round.tried.contains(it));
        // A member that does not answer must not hold up the local work.
        actions.sort_by_key(|it| matches!((it, duty), (Action::Fetch { .. }, Duty::Keep(_))));
        actions
    }

    /// Takes in the outcome of an action. Returns whether the rest of the plan still holds.
    pub fn note(&mut self, action: Action, outcome: Outcome, now: Moment) -> bool {
        let accepted = self.accepted();
        match (&action, outcome) {
            (Action::Offer(segment, _), Outcome::Done | Outcome::Duplicate) => {
                self.archived.insert(*segment);
                self.delivered += u64::from(outcome == Outcome::Done);
            }
            (Action::OfferHistory(timeline), _) => {
                self.histories.note(*timeline, outcome, accepted)
            }
            (Action::OfferQueued, Outcome::Done) => self.delivered += 1,
            (Action::Offer(segment, place), _) => {
                // A command that hangs or cannot be run says as little about the segment as an outage does.
                let archived = match outcome {
                    Outcome::Refused(archived) => archived,
                    _ => Archived::Nothing,
                };
                let refusal = self.refusals.entry(*segment).or_insert(Refusal {
                    at: now,
                    accepted,
                    archived,
                    count: 0,
                    retry: (now, OFFER_DELAYS),
                });
                refusal.count +=
                    u32::from(accepted > refusal.accepted && archived != Archived::Nothing);
                (refusal.at, refusal.accepted, refusal.archived) = (now, accepted, archived);
                if *place == Place::Refused {
                    refusal.retry.0 = now + refusal.retry.1.step();
                }
            }
            (Action::Fetch { segment, from, .. }, Outcome::Absent) => {
                self.lacks.insert((*segment, from.clone()));
            }
            (
                _,
                Outcome::Archiver {
                    has_command,
                    archived,
                },
            ) => self.round.archiver = Some((has_command, archived)),
            (_, Outcome::Limit(bytes)) => self.round.limit = Some(bytes),
            (_, Outcome::Backlog(first)) => self.round.backlog = Some(first),
            _ => {}
        }
        let holds = match action {
            Action::Change(Change::Copy(..))
            | Action::Offer(..)
            | Action::OfferHistory(_)
            | Action::OfferQueued
            | Action::Ask(_) => false,
            // What follows a change may rely on it.
            Action::Change(_) | Action::Report(_) => outcome == Outcome::Done,
            Action::Fetch { .. } => outcome != Outcome::Done,
        };
        self.round.tried.insert(action);
        holds
    }

    fn accepted(&self) -> u64 {
        self.delivered + self.round.archiver.map_or(0, |(_, archived)| archived)
    }

    /// Copies the leader's unarchived WAL that no slot holds, and drops the copies that have reached the archive.
    fn keep_spares(&self, standby: &Standby, inventory: &WalInventory) -> Vec<Action> {
        let layout = &standby.layout;
        let waiting = match (&standby.published, &standby.leader, self.round.backlog) {
            (Some(published), _, _) => published.clone(),
            (None, Some(_), Some(first)) => first..standby.replayed,
            (None, Some(leader), None) => {
                return vec![Action::Ask(Question::Backlog(leader.clone()))];
            }
            (None, None, _) => return Vec::new(),
        };
        let mut actions = Vec::new();
        let position = standby.published.is_none().then_some(waiting.start);
        if position != inventory.position {
            actions.push(Action::Change(Change::SetPosition(position)));
        }
        // Slots wait for the archive only at a published position.
        let held_from = standby.held_from.filter(|_| standby.published.is_some());
        let end = layout.floor(waiting.end.min(standby.replayed));
        let first_held = held_from.map_or(end, |from| end.min(layout.floor(from)));
        let mut unheld = layout.segments(waiting.start..first_held).peekable();
        let room = match (unheld.peek(), self.round.limit) {
            (None, _) => 0,
            (Some(_), None) => return vec![Action::Ask(Question::Limit)],
            (Some(_), Some(limit)) => {
                let held = end.ahead_of(first_held) / layout.segment_bytes();
                (inventory.room(layout, inventory.spare.len(), limit)).saturating_sub(held as usize)
            }
        };
        let wanted: BTreeSet<Segment> = unheld.by_ref().take(room).collect();
        if unheld.next().is_some() {
            actions.push(Action::Report(Report::NoRoom(Place::Spare)));
        }
        let is_needed = |it: &&Segment| {
            // A restarted standby replays WAL again whose copies are still needed.
            let is_later = layout.locate(**it) >= Some(end.max(waiting.start));
            let is_listed = standby
                .last
                .as_ref()
                .is_some_and(|last| last.refused.contains_key(it));
            is_later || (is_listed && !inventory.refused.contains_key(it))
        };
        let useless = inventory
            .spare
            .difference(&wanted)
            .filter(|it| !is_needed(it));
        actions.extend(useless.map(|it| Action::Change(Change::Drop(*it, Place::Spare))));
        for &segment in wanted.difference(&inventory.spare) {
            actions.extend(standby.obtain(segment, Place::Spare, None, inventory.has(segment)));
        }
        actions
    }

    /// Releases what the archive has, and sets aside what it refuses.
    fn settle(&self, primary: &Primary, inventory: &WalInventory) -> Vec<Action> {
        let (layout, left) = (&primary.layout, primary.left.as_ref());
        let is_accepted = |it: &Segment| {
            self.archived.contains(it) || left.is_some_and(|left| left.accepted.contains(it))
        };
        let (mut actions, mut refused) = (Vec::new(), BTreeSet::new());
        let mut change = |it| actions.push(Action::Change(it));
        for &segment in inventory.inherited.union(&inventory.missing) {
            let is_passed = |left: &Unarchived| {
                segment.timeline <= left.timeline
                    && layout.locate(segment).is_some_and(|it| it < left.lsn)
            };
            let listed = left.and_then(|it| it.refused.get(&segment));
            let is_refused = self
                .refusals
                .get(&segment)
                .is_some_and(|it| it.count >= REFUSALS);
            if is_accepted(&segment)
                || inventory.done.contains(&segment) && !inventory.missing.contains(&segment)
            {
                change(Change::Release(segment));
            } else if inventory.missing.contains(&segment) {
                if left.is_some_and(is_passed) {
                    listed.inspect(|checksum| change(Change::Seek(segment, **checksum)));
                    change(Change::Release(segment));
                }
            } else if !inventory.files.contains(&segment) {
                change(Change::Release(segment));
            } else if is_refused || listed.is_some() || inventory.sought.contains_key(&segment) {
                refused.insert(segment);
            } else if left.is_some_and(is_passed) {
                change(Change::Release(segment));
            }
        }
        let listed = inventory.refused.keys().chain(inventory.sought.keys());
        listed
            .filter(|it| is_accepted(it))
            .for_each(|it| change(Change::Accept(*it)));
        self.histories
            .settled(inventory, layout, left)
            .for_each(&mut change);
        let notes = inventory.accepted.iter().rev().skip(MAX_ACCEPTED);
        notes.for_each(|it| change(Change::Drop(*it, Place::Refused)));

        let new = refused
            .iter()
            .chain(inventory.sought.keys())
            .copied()
            .collect();
        let surplus = inventory.surplus(layout, &new);
        for &segment in &surplus {
            actions.push(Action::Report(Report::Discarded(segment)));
            actions.push(Action::Change(Change::Drop(segment, Place::Refused)));
            actions.extend(
                refused
                    .contains(&segment)
                    .then_some(Action::Change(Change::Release(segment))),
            );
        }
        for &segment in refused.difference(&surplus) {
            let refusal = self
                .refusals
                .get(&segment)
                .filter(|it| it.count >= REFUSALS);
            actions
                .extend(refusal.map(|it| Action::Report(Report::SetAside(segment, it.archived))));
            actions.push(Action::Change(Change::SetAside(segment)));
        }
        actions
    }

    /// Fetches the missing and the sought segments, and reports those that no member supplies.
    fn search(&self, primary: &Primary, inventory: &WalInventory, now: Moment) -> Vec<Action> {
        let missing = inventory.missing.iter().map(|it| (*it, Place::Wal, None));
        let sought = inventory
            .sought
            .iter()
            .map(|(it, sum)| (*it, Place::Refused, *sum));
        let is_late = now.since(primary.since) > SEARCH_TIMEOUT;
        let (mut actions, mut lost, mut ends) = (Vec::new(), Vec::new(), Vec::new());
        for (segment, to, checksum) in missing.chain(sought) {
            let mut unasked = (primary.others.iter())
                .filter(|(name, _)| !self.lacks.contains(&(segment, name.clone())))
                .peekable();
            // Nothing waits for a sought segment, so its search lasts for as long as a member may come back with it.
            let (is_over, end) = match to {
                Place::Wal => (
                    is_late || unasked.peek().is_none(),
                    Change::Release(segment),
                ),
                _ => (
                    !primary.is_anybody_away && unasked.peek().is_none(),
                    Change::Drop(segment, to),
                ),
            };
            if is_over && !primary.awaits_predecessor {
                lost.push(segment);
                ends.push(Action::Change(end));
            } else if inventory.free_bytes > RESERVE_BYTES || to == Place::Refused {
                let sources = unasked.filter(|(_, can_be_asked)| *can_be_asked);
                actions.extend(sources.map(|(name, _)| Action::Fetch {
                    segment,
                    from: name.clone(),
                    to,
                    checksum,
                }));
            }
        }
        let report = (!lost.is_empty()).then_some(Action::Report(Report::Lost(lost)));
        report.into_iter().chain(ends).chain(actions).collect()
    }

    /// Offers the inherited segments, and those that are set aside when their time has come.
    fn offer(&self, primary: &Primary, inventory: &WalInventory, now: Moment) -> Vec<Action> {
        let refusal = |it: &Segment| self.refusals.get(it);
        let set_aside: Vec<Action> = (inventory.refused.keys())
            .filter(|it| !inventory.inherited.contains(it) && !inventory.sought.contains_key(it))
            .filter(|it| refusal(it).is_none_or(|it| now >= it.retry.0))
            .map(|it| Action::Offer(*it, Place::Refused))
            .collect();
        if primary.awaits_predecessor
            || (inventory.inherited.is_empty()
                && inventory.histories.is_empty()
                && set_aside.is_empty())
        {
            return Vec::new();
        }
        match self.round.archiver {
            None => return vec![Action::Ask(Question::Archiver)],
            Some((false, _)) => {
                let passed = inventory
                    .inherited
                    .iter()
                    .map(|it| Change::PassToArchiver(*it));
                let histories = (inventory.histories.iter())
                    .map(|it| Change::History(*it, HistoryFile::PassedToArchiver));
                return histories.chain(passed).map(Action::Change).collect();
            }
            Some((true, _)) => {}
        }
        // While the archive takes nothing, one segment is enough to find out when it does.
        let accepted = self.accepted();
        let is_stale = |it: &Refusal| it.accepted != accepted;
        let mut refused = inventory.inherited.iter().filter_map(refusal);
        let is_down = refused.any(|it| it.archived == Archived::Nothing && !is_stale(it));
        let first = inventory.inherited.first();
        let mut due: Vec<&Segment> = (inventory.inherited.iter())
            .filter(|it| Some(*it) == first || refusal(it).map_or(!is_down, is_stale))
            .collect();
        due.sort_by_key(|it| refusal(it).map(|it| it.at));
        let mut actions: Vec<_> = (inventory
            .histories
            .iter()
            .map(|it| Action::OfferHistory(*it)))
        .chain(due.into_iter().map(|it| Action::Offer(*it, Place::Wal)))
        .collect();
        let mut with_archiver = inventory.inherited.intersection(&inventory.ready);
        if inventory.has_queue && with_archiver.any(|it| refusal(it).is_some()) {
            actions.push(Action::OfferQueued);
        }
        actions.extend(set_aside);
        actions
    }
}

impl Standby {
    /// Copies a segment that `is_here`, and fetches it from the leader if that does not work.
    fn obtain(
        &self,
        segment: Segment,
        to: Place,
        checksum: Option<u32>,
        is_here: bool,
    ) -> impl Iterator<Item = Action> {
        let fetch = self.leader.clone().map(|from| Action::Fetch {
            segment,
            from,
            to,
            checksum,
        });
        (is_here
            .then_some(Action::Change(Change::Copy(segment, to)))
            .into_iter())
        .chain(fetch)
    }
}

/// Sets the same segments aside as the leader. A copy is dropped only when a leader says that the archive has it, because a list may have been lost.
fn keep_refused(standby: &Standby, inventory: &WalInventory) -> Vec<Action> {
    let Some(last) = &standby.last else {
        return Vec::new();
    };
    let layout = &standby.layout;
    let copies = inventory
        .refused
        .keys()
        .filter(|it| last.accepted.contains(it));
    let notes = inventory
        .sought
        .keys()
        .chain(&inventory.accepted)
        .filter(|it| !inventory.refused.contains_key(it));
    let dropped = copies
        .chain(notes)
        .map(|it| Change::Drop(*it, Place::Refused));
    let mut actions: Vec<Action> = dropped.map(Action::Change).collect();
    let lacked = last
        .refused
        .iter()
        .filter(|(it, sum)| !inventory.has_refused(**it, **sum));
    let lacked: BTreeSet<Segment> = lacked.map(|(it, _)| *it).collect();
    let surplus = inventory.surplus(layout, &lacked);
    for &segment in &surplus {
        if inventory.refused.contains_key(&segment) {
            actions.push(Action::Report(Report::Discarded(segment)));
            actions.push(Action::Change(Change::Drop(segment, Place::Refused)));
        } else {
            actions.push(Action::Report(Report::NoRoom(Place::Refused)));
        }
    }
    for &segment in lacked.difference(&surplus) {
        let is_whole = (layout.locate(segment))
            .is_some_and(|start| standby.replayed.ahead_of(start) >= layout.segment_bytes());
        let is_here =
            is_whole && inventory.has(segment) && !inventory.refused.contains_key(&segment);
        actions.extend(standby.obtain(segment, Place::Refused, last.refused[&segment], is_here));
    }
    actions
}

#[cfg(test)]
mod tests;
