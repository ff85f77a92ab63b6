//! The state machine of the Raft log: keys with revision, owner and time to live, and the commands that change them.
//!
//! It is pure and deterministic, with no clock and no I/O. Keys expire only through the log: the Raft leader proposes [`Action::Expire`], and every
//! node removes the key at the same log index. Each node keeps its own record of times outside the state, in [`Renewals`].

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use howdah_core::types::Moment;
use serde::{Deserialize, Serialize};

/// How many answered requests are remembered, so that a repeated request is executed only once. A request is repeated if the Raft leader died before
/// it could answer.
const MAX_REMEMBERED_REQUESTS: usize = 512;

/// The limit on the total size of one command's values, in bytes. Raft holds several copies of a command in memory, and all later commands wait for
/// it.
pub(crate) const MAX_VALUE_BYTES: usize = 1 << 20;

/// The limit on the total size of one command's keys and other names, in bytes.
const MAX_KEY_BYTES: usize = 1 << 16;

/// How many marks of the log are kept. They must fit into a handshake.
const MAX_MARKS: usize = 32;

/// The keys that name the stores which this one has replaced. The paths of clusters begin with a slash.
pub(crate) const REPLACED_PREFIX: &str = "replaced-stores/";

/// Identifies one request of one process. A retry carries the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestId {
    /// A random number that identifies the requesting process.
    pub origin: u64,
    /// Increases with each request of that process.
    pub number: u64,
}

/// One entry of the Raft log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Command {
    /// Identifies a repeated request, so that it is applied once.
    pub request: RequestId,
    pub action: Action,
}

impl Command {
    /// Returns why this command is too large for the store, or `None` if it fits. Only incoming commands are checked, never those in the log.
    pub(crate) fn size_error(&self) -> Option<String> {
        let (mut names, mut values) = (Vec::new(), Vec::new());
        match &self.action {
            Action::Form { identity } => names.push(identity),
            Action::Expire { key, .. } => names.push(key),
            Action::Write { guards, changes } => {
                for guard in guards {
                    match guard {
                        Guard::Absent(key) => names.push(key),
                        Guard::Holds {
                            key, value, owner, ..
                        } => {
                            names.push(key);
                            names.extend(owner);
                            values.extend(value);
                        }
                    }
                }
                for change in changes {
                    match change {
                        Change::Put {
                            key, value, owner, ..
                        } => {
                            names.extend(owner);
                            names.push(key);
                            values.push(value);
                        }
                        Change::Renew { key, .. }
                        | Change::Delete(key)
                        | Change::DeleteBelow(key) => names.push(key),
                    }
                }
            }
        }
        let size = |texts: &[&String]| texts.iter().map(|text| text.len()).sum::<usize>();
        if size(&names) > MAX_KEY_BYTES {
            let size = size(&names);
            return Some(format!(
                "the names of the keys have {size} bytes; the embedded store accepts up to {MAX_KEY_BYTES}"
            ));
        }
        if size(&values) > MAX_VALUE_BYTES {
            let (key, size) = (names.last().map_or("", |key| key.as_str()), size(&values));
            return Some(format!(
                "{key} has {size} bytes; the embedded store accepts up to {MAX_VALUE_BYTES}"
            ));
        }
        None
    }
}

/// What an entry does.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Sets the cluster's identity, once. From then on, nodes with another identity are refused.
    Form {
        /// Random text.
        identity: String,
    },
    /// Applies all changes if all guards hold, and none otherwise.
    Write {
        /// Preconditions.
        guards: Vec<Guard>,
        /// Changes, in order.
        changes: Vec<Change>,
    },
    /// Removes an expired key, unless it has been renewed in the meantime.
    Expire {
        key: String,
        /// The log index of the last renewal that the proposer saw.
        renewed: u64,
    },
}

/// One precondition.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Guard {
    /// The key does not exist.
    Absent(String),
    /// The key exists and matches each field that is `Some`.
    Holds {
        key: String,
        value: Option<String>,
        revision: Option<u64>,
        owner: Option<String>,
    },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Creates or replaces a key.
    Put {
        key: String,
        value: String,
        /// The time to live in milliseconds, or `None` if the key never expires.
        ttl: Option<u64>,
        /// The session that may renew the key.
        owner: Option<String>,
        /// If set, a write with an unchanged value and owner only renews the key and keeps its revision.
        renews: bool,
    },
    /// Restarts a key's time to live.
    Renew {
        key: String,
        /// The new time to live, in milliseconds.
        ttl: u64,
    },
    /// Removes a key, if it is there.
    Delete(String),
    /// Removes everything below a prefix.
    DeleteBelow(String),
}

