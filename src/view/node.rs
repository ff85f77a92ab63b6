//! The interface between the agent and the REST API: the node's published view and the commands that the agent accepts.
//!
//! This module has types only. The agent publishes one [`NodeView`] per turn through a `tokio::sync::watch`. The REST API answers from it, and
//! never asks the agent, PostgreSQL or the store for a health check. Commands go the other way through an mpsc channel.
//!
//! The API writes the documents that *users* own (`config`, and a new request in `failover`) directly to the store, with the preconditions of
//! spec/rest-api.md §10 and §12, so that a hung loop cannot delay them. It then sends [`Command::Wake`]. The agent and its tasks make all other writes
//! to the store, including clearing a `failover` request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_core::cluster::{Cluster, Failure, PendingChange, Tags, WalLink, lag};
use howdah_core::ha::decision::Data;
use howdah_core::ha::explain::Explanation;
use howdah_core::ha::observation::Received;
use howdah_core::member_state::MemberState;
use howdah_core::mutex::lock;
use howdah_core::types::{
    MemberName, Moment, PgState, ReplicationState, Role, SystemId, Timeline, WallTime,
};
use howdah_init::Lifelines;
use howdah_member::move_report::Moves;
use howdah_member::task::TaskResults;
use howdah_support::telemetry::Backlog;
use serde_json::{Map, Value};
use tokio::sync::{mpsc, oneshot, watch};

use crate::backups::report::Backups;
use crate::readings;
use crate::restart::{RestartConditions, ScheduledRestart};
use crate::upgrade::{Sorting, Upgrades};

pub use howdah_core::timestamps::PgTimestamp;
pub use howdah_member::node::*;
pub use howdah_member::peers::{FailsafeOutcome, FailsafePing, FailsafeRelease};
pub use howdah_postgres::inspection::status::{PostgresStatus, Walsender, Xlog};

/// The agent's end of the channel for the published view.
pub type ViewSender = watch::Sender<Arc<NodeView>>;
/// The API's end of the channel for the published view.
pub type ViewReceiver = watch::Receiver<Arc<NodeView>>;
/// The API's end of the command channel.
pub type CommandSender = mpsc::Sender<Command>;
/// The agent's end of the command channel.
pub type CommandReceiver = mpsc::Receiver<Command>;

/// Queries PostgreSQL's current status. The published status may be a turn old. That is good enough for users and load balancers, but not for an
/// election: a peer that reads an old position may conclude that it is ahead.
#[derive(Debug, Clone)]
pub struct LiveStatus(pub mpsc::Sender<oneshot::Sender<Option<PostgresStatus>>>);

impl LiveStatus {
    /// Returns the current status, or `None` if there is no answer within `limit`.
    pub async fn ask(&self, limit: Duration) -> Option<PostgresStatus> {
        let (reply, answer) = oneshot::channel();
        let exchange = async {
            self.0.send(reply).await.ok()?;
            answer.await.ok()?
        };
        tokio::time::timeout(limit, exchange).await.ok()?
    }
}

impl PartialEq for LiveStatus {
    /// Two handles are equal if they lead to the same task.
    fn eq(&self, other: &Self) -> bool {
        self.0.same_channel(&other.0)
    }
}

/// When the API last served a router that follows this member.
#[derive(Debug, Clone, Default)]
pub struct RouterPresence(Arc<Mutex<Option<Moment>>>);

impl RouterPresence {
    /// A router that is connected is served more often than this.
    const TIMEOUT: Duration = Duration::from_secs(12);

    pub fn note(&self, now: Moment) {
        *lock(&self.0) = Some(now);
    }

    pub fn is_any_connected(&self, now: Moment) -> bool {
        lock(&self.0).is_some_and(|at| now.since(at) < Self::TIMEOUT)
    }
}

