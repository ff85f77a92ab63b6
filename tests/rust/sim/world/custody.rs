//! An archive that lags, refuses and hangs, PostgreSQL's handling of its segments, and the host's part in the custody of WAL.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use howdah_core::ha::Observation;
use howdah_core::types::{Lsn, Segment};
use howdah_core::wal::custody::{
    Action, Archived, Change, Duty, HistoryFile, Keeper, Outcome, Place, Planner, Question, Report,
    Situation, WalInventory, inherit,
};
use howdah_core::wal::history::Layout;
use howdah_member::agent::Agent;
use howdah_support::clock;
use tokio::sync::watch;

use super::process::Host;
use super::scheduler::{pause, with};
use super::{Planted, World};
use crate::postgres::Pg;
use crate::rng::Rng;

/// Clients fill one in about two seconds.
const SEGMENT_BYTES: u32 = 8192;
/// The milliseconds between two steps of PostgreSQL's archiver.
const STEP: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    /// A step of the archiver ends its copy with this chance in a thousand.
    Takes(u64),
    Refuses,
    Hangs,
}

/// The archive of PostgreSQL's manual, which refuses a second copy.
pub(crate) struct Archive {
    pub(crate) condition: Condition,
    /// Each file, and whether it is whole. A server that dies while it copies one leaves a part.
    pub(crate) files: BTreeMap<Segment, bool>,
    /// The segments that a member has reported as a gap.
    pub(crate) gaps: BTreeSet<Segment>,
    /// How often the command has failed.
    pub(crate) failures: u64,
    has_restore_command: bool,
    has_slots: bool,
    rng: Rng,
}

/// What a data directory has below `pg_wal`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Spool {
    inventory: WalInventory,
    /// The segments before this position are complete, and have been given their marks.
    closed: Option<Lsn>,
    /// The position of the slot that holds WAL for the archive.
    slot: Option<Lsn>,
    /// The segment that the archiver of this postmaster is copying.
    copying: Option<(u64, Segment)>,
    archived: u64,
}

fn layout(pg: &Pg) -> Layout {
    Layout::new(pg.lineage(), SEGMENT_BYTES)
}

impl Archive {
    /// Runs the command, up to its first write if the copy is not `whole`.
    fn accepts(&mut self, segment: Segment, whole: bool) -> bool {
        let accepts =
            matches!(self.condition, Condition::Takes(_)) && !self.files.contains_key(&segment);
        self.files.extend(accepts.then_some((segment, whole)));
        self.failures += u64::from(!accepts);
        accepts
    }
}

impl Spool {
    fn has(&self, segment: Segment) -> bool {
        let inventory = &self.inventory;
        inventory.files.contains(&segment)
            || inventory.spare.contains(&segment)
            || inventory.refused.contains_key(&segment)
    }

    fn unmark(&mut self, segment: Segment) {
        let inventory = &mut self.inventory;
        for marks in [
            &mut inventory.done,
            &mut inventory.ready,
            &mut inventory.inherited,
            &mut inventory.missing,
        ] {
            marks.remove(&segment);
        }
    }

    fn put(&mut self, segment: Segment, place: Place) {
        match place {
            Place::Wal => {
                self.unmark(segment);
                self.inventory.files.insert(segment);
                self.inventory.inherited.insert(segment);
            }
            Place::Spare => self.inventory.spare.extend([segment]),
            Place::Refused => {
                self.inventory.refused.insert(segment, None);
                self.inventory.sought.remove(&segment);
                self.inventory.accepted.remove(&segment);
            }
        }
    }

