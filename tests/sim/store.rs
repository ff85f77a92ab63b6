//! The simulated store: sessions with a time to live, one leader key, and documents that are written by compare-and-set.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use howdah::cluster::{
    Cluster, ConfigDocument, FailoverRequest, History, HistoryEntry, Initialize, Leader, Member,
    Primaries, Schedule, SyncState, Waypoint,
};
use howdah::ha::decision::Write;
use howdah::ha::observation::{Outcome, Synchronous};
use howdah::types::{Lsn, MemberName, Moment, Revision, SystemId, Timeline, WallTime};

/// The settings in the store that change during a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dynamic {
    pub(crate) pause: bool,
    pub(crate) synchronous: Synchronous,
    pub(crate) standby_cluster: bool,
    pub(crate) failsafe: bool,
}

impl Dynamic {
    pub(crate) const PLAIN: Dynamic = Dynamic {
        pause: false,
        synchronous: Synchronous::Off,
        standby_cluster: false,
        failsafe: false,
    };
}

impl Default for Dynamic {
    fn default() -> Self {
        Dynamic::PLAIN
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Op {
    Load {
        /// The read reflects every earlier write. Otherwise it may be served from the watch's cache.
        latest: bool,
    },
    Acquire,
    Adopt,
    Take,
    TakeOver {
        /// The leader key as the core saw it when it decided to take over.
        from: Option<Leader>,
    },
    Renew {
        session: u64,
        publish: Option<Lsn>,
        waypoint: Option<Box<Waypoint>>,
    },
    Release {
        session: u64,
        publish: Option<Lsn>,
    },
    HandOver {
        session: u64,
        to: MemberName,
        publish: Lsn,
    },
    PutMember {
        member: Box<Member>,
        /// The slots that a leader also writes to `status`.
        slots: Option<Box<PublishedSlots>>,
    },
    Write {
        write: Write,
        seen: Box<Cluster>,
        history: Vec<HistoryEntry>,
    },
}

/// The slot information in the `status` document.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PublishedSlots {
    pub(crate) positions: BTreeMap<String, Lsn>,
    pub(crate) retained: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Reply {
    pub(crate) outcome: Outcome,
    pub(crate) session: u64,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) dynamic: Dynamic,
}

#[derive(Debug)]
struct Session {
    id: u64,
    expires: Moment,
}

#[derive(Debug, Default)]
pub(crate) struct Store {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) dynamic: Dynamic,
    /// Planted fault: writes ignore their precondition.
    pub(crate) unconditional: bool,
    /// Describes a write that replaced a value its writer had not seen.
    pub(crate) overwrote: Option<String>,
    /// The members whose slots any leader has ever published as retained.
    pub(crate) ever_retained: BTreeSet<String>,
    sessions: BTreeMap<MemberName, Session>,
    leader_session: u64,
    last: u64,
}

impl Store {
    /// Returns the cluster for modification. It is copied on write, so earlier readers keep their snapshot.
    pub(crate) fn changing(&mut self) -> &mut Cluster {
        Arc::make_mut(&mut self.cluster)
    }

    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Ends the expired sessions, and returns whether there were any.
    pub(crate) fn expire(&mut self, now: Moment) -> bool {
        let over: Vec<MemberName> = self
            .sessions
            .iter()
            .filter(|(_, s)| s.expires <= now)
            .map(|(name, _)| name.clone())
            .collect();
        for name in &over {
            if let Some(session) = self.sessions.remove(name) {
                self.changing().members.remove(name);
                if self.leader_session == session.id {
                    self.changing().leader = None;
                    self.leader_session = 0;
                }
            }
        }
        !over.is_empty()
    }

    /// Ends the member's session at once, as if the store had lost it.
    pub(crate) fn end_session(&mut self, name: &MemberName) {
        if let Some(session) = self.sessions.get_mut(name) {
            session.expires = Moment(Duration::ZERO);
        }
        self.expire(Moment(Duration::ZERO));
    }

    /// Gives every session a fresh time to live after an outage, as etcd does after a leader change.
    pub(crate) fn extend(&mut self, now: Moment, ttl: Duration) {
        for session in self.sessions.values_mut() {
            session.expires = session.expires.max(now + ttl);
        }
    }

    /// Renews the session of `node`, or creates one if `known` is not its current session. A restarted agent has forgotten its session.
    fn session(&mut self, node: &MemberName, known: u64, now: Moment, ttl: Duration) -> u64 {
        let expires = now + ttl;
        if let Some(session) = self.sessions.get_mut(node)
            && session.id == known
        {
            session.expires = session.expires.max(expires);
            return known;
        }
        let id = self.next();
        if let Some(old) = self.sessions.insert(node.clone(), Session { id, expires })
            && old.id == self.leader_session
            && self.cluster.is_led_by(node)
        {
            // In a real store the old session lives until it expires, and `Adopt` binds the key to the new one. This model has one session per node,
            // so it keeps the key alive by moving it here.
            self.leader_session = id;
        }
        id
    }