impl Change {
    /// Writes a key that has no owner and never expires.
    pub(crate) fn permanent(key: String, value: &str) -> Change {
        Change::Put {
            key,
            value: value.to_owned(),
            ttl: None,
            owner: None,
            renews: false,
        }
    }
}

/// The result of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The command was executed at this log index.
    Done(u64),
    /// A guard did not hold; nothing changed.
    Refused,
}

/// One key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredKey {
    pub value: String,
    /// Log index of the last change of value or owner.
    pub revision: u64,
    /// Log index of the last renewal.
    pub renewed: u64,
    /// The time to live in milliseconds, or `None` if the key never expires.
    pub ttl: Option<u64>,
    /// The session that may renew the key.
    pub owner: Option<String>,
}

/// What applying one command did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Applied {
    pub outcome: Outcome,
    /// Whether readers can see a change. A renewal alone is not visible.
    pub(crate) visible: bool,
}

/// The state that results from applying the log.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct State {
    /// Identity of this cluster of nodes, once formed.
    pub identity: Option<String>,
    /// The records, by full key.
    pub records: BTreeMap<String, StoredKey>,
    answered: VecDeque<(RequestId, Outcome)>,
    /// See [`howdah_core::member_state::LogHistory::marks`]. A term's blank entry has the value zero. Its first command has the random number of the process
    /// that sent it, because two histories can elect the same leader at the same index.
    #[serde(default)]
    pub marks: Vec<(u64, u64)>,
}

impl State {
    /// Applies the blank entry with which a leader begins its term.
    pub(crate) fn begin_term(&mut self, index: u64) {
        self.mark(index, 0);
    }

    fn mark(&mut self, index: u64, value: u64) {
        self.marks.push((index, value));
        self.marks
            .drain(..self.marks.len().saturating_sub(MAX_MARKS));
    }

    /// Applies one committed command found at `index`.
    pub(crate) fn apply(&mut self, index: u64, command: Command) -> Applied {
        if self.marks.last().is_some_and(|(_, value)| *value == 0) {
            self.mark(index, command.request.origin.max(1));
        }
        let seen = self.answered.iter().find(|(id, _)| *id == command.request);
        if let Some((_, outcome)) = seen {
            return Applied {
                outcome: *outcome,
                visible: false,
            };
        }
        let applied = self.act(index, command.action);
        self.answered.push_back((command.request, applied.outcome));
        while self.answered.len() > MAX_REMEMBERED_REQUESTS {
            self.answered.pop_front();
        }
        applied
    }

    fn act(&mut self, index: u64, action: Action) -> Applied {
        let mut visible = false;
        let outcome = match action {
            Action::Form { identity } => {
                if self.identity.is_none() {
                    self.identity = Some(identity);
                    Outcome::Done(index)
                } else {
                    Outcome::Refused
                }
            }
            Action::Expire { key, renewed } => {
                if self
                    .records
                    .get(&key)
                    .is_some_and(|r| r.ttl.is_some() && r.renewed == renewed)
                {
                    self.records.remove(&key);
                    visible = true;
                    Outcome::Done(index)
                } else {
                    Outcome::Refused
                }
            }
            Action::Write { guards, changes } => {
                if guards.iter().all(|guard| self.holds(guard)) {
                    for change in changes {
                        visible |= self.change(index, change);
                    }
                    Outcome::Done(index)
                } else {
                    Outcome::Refused
                }
            }
        };
        Applied { outcome, visible }
    }

    fn holds(&self, guard: &Guard) -> bool {
        match guard {
            Guard::Absent(key) => !self.records.contains_key(key),
            Guard::Holds {
                key,
                value,
                revision,
                owner,
            } => self.records.get(key).is_some_and(|record| {
                value.as_ref().is_none_or(|v| *v == record.value)
                    && revision.is_none_or(|r| r == record.revision)
                    && owner
                        .as_ref()
                        .is_none_or(|o| record.owner.as_ref() == Some(o))
            }),
        }
    }

    /// Applies one change. Returns whether it is visible to readers.
    pub(super) fn change(&mut self, index: u64, change: Change) -> bool {
        match change {
            Change::Put {
                key,
                value,
                ttl,
                owner,
                renews,
            } => {
                if renews
                    && let Some(record) = self.records.get_mut(&key)
                    && record.value == value
                    && record.owner == owner
                {
                    record.renewed = index;
                    record.ttl = ttl;
                    return false;
                }
                let record = StoredKey {
                    value,
                    revision: index,
                    renewed: index,
                    ttl,
                    owner,
                };
                self.records.insert(key, record);
                true
            }
            Change::Renew { key, ttl } => {
                if let Some(record) = self.records.get_mut(&key) {
                    record.renewed = index;
                    record.ttl = Some(ttl);
                }
                false
            }
            Change::Delete(key) => self.records.remove(&key).is_some(),
            Change::DeleteBelow(prefix) => {
                let before = self.records.len();
                self.records.retain(|key, _| !key.starts_with(&prefix));
                self.records.len() != before
            }
        }
    }
}