    fn apply(&mut self, change: &Change) -> Outcome {
        let inventory = &mut self.inventory;
        match *change {
            Change::Inherit(it) | Change::Copy(it, _) | Change::SetAside(it)
                if !inventory.files.contains(&it) && !inventory.spare.contains(&it) =>
            {
                return Outcome::Failed;
            }
            Change::Inherit(segment) => self.put(segment, Place::Wal),
            Change::History(timeline, HistoryFile::Inherited) => {
                inventory.histories.extend([timeline])
            }
            Change::History(timeline, _) => inventory.histories.retain(|it| *it != timeline),
            Change::Miss(segment) => inventory.missing.extend([segment]),
            Change::Seek(segment, checksum) => inventory.sought.extend([(segment, checksum)]),
            Change::Copy(segment, to) => self.put(segment, to),
            Change::SetAside(segment) => {
                self.put(segment, Place::Refused);
                self.apply(&Change::Release(segment));
            }
            Change::Release(segment) => {
                self.unmark(segment);
                self.inventory
                    .done
                    .extend(self.inventory.files.get(&segment));
            }
            Change::PassToArchiver(_) => unreachable!("the archive has a command"),
            Change::Accept(segment) => {
                self.apply(&Change::Drop(segment, Place::Refused));
                self.inventory.accepted.insert(segment);
            }
            Change::Drop(segment, Place::Refused) => {
                inventory.refused.remove(&segment);
                inventory.sought.remove(&segment);
                inventory.accepted.remove(&segment);
            }
            Change::Drop(segment, _) => inventory.spare.retain(|it| *it != segment),
            Change::DropSpares => (inventory.spare, inventory.position) = (BTreeSet::new(), None),
            Change::SetPosition(position) => inventory.position = position,
        }
        Outcome::Done
    }

    /// A checkpoint, which removes the files before `keeps` unless the server is a primary that has yet to archive them.
    fn recycle(&mut self, keeps: Lsn, is_primary: bool) {
        let (keeps, inventory) = (
            self.slot.map_or(keeps, |slot| slot.min(keeps)),
            &mut self.inventory,
        );
        let size = u64::from(SEGMENT_BYTES);
        for segment in inventory.files.clone() {
            if segment
                .start(size)
                .is_some_and(|start| start.0 + size > keeps.0)
            {
                continue;
            }
            if is_primary && !inventory.done.contains(&segment) {
                inventory.ready.insert(segment);
                continue;
            }
            for names in [
                &mut inventory.files,
                &mut inventory.done,
                &mut inventory.ready,
            ] {
                names.remove(&segment);
            }
        }
    }
}

impl World {
    /// Gives the cluster an archive. No agent may have started yet.
    pub(crate) fn begin_archiving(&mut self, mut rng: Rng) {
        self.wal_archive = Some(Archive {
            condition: Condition::Takes(1000),
            files: BTreeMap::new(),
            gaps: BTreeSet::new(),
            failures: 0,
            has_restore_command: rng.per_mille(500),
            has_slots: rng.per_mille(600),
            rng,
        });
        self.soon(STEP, World::run_archivers);
    }

    /// The complete segments of a node's history.
    pub(crate) fn segments_of(&self, node: usize) -> Vec<Segment> {
        let pg = &self.nodes[node].pg;
        layout(pg).segments(Lsn::ZERO..Lsn(pg.end)).collect()
    }

    /// Marks the segments that a server has completed: a primary's own as ready, and all others as archived.
    pub(super) fn close_segments(&mut self, node: usize) {
        let pg = &mut self.nodes[node].pg;
        if self.wal_archive.is_none() || !pg.present {
            return;
        }
        let (layout, own) = (layout(pg), (!pg.standby_signal).then(|| pg.timeline()));
        let end = layout.floor(Lsn(pg.end));
        // A clone has no earlier WAL.
        let from = pg.spool.closed.replace(end).unwrap_or(end);
        let inventory = &mut pg.spool.inventory;
        inventory.free_bytes = 1 << 40;
        for segment in layout.segments(from..end) {
            inventory.files.insert(segment);
            match own == Some(segment.timeline.0) {
                true => inventory.ready.insert(segment),
                false => inventory.done.insert(segment),
            };
        }
    }

    fn run_archivers(&mut self) {
        self.soon(STEP, World::run_archivers);
        for node in 0..self.nodes.len() {
            self.close_segments(node);
            let (Some(archive), pg) = (&mut self.wal_archive, &mut self.nodes[node].pg) else {
                return;
            };
            if !pg.answers() {
                continue;
            }
            let spool = &mut pg.spool;
            if archive.rng.per_mille(20) {
                spool.recycle(
                    Lsn(pg.end.saturating_sub(3 * u64::from(SEGMENT_BYTES))),
                    !pg.recovery,
                );
            }
            spool.copying.take_if(|(pid, _)| *pid != pg.pid);
            match (
                spool.copying,
                spool.inventory.ready.first(),
                archive.condition,
            ) {
                _ if pg.recovery => {}
                (Some((_, segment)), _, Condition::Takes(chance))
                    if archive.rng.per_mille(chance) =>
                {
                    archive.files.insert(segment, true);
                    (spool.copying, spool.archived) = (None, spool.archived + 1);
                    spool.inventory.ready.remove(&segment);
                    spool.inventory.done.insert(segment);
                }
                (None, Some(&first), Condition::Takes(_) | Condition::Refuses) => {
                    spool.copying = archive.accepts(first, false).then_some((pg.pid, first));
                }
                _ => {}
            }
            let inventory = &mut spool.inventory;
            inventory.has_queue = !inventory.ready.is_subset(&inventory.inherited);
        }
    }

