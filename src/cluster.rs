//! The cluster as one snapshot of the store says it is. Plain values: no I/O, no text formats.
//!
//! `wire` (beside this file) alone knows how each part is spelled in the store; spec/dcs.md §2 is the source.
//! A part that could not be read has its empty value, never an error (spec/dcs.md §1.3).

pub mod lag;
#[cfg(feature = "node")]
pub mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::types::{
    Lsn, MemberName, PgState, ReplicationState, Revision, Role, SystemId, Timeline, WallTime,
};

/// One snapshot of everything below the cluster's base path.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Cluster {
    /// The `initialize` document.
    pub initialize: Initialize,
    pub initialize_revision: Option<Revision>,
    /// The dynamic configuration; `None` when absent or unreadable: the last known one stays in force.
    pub config: Option<ConfigDocument>,
    /// Revision of `config` even when it is unreadable, so that a repair can be compare-and-set.
    pub config_revision: Option<Revision>,
    /// Who holds the leader key; `None` = unlocked.
    pub leader: Option<Leader>,
    /// Members by name; only those whose key is alive.
    pub members: BTreeMap<MemberName, Member>,
    /// What the leader last published.
    pub status: Status,
    /// The synchronous state; `SyncState::default()` = inactive.
    pub sync: SyncState,
    /// A requested switchover or failover.
    pub failover: Option<FailoverRequest>,
    /// Revision of the failover document even when it holds no request.
    pub failover_revision: Option<Revision>,
    /// The timeline history; `None` = absent or unreadable.
    pub history: Option<History>,
    /// Its revision, even when it is unreadable.
    pub history_revision: Option<Revision>,
    /// The failsafe topology: name → api_url; `None` = absent or unreadable.
    pub failsafe: Option<BTreeMap<MemberName, String>>,
    /// Its revision, even when it is unreadable.
    pub failsafe_revision: Option<Revision>,
    /// The terms of the members' lease; `None` = absent or unreadable.
    pub tenure: Option<Tenure>,
    /// The revision of `tenure`, even when it is unreadable.
    pub tenure_revision: Option<Revision>,
    /// Documents that have their empty value because they cannot be understood; for the log, nothing is decided by them.
    pub unreadable: Vec<Unreadable>,
}

impl Cluster {
    /// Nobody holds the leader key.
    #[must_use]
    pub fn is_unlocked(&self) -> bool {
        self.leader.is_none()
    }

    /// Fills in the configuration that members act on where the store has none that can be read. Its revision tells of nothing in the store.
    pub fn suppose_config(&mut self, data: serde_json::Map<String, serde_json::Value>) {
        let revision = self.config_revision.unwrap_or(Revision(0));
        self.config = Some(ConfigDocument { data, revision });
    }

    /// Whether `name` is the holder of the leader key.
    #[must_use]
    pub fn is_led_by(&self, name: &MemberName) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|leader| leader.name == *name)
    }

    /// The member document of the leader, if its key is alive.
    #[must_use]
    pub fn leader_member(&self) -> Option<&Member> {
        self.leader
            .as_ref()
            .and_then(|leader| self.members.get(&leader.name))
    }

    /// Whom a member with these tags is to stream from, unless that one says that it cannot serve: it may have left the cluster's history,
    /// and whoever follows it would stay behind with it.
    #[must_use]
    pub fn named_upstream<'a>(&self, tags: &'a Tags) -> Option<&'a MemberName> {
        let is_able = |name: &&MemberName| {
            let member = self.members.get(*name);
            member.is_none_or(|member| member.cannot_serve.is_none())
        };
        tags.replicatefrom.as_ref().filter(is_able)
    }

    /// Derived timeline of the cluster (spec/dcs.md §2.8): last entry + 1; empty history → 1; unknown → `None`.
    #[must_use]
    pub fn timeline(&self) -> Option<Timeline> {
        let history = self.history.as_ref()?;
        Some(Timeline(
            history
                .entries
                .last()
                .map_or(1, |entry| entry.timeline.0 + 1),
        ))
    }

    /// The identifier of the cluster's data, once it has any.
    #[must_use]
    pub fn system_id(&self) -> Option<&SystemId> {
        match &self.initialize {
            Initialize::Done(system_id) => Some(system_id),
            Initialize::Absent | Initialize::InProgress | Initialize::Invalid(_) => None,
        }
    }

    /// Every identifier that data of this cluster's members can have: before an upgrade has reached them they have the earlier one. Empty: any.
    #[must_use]
    pub fn system_ids(&self) -> Vec<SystemId> {
        let (now, mut ids) = (self.system_id(), self.predecessors().collect::<Vec<_>>());
        match now {
            // While an upgrade takes effect its leader alone knows the new one.
            Some(now) if ids.last() != Some(now) => {
                ids.push(now.clone());
                ids
            }
            Some(_) | None => Vec::new(),
        }
    }

    /// The system identifiers that the cluster's data had before they were upgraded to other major versions, the last one at the end.
    pub fn predecessors(&self) -> impl Iterator<Item = SystemId> {
        let entries = self.history.iter().flat_map(|history| &history.entries);
        entries.filter_map(HistoryEntry::predecessor)
    }
}