/// When each key was last renewed, as far as this process knows. Every node keeps its own record, whether it leads or not. The record is only in
/// memory and uses this node's time since boot, which is never compared with another node's.
///
/// Invariant: the time recorded for a renewal is never before the renewal was sent. A node records when it wrote the renewal's entry to its log. If
/// the entry was already in the log at start-up or came in a snapshot, the node records when it applied it. So no node considers a key expired
/// earlier than one time to live after its holder sent the renewal, and a new Raft leader needs no grace period. A lagging node records a later time,
/// which favours the holder.
///
/// A renewal that this node has not received yet does no harm. If it enters the log before the [`Action::Expire`], the expiry names an older renewal
/// and does nothing. If it enters the log afterwards, it was never acknowledged and finds the key gone.
#[derive(Debug, Default)]
pub(crate) struct Renewals {
    seen: HashMap<String, (u64, Moment)>,
}

impl Renewals {
    /// Records the renewals that are new in `state` and forgets keys that are gone. Called each time entries are applied. `written` returns when the
    /// entry at an index was written to this node's log. If that is unknown, `now` is used.
    pub(crate) fn note(
        &mut self,
        state: &State,
        now: Moment,
        written: impl Fn(u64) -> Option<Moment>,
    ) {
        for (key, record) in state.records.iter().filter(|(_, r)| r.ttl.is_some()) {
            let seen = self.seen.get(key);
            if seen.is_none_or(|(renewed, _)| *renewed != record.renewed) {
                let at = written(record.renewed).unwrap_or(now);
                self.seen.insert(key.clone(), (record.renewed, at));
            }
        }
        self.seen
            .retain(|key, _| state.records.get(key).is_some_and(|r| r.ttl.is_some()));
    }

    /// Returns the keys that a Raft leader must expire at `now`, and when to check again.
    pub(crate) fn due(&self, state: &State, now: Moment) -> Expirations {
        let mut due = Expirations::default();
        for (key, record) in &state.records {
            let Some(ttl) = record.ttl else { continue };
            let start = match self.seen.get(key) {
                Some((renewed, at)) if *renewed == record.renewed => *at,
                _ => now,
            };
            let deadline = start + Duration::from_millis(ttl);
            if deadline <= now {
                due.expired.push((key.clone(), record.renewed));
            } else {
                due.next = Some(due.next.map_or(deadline, |n: Moment| n.min(deadline)));
            }
        }
        due
    }
}

