//! Plans the copying, fetching and offering of segments, one round at a time.

use super::{
    Action, Archived, Change, Duty, HistoryFile, MAX_ACCEPTED, OFFER_DELAYS, Outcome, Place,
    Primary, Question, REFUSALS, RESERVE_BYTES, Report, SEARCH_TIMEOUT, Standby, WalInventory,
    histories,
};
use crate::backoff::Backoff;
use crate::cluster::Unarchived;
use crate::types::{Lsn, MemberName, Moment, Segment, Timeline};
use std::collections::{BTreeMap, BTreeSet};

/// Plans the work of a [`Duty`], and remembers how it went. The work is done in rounds, and a round tries each action once.
#[derive(Debug, Default)]
pub struct Planner {
    /// The timeline of the primary that has learnt the following.
    pub(super) timeline: Option<Timeline>,
    /// The segments that the archive has.
    pub(super) archived: BTreeSet<Segment>,
    /// How many files the archive has accepted from this member, beside those from PostgreSQL's archiver.
    delivered: u64,
    refusals: BTreeMap<Segment, Refusal>,
    lacks: BTreeSet<(Segment, MemberName)>,
    pub(super) histories: histories::Offers,
    round: Round,
}

#[derive(Debug, Default)]
pub(super) struct Round {
    tried: BTreeSet<Action>,
    archiver: Option<(bool, u64)>,
    limit: Option<u64>,
    backlog: Option<Lsn>,
}

#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) at: Moment,
    /// How many files the archive had accepted by then.
    pub(super) accepted: u64,
    pub(super) archived: Archived,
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

    pub(super) fn accepted(&self) -> u64 {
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
pub(super) fn keep_refused(standby: &Standby, inventory: &WalInventory) -> Vec<Action> {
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