/// A document that somebody has to look at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreadable {
    /// The key relative to the cluster's path.
    pub key: String,
    pub revision: Revision,
    pub text: String,
}

/// The `initialize` document (spec/dcs.md §2.1).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Initialize {
    /// Nobody has bootstrapped.
    #[default]
    Absent,
    /// Somebody runs bootstrap now.
    InProgress,
    /// The cluster's system identifier.
    Done(SystemId),
    /// Present and unreadable: counts as invalid, the leader repairs it.
    Invalid(String),
}

/// The dynamic configuration as stored, an object; the typed form is `config::dynamic`.
#[derive(Debug, Clone, PartialEq)]
pub struct ConfigDocument {
    pub data: serde_json::Map<String, serde_json::Value>,
    /// Its revision, for compare-and-set and change detection.
    pub revision: Revision,
}

/// The holder of the leader key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// The name in the key.
    pub name: MemberName,
    /// Revision of the key.
    pub revision: Revision,
    /// The session (lease, Consul session, ephemeral owner) the key hangs on, where the store has one.
    pub session: Option<String>,
}

/// One member document (spec/dcs.md §2.4).
#[derive(Debug, Clone, PartialEq)]
pub struct Member {
    /// Its name (from the key).
    pub name: MemberName,
    /// The session of its key, where the store has one; a hand-over binds the leader key to it.
    pub session: Option<String>,
    /// `postgres://host:port/database`.
    pub conn_url: Option<String>,
    /// `http(s)://host:port/patroni`.
    pub api_url: Option<String>,
    /// `None`: unreadable or unknown spelling.
    pub state: Option<PgState>,
    /// `None`: unreadable or unknown spelling.
    pub role: Option<Role>,
    /// The agent's advertised version, verbatim.
    pub version: Option<String>,
    /// `postgres://…` of a proxy in front of it.
    pub proxy_url: Option<String>,
    /// `false` only on a leader that has not finished its post-promote checkpoint.
    pub checkpoint_after_promote: bool,
    pub tags: Tags,
    /// Settings that wait for a restart: GUC → (old, new). `Some(empty)`: pending without reasons.
    pub pending_restart: Option<BTreeMap<String, PendingChange>>,
    /// primary: flush position; standby: max(received, replayed).
    pub xlog_location: Option<Lsn>,
    /// Last replayed position of a standby.
    pub replay_lsn: Option<Lsn>,
    /// Last received position of a standby.
    pub receive_lsn: Option<Lsn>,
    /// How it receives WAL.
    pub replication_state: Option<ReplicationState>,
    pub timeline: Option<Timeline>,
    /// A restart it has accepted for later, verbatim.
    pub scheduled_restart: Option<serde_json::Map<String, serde_json::Value>>,
    /// It considers the cluster paused.
    pub pause: bool,
    /// It could not serve as leader, for this reason (new beyond Patroni, which ignores the field).
    pub cannot_serve: Option<String>,
    /// Which process wrote this; two under one name would take the leader key from each other (new beyond Patroni as well).
    pub instance: Option<String>,
    /// Its tie to the leader. [`Tie::Cut`]: it asks to be taken back.
    pub tie: Tie,
    /// Its replication slot, where that is not the one that its name makes (new beyond Patroni as well).
    pub slot: Option<String>,
    /// The certificate that it shows to the other one when two members make a backup together, in PEM (new beyond Patroni as well).
    pub certificate: Option<String>,
}

