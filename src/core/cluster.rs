//! The cluster according to one snapshot of the store. These are plain values, without I/O or text formats.
//!
//! Only the submodule `wire` knows how each part is formatted in the store, following spec/dcs.md §2.
//! A part that cannot be parsed has its empty value, and is never an error (spec/dcs.md §1.3).

mod api_key;
mod fork;
pub mod lag;
pub mod stanza;
pub mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use self::api_key::ApiKey;
pub use self::fork::{Effect, Fork, ForkKind, Intent};
use crate::types::{
    Lsn, MemberName, PgState, ReplicationState, Revision, Role, Segment, SystemId, Timeline,
    WallTime,
};

/// One snapshot of everything below the cluster's base path.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Cluster {
    /// The `initialize` document.
    pub initialize: Initialize,
    pub initialize_revision: Option<Revision>,
    /// The dynamic configuration, or `None` if it is absent or unreadable. In that case the last known one stays in force.
    pub config: Option<ConfigDocument>,
    /// Revision of `config` even when it is unreadable, so that a repair can be compare-and-set.
    pub config_revision: Option<Revision>,
    /// The holder of the leader key, or `None` if the key is free.
    pub leader: Option<Leader>,
    /// The members whose key exists in the store, by name.
    pub members: BTreeMap<MemberName, Member>,
    /// What the leader last published.
    pub status: Status,
    /// The synchronous state. `SyncState::default()` means that it is inactive.
    pub sync: SyncState,
    /// A requested switchover or failover.
    pub failover: Option<FailoverRequest>,
    /// Revision of the failover document even when it holds no request.
    pub failover_revision: Option<Revision>,
    /// The timeline history, or `None` if it is absent or unreadable.
    pub history: Option<History>,
    /// The revision of `history`, even when it is unreadable.
    pub history_revision: Option<Revision>,
    /// The failsafe topology (name → `api_url`), or `None` if it is absent or unreadable.
    pub failsafe: Option<BTreeMap<MemberName, String>>,
    /// The revision of `failsafe`, even when it is unreadable.
    pub failsafe_revision: Option<Revision>,
    /// The terms of the members' lease, or `None` if they are absent or unreadable.
    pub tenure: Option<Tenure>,
    /// The revision of `tenure`, even when it is unreadable.
    pub tenure_revision: Option<Revision>,
    pub primaries: Primaries,
    /// The key of the REST API, or `None` if it is absent or unreadable.
    pub api_key: Option<ApiKey>,
    /// The revision of `api_key`, even when it is unreadable.
    pub api_key_revision: Option<Revision>,
    /// The documents that could not be parsed and so have their empty value. This list is only for the log, and no decision depends on it.
    pub unreadable: Vec<Unreadable>,
}

impl Cluster {
    /// Whether the leader key is free.
    #[must_use]
    pub fn is_unlocked(&self) -> bool {
        self.leader.is_none()
    }