    fn carry_out(&mut self, node: usize, duty: &Duty, action: &Action) -> Outcome {
        let source = match action {
            Action::Fetch { from, .. } | Action::Ask(Question::Backlog(from)) => self.index(from),
            _ => None,
        };
        let source = source.filter(|it| self.reaches(node, *it) && self.nodes[*it].pg.answers());
        let theirs = source.map(|it| self.nodes[it].pg.spool.clone());
        let (archive, spool) = (
            self.wal_archive.as_mut().unwrap(),
            &mut self.nodes[node].pg.spool,
        );
        match (action, theirs, duty) {
            (Action::Change(change), ..) => spool.apply(change),
            (Action::Fetch { segment, to, .. }, Some(theirs), _) if theirs.has(*segment) => {
                spool.put(*segment, *to);
                Outcome::Done
            }
            (Action::Fetch { .. }, Some(_), _) => Outcome::Absent,
            (Action::Offer(segment, _), ..) if !spool.has(*segment) => Outcome::Failed,
            (Action::Offer(segment, _), ..) if archive.accepts(*segment, true) => Outcome::Done,
            (Action::Offer(segment, _), ..) => {
                match (archive.condition, archive.files.get(segment)) {
                    _ if !archive.has_restore_command => Outcome::Refused(Archived::Unknown),
                    (Condition::Takes(_), Some(true)) => Outcome::Duplicate,
                    (Condition::Takes(_), Some(false)) => Outcome::Refused(Archived::Different),
                    _ => Outcome::Refused(Archived::Nothing),
                }
            }
            (Action::OfferHistory(_), ..) => Outcome::Done,
            (Action::OfferQueued, ..) => {
                match spool
                    .inventory
                    .ready
                    .difference(&spool.inventory.inherited)
                    .next()
                {
                    Some(&first) if archive.accepts(first, true) => {
                        spool.apply(&Change::Release(first))
                    }
                    _ => Outcome::Failed,
                }
            }
            (Action::Ask(Question::Archiver), ..) => Outcome::Archiver {
                has_command: true,
                archived: spool.archived,
            },
            (Action::Ask(Question::Limit), ..) => Outcome::Limit(u64::MAX),
            (Action::Ask(_), Some(theirs), Duty::Keep(standby)) => Outcome::Backlog(
                theirs
                    .inventory
                    .first_unarchived(&standby.layout, standby.replayed),
            ),
            (Action::Report(report), ..) => {
                match report {
                    Report::Lost(segments) => archive.gaps.extend(segments),
                    Report::Discarded(segment) => archive.gaps.extend([segment]),
                    Report::SetAside(..) | Report::NoRoom(_) => {}
                }
                Outcome::Done
            }
            (Action::Fetch { .. } | Action::Ask(_), ..) => Outcome::Failed,
        }
    }
}

/// The loop's end of the task.
pub(super) struct Custodian {
    host: Host,
    pub(super) keeper: Keeper,
    duties: watch::Sender<Duty>,
}

impl Custodian {
    pub(super) fn start(host: Host) -> Option<Custodian> {
        with(|world| world.wal_archive.as_ref().map(drop))?;
        let (duties, received) = watch::channel(Duty::KeepNothing);
        tokio::task::spawn_local(work(host, received));
        let keeper = Keeper::default();
        Some(Custodian {
            host,
            keeper,
            duties,
        })
    }