impl Member {
    /// The replication slot through which it streams.
    #[must_use]
    pub fn slot_name(&self) -> String {
        self.slot.clone().unwrap_or_else(|| self.name.slot_name())
    }
}

/// What a member says of its tie to the leader, where that can be replaced before its lease ends (`ha::takeover`; new beyond Patroni, which
/// ignores the field).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Tie {
    /// Nothing: it cannot be cut off, or the setting is off.
    #[default]
    Unknown,
    /// It receives from whom it is to.
    Kept,
    /// It receives nothing until `sync` has another revision than this.
    Cut(Revision),
}

/// Old and new value of a setting that waits for a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingChange {
    /// The running value; empty = unset.
    pub old_value: String,
    /// The value after the restart; empty = unset.
    pub new_value: String,
}

/// Tags of a member (spec/ha.md §18): the known ones typed, in their effective meaning, and all as they were written.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Tags {
    /// `nofailover` as given; see [`Tags::never_leads`].
    pub nofailover: Option<bool>,
    /// `failover_priority` as given.
    pub failover_priority: Option<i64>,
    /// `nosync` as given.
    pub nosync: Option<bool>,
    /// `sync_priority` as given.
    pub sync_priority: Option<i64>,
    /// Not for read load balancing.
    pub noloadbalance: bool,
    /// Preferred source of clones.
    pub clonefrom: bool,
    /// Receives WAL from an archive only.
    pub nostream: bool,
    /// The member to stream from.
    pub replicatefrom: Option<MemberName>,
    /// All that could be read, in the order and the spelling in which it is published.
    pub written: serde_json::Map<String, serde_json::Value>,
}

impl Tags {
    /// Effective `nofailover`: the boolean if present, else `failover_priority <= 0`.
    #[must_use]
    pub fn never_leads(&self) -> bool {
        self.nofailover
            .unwrap_or_else(|| self.failover_priority.is_some_and(|p| p <= 0))
    }

    /// Effective `failover_priority`: 0 for a member that never leads, 1 unless given.
    #[must_use]
    pub fn leader_priority(&self) -> i64 {
        if self.never_leads() {
            0
        } else {
            self.failover_priority.unwrap_or(1)
        }
    }

    /// Effective `nosync`: the boolean if present, else `sync_priority <= 0`.
    #[must_use]
    pub fn never_sync(&self) -> bool {
        self.nosync
            .unwrap_or_else(|| self.sync_priority.is_some_and(|p| p <= 0))
    }
}

/// The `status` document (spec/dcs.md §2.5).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    /// The leader's last published position; zero = unknown.
    pub optime: Lsn,
    /// Slot name → position.
    pub slots: BTreeMap<String, Lsn>,
    /// Slots kept although their member is gone.
    pub retain_slots: Vec<String>,
}

/// The `sync` document (spec/dcs.md §2.6).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SyncState {
    /// Revision; present even when the content counts as empty on stores that keep it.
    pub revision: Option<Revision>,
    /// Owner of the synchronous state; `None` = the whole document counts as empty.
    pub leader: Option<MemberName>,
    /// How many other members a candidate must find not ahead of it; 0 in priority mode.
    pub quorum: u32,
    /// Synchronous standbys, or voters in quorum mode; sorted.
    pub standbys: Vec<MemberName>,
    /// Counts how often the same content was written again: some stores keep the revision of a document that does not change (new beyond
    /// Patroni).
    pub edition: u64,
}