    /// Fills in the configuration that the members act on, when the store has no readable one. Its revision does not identify this content in
    /// the store.
    pub fn set_fallback_config(&mut self, data: serde_json::Map<String, serde_json::Value>) {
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

    /// Whether a member runs Patroni, which knows none of Howdah's own keys.
    #[must_use]
    pub fn has_patroni_member(&self) -> bool {
        self.members.values().any(|it| it.instance.is_none())
    }

    /// The member document of the leader, if its key is alive.
    #[must_use]
    pub fn leader_member(&self) -> Option<&Member> {
        self.leader
            .as_ref()
            .and_then(|leader| self.members.get(&leader.name))
    }

    /// Returns the member that the tag `replicatefrom` of the member `of` names, unless no WAL of the leader would arrive that way. That is so if the
    /// tags lead back to `of`, and may be so if the named member reports that it cannot serve.
    #[must_use]
    pub fn named_upstream<'a>(&self, of: &MemberName, tags: &'a Tags) -> Option<&'a MemberName> {
        let named = tags.replicatefrom.as_ref()?;
        let is_able = self
            .members
            .get(named)
            .is_none_or(|it| it.cannot_serve.is_none());
        let next = |name: &&MemberName| self.members.get(*name)?.tags.replicatefrom.as_ref();
        let is_circle = std::iter::successors(Some(named), next)
            .take(self.members.len() + 1)
            .take_while(|name| !self.is_led_by(name))
            .any(|name| name == of);
        (is_able && !is_circle).then_some(named)
    }

    /// The member from which `member` is meant to stream.
    #[must_use]
    pub fn upstream_of(&self, member: &Member) -> Option<&Member> {
        let leader = self.leader_member().filter(|it| it.name != member.name)?;
        let named = self.named_upstream(&member.name, &member.tags);
        Some(
            named
                .and_then(|name| self.members.get(name))
                .unwrap_or(leader),
        )
    }

    /// The upstream that has no connection from `member`, although the document of `member` says that it streams. A document outlives its member
    /// by up to one `ttl`.
    #[must_use]
    pub fn missed_by(&self, member: &Member) -> Option<&MemberName> {
        let upstream = self.upstream_of(member)?;
        let streams = member.replication_state == Some(ReplicationState::Streaming);
        (streams && upstream.disconnected.contains(&member.name)).then_some(&upstream.name)
    }

    /// Derives the cluster's timeline from the history (spec/dcs.md §2.8): the last entry + 1, or 1 if it is empty. Returns `None` without a history.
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

    /// Returns every system identifier that a member's data can have. A member that has not been upgraded yet has an earlier one. An empty list
    /// means that any identifier is possible.
    #[must_use]
    pub fn system_ids(&self) -> Vec<SystemId> {
        let (now, mut ids) = (self.system_id(), self.predecessors().collect::<Vec<_>>());
        match now {
            // While an upgrade takes effect, only the leader knows the new identifier.
            Some(now) if ids.last() != Some(now) => {
                ids.push(now.clone());
                ids
            }
            Some(_) | None => Vec::new(),
        }
    }

    /// Returns the system identifiers that the cluster had before its major upgrades, oldest first.
    pub fn predecessors(&self) -> impl Iterator<Item = SystemId> {
        let entries = self.history.iter().flat_map(|history| &history.entries);
        entries.filter_map(HistoryEntry::predecessor)
    }
}

/// A document that could not be parsed and needs an operator's attention.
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
    /// The cluster has not been bootstrapped.
    #[default]
    Absent,
    /// A member is bootstrapping the cluster.
    InProgress,
    /// The cluster's system identifier.
    Done(SystemId),
    /// The document is present but unreadable. The leader repairs it.
    Invalid(String),
}

/// The dynamic configuration as stored, an object; the typed form is `config::dynamic`.
#[derive(Debug, Clone, PartialEq)]
pub struct ConfigDocument {
    pub data: serde_json::Map<String, serde_json::Value>,
    /// The revision, for compare-and-set and change detection.
    pub revision: Revision,
}

/// The holder of the leader key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// The name in the key.
    pub name: MemberName,
    /// Revision of the key.
    pub revision: Revision,
    /// The session (lease, Consul session or ephemeral owner) that the key is bound to, if the store has sessions.
    pub session: Option<String>,
}

/// One member document (spec/dcs.md §2.4).
#[derive(Debug, Clone, PartialEq)]
pub struct Member {
    /// The member's name, taken from the key.
    pub name: MemberName,
    /// The session of the member's key, if the store has sessions. Handing the leader key to this member binds it to this session.
    pub session: Option<String>,
    /// `postgres://host:port/database`.
    pub conn_url: Option<String>,
    /// `http(s)://host:port/patroni`.
    pub api_url: Option<String>,
    /// PostgreSQL's state, or `None` if it is unreadable or not recognised.
    pub state: Option<PgState>,
    /// The role, or `None` if it is unreadable or not recognised.
    pub role: Option<Role>,
    /// The agent's advertised version, verbatim.
    pub version: Option<String>,
    /// The `postgres://…` URL of a proxy in front of the member.
    pub proxy_url: Option<String>,
    /// `false` only on a leader that has not finished its post-promote checkpoint.
    pub checkpoint_after_promote: bool,
    pub tags: Tags,
    /// Settings that wait for a restart, with their old and new values. An empty map means that a restart is pending without known reasons.
    pub pending_restart: Option<BTreeMap<String, PendingChange>>,
    /// The flush position of a primary, or the greater of a standby's received and replayed positions.
    pub xlog_location: Option<Lsn>,
    /// Last replayed position of a standby.
    pub replay_lsn: Option<Lsn>,
    /// Last received position of a standby.
    pub receive_lsn: Option<Lsn>,
    /// How a standby receives WAL.
    pub replication_state: Option<ReplicationState>,
    pub timeline: Option<Timeline>,
    /// The member's scheduled restart, verbatim.
    pub scheduled_restart: Option<serde_json::Map<String, serde_json::Value>>,
    /// The member considers the cluster paused.
    pub pause: bool,
    /// Why the member could not serve as leader. Patroni does not have this field and ignores it.
    pub cannot_serve: Option<String>,
    /// The step that keeps failing on this member (not in Patroni).
    pub last_failure: Option<Failure>,
    /// Something about the member's data that an operator must look into, with the remedy (not in Patroni).
    pub data_problem: Option<String>,
    /// How far a clone, a rewind or a recovery has come. Not in Patroni.
    pub progress: Option<String>,
    /// Why this leader gives up its place (not in Patroni).
    pub resignation: Option<String>,
    /// The members that say that they stream from this one, and have no connection to it (not in Patroni).
    pub disconnected: BTreeSet<MemberName>,
    /// Identifies the process that wrote this document (not in Patroni). Two processes with one name would take the leader key from each other.
    pub instance: Option<String>,
    /// The member sends the [`ApiKey`] with its calls. Patroni does not.
    pub sends_api_key: bool,
    /// The member's system does not sort text as the indexes do (not in Patroni). A leader says so only once it has begun to rebuild them.
    pub is_missorted: bool,
    /// Whether the member has stopped receiving the leader's WAL. With [`WalLink::Stopped`] it asks the leader to readmit it.
    pub wal_link: WalLink,
    /// The member's replication slot, if its name is not the one derived from the member's name (not in Patroni).
    pub slot: Option<String>,
    /// The PEM certificate that the member presents when it makes a backup together with another member (not in Patroni).
    pub certificate: Option<String>,
    /// The member's pgBackRest restores backups that store only the changed blocks of a file (not in Patroni).
    pub restores_blocks: bool,
    /// Where the member runs, such as a data centre or an availability zone.
    pub site: Option<String>,
    /// What this member had left unarchived when its primary stopped, until the next leader has taken that into account.
    pub unarchived: Option<Unarchived>,
}