impl PartialEq for RouterPresence {
    /// Two handles are equal if they lead to the same record.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Everything that the API reports about this node, as of one moment. Its deadlines are compared with the clock when a request is answered, so
/// health checks start to fail in time even if the loop hangs.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeView {
    pub name: MemberName,
    pub scope: String,
    /// Citus group, if any.
    pub group: Option<u32>,
    /// A random identifier of this process. It distinguishes our own answer from that of another process with the same name (spec/rest-api.md D12).
    pub instance: String,

    /// What PostgreSQL is doing, as the agent remembers it.
    pub state: PgState,
    /// The role the agent remembers. `promoted` and `demoted` are possible values.
    pub role: Role,
    /// The postmaster process is alive (liveness, spec §6).
    pub postmaster_alive: bool,
    /// The result of the last status query, or `None` if it failed or was skipped because of the server's state.
    pub postgres: Option<PostgresStatus>,
    /// PostgreSQL is a standby without an upstream, because the store is away. It only serves reads. This is not set if the store refuses this
    /// member, because the others may then have a leader.
    pub follows_nobody: bool,
    /// The handle for querying the current status, or `None` if only the published status is available.
    pub live: Option<LiveStatus>,
    /// The state of backups, and the channels to their worker.
    pub backups: Option<Backups>,
    /// The state of major upgrades, and the channel to their worker.
    pub upgrades: Option<Upgrades>,
    /// The state of a move into this cluster, and the channel to its task.
    pub moves: Option<Moves>,
    /// The server's system identifier, unless unknown or bootstrapping.
    pub system_id: Option<SystemId>,

    /// Until when this node counts as the leader: `stop_margin` before the end of its lease, including any extension by failsafe mode. It is `None`
    /// without a lease, and while a stop job runs.
    pub leader_until: Option<Moment>,
    /// The last snapshot of the store. It is `None` from a failed read until the next successful one.
    pub snapshot: Option<Snapshot>,
    /// The failsafe topology as last read. It never expires, because it is needed precisely when the store is unreachable.
    pub failsafe_topology: Option<Arc<BTreeMap<MemberName, String>>>,
    /// When the store last answered, or zero if it never has.
    pub dcs_last_seen: WallTime,
    /// The settings in force, which may be the last known ones.
    pub settings: ViewSettings,
    /// The dynamic configuration that this node acts on, from the store or from the copy beside its data. It is `None` if neither has supplied one.
    pub configuration: Option<Arc<Map<String, Value>>>,
    /// Until when failsafe mode counts as active here. A member sets this when it accepts a ping, and the leader when all members have agreed.
    pub failsafe_until: Option<Moment>,
    /// This member's promise to a leader in failsafe mode.
    pub failsafe_promise: Option<howdah_core::ha::observation::Promise>,

    /// Where this member runs.
    pub site: Option<String>,
    /// This member's configured tags, typed.
    pub tags: Tags,
    /// The configured tags as `tag_*` filters see them (spec §5.3), without defaults or dynamic additions.
    pub configured_tags: Map<String, Value>,
    /// The effective tags as published in the member document, including dynamic `nosync` and `sync_priority`.
    pub effective_tags: Map<String, Value>,