    fn lead(&mut self, node: &MemberName, session: u64) {
        let revision = Revision(self.next());
        self.leader_session = session;
        self.changing().leader = Some(Leader {
            name: node.clone(),
            revision,
            session: Some(session.to_string()),
        });
    }

    fn publish(&mut self, at: Option<Lsn>) {
        if let Some(at) = at {
            self.changing().status.optime = at;
        }
    }

    pub(crate) fn request(
        &mut self,
        leader: Option<MemberName>,
        candidate: Option<MemberName>,
        scheduled_at: Option<WallTime>,
    ) {
        let revision = Revision(self.next());
        self.changing().failover_revision = Some(revision);
        self.changing().failover = Some(FailoverRequest {
            revision,
            leader,
            candidate,
            scheduled_at: scheduled_at.map(Schedule::At),
            site: None,
        });
    }

    /// Applies one operation. `known` is the session the node believes to have.
    pub(crate) fn apply(
        &mut self,
        node: &MemberName,
        known: u64,
        op: Op,
        now: Moment,
        ttl: Duration,
    ) -> Reply {
        self.expire(now);
        let mut session = known;
        let owns = |store: &Store, session: u64| {
            store.cluster.is_led_by(node) && store.leader_session == session
        };
        let done = match op {
            Op::Load { .. } => true,
            Op::Acquire | Op::Take => {
                session = self.session(node, known, now, ttl);
                let free = self.cluster.leader.is_none() || self.unconditional;
                if free {
                    if let Some(before) = &self.cluster.leader {
                        self.overwrote = Some(format!("{node} took the key from {}", before.name));
                    }
                    self.lead(node, session);
                }
                free
            }
            Op::Adopt => {
                let mine = self.cluster.is_led_by(node);
                if mine {
                    session = self.session(node, known, now, ttl);
                    self.lead(node, session);
                }
                mine
            }
            Op::TakeOver { from } => {
                let unchanged = |held: &Leader, from: &Leader| {
                    held.name == from.name && held.revision == from.revision
                };
                let same = match (&self.cluster.leader, &from) {
                    (Some(held), Some(from)) => unchanged(held, from),
                    _ => false,
                };
                if same {
                    session = self.session(node, known, now, ttl);
                    self.lead(node, session);
                }
                same
            }
            Op::Renew {
                session: lease,
                publish,
                waypoint,
            } => {
                let mine = owns(self, lease);
                if mine {
                    session = self.session(node, lease, now, ttl);
                    self.publish(publish);
                    if publish.is_some() {
                        self.changing().status.waypoint = waypoint.map(|it| *it);
                    }
                }
                mine
            }
            Op::Release {
                session: lease,
                publish,
            } => {
                let mine = owns(self, lease);
                if mine {
                    self.publish(publish);
                    self.changing().leader = None;
                    self.leader_session = 0;
                }
                mine
            }
            Op::HandOver {
                session: lease,
                to,
                publish,
            } => {
                let target = self.sessions.get(&to).map(|s| s.id);
                match target {
                    Some(target) if owns(self, lease) && self.cluster.members.contains_key(&to) => {
                        self.publish(Some(publish));
                        self.lead(&to, target);
                        true
                    }
                    Some(_) | None => false,
                }
            }
            Op::PutMember { member, slots } => {
                session = self.session(node, known, now, ttl);
                if let Some(told) = slots {
                    self.ever_retained.extend(told.retained.iter().cloned());
                    self.changing().status.slots = told.positions;
                    self.changing().status.retain_slots = told.retained;
                }
                self.changing().members.insert(node.clone(), *member);
                true
            }
            Op::Write {
                write,
                seen,
                history,
            } => self.write(node, write, &seen, history),
        };
        let outcome = if done {
            Outcome::Done
        } else {
            Outcome::Refused
        };
        Reply {
            outcome,
            session,
            cluster: Arc::clone(&self.cluster),
            dynamic: self.dynamic,
        }
    }