impl Member {
    /// Returns the name of the replication slot through which the member streams.
    #[must_use]
    pub fn slot_name(&self) -> String {
        self.slot.clone().unwrap_or_else(|| self.name.slot_name())
    }

    /// The host of the member's REST API. In the production mode, that is its entry in the list of members.
    #[must_use]
    pub fn api_host(&self) -> Option<&str> {
        let (host, _port) = self.api_url.as_ref()?.split('/').nth(2)?.rsplit_once(':')?;
        Some(host.trim_matches(['[', ']']))
    }
}

/// The last failure of a step that is being retried, such as a start, a clone or a rewind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The step, as the log names it.
    pub step: String,
    pub message: String,
    /// How often in a row the step has failed.
    pub count: u64,
    /// ISO-8601 time of the last failure.
    pub at: String,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Failure {
            step,
            message,
            count,
            at,
        } = self;
        match count {
            1 => write!(f, "{step} failed at {at}: {message}"),
            _ => write!(f, "{step} failed {count} times, last at {at}: {message}"),
        }
    }
}

/// Whether a member has stopped receiving the leader's WAL, so that the leader can be replaced before its lease ends (`ha::election::takeover`). Patroni
/// does not have this field and ignores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WalLink {
    /// The member does not take part: it cannot stop receiving, or the setting is off.
    #[default]
    Unknown,
    /// The member takes part and has not stopped receiving from its upstream.
    Kept,
    /// The member receives no WAL as long as `sync` has this revision.
    Stopped(Revision),
}

/// Old and new value of a setting that waits for a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingChange {
    /// The running value, or empty if it is unset.
    pub old_value: String,
    /// The value after the restart, or empty if it is unset.
    pub new_value: String,
}

/// The tags of a member (spec/ha.md §18): the known ones as typed fields, and all of them as they were written.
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
    /// All tags that could be read, in the order and spelling in which they are published.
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

    /// Adds the tags with which a member that is about to stop asks not to be synchronous (spec/ha.md §12.8).
    pub fn leave_sync(&mut self) {
        (self.nosync, self.sync_priority) = (Some(true), Some(0));
    }

    /// Whether these are the tags of [`Tags::leave_sync`].
    #[must_use]
    pub(crate) fn is_leaving_sync(&self) -> bool {
        (self.nosync, self.sync_priority) == (Some(true), Some(0))
    }
}

/// The `status` document (spec/dcs.md §2.5).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    /// The leader's last published position, or zero if it is unknown.
    pub optime: Lsn,
    /// Slot name → position.
    pub slots: BTreeMap<String, Lsn>,
    /// Slots kept although their member is gone.
    pub retain_slots: Vec<String>,
    pub waypoint: Option<Waypoint>,
    /// Where the WAL begins that the archive lacks, or `None` if the leader does not archive or does not say.
    pub unarchived: Option<Unarchived>,
    /// The site of the leader that wrote this. It outlives the leader's member document.
    pub current_site: Option<String>,
}

