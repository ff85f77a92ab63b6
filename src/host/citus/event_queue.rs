//! The order in which the coordinator serves events (spec/ha.md §20). Pure; the time comes as an argument.
//!
//! There is one transaction at a time, because changes of `pg_dist_node` exclude each other. While it is open, only its own group is served.

use std::collections::BTreeMap;
use std::time::Duration;

use howdah_core::types::{MemberName, Moment};

use super::COORDINATOR;

/// The stage that a worker group has reached in a change of its primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The group's primary is about to stop.
    BeforeDemote,
    /// A standby is about to be promoted.
    BeforePromote,
    /// The group's primary accepts writes.
    AfterPromote,
}

impl Phase {
    /// The name on the wire.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Phase::BeforeDemote => "before_demote",
            Phase::BeforePromote => "before_promote",
            Phase::AfterPromote => "after_promote",
        }
    }

    /// The phase with this name, or `None` for a kind of event that is ignored.
    #[must_use]
    pub(crate) fn by_name(name: &str) -> Option<Phase> {
        [
            Phase::BeforeDemote,
            Phase::BeforePromote,
            Phase::AfterPromote,
        ]
        .into_iter()
        .find(|phase| phase.name() == name)
    }
}

/// A notification from the leader of a worker group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    pub phase: Phase,
    pub group: u32,
    /// The sender. The event counts only while this member is the group's leader.
    pub leader: MemberName,
    /// How long traffic may be held.
    pub timeout: Duration,
    /// How long a change waits for queries that are running.
    pub cooldown: Duration,
}

/// What is to be done now.
#[derive(Debug, PartialEq)]
pub(crate) enum Next<T> {
    /// The open transaction has timed out. Roll it back, so that traffic continues as before.
    RollBack,
    /// Serve this event by the given deadline.
    Serve(Event, Moment, T),
    /// There is nothing to do until the given moment, if any, or the next event.
    Nothing(Option<Moment>),
}

/// The queued events and the open transaction. A `T` accompanies each event, and is dropped with it when the event times out.
#[derive(Debug)]
pub(crate) struct EventQueue<T> {
    waiting: Vec<(Event, Moment, T)>,
    open: Option<(u32, Moment)>,
    /// The groups with an event in progress, and when it times out.
    busy: BTreeMap<u32, Moment>,
}

impl<T> Default for EventQueue<T> {
    fn default() -> Self {
        EventQueue {
            waiting: Vec::new(),
            open: None,
            busy: BTreeMap::new(),
        }
    }
}

impl<T> EventQueue<T> {
    /// Queues an event.
    pub(crate) fn add(&mut self, event: Event, ticket: T, now: Moment) {
        let until = now + event.timeout;
        self.busy.insert(event.group, until);
        self.waiting.push((event, until, ticket));
    }

    /// The next action. In order of priority: roll back a timed-out transaction, or serve an event of the open transaction's group. If none is open,
    /// serve an event of the coordinator's group, or else the oldest event.
    pub(crate) fn next(&mut self, now: Moment) -> Next<T> {
        if self.open.is_some_and(|(_, until)| until <= now) {
            return Next::RollBack;
        }
        self.waiting.retain(|(_, until, _)| *until > now);
        self.busy.retain(|_, until| *until > now);
        let chosen = match self.open {
            Some((open, _)) => self.position(open),
            None => self
                .position(COORDINATOR)
                .or((!self.waiting.is_empty()).then_some(0)),
        };
        if let Some(at) = chosen {
            let (event, until, ticket) = self.waiting.remove(at);
            return Next::Serve(event, until, ticket);
        }
        Next::Nothing(self.open.map(|(_, until)| until))
    }

    fn position(&self, group: u32) -> Option<usize> {
        self.waiting
            .iter()
            .position(|(event, _, _)| event.group == group)
    }

    /// Records that a transaction holds this group's traffic, until `until` at the latest.
    pub(crate) fn opened(&mut self, group: u32, until: Moment) {
        self.open = Some((group, until));
    }