    /// Settings that wait for a restart. An empty map means that a restart is pending without known reasons.
    pub pending_restart: Option<BTreeMap<String, PendingChange>>,
    /// A restart accepted for later.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// A watchdog is required but unusable.
    pub watchdog_failed: bool,
    /// Why this node could not serve as leader.
    pub cannot_serve: Option<String>,
    /// The names of the parameters that this member's PostgreSQL defines. It is empty until they are known.
    pub defined_parameters: Arc<BTreeSet<String>>,
    /// See [`howdah_core::ha::observation::Local::lacking_slots`].
    pub lacking_slots: Option<usize>,
    /// See [`howdah_core::ha::observation::Local::logical_slots`].
    pub logical_slots: Vec<String>,
    /// When this leader last refused a switchover for the sake of logical slots, and what it said.
    pub refusal_for_slots: Option<(Moment, String)>,
    /// See [`howdah_core::ha::Memory::confirms_in_other_site`].
    pub confirms_in_other_site: bool,
    /// PostgreSQL has crashed and not recovered yet, is being started as the primary, or runs and does not serve its clients.
    pub fails_clients: bool,
    /// This leader is missorted, and keeps the key to rebuild the indexes.
    pub rebuilds_indexes: bool,
    /// The server is being prepared, and no client can reach it yet.
    pub is_private: bool,
    /// Commits on this primary wait for a standby that does not confirm them.
    pub commits_wait: bool,
    /// The step that keeps failing.
    pub last_failure: Option<Failure>,
    /// How often PostgreSQL has read a page with a wrong checksum.
    pub checksum_failures: u64,
    /// The member has data, in use or set aside, that may hold acknowledged commits which the cluster lacks.
    pub keeps_lost_commits: bool,
    /// The answer to a roll call, without what the running server and store add to it.
    pub member_state: MemberState,
    /// The data directory, once the loop runs.
    pub data_dir: Option<std::path::PathBuf>,
    /// Why this standby cluster will never get newer data.
    pub outdated: Option<String>,
    /// The newest timeline that is known to be the owner's in the archive that this standby cluster follows.
    pub followed_timeline: Option<Timeline>,
    /// Whether this member has stopped receiving the leader's WAL. A failover before the end of the lease depends on this and on `suspects`.
    pub wal_link: WalLink,
    /// The leader that this member suspects of having failed, because it has been silent.
    pub suspects: Option<MemberName>,
    /// This standby will learn at once if the leader's container ends.
    pub leader_watched: bool,
    /// Why this asynchronous standby would have to wait for the lease of a leader whose container has ended.
    pub leader_unwatched: Option<String>,
    /// The leader and the timeline from which this standby received its WAL.
    pub received: Option<Received>,
    pub ledger: MembersLedger,
    pub failure_report: howdah_member::node::OwnFailureReport,

    /// When the loop last finished a turn.
    pub last_turn: Moment,
    /// When the next turn is due. `/liveness` tolerates a delay of `ttl` or `2·ttl`.
    pub next_turn: Moment,
    /// The reason for the core's last decision, as one line for users.
    pub reason: String,
    /// Why this node is or is not the leader, according to the core's last reason.
    pub explanation: Explanation,
    /// Counters for `/metrics`.
    pub counters: Counters,
    /// The running job, for `/metrics`.
    pub job: Option<RunningJob>,
    /// The last readings of volumes, connections and certificates, for `/metrics`.
    pub readings: readings::Cache,
    /// The handle for reading what the server's sessions do.
    pub activity: Option<readings::ActivityRequests>,
    /// The members that the configuration lists.
    pub listed: Arc<[crate::listed::Listed]>,
    /// How the tasks beside the loop have fared.
    pub tasks: TaskResults,
    pub volumes: crate::space::Volumes,
    /// PostgreSQL is about to stop as planned, and its sessions are being ended between transactions.
    pub draining: bool,
    /// Set once routers are to end their sessions to this draining server. It has the client ports of the sessions that must stay until the end.
    pub spared_ports: Option<Vec<u16>>,
    pub routers: RouterPresence,
    /// The primary admits no writes until its synchronous standbys have the end of its WAL, or until a new copy has been restarted.
    pub waits_for_standbys: bool,
    /// This leader hears nobody and may have been replaced, so a cancelled commit must not report success.
    pub is_isolated: bool,
    /// The numbers of queued and dropped log lines.
    pub log: Backlog,
}

/// The settings that the API's answers depend on.
#[derive(Debug, Clone, PartialEq)]
pub struct ViewSettings {
    /// Lease time.
    pub ttl: Duration,
    /// Time between turns.
    pub loop_wait: Duration,
    /// Management is paused (last known value).
    pub pause: bool,
    /// `standby_cluster` has a host, port or restore_command.
    pub standby_cluster: bool,
    /// Synchronous mode in force (inactive in a standby cluster).
    pub synchronous_mode: SynchronousMode,
    /// Commits would wait if every standby were away.
    pub needs_standby: bool,
    /// `failsafe_mode` is on.
    pub failsafe_mode: bool,
    /// `/primary` requires a writable PostgreSQL, not only the lease (`restapi.primary_when`).
    pub primary_when_writable: bool,
    /// The default lag limit of `/readiness`, in bytes.
    pub maximum_lag_on_failover: u64,
    /// The timeout of a restart that does not specify its own.
    pub primary_start_timeout: Duration,
    /// The disk reads per second with which standbys are kept warm, or zero for none.
    pub prewarm_rate: u32,
    /// A new primary analyzes its tables, so that autovacuum knows of their dead rows.
    pub analyze_after_promotion: bool,
}