/// The first WAL segment that a primary has not archived. Standbys keep the WAL from there on, and the next leader archives it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unarchived {
    pub by: MemberName,
    /// The primary's own timeline. The segment may belong to an earlier one.
    pub timeline: Timeline,
    /// Where the segment begins.
    pub lsn: Lsn,
    /// The segments that the archive refuses, and that `lsn` does not wait for. Each has its checksum, if that is known.
    pub refused: BTreeMap<Segment, Option<u32>>,
    /// The segments that the archive has accepted after they were listed as refused.
    pub accepted: BTreeSet<Segment>,
}

/// A place in a primary's WAL, and what the WAL holds there (not in Patroni). Unlike a position, it shows whether another data directory has
/// the same WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waypoint {
    /// The member that wrote this WAL.
    pub by: MemberName,
    pub system_id: SystemId,
    pub timeline: Timeline,
    /// The end of a record. Commits up to here may have been acknowledged.
    pub lsn: Lsn,
    /// A checksum of the WAL just before `lsn`.
    pub digest: u32,
    /// The synchronous state was in force, so every later leader must have this WAL.
    pub synchronous: bool,
}

/// The `primaries` document: what must be remembered about primaries that may be gone or partitioned. Patroni ignores it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Primaries {
    /// The revision. It is present even when the content is unreadable.
    pub revision: Option<Revision>,
    /// Set if `continue-alone` has made this store.
    pub fork: Option<Fork>,
    /// The name under which the cluster owns its backups.
    pub stanza: Option<stanza::Identity>,
    /// A hash for each configured repository that has had the cluster's stanza. No member creates a stanza there unasked.
    pub repositories: BTreeSet<stanza::Token>,
    /// The highest timeline number that was given to a promotion, for each system identifier that the cluster has had (`ha::history::timelines`).
    pub timelines: BTreeMap<SystemId, Timeline>,
    /// The members that may take writes without a lease, because they have seen a pause and not its end (`ha::writing::unleased`).
    pub unleased: BTreeMap<MemberName, Addresses>,
    /// The longest time for which a leader in failsafe mode counts on a promise. A member that has forgotten its promise waits this long, whatever
    /// `ttl` is by then.
    pub failsafe_ttl: Option<Duration>,
    /// The data and the first timeline with which the cluster was restored from its own backups.
    pub restored: Option<(SystemId, Timeline)>,
    /// For the latest timelines: the member that was promoted, and why.
    pub causes: BTreeMap<Timeline, (MemberName, String)>,
}

impl Primaries {
    /// How many causes are kept. Every member reads the whole document.
    const MAX_CAUSES: usize = 20;

    /// Records why `leader` opens `timeline`. The causes of this and later numbers are from failed promotions, or from before an upgrade.
    pub fn record_cause(&mut self, timeline: Timeline, leader: MemberName, cause: String) {
        self.causes.retain(|other, _| *other < timeline);
        self.causes.insert(timeline, (leader, cause));
        while self.causes.len() > Self::MAX_CAUSES {
            self.causes.pop_first();
        }
    }

    /// Why the leader changed at the end of this entry's timeline, if that was recorded.
    #[must_use]
    pub fn cause_of(&self, entry: &HistoryEntry) -> Option<&str> {
        let (leader, cause) = self
            .causes
            .get(&Timeline(entry.timeline.0.checked_add(1)?))?;
        (entry.new_leader.as_ref() == Some(leader)).then_some(cause)
    }
}

/// Where a member was reached. This outlives its member document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    pub conn_url: String,
    pub api_url: String,
}

/// The `sync` document (spec/dcs.md §2.6).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SyncState {
    /// The revision. On stores that keep an empty document, it is present even when the content counts as empty.
    pub revision: Option<Revision>,
    /// The owner of the synchronous state. If it is `None`, the whole document counts as empty.
    pub leader: Option<MemberName>,
    /// How many other members a candidate must find that are not ahead of it. It is 0 in priority mode.
    pub quorum: u32,
    /// Synchronous standbys, or voters in quorum mode; sorted.
    pub standbys: Vec<MemberName>,
    /// Counts how often the same content was written again, because some stores keep the revision of an unchanged document (not in Patroni). It is stored
    /// as `edition`.
    pub generation: u64,
}