    fn write(
        &mut self,
        node: &MemberName,
        write: Write,
        seen: &Cluster,
        history: Vec<HistoryEntry>,
    ) -> bool {
        let revision = Revision(self.next());
        match write {
            Write::ClaimInitialize => {
                let free = self.cluster.initialize == Initialize::Absent;
                if free {
                    self.changing().initialize = Initialize::InProgress;
                    self.changing().initialize_revision = Some(revision);
                }
                free
            }
            Write::Status(at) => {
                self.changing().status.optime = at;
                true
            }
            Write::WithdrawClaim(claimed) => {
                let same = self.cluster.initialize == Initialize::InProgress
                    && self.cluster.initialize_revision == Some(claimed);
                if same {
                    self.changing().initialize = Initialize::Absent;
                    self.changing().initialize_revision = None;
                }
                same
            }
            Write::Initialize(id) => {
                let same = self.cluster.initialize_revision == seen.initialize_revision;
                if same {
                    self.changing().initialize = Initialize::Done(id);
                    self.changing().initialize_revision = Some(revision);
                }
                same
            }
            Write::Config => {
                let free = self.cluster.config.is_none();
                if free {
                    self.changing().config = Some(ConfigDocument {
                        data: serde_json::Map::new(),
                        revision,
                    });
                }
                free
            }
            Write::ClearFailover | Write::FailoverWithoutLeader => {
                let same = self.cluster.failover_revision == seen.failover_revision;
                if same {
                    self.changing().failover = None;
                    self.changing().failover_revision = Some(revision);
                }
                same
            }
            Write::History if seen.history_revision != self.cluster.history_revision => false,
            Write::History => {
                let mut entries = history;
                let opened_at = entries.iter().rposition(|it| !it.is_skipped()).unwrap_or(0);
                for last in &mut entries[opened_at..] {
                    last.timestamp = Some("now".to_owned());
                    last.new_leader = Some(node.clone());
                }
                let old = self.changing().history.take().unwrap_or_default().entries;
                for entry in &mut entries {
                    let known = old
                        .iter()
                        .find(|o| o.timeline == entry.timeline && o.lsn == entry.lsn);
                    if entry.new_leader.is_none() {
                        entry.new_leader = known.and_then(|o| o.new_leader.clone());
                    }
                }
                let upgrades = old.into_iter().filter(|it| it.predecessor().is_some());
                entries.splice(0..0, upgrades);
                self.changing().history = Some(History { entries });
                self.changing().history_revision = Some(revision);
                true
            }
            Write::RecordUpgrade(before) => {
                let same = seen.history_revision == self.cluster.history_revision;
                if same {
                    let entry = HistoryEntry::of_upgrade(
                        &before,
                        Lsn::ZERO,
                        "now".to_owned(),
                        node.clone(),
                    );
                    let before = self.changing().history.take().unwrap_or_default();
                    self.changing().history = Some(before.after_upgrade(entry));
                    self.changing().history_revision = Some(revision);
                }
                same
            }
            Write::Sync(sync) => {
                let based_on = sync.revision;
                let value = SyncState {
                    revision: Some(revision),
                    ..sync
                };
                self.replace_sync(node, based_on, value)
            }
            Write::Tenure(tenure) => {
                let same = seen.tenure_revision == self.cluster.tenure_revision;
                if same {
                    self.changing().tenure = Some(tenure);
                    self.changing().tenure_revision = Some(revision);
                }
                same
            }
            Write::Primaries(primaries) => {
                let same = primaries.revision == self.cluster.primaries.revision;
                if same {
                    self.changing().primaries = Primaries {
                        revision: Some(revision),
                        ..primaries
                    };
                }
                same
            }
            Write::DropSync => self.replace_sync(node, seen.sync.revision, SyncState::default()),
            Write::Failsafe(topology) => {
                let same = seen.failsafe_revision == self.cluster.failsafe_revision;
                if same {
                    self.changing().failsafe = Some(topology);
                    self.changing().failsafe_revision = Some(revision);
                }
                same
            }
        }
    }

    /// Replaces the `sync` document by compare-and-set on `based_on`.
    fn replace_sync(
        &mut self,
        node: &MemberName,
        based_on: Option<Revision>,
        value: SyncState,
    ) -> bool {
        let same = self.cluster.sync.revision == based_on;
        if same || self.unconditional {
            self.changing().sync = value;
        }
        if !same && self.unconditional {
            self.overwrote = Some(format!("{node} replaced a sync document it had not read"));
        }
        same || self.unconditional
    }
}

/// Converts a server's timeline history into entries of the history document.
pub(crate) fn entries(segments: &[crate::postgres::Segment]) -> Vec<HistoryEntry> {
    segments
        .windows(2)
        .flat_map(|pair| {
            let entry = HistoryEntry {
                timeline: Timeline(pair[0].timeline),
                lsn: Lsn(pair[1].start),
                reason: "no recovery target specified".to_owned(),
                timestamp: None,
                new_leader: None,
            };
            let skipped: Vec<_> = entry.skipped_before(Timeline(pair[1].timeline)).collect();
            [entry].into_iter().chain(skipped)
        })
        .collect()
}

/// Returns the system identifier of the data with this `Pg::edition`.
pub(crate) fn system_id(edition: u64) -> SystemId {
    let number = 7_000_000_000_000_000_001 + edition;
    number.to_string().parse().expect("digits")
}