impl Default for ViewSettings {
    fn default() -> Self {
        ViewSettings {
            ttl: howdah_core::lease::DEFAULT_TTL,
            loop_wait: Duration::from_secs(10),
            pause: false,
            standby_cluster: false,
            synchronous_mode: SynchronousMode::Off,
            needs_standby: false,
            failsafe_mode: false,
            primary_when_writable: false,
            maximum_lag_on_failover: 1_048_576,
            primary_start_timeout: Duration::from_secs(300),
            prewarm_rate: 0,
            analyze_after_promotion: false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SynchronousMode {
    /// Asynchronous.
    #[default]
    Off,
    /// Priority mode: the `/sync` document lists the synchronous standbys.
    On,
    /// Quorum mode: the `/sync` document lists the voters.
    Quorum,
}

impl NodeView {
    /// The `application_name` of each member in the last snapshot.
    #[must_use]
    pub fn member_names(&self) -> Vec<String> {
        let members = self
            .snapshot
            .iter()
            .flat_map(|it| it.cluster.members.keys());
        members
            .map(|it| it.application_name().into_owned())
            .collect()
    }

    /// Returns the view before the first turn, in which nothing is known and PostgreSQL is stopped.
    #[must_use]
    pub fn starting(name: MemberName, scope: impl Into<String>, now: Moment) -> Self {
        let explanation = Explanation {
            sentence: format!("{name} is not the leader: it has not looked at the cluster yet"),
            member: name.clone(),
            leads: false,
            waits_for: Some("its first turn".to_owned()),
        };
        NodeView {
            name,
            scope: scope.into(),
            group: None,
            instance: format!("{:016x}", rand::random::<u64>()),
            state: PgState::Stopped,
            role: Role::Uninitialized,
            postmaster_alive: false,
            postgres: None,
            follows_nobody: false,
            live: None,
            backups: None,
            upgrades: None,
            moves: None,
            system_id: None,
            leader_until: None,
            snapshot: None,
            failsafe_topology: None,
            dcs_last_seen: WallTime(0),
            settings: ViewSettings::default(),
            configuration: None,
            failsafe_until: None,
            failsafe_promise: None,
            tags: Tags::default(),
            configured_tags: Map::new(),
            effective_tags: Map::new(),
            site: None,
            pending_restart: None,
            scheduled_restart: None,
            watchdog_failed: false,
            cannot_serve: None,
            defined_parameters: Arc::default(),
            lacking_slots: None,
            logical_slots: Vec::new(),
            refusal_for_slots: None,
            confirms_in_other_site: false,
            fails_clients: false,
            rebuilds_indexes: false,
            is_private: false,
            commits_wait: false,
            last_failure: None,
            checksum_failures: 0,
            keeps_lost_commits: false,
            member_state: MemberState::default(),
            data_dir: None,
            outdated: None,
            followed_timeline: None,
            wal_link: WalLink::Unknown,
            suspects: None,
            leader_watched: false,
            leader_unwatched: None,
            received: None,
            ledger: MembersLedger::new(now),
            failure_report: Default::default(),
            last_turn: now,
            next_turn: now,
            reason: "starting".to_owned(),
            explanation,
            counters: Counters::default(),
            job: None,
            readings: readings::Cache::default(),
            activity: None,
            listed: Arc::default(),
            tasks: TaskResults::default(),
            draining: false,
            spared_ports: None,
            routers: RouterPresence::default(),
            waits_for_standbys: false,
            is_isolated: false,
            volumes: Default::default(),
            log: Backlog::default(),
        }
    }

    /// Whether this node holds the leader key, judged by its own deadline (L in spec §4).
    #[must_use]
    pub fn is_leader(&self, now: Moment) -> bool {
        self.leader_until.is_some_and(|until| until > now) && !self.ledger.is_frozen(now)
    }

    /// Whether this member holds the leader key and its PostgreSQL runs as a primary.
    #[must_use]
    pub fn takes_writes(&self, now: Moment) -> bool {
        self.is_leader(now) && self.role == Role::Primary && self.state == PgState::Running
    }

    /// Returns the cached snapshot, unless a read has failed since or it is older than `ttl` (C in spec §4).
    #[must_use]
    pub fn current_cluster(&self, now: Moment) -> Option<&Arc<Cluster>> {
        let snapshot = self.snapshot.as_ref()?;
        (now.since(snapshot.read_at) < self.settings.ttl).then_some(&snapshot.cluster)
    }

    /// The bytes that this standby has yet to replay, or `None` if it is no running standby.
    #[must_use]
    pub fn replay_lag(&self, cluster: Option<&Cluster>) -> Option<u64> {
        match self.postgres.as_ref()?.xlog {
            Xlog::Standby {
                replayed,
                latest_end,
                ..
            } if replayed.known().is_some() => {
                Some(lag::leader_position(cluster, latest_end).ahead_of(replayed))
            }
            Xlog::Standby { .. } | Xlog::Primary { .. } => None,
        }
    }

    /// See [`crate::upgrade::Report::locales`].
    #[must_use]
    pub fn locales(&self) -> Option<Result<(), String>> {
        self.upgrades.as_ref()?.report.borrow().locales.clone()
    }

    /// The last comparison of this system's sort order with that of the indexes.
    #[must_use]
    pub fn sorting(&self) -> Option<Sorting> {
        self.upgrades.as_ref()?.report.borrow().sorting.clone()
    }

    #[must_use]
    pub fn is_missorted(&self) -> Option<bool> {
        self.sorting().map(|it| it.is_missorted)
    }

    /// Whether another member leads, and rebuilds the indexes for another order. They then suit no standby.
    #[must_use]
    pub fn does_leader_rebuild(&self) -> bool {
        let leader = self
            .snapshot
            .as_ref()
            .and_then(|it| it.cluster.leader_member());
        leader.is_some_and(|it| it.is_missorted && it.name != self.name)
    }

    /// Whether queries here would miss rows, or the running server has yet to show that they would not.
    #[must_use]
    pub fn withholds_clients(&self) -> bool {
        let is_current = |it: &Sorting| {
            !it.did_leader_rebuild
                && (self.postgres.as_ref())
                    .is_none_or(|server| server.postmaster_start_time == it.run)
        };
        let is_sorted = self
            .sorting()
            .is_some_and(|it| is_current(&it) && !it.is_missorted);
        let is_unchecked =
            self.upgrades.is_none() || self.postgres.is_none() && self.sorting().is_none();
        self.does_leader_rebuild() || !is_sorted && !is_unchecked
    }

    /// Failsafe mode is active here.
    #[must_use]
    pub fn failsafe_active(&self, now: Moment) -> bool {
        self.failsafe_until.is_some_and(|until| until > now)
    }
}

impl howdah_member::task::MemberView for NodeView {
    fn name(&self) -> &MemberName {
        &self.name
    }

    fn instance(&self) -> &str {
        &self.instance
    }

    fn scope(&self) -> &str {
        &self.scope
    }

    fn system_id(&self) -> Option<&SystemId> {
        self.system_id.as_ref()
    }

    fn is_leader(&self, now: Moment) -> bool {
        NodeView::is_leader(self, now)
    }

    fn leader_until(&self) -> Option<Moment> {
        self.leader_until
    }

    fn takes_writes(&self, now: Moment) -> bool {
        NodeView::takes_writes(self, now)
    }

    fn timeline(&self) -> Option<Timeline> {
        self.postgres.as_ref()?.timeline
    }

    fn is_writable(&self) -> bool {
        self.postgres
            .as_ref()
            .is_some_and(PostgresStatus::is_writable)
    }

    fn is_streaming(&self) -> bool {
        self.postgres
            .as_ref()
            .is_some_and(|it| it.replication_state == Some(ReplicationState::Streaming))
    }

    fn last_cluster(&self) -> Option<&Arc<Cluster>> {
        Some(&self.snapshot.as_ref()?.cluster)
    }

    fn current_cluster(&self, now: Moment) -> Option<&Arc<Cluster>> {
        NodeView::current_cluster(self, now)
    }

    fn configuration(&self) -> Option<&Arc<Map<String, Value>>> {
        self.configuration.as_ref()
    }

    fn is_paused(&self) -> bool {
        self.settings.pause
    }

    fn is_standby_cluster(&self) -> bool {
        self.settings.standby_cluster
    }

    fn is_synchronous(&self) -> bool {
        self.settings.synchronous_mode != SynchronousMode::Off
    }

    fn loop_wait(&self) -> Duration {
        self.settings.loop_wait
    }

    fn tasks(&self) -> &TaskResults {
        &self.tasks
    }
}

/// A request to the agent from a user or a peer. Each one that has a `reply` is answered once. A dropped reply counts as an internal failure.
#[derive(Debug)]
pub enum Command {
    /// Run a turn at once, for example because the API has written a document to the store.
    Wake,
    /// Reload the configuration, as on SIGHUP (`POST /reload`).
    Reload,
    /// Stop the primary if it runs without a lease, because another member is to lead (`POST /demote`).
    StepDown,
    /// Restart PostgreSQL at once. The reply is sent when the restart has finished.
    Restart {
        /// The restart happens only if the server meets these conditions.
        conditions: RestartConditions,
        reply: oneshot::Sender<RestartOutcome>,
    },
    /// Restart PostgreSQL with different data, if this member is the leader. The reply is sent when the restart has finished.
    RestartWith {
        data: Data,
        reply: oneshot::Sender<RestartOutcome>,
    },
    /// Schedule a restart. The reply is `false` if another one is already scheduled.
    ScheduleRestart {
        /// The time and conditions of the restart. The agent fills in the postmaster's start time.
        restart: ScheduledRestart,
        /// Whether it was accepted.
        reply: oneshot::Sender<bool>,
    },
    /// Cancel the scheduled restart.
    CancelRestart {
        /// Receives whether a restart was scheduled.
        reply: oneshot::Sender<bool>,
    },
    /// Discard the data directory and clone it again.
    Reinitialize {
        /// Cancel a running job first.
        force: bool,
        /// Clone from the leader with a base backup.
        from_leader: bool,
        /// Receives whether the job has started, or why not.
        reply: oneshot::Sender<ReinitializeOutcome>,
    },
    /// List how the server differs from the declared roles and databases, or remove the differences.
    Apply {
        /// The digest of the differences that the caller has agreed to remove.
        confirmed: Option<String>,
        reply: oneshot::Sender<Result<howdah_postgres::declared::Outcome, String>>,
    },
    /// Check a name and password against the local PostgreSQL's superuser. There is no reply if the server cannot be asked.
    IsSuperuser {
        credentials: howdah_config::BasicAuth,
        reply: oneshot::Sender<bool>,
    },
    /// Tell another member this one's declared roles.
    DeclaredRoles {
        reply: oneshot::Sender<Result<howdah_postgres::declared::List, String>>,
    },
    /// Check which values of this dynamic configuration the local PostgreSQL would reject.
    CheckSettings {
        document: Map<String, Value>,
        /// Receives `None` if the `postgres` program could not be asked.
        reply: oneshot::Sender<Option<crate::documents::ConfigCheck>>,
    },
    /// Report what `patronictl check` judges.
    Facts {
        /// Whether to log in as the application, which shows in the server's log.
        logs_in: bool,
        reply: oneshot::Sender<crate::production::Facts>,
    },
    /// End the sessions of these clients if they are idle and not in a transaction.
    EndIdle {
        /// The clients' addresses as PostgreSQL sees them.
        clients: Vec<SocketAddr>,
        /// Receives the number of sessions that were signalled.
        reply: oneshot::Sender<usize>,
    },
    /// Sort out the sessions that a draining router holds still (`postgres::drain::HeldSorter`).
    SortHeld {
        /// Sessions of the router's own clients, by the addresses that PostgreSQL may see.
        direct: Vec<SocketAddr>,
        /// Sessions of its pooler.
        pooled: Vec<SocketAddr>,
        /// Receives the ports of the pooler's sessions that have just answered a health check.
        reply: oneshot::Sender<Vec<u16>>,
    },
    /// End the connection on which WAL is sent to a standby.
    EndSender {
        /// The standby's `application_name`.
        standby: String,
        /// Receives the number of WAL senders that were signalled.
        reply: oneshot::Sender<usize>,
    },
    /// A standby wants to learn at once when this container ends.
    Lifelines {
        /// The store session under which the standby has seen this node hold the leader key.
        session: String,
        /// Receives the handle that keeps the standby's connection open, or `None` if this node has none or does not lead under that session.
        reply: oneshot::Sender<Option<Lifelines>>,
    },
    /// `POST /failsafe`: the primary asks whether it may go on without the store.
    FailsafePing {
        ping: FailsafePing,
        reply: oneshot::Sender<FailsafeOutcome>,
    },
    /// `DELETE /failsafe`: a former primary releases this member from its promise not to take the leader key.
    FailsafeRelease {
        release: FailsafeRelease,
        /// Receives whether this member had made such a promise.
        reply: oneshot::Sender<bool>,
    },
    /// `POST /citus` or `/mpp`, answered when the metadata change is done (or at once if there is nothing to do).
    Citus {
        event: CitusEvent,
        reply: oneshot::Sender<()>,
    },
}

/// The body of `POST /citus` (spec §14).
#[derive(Debug, Clone, PartialEq)]
pub struct CitusEvent {
    /// `before_demote`, `before_promote`, `after_promote`, …
    pub kind: String,
    /// The worker's group.
    pub group: u32,
    /// The worker group's leader.
    pub leader: MemberName,
    /// How long traffic may be held.
    pub timeout: Duration,
    /// How long to wait before running queries are ended.
    pub cooldown: Duration,
}

#[cfg(test)]
mod tests {
    use howdah_core::types::PgVersion;

    use super::*;

    #[test]
    fn leadership_and_snapshots_expire_by_the_clock() {
        let at = |secs| Moment(Duration::from_secs(secs));
        let mut view = NodeView::starting(MemberName::new("a").unwrap(), "demo", at(0));
        assert!(!view.is_leader(at(0)));
        view.leader_until = Some(at(30));
        assert!(view.is_leader(at(29)));
        assert!(!view.is_leader(at(30)), "the deadline itself is too late");
        view.snapshot = Some(Snapshot {
            cluster: Arc::default(),
            read_at: at(10),
        });
        assert!(view.current_cluster(at(39)).is_some());
        assert!(view.current_cluster(at(40)).is_none());
    }

    #[test]
    fn restart_conditions_are_anded() {
        let conditions = RestartConditions {
            role: Some(Role::Replica),
            below_version: Some(("17.3".to_owned(), PgVersion(170_003))),
            only_pending: true,
            timeout: None,
        };
        assert!(conditions.hold(Role::Replica, Some(PgVersion(170_002)), true));
        assert!(!conditions.hold(Role::Primary, Some(PgVersion(170_002)), true));
        assert!(!conditions.hold(Role::Replica, Some(PgVersion(170_003)), true));
        assert!(!conditions.hold(Role::Replica, None, true));
        assert!(!conditions.hold(Role::Replica, Some(PgVersion(170_002)), false));
        assert!(RestartConditions::default().hold(Role::Primary, None, false));
    }
}