/// The `tenure` document: whose answers a leader needs in order to take writes (`ha::members_lease`). Patroni ignores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tenure {
    pub leader: MemberName,
    /// The session of the leader key when this was written, where the store has sessions.
    pub session: Option<String>,
    /// The process that wrote this. A later one under the same name may be a program that does not know these terms.
    pub instance: Option<String>,
    /// Grows with each write by a leader.
    pub edition: u64,
    /// The members whose answers count. If there are none, only the store's lease limits the leader.
    pub heard_by: BTreeSet<MemberName>,
    /// How long the leader must have been silent before it is replaced.
    pub timeout: Duration,
    /// The members have ended the lease: nobody takes writes under this revision of the leader key any more.
    pub revoked: Option<Revision>,
}

/// What a member reports about its part in the members' lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    /// It extends no lease of this edition of `tenure`, or of an earlier one.
    pub closed: u64,
    /// The time since it last extended one.
    pub age: Duration,
}

/// The `failover` document with a request in it (spec/dcs.md §2.7).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailoverRequest {
    /// Revision, to clear exactly this request.
    pub revision: Revision,
    /// Present: a switchover from this leader. Absent: a manual failover.
    pub leader: Option<MemberName>,
    /// The wanted new leader.
    pub candidate: Option<MemberName>,
    /// When; `None` = now.
    pub scheduled_at: Option<Schedule>,
}

/// A time given by a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Schedule {
    /// A valid time.
    At(WallTime),
    /// Unreadable; the request is cleared.
    Unreadable(String),
}

/// The `history` document (spec/dcs.md §2.8).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct History {
    /// Oldest first.
    pub entries: Vec<HistoryEntry>,
}

/// One switch of timelines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryEntry {
    /// The timeline that ended.
    pub timeline: Timeline,
    /// The position at which the timeline ended.
    pub lsn: Lsn,
    /// PostgreSQL's reason text.
    pub reason: String,
    /// ISO-8601 time of the promotion, verbatim.
    pub timestamp: Option<String>,
    /// Who was promoted.
    pub new_leader: Option<MemberName>,
}

/// How the reason of an upgrade begins.
const UPGRADED: &str = "upgraded from the data of system identifier ";

impl History {
    /// PostgreSQL's own history begins anew with an upgrade. Earlier ones stay, for members that were away for them.
    #[must_use]
    pub fn after_upgrade(mut self, upgrade: HistoryEntry) -> History {
        self.entries.retain(|entry| entry.predecessor().is_some());
        self.entries.push(upgrade);
        self
    }
}

impl HistoryEntry {
    /// What an upgrade to another major version leaves of the history before it (new beyond Patroni, to which it is the end of a timeline): the
    /// new data begin on timeline 1.
    #[must_use]
    pub fn of_upgrade(
        before: &SystemId,
        lsn: Lsn,
        timestamp: String,
        leader: MemberName,
    ) -> HistoryEntry {
        HistoryEntry {
            timeline: Timeline(0),
            lsn,
            reason: format!("{UPGRADED}{before}"),
            timestamp: Some(timestamp),
            new_leader: Some(leader),
        }
    }

    /// The identifier in it; `None`: it is the end of a timeline.
    #[must_use]
    pub fn predecessor(&self) -> Option<SystemId> {
        let before = self.reason.strip_prefix(UPGRADED)?;
        (self.timeline == Timeline(0)).then(|| before.parse().ok())?
    }
}

/// PostgreSQL's version gates need the smallest agent version of the members; unparsable versions are ignored.
#[must_use]
pub fn min_version(cluster: &Cluster) -> Option<(u32, u32, u32)> {
    cluster.members.values().filter_map(agent_version).min()
}

/// The version of the agent that a member runs; `None`: it does not say.
#[must_use]
pub fn agent_version(member: &Member) -> Option<(u32, u32, u32)> {
    parse_version(member.version.as_deref()?)
}

fn parse_version(text: &str) -> Option<(u32, u32, u32)> {
    let mut parts = text.split('.').map(|p| p.parse().ok());
    Some((
        parts.next()??,
        parts.next().flatten().unwrap_or(0),
        parts.next().flatten().unwrap_or(0),
    ))
}

/// The version this program advertises in member documents and `GET /patroni`: the level of Patroni's contract it speaks.
pub const CONTRACT_VERSION: &str = "4.1.5";