    /// The group whose transaction is open.
    #[must_use]
    pub(crate) fn open(&self) -> Option<u32> {
        self.open.map(|(group, _)| group)
    }

    /// Records that no transaction is open, which also ends the event in progress for the transaction's group.
    pub(crate) fn closed(&mut self) {
        if let Some((group, _)) = self.open.take() {
            self.over(group);
        }
    }

    /// Marks this group as idle, unless one of its events is queued.
    pub(crate) fn over(&mut self, group: u32) {
        if self.position(group).is_none() {
            self.busy.remove(&group);
        }
    }

    /// Whether the group may be brought up to date without an event.
    #[must_use]
    pub(crate) fn may_settle(&self, group: u32, now: Moment) -> bool {
        self.open.is_none() && self.busy.get(&group).is_none_or(|until| *until <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(secs: u64) -> Moment {
        Moment(Duration::from_secs(secs))
    }

    fn event(phase: Phase, group: u32) -> Event {
        Event {
            phase,
            group,
            leader: MemberName::new("w").unwrap(),
            timeout: Duration::from_secs(30),
            cooldown: Duration::from_secs(10),
        }
    }

    fn served(queue: &mut EventQueue<u32>, now: u64) -> Option<u32> {
        match queue.next(at(now)) {
            Next::Serve(_, _, ticket) => Some(ticket),
            Next::RollBack | Next::Nothing(_) => None,
        }
    }

    #[test]
    fn the_open_group_goes_first_then_the_coordinator_then_the_oldest() {
        let mut queue = EventQueue::default();
        for (ticket, group) in [(1, 2), (2, 1), (3, 0), (4, 2)] {
            queue.add(event(Phase::BeforeDemote, group), ticket, at(0));
        }
        assert_eq!(served(&mut queue, 1), Some(3));
        assert_eq!(served(&mut queue, 1), Some(1));
        queue.opened(2, at(30));
        assert_eq!(served(&mut queue, 1), Some(4));
        assert_eq!(queue.next(at(1)), Next::Nothing(Some(at(30))));
        queue.closed();
        assert_eq!(served(&mut queue, 1), Some(2));
        assert_eq!(queue.next(at(1)), Next::Nothing(None));
    }

    #[test]
    fn a_transaction_and_an_event_have_their_time() {
        let mut queue = EventQueue::default();
        queue.opened(1, at(30));
        queue.add(event(Phase::BeforeDemote, 2), 7, at(10));
        assert_eq!(queue.next(at(29)), Next::Nothing(Some(at(30))));
        assert_eq!(queue.next(at(30)), Next::RollBack);
        queue.closed();
        assert_eq!(queue.next(at(40)), Next::Nothing(None), "too late for it");
    }

    #[test]
    fn a_group_is_left_alone_until_its_event_is_over() {
        let mut queue = EventQueue::default();
        queue.add(event(Phase::BeforePromote, 1), 1, at(0));
        assert_eq!(served(&mut queue, 0), Some(1));
        assert!(!queue.may_settle(1, at(29)) && queue.may_settle(1, at(30)));
        assert!(queue.may_settle(2, at(0)));
        queue.opened(1, at(30));
        assert!(!queue.may_settle(2, at(0)), "one transaction at a time");
        queue.add(event(Phase::AfterPromote, 1), 2, at(5));
        queue.closed();
        assert!(!queue.may_settle(1, at(6)), "another event waits");
        assert_eq!(served(&mut queue, 6), Some(2));
        queue.over(1);
        assert!(queue.may_settle(1, at(6)));
    }

    #[test]
    fn names_on_the_wire() {
        for phase in [
            Phase::BeforeDemote,
            Phase::BeforePromote,
            Phase::AfterPromote,
        ] {
            assert_eq!(Phase::by_name(phase.name()), Some(phase));
        }
        assert_eq!(Phase::by_name("after_demote"), None);
    }
}