/// The `tenure` document, which lists the members whose answers a leader needs in order to take writes (`ha::writing::members_lease`). Patroni ignores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tenure {
    pub leader: MemberName,
    /// The session of the leader key when this was written, where the store has sessions.
    pub session: Option<String>,
    /// The process that wrote this. A later one under the same name may be a program that does not know these terms.
    pub instance: Option<String>,
    /// Grows with each write by a leader. It is stored as `edition`.
    pub generation: u64,
    /// The members whose answers count. If there are none, only the store's lease limits the leader.
    pub heard_by: BTreeSet<MemberName>,
    /// How long the leader must have been silent before it is replaced.
    pub timeout: Duration,
    /// Set when the members have ended the lease. No member takes writes under this revision of the leader key after that.
    pub revoked: Option<Revision>,
}

/// What a member reports about its part in the members' lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    /// The member extends no lease of this generation of `tenure` or an earlier one.
    pub closed: u64,
    /// The time since the member last extended a lease.
    pub age: Duration,
}

/// The `failover` document with a request in it (spec/dcs.md §2.7).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailoverRequest {
    /// The revision, used to clear exactly this request.
    pub revision: Revision,
    /// The leader to switch over from, or `None` for a manual failover.
    pub leader: Option<MemberName>,
    /// The wanted new leader.
    pub candidate: Option<MemberName>,
    /// The scheduled time, or `None` for at once.
    pub scheduled_at: Option<Schedule>,
    /// The site of the wanted new leader. It is set only in a switchover without a candidate.
    pub site: Option<String>,
}

impl FailoverRequest {
    /// Whether the request says who is to lead, by name or by site.
    #[must_use]
    pub(crate) fn has_target(&self) -> bool {
        self.candidate.is_some() || self.site.is_some()
    }
}

/// The setting `synchronous_cross_site`: from which sites a primary takes its synchronous standbys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CrossSite {
    /// Sites play no part.
    #[default]
    Any,
    LocalOnly,
    RemoteOnly,
    PreferLocal,
    PreferRemote,
    /// One standby of each site in turn, the primary's site last.
    Balanced,
}

/// A time given by a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Schedule {
    /// A valid time.
    At(WallTime),
    /// Text that is not a valid time. The request is cleared.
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
    /// The member that was promoted.
    pub new_leader: Option<MemberName>,
}

/// The prefix of the reason in the history entry of an upgrade.
const UPGRADE_REASON_PREFIX: &str = "upgraded from the data of system identifier ";

impl History {
    /// Restarts the history after a major upgrade, as PostgreSQL does. The entries of earlier upgrades stay, for members that missed them.
    #[must_use]
    pub fn after_upgrade(mut self, upgrade: HistoryEntry) -> History {
        self.entries.retain(|entry| entry.predecessor().is_some());
        self.entries.push(upgrade);
        self
    }
}

/// The reason in the history entry of a number that the cluster's history leaves out.
const SKIPPED_REASON: &str = "skipped: the number was given to another promotion";

impl HistoryEntry {
    /// The entries for the numbers between this entry's timeline and its child, `next`. PostgreSQL lists none, but readers of the document take
    /// the timeline after the last entry for the current one.
    pub fn skipped_before(&self, next: Timeline) -> impl Iterator<Item = HistoryEntry> {
        (self.timeline.0 + 1..next.0).map(|number| HistoryEntry {
            timeline: Timeline(number),
            reason: SKIPPED_REASON.to_owned(),
            ..self.clone()
        })
    }

    /// Whether this entry's timeline is not part of the cluster's history.
    #[must_use]
    pub fn is_skipped(&self) -> bool {
        self.reason == SKIPPED_REASON
    }

    /// Builds the entry that replaces the earlier history after a major upgrade. The new data begins on timeline 1. Patroni has no such entries,
    /// and reads this one as the end of a timeline.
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
            reason: format!("{UPGRADE_REASON_PREFIX}{before}"),
            timestamp: Some(timestamp),
            new_leader: Some(leader),
        }
    }

    /// Returns the system identifier from before the upgrade, or `None` if this entry is an ordinary end of a timeline.
    #[must_use]
    pub fn predecessor(&self) -> Option<SystemId> {
        let before = self.reason.strip_prefix(UPGRADE_REASON_PREFIX)?;
        (self.timeline == Timeline(0)).then(|| before.parse().ok())?
    }
}

/// Returns the version of the agent that a member runs, or `None` if it reports no valid one.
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

/// The version that this program advertises in member documents and `GET /patroni`. It is the Patroni version whose contract it implements.
pub const CONTRACT_VERSION: &str = "4.1.5";