/// See [`Renewals::due`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Expirations {
    /// The keys to expire, each with the log index of its last renewal.
    pub expired: Vec<(String, u64)>,
    /// The earliest deadline of the keys that have not expired.
    pub next: Option<Moment>,
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Run {
        state: State,
        index: u64,
    }

    impl Run {
        fn new() -> Self {
            Run {
                state: State::default(),
                index: 0,
            }
        }

        fn act(&mut self, action: Action) -> Applied {
            self.index += 1;
            let request = RequestId {
                origin: 1,
                number: self.index,
            };
            self.state.apply(self.index, Command { request, action })
        }

        fn write(&mut self, guards: Vec<Guard>, changes: Vec<Change>) -> Applied {
            self.act(Action::Write { guards, changes })
        }
    }

    fn put(key: &str, value: &str, ttl: Option<u64>, owner: Option<&str>) -> Change {
        Change::Put {
            key: key.into(),
            value: value.into(),
            ttl,
            owner: owner.map(Into::into),
            renews: true,
        }
    }

    fn at(seconds: u64) -> Moment {
        Moment(Duration::from_secs(seconds))
    }

    #[test]
    fn create_only_once() {
        let mut run = Run::new();
        let absent = || vec![Guard::Absent("leader".into())];
        let first = run.write(absent(), vec![put("leader", "a", Some(30), Some("x"))]);
        assert_eq!(first.outcome, Outcome::Done(1));
        assert!(first.visible);
        let second = run.write(absent(), vec![put("leader", "b", Some(30), Some("y"))]);
        assert_eq!(second.outcome, Outcome::Refused);
        assert!(!second.visible);
        assert_eq!(run.state.records["leader"].value, "a");
    }

    #[test]
    fn renewal_needs_the_owner_and_keeps_the_revision() {
        let mut run = Run::new();
        run.write(vec![], vec![put("leader", "a", Some(30), Some("x"))]);
        let guard = |owner: &str| {
            vec![Guard::Holds {
                key: "leader".into(),
                value: Some("a".into()),
                revision: None,
                owner: Some(owner.into()),
            }]
        };
        let renew = || {
            vec![Change::Renew {
                key: "leader".into(),
                ttl: 40,
            }]
        };
        assert_eq!(run.write(guard("y"), renew()).outcome, Outcome::Refused);
        let renewed = run.write(guard("x"), renew());
        assert_eq!(renewed.outcome, Outcome::Done(3));
        assert!(!renewed.visible);
        let record = &run.state.records["leader"];
        assert_eq!(
            (record.revision, record.renewed, record.ttl),
            (1, 3, Some(40))
        );
    }

    #[test]
    fn putting_the_same_again_is_a_renewal() {
        let mut run = Run::new();
        run.write(vec![], vec![put("m", "1", Some(30), Some("x"))]);
        assert!(
            !run.write(vec![], vec![put("m", "1", Some(30), Some("x"))])
                .visible
        );
        assert_eq!(run.state.records["m"].revision, 1);
        assert!(
            run.write(vec![], vec![put("m", "1", Some(30), Some("y"))])
                .visible
        );
        assert_eq!(run.state.records["m"].revision, 3);
    }

    #[test]
    fn expiry_spares_what_was_renewed_in_between() {
        let mut run = Run::new();
        run.write(vec![], vec![put("m", "1", Some(30), Some("x"))]);
        run.write(vec![], vec![put("m", "1", Some(30), Some("x"))]);
        let expire = |renewed| Action::Expire {
            key: "m".into(),
            renewed,
        };
        assert_eq!(run.act(expire(1)).outcome, Outcome::Refused);
        assert_eq!(run.act(expire(2)).outcome, Outcome::Done(4));
        assert!(run.state.records.is_empty());
    }

    #[test]
    fn a_repeated_request_is_carried_out_once() {
        let mut run = Run::new();
        let command = Command {
            request: RequestId {
                origin: 9,
                number: 1,
            },
            action: Action::Write {
                guards: vec![Guard::Absent("k".into())],
                changes: vec![put("k", "1", None, None)],
            },
        };
        assert_eq!(
            run.state.apply(1, command.clone()).outcome,
            Outcome::Done(1)
        );
        let again = run.state.apply(2, command);
        assert_eq!(again.outcome, Outcome::Done(1));
        assert!(!again.visible);
        assert_eq!(run.state.records["k"].revision, 1);
    }

    #[test]
    fn delete_below_leaves_neighbours() {
        let mut run = Run::new();
        run.write(
            vec![],
            vec![
                put("/service/a/config", "1", None, None),
                put("/service/ab/config", "2", None, None),
            ],
        );
        run.write(vec![], vec![Change::DeleteBelow("/service/a/".into())]);
        assert_eq!(
            run.state.records.keys().collect::<Vec<_>>(),
            ["/service/ab/config"]
        );
    }

    #[test]
    fn a_key_lives_its_full_time_since_its_last_renewal() {
        let mut run = Run::new();
        let mut renewals = Renewals::default();
        run.write(vec![], vec![put("leader", "a", Some(30_000), Some("x"))]);
        renewals.note(&run.state, at(100), |_| None);
        let due = |renewals: &Renewals, run: &Run, now| renewals.due(&run.state, at(now));
        assert_eq!(due(&renewals, &run, 129).next, Some(at(130)));
        assert_eq!(due(&renewals, &run, 130).expired, [("leader".into(), 1)]);
        // A renewal moves the deadline. Recording a known renewal again does not.
        run.write(vec![], vec![put("leader", "a", Some(30_000), Some("x"))]);
        renewals.note(&run.state, at(125), |_| None);
        renewals.note(&run.state, at(139), |_| None);
        assert_eq!(due(&renewals, &run, 140).next, Some(at(155)));
        // A renewal without a recorded time counts from now.
        assert_eq!(
            Renewals::default().due(&run.state, at(500)).next,
            Some(at(530))
        );
    }

    #[test]
    fn a_node_that_lags_lets_keys_live_longer_never_shorter() {
        let mut run = Run::new();
        run.write(vec![], vec![put("leader", "a", Some(30_000), Some("x"))]);
        let deadline = |applied, written: Option<u64>| {
            let mut renewals = Renewals::default();
            renewals.note(&run.state, at(applied), |index| {
                assert_eq!(index, 1);
                written.map(at)
            });
            renewals.due(&run.state, at(100)).next
        };
        // The write time counts even if the entry was applied later, when the node learned that it was committed.
        assert_eq!(deadline(100, Some(100)), Some(at(130)));
        assert_eq!(deadline(109, Some(100)), Some(at(130)));
        // An entry that was written late expires late.
        assert_eq!(deadline(109, Some(108)), Some(at(138)));
        // Without a write time, the time of applying counts.
        assert_eq!(deadline(109, None), Some(at(139)));
    }
}