    /// The end of a turn. Returns whether the status must be published at once.
    pub(super) fn take_inventory(&mut self, agent: &mut Agent, obs: &Observation) -> bool {
        let Some(cluster) = obs.cluster() else {
            return false;
        };
        let situation = Situation {
            obs,
            memory: &agent.memory,
            cluster,
            leads: agent.lead.is_held(),
            archives: true,
            held_from: self.host.node(|n| n.pg.spool.slot),
        };
        let Some((timeline, inherits)) = self.keeper.wanted_inventory(situation) else {
            return false;
        };
        let (leads, mut last) = (situation.leads, cluster.status.unarchived.clone());
        let is_waiting = with(|world| {
            world.close_segments(self.host.0);
            if let (Some(last), Some(Planted::ForgetsRefusedSegments)) = (&mut last, world.planted)
            {
                last.refused.clear();
            }
            let has_slots = world.wal_archive.as_ref().is_some_and(|it| it.has_slots);
            let pg = &mut world.nodes[self.host.0].pg;
            let layout = layout(pg);
            // The server may have been promoted since it was asked.
            if layout.lineage.timeline() != timeline {
                return true;
            }
            if inherits {
                for change in inherit(&obs.me, last.as_ref(), &layout, &pg.spool.inventory) {
                    pg.spool.apply(&change);
                }
            }
            let duty = self.keeper.note(situation, layout, &pg.spool.inventory);
            // A new slot begins where the server is, and no slot moves back.
            let wanted = self
                .keeper
                .holds_from
                .map_or(Lsn(pg.end), |it| it.min(Lsn(pg.end)));
            pg.spool.slot = (has_slots && !leads)
                .then(|| pg.spool.slot.map_or(Lsn(pg.end), |it| it.max(wanted)));
            let is_waiting = duty.is_waiting(&pg.spool.inventory);
            self.duties.send_replace(duty);
            is_waiting
        });
        if is_waiting {
            agent.wake_by(clock::now() + Duration::from_millis(500));
        }
        leads && last.map(|it| it.timeline) != Some(timeline)
    }

    /// The end of a stop. A primary that shuts down cleanly archives what it can before it exits.
    pub(super) fn note_stop(&mut self) {
        with(|world| {
            world.close_segments(self.host.0);
            let (archive, n) = (world.wal_archive.as_mut()?, &mut world.nodes[self.host.0]);
            let (end, layout, spool) = (n.pg.shut_down_at()?, layout(&n.pg), &mut n.pg.spool);
            let copying = spool.copying.take().filter(|(pid, _)| *pid == n.pg.pid);
            copying.inspect(|(_, it)| archive.files.retain(|other, _| other != it));
            while let Some(first) = spool
                .inventory
                .ready
                .first()
                .copied()
                .filter(|it| archive.accepts(*it, true))
            {
                spool.apply(&Change::Release(first));
            }
            self.keeper
                .note_stop(spool.inventory.unarchived(&n.name, &layout, end));
            Some(())
        });
    }
}

async fn work(host: Host, mut duties: watch::Receiver<Duty>) {
    let mut planner = Planner::default();
    while duties.changed().await.is_ok() {
        let duty = duties.borrow_and_update().clone();
        let is_on_duty =
            || host.node(|n| n.pg.answers() && n.pg.recovery != matches!(duty, Duty::Archive(_)));
        let hangs = || {
            with(|world| {
                world
                    .wal_archive
                    .as_ref()
                    .is_some_and(|it| it.condition == Condition::Hangs)
            })
        };
        planner.begin_round(&duty);
        'round: loop {
            let plan = host.node(|n| planner.plan(&duty, &n.pg.spool.inventory, clock::now()));
            if plan.is_empty() {
                break;
            }
            for action in plan {
                match action {
                    Action::Offer(..) | Action::OfferHistory(_) | Action::OfferQueued => loop {
                        pause(20, 400).await;
                        if !hangs() || !is_on_duty() {
                            break;
                        }
                    },
                    Action::Fetch { .. } | Action::Change(Change::Copy(..)) => pause(20, 800).await,
                    Action::Change(_) | Action::Ask(_) | Action::Report(_) => {}
                }
                if !is_on_duty() {
                    break 'round;
                }
                let outcome = with(|world| {
                    let outcome = world.carry_out(host.0, &duty, &action);
                    world.say(|| format!("n{}: {action:?}: {outcome:?}", host.0));
                    outcome
                });
                if !planner.note(action, outcome, clock::now()) {
                    break;
                }
            }
        }
    }
}
