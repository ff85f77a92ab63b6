//! The whole input of the core: what this node knows at one moment. What it remembers of earlier turns is in `memory`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::{Cluster, CrossSite, Grant, Tags, WalLink, Waypoint};
use crate::leader_failure::{FailureReport, FailureReports, OFFER_TIME};
use crate::member_state::{self, Database, RollCall};
use crate::tunables::Tunables;
use crate::types::{
    Lsn, MemberName, Moment, PgState, PgVersion, ReplicationState, Revision, Role, SystemId,
    Timeline, WallTime,
};

use super::ledger::HolderView;
use super::work::Data;
pub use super::work::{JobEnd, JobView, ShutdownEnd, Source, Upstream};

/// Everything one decision may depend on.
#[derive(Debug, Clone)]
pub struct Observation {
    pub me: MemberName,
    /// The time of this observation.
    pub now: Moment,
    /// Wall-clock time, for scheduled actions only.
    pub wall: WallTime,
    /// Dynamic settings in force, and the local ones the core needs.
    pub settings: HaSettings,
    /// This member's effective tags.
    pub tags: Tags,
    /// The latest result of reading the store in this turn.
    pub store: StoreView,
    /// The agent's own record of the lease, whatever the snapshot shows.
    pub lease: Option<LeaseView>,
    /// What was already tried in this turn, so that a step is not repeated in it.
    pub tried: Tried,
    pub postgres: Local,
    /// The state of the job. Only one job runs at a time.
    pub job: JobView,
    /// Since when the running job has shown no progress. It is measured for a promotion that has begun, and for an upgrade.
    pub job_stalled_since: Option<Moment>,
    /// The answers of peers, or `None` if they have not been asked in this turn.
    pub peers: Option<Vec<Peer>>,
    pub listed: Listed,
    /// The members whose hosts have answered none of this agent's roll calls, each with the moment since which those have found a majority.
    pub unheard: BTreeMap<MemberName, Moment>,
    pub former_store: Option<FormerStore>,
    pub watchdog: WatchdogView,
    /// Local requests (REST) that wait for a decision, oldest first.
    pub requests: Vec<Request>,
    /// The agent was told to stop (SIGTERM, SIGINT).
    pub stopping: bool,
    /// A member that is to replace this primary has asked it to stop (`POST /demote`).
    pub asked_to_step_down: bool,
    /// The promises made and received in failsafe mode.
    pub failsafe: FailsafeView,
    /// When the store and the other members last answered. A leader uses this to detect that it is isolated.
    pub heard: Heard,
    /// When this agent started. Promises made before then are unknown.
    pub agent_since: Moment,
    /// A description of what keeps this member from serving properly, such as a full disk, an unusable directory or an unresponsive API.
    pub serving_problem: Option<String>,
    /// Since when a write to the disk of the data or the WAL has been waiting to be flushed, or `None` if no write is waiting.
    pub disk_hangs_since: Option<Moment>,
    /// Set if the leader that this standby monitors does not respond.
    pub silence: Option<Silence>,
    pub failure_reports: FailureReports,
    /// A leader whose container has provably ended.
    pub death: Option<Death>,
    /// This member's record of the members' lease, as the leader.
    pub holder: HolderView,
    /// This member's record of how it has extended another leader's members' lease.
    pub grant: Option<Grant>,
}

/// The store in which this member last saw its cluster led, if the configured one is of another kind or at other addresses, or if a peer
/// does not see what this member writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerStore {
    /// What tells it from the configured one: its kind, its addresses or a peer that uses it.
    pub name: String,
    /// Only the addresses differ, and they are new to this member, so they may lead to the same store.
    pub may_have_moved: bool,
    /// The other members there.
    pub peers: std::collections::BTreeSet<MemberName>,
    /// Those whose document in the configured store proves nothing, because it may have come with a copy.
    pub unconfirmed: std::collections::BTreeSet<MemberName>,
}

/// What the members hold that the configuration lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listed {
    /// The configuration lists no other member.
    Nobody,
    /// They have not been asked in this turn.
    NotAsked,
    Answered(Box<RollCall>),
}

/// Proof that every process of a leader's container has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Death {
    /// The leader.
    pub of: MemberName,
    /// The store's session under which it held the leader key.
    pub session: String,
    /// When this member learned of it.
    pub at: Moment,
}

/// A leader that does not respond: neither its agent nor its PostgreSQL answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Silence {
    pub of: MemberName,
    /// When the leader last responded.
    pub since: Moment,
    /// The leader's processes are gone: a connection to them was closed, or a new one was refused. Otherwise it may only be stalled.
    pub gone: bool,
}

/// A receive stop, which keeps this standby from receiving WAL from its leader (`ha::election::takeover`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiveStop {
    /// The receive stop lasts as long as `sync` has this revision.
    pub from: Revision,
    /// The running server has been confirmed not to receive WAL.
    pub done: bool,
}

/// Failsafe mode as this node knows it (spec/ha.md §14).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FailsafeView {
    /// The promise that this member has made to a leader.
    pub promise: Option<Promise>,
    /// On the leader: the end of the agreement that all members have given since the store last confirmed the lease.
    pub agreed_until: Option<Moment>,
    /// On the leader: the future time until which some member may still be bound by its promise.
    pub bound_until: Option<Moment>,
}

/// A member's promise, in failsafe mode, not to try for the leader key before `until`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promise {
    /// The leader that received the promise.
    pub leader: MemberName,
    pub conn_url: String,
    pub api_url: String,
    /// One `ttl` after the promise was made.
    pub until: Moment,
}

/// When others last answered this member, or `None` if they have not yet. Each time is when the request was sent, so it is never later than the
/// answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Heard {
    /// The store itself, not its cached snapshot.
    pub store: Option<Moment>,
    /// Any other member's REST API.
    pub members: Option<Moment>,
    /// Any member's WAL receiver.
    pub standbys: Option<Moment>,
    /// The measured round trip to the farthest member.
    pub round_trip: Duration,
}

impl Observation {
    /// The snapshot, if the store answered in this turn.
    #[must_use]
    pub fn cluster(&self) -> Option<&Cluster> {
        match &self.store {
            StoreView::Fresh(cluster) => Some(cluster),
            StoreView::Silent { .. } => None,
        }
    }

    /// The time for something that takes `nearby` between members that are close to each other, and needs this many round trips.
    pub(super) fn at_distance(&self, nearby: Duration, round_trips: u32) -> Duration {
        nearby + self.heard.round_trip * round_trips
    }

    /// What `leader` has said against itself, for as long as it makes way.
    pub(super) fn failure_report_on(&self, leader: &MemberName) -> Option<FailureReport> {
        let (of, failure_report) = self.failure_reports.leader.as_ref()?;
        (of == leader && self.now.since(failure_report.since) < OFFER_TIME)
            .then_some(*failure_report)
    }

    /// Whether the store answers but refuses all reads by this member.
    pub(super) fn is_refused(&self) -> bool {
        matches!(self.store, StoreView::Silent { refuses: true, .. })
    }

    /// The last snapshot of the cluster, however old.
    pub(super) fn last_known(&self) -> Option<&Cluster> {
        match &self.store {
            StoreView::Fresh(cluster) => Some(cluster),
            StoreView::Silent { last, .. } => last.as_deref(),
        }
    }
}

/// Settings in the core's own units (spec/ha.md §1.3).
#[derive(Debug, Clone, PartialEq)]
pub struct HaSettings {
    /// The two timeouts of a fast failover are `None` here if `fast_failover` is off, or the store does not allow one.
    pub tunables: Tunables,
    pub synchronous: Synchronous,
    /// The hosts of the other listed members that are to stay in the cluster. With two or more, the primary does not go on without standbys
    /// (`sync::second_copy`). It is empty where the user has decided that with `synchronous_mode_strict`.
    pub standby_hosts: Vec<String>,
    /// The member is in the production mode.
    pub is_production: bool,
    /// Where this member runs.
    pub site: Option<String>,
    /// From which sites the synchronous standbys are taken.
    pub cross_site: CrossSite,
    /// The upstream from `standby_cluster`. If it is set, the leader follows it and never promotes.
    pub standby_cluster: Option<Upstream>,
    /// A `bootstrap` section (or its default) allows this node to create the cluster.
    pub may_bootstrap: bool,
    /// A cluster that this node creates is restored from its own backups, if it has any.
    pub restores_if_lost: bool,
    /// The store is embedded and has no other node, so it is never lost while other members survive.
    pub has_own_store: bool,
    /// pg_rewind is enabled and usable (configured, checksums or wal_log_hints).
    pub may_rewind: bool,
    /// A diverged directory may be replaced by a clone (`remove_data_directory_on_diverged_timelines`).
    pub may_remove_diverged: bool,
    /// The directory may be replaced by a clone after a failed rewind (`remove_data_directory_on_rewind_failure`).
    pub may_remove_after_failed_rewind: bool,
    /// A directory that pg_rewind cannot repair may be replaced if it is kept aside (`keep_diverged`).
    pub may_set_aside: bool,
    /// A replica method works without a leader (`no_leader`).
    pub may_clone_without_leader: bool,
    /// A watchdog device is required to lead.
    pub watchdog_required: bool,
    /// Replication slots are used.
    pub use_slots: bool,
    /// Hand the leader key straight to the candidate in a switchover (spec/ha.md §23.4).
    pub hand_over: bool,
    /// How long before the lease ends the stop of PostgreSQL begins (the margin of S1).
    pub stop_margin: Duration,
    /// How long before the lease's end an armed watchdog device resets the host; zero without one.
    pub reset_margin: Duration,
    /// Whether `synchronous_commit` lets commits wait for standbys, which `local` and `off` do not.
    pub synchronous_commit: bool,
}

impl std::ops::Deref for HaSettings {
    type Target = Tunables;

    fn deref(&self) -> &Tunables {
        &self.tunables
    }
}

impl std::ops::DerefMut for HaSettings {
    fn deref_mut(&mut self) -> &mut Tunables {
        &mut self.tunables
    }
}

impl Default for HaSettings {
    /// An asynchronous member that may create the cluster, and repairs nothing.
    fn default() -> Self {
        let tunables = Tunables::default();
        HaSettings {
            stop_margin: crate::lease::stop_margin(tunables.ttl),
            tunables,
            synchronous: Synchronous::Off,
            standby_hosts: Vec::new(),
            is_production: false,
            site: None,
            cross_site: CrossSite::Any,
            standby_cluster: None,
            may_bootstrap: true,
            restores_if_lost: false,
            has_own_store: false,
            may_rewind: false,
            may_remove_diverged: false,
            may_remove_after_failed_rewind: false,
            may_set_aside: false,
            may_clone_without_leader: false,
            watchdog_required: false,
            use_slots: true,
            hand_over: true,
            reset_margin: Duration::ZERO,
            synchronous_commit: true,
        }
    }
}

impl HaSettings {
    /// The timeout for starting or preparing a leader's server. A `primary_start_timeout` of zero means that other members take over first. If none
    /// can, the timeout is one `ttl`.
    #[must_use]
    pub fn start_time_limit(&self) -> Duration {
        if self.primary_start_timeout.is_zero() {
            self.ttl
        } else {
            self.primary_start_timeout
        }
    }
}

/// Synchronous mode as configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Synchronous {
    /// Asynchronous.
    Off,
    /// Named standbys (`on`).
    Priority {
        /// Commits wait rather than run unreplicated.
        strict: bool,
        /// Wanted number of synchronous standbys.
        count: u32,
    },
    /// `ANY n`.
    Quorum {
        /// Commits wait rather than run unreplicated.
        strict: bool,
        /// Wanted number of acknowledging standbys.
        count: u32,
    },
}

/// The result of reading the store in this turn.
#[derive(Debug, Clone, PartialEq)]
#[allow(
    clippy::large_enum_variant,
    reason = "one value per turn; a box would only cost"
)]
pub enum StoreView {
    /// A snapshot of this turn (at least as new as this node's own last write).
    Fresh(Arc<Cluster>),
    /// The store gave no snapshot within the timeout.
    Silent {
        /// When the store last answered, or `None` if it never has.
        since: Option<Moment>,
        /// The last snapshot, however old.
        last: Option<Arc<Cluster>>,
        /// The store does answer, but refuses all reads by this member.
        refuses: bool,
    },
}

/// The agent's own record of the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseView {
    /// When the last successful acquire or renewal was SENT.
    pub sent: Moment,
    /// `sent` plus the term ([`super::lease_term`]). After this the store may give the key to another member.
    pub expires: Moment,
}

/// What this turn has already tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tried {
    /// Outcome of a renewal in this turn.
    pub renew: Option<Outcome>,
    /// The store answered the renewal but rejected the request itself. The outcome in `renew` is then `Unknown`.
    pub rejected: bool,
    /// Outcome of an acquisition (acquire, adopt, take) in this turn.
    pub acquire: Option<Outcome>,
    /// Outcome of the last document write in this turn.
    pub write: Option<Outcome>,
    /// The revision of this node's lock on `initialize`, written in this turn.
    pub initialize_lock: Option<crate::types::Revision>,
    /// Outcome of a hand-over in this turn.
    pub hand_over: Option<Outcome>,
    /// Outcome of a release in this turn.
    pub release: Option<Outcome>,
    /// Outcome of a change of `synchronous_standby_names` in this turn. `Done` means that the value was seen in force, and `Unknown` that it was
    /// written but not seen yet.
    pub names: Option<Outcome>,
    /// Outcome of asking the members in failsafe mode. `Done` means that all agreed and the lease was extended, and `Unknown` that the store
    /// answered first.
    pub failsafe: Option<Outcome>,
    /// Outcome of [`super::Step::StopReceiving`] in this turn. `Refused` means that the marker cannot be written or removed.
    pub stop_receiving: Option<Outcome>,
    /// Outcome of [`super::Step::Kill`] in this turn.
    pub killed: Option<Outcome>,
    /// Outcome of [`super::Step::AskToStepDown`] in this turn. `Refused` means that the member does not know the request.
    pub step_down: Option<Outcome>,
    /// The result of [`super::Step::ProbePrimary`] in this turn.
    pub primary_probe: Option<PrimaryProbe>,
    /// The store was read again by [`super::Step::RereadStore`].
    pub reloaded: bool,
    /// Steps carried out in this turn so far.
    pub steps: u32,
}

/// What can be learnt of a primary whose agent does not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PrimaryProbe {
    /// A connection to its PostgreSQL was refused.
    pub is_refused: bool,
    /// Its address is a loopback address, so no network is in between.
    pub is_on_this_host: bool,
    /// The last WAL that the local standby has is a shutdown checkpoint.
    pub has_shut_down: bool,
}

/// The three outcomes of a write, without their payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The store applied the write.
    Done,
    /// The store refused the write.
    Refused,
    /// The write may or may not have been applied.
    Unknown,
}

/// The local PostgreSQL and its data directory.
#[derive(Debug, Clone, PartialEq)]
pub struct Local {
    pub directory: Directory,
    /// The system identifier of the data from which an upgrade produced the local data.
    pub succeeds: Option<SystemId>,
    /// No server has been started on the upgraded data yet, so it may not be the cluster's data.
    pub untried: bool,
    pub process: Process,
    /// This member's role as published.
    pub role: Role,
    /// This member's state as published.
    pub state: PgState,
    /// Server version, once known.
    pub version: Option<PgVersion>,
    /// Recovery is configured (standby.signal, recovery.signal, recovery.conf).
    pub standby_configured: bool,
    /// The timeline on which the server was a primary before it was started as a standby without an upstream. It comes from a marker that survives
    /// a restart of the agent.
    pub was_primary_on: Option<Timeline>,
    /// The latest timeline in the history of the data and the member that opened it, if that was recorded with the data.
    pub opener: Option<(Timeline, MemberName)>,
    /// Set if the directory's files do not belong together. No server may run there.
    pub unusable: Option<Unusable>,
    /// PostgreSQL has found pages with wrong checksums.
    pub is_damaged: bool,
    /// The cluster has gone on without this data, which may have acknowledged commits that exist nowhere else.
    pub is_left_behind: bool,
    /// The server was started without subscriptions and scheduled jobs ([`Cluster::must_be_quiet`]).
    pub is_quiet: bool,
    /// The waypoint in `status`, if it is of this data's system and the local WAL does not hold it. Data on a later timeline lacks nothing.
    pub lacks: Option<Waypoint>,
    /// The server's position, if it is running and has answered in this turn.
    pub position: Option<Position>,
    /// Set if the server is running but refuses to report its position. The text gives the cause and the remedy.
    pub refusal: Option<String>,
    /// What keeps the running server from serving its clients, even if it answers the agent.
    pub malfunction: Option<Malfunction>,
    /// When the server was last found to have crashed, as a whole or in one of its processes.
    pub crashed_at: Option<Moment>,
    /// The bytes of WAL that this crashed primary would have to recover. It is `None` if that is unknown, or if the server is configured to
    /// acknowledge commits without waiting for its standbys.
    pub wal_to_recover: Option<u64>,
    /// The upstream in the replication settings on disk, or `None` if none is configured.
    pub follows: Option<Upstream>,
    /// Whether this history is a prefix of the leader's, as last checked.
    pub divergence: Divergence,
    /// Replay is paused because `max_*` settings are below the primary's.
    pub replay_paused: bool,
    /// The source of `synchronous_standby_names` in the local files, or `None` if it has not been set since the agent started.
    pub standby_names: Option<StandbyNames>,
    /// The state of synchronous replication as the running server reports it.
    pub replication: Option<Replication>,
    /// The leader's logical slots that this standby should have but lacks.
    pub missing_slots: Vec<String>,
    /// The usable logical slots of a running server. Of a primary's, only those that the standbys are to copy.
    pub logical_slots: Vec<String>,
    /// How many permanent logical slots would be lost if this member led, or `None` if the cluster has none. This is known without a leader too.
    pub lacking_slots: Option<usize>,
    /// Whether this system lacks the locale of a database, if that is known.
    pub lacks_locale: Option<bool>,
    /// Whether this system sorts text in another order than the indexes have, if that is known.
    pub is_missorted: Option<bool>,
    /// The members that are known to have the order of the indexes, whether or not they report it.
    pub better_sorted: Vec<MemberName>,
    /// The WAL segment that this standby needs next and its upstream has removed.
    pub missing_wal: Option<String>,
    /// The running standby waits for a timeline that the cluster has abandoned, and only a restart ends that.
    pub is_astray: bool,
    /// The server's files keep clients from writing until its standbys have the end of its WAL.
    pub waits_for_standbys: bool,
    /// The receive stop from the leader, if there is one.
    pub receive_stop: Option<ReceiveStop>,
    /// When this standby last received WAL. This is the time of the last sample before its position advanced.
    pub received_at: Option<Moment>,
}

/// A way in which a running server fails its clients. The agent reports one only once it has lasted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Malfunction {
    /// New connections fail with this error.
    NoLogins(String),
    /// Sessions wait for the WAL, which does not advance although no process waits for the disk.
    CommitsHang,
    /// The replay of a standby does no work although it has WAL left, or has stopped asking for more.
    ReplayStuck { at: Lsn },
}

impl std::fmt::Display for Malfunction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Malfunction::NoLogins(error) => write!(f, "new connections fail ({error})"),
            Malfunction::CommitsHang => {
                f.write_str("commits hang, because no process writes the WAL")
            }
            Malfunction::ReplayStuck { at } => write!(f, "WAL replay is stuck at {at}"),
        }
    }
}

/// The mark of a data directory that can only be replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unusable {
    pub damage: Damage,
    /// The file that is the mark, if the mark does not go away with the data.
    pub file: Option<String>,
}

/// Why the files of a data directory do not belong together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// pg_rewind began to change the directory and did not finish.
    HalfRewound,
    /// Only some parts of the directory were set aside.
    HalfMoved,
    /// The standby has received WAL of another history over WAL that it had replayed.
    TwoHistories,
}

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Damage::HalfRewound => "pg_rewind did not finish",
            Damage::HalfMoved => "setting the data aside did not finish",
            Damage::TwoHistories => "the WAL of two different histories has been mixed",
        })
    }
}

/// The source of `synchronous_standby_names`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StandbyNames {
    /// The user's configuration.
    Configured,
    /// The core sets this value. With `None` the setting is unset.
    Managed(Option<String>),
}

/// The state of synchronous replication as the running server reports it (spec/ha.md §12.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replication {
    /// When the server was queried.
    pub at: Moment,
    /// `synchronous_standby_names` in force.
    pub names: String,
    /// What a commit waits for, by `synchronous_commit`.
    pub acknowledged: Acknowledged,
    /// The connected standbys.
    pub standbys: Vec<Connection>,
    /// The checkpointer is busy and may not have reloaded its settings since they changed. This is queried only while
    /// [`super::Memory::waits_for_checkpointer`] is true. It is `false` otherwise, and where it cannot be known.
    pub checkpointing: bool,
}

impl Replication {
    /// Whether `member` streams from this server and has finished catching up.
    pub(super) fn is_streamed_by(&self, member: &MemberName) -> bool {
        let folded = member.folded();
        self.standbys
            .iter()
            .any(|standby| standby.streaming && standby.name.to_lowercase() == folded)
    }
}

/// What the standby must have done with a commit before it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acknowledged {
    /// `remote_write`.
    Written,
    /// Every other value of `synchronous_commit`.
    Flushed,
    /// `remote_apply`.
    Replayed,
}

/// A standby's connection (a row of `pg_stat_replication`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connection {
    /// The connection's `application_name`.
    pub name: String,
    /// The standby is streaming, rather than catching up or taking a backup.
    pub streaming: bool,
    /// The connection's `sync_state`.
    pub standing: SenderSyncState,
    pub written: Option<Lsn>,
    pub flushed: Option<Lsn>,
    pub replayed: Option<Lsn>,
}

/// `sync_state`, in ascending order of its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SenderSyncState {
    Async,
    Potential,
    Quorum,
    Sync,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Directory {
    /// Missing, empty by the rule of spec/postgres-management.md §1.3, or marked as an unfinished bootstrap or clone, which may be deleted.
    Empty,
    /// The directory cannot be read. The text gives the reason.
    Inaccessible(String),
    Present {
        /// The system identifier, or `None` if the control file is unreadable and the directory is therefore broken.
        system_id: Option<SystemId>,
        /// The control file's facts, if readable.
        control: Option<Control>,
    },
}

impl Directory {
    /// Describes the directory for the roll call. `database` has the facts other than its system identifier.
    #[must_use]
    pub fn holding(&self, database: Database) -> member_state::Data {
        match self {
            Directory::Empty => member_state::Data::Empty,
            Directory::Inaccessible(_) => member_state::Data::Unread,
            Directory::Present { system_id, .. } => member_state::Data::Present(Database {
                system_id: system_id.clone(),
                ..database
            }),
        }
    }
}

/// Facts from the control file the core needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Control {
    /// What the file says the server was last doing.
    pub state: ControlState,
    /// Timeline of the latest checkpoint.
    pub timeline: Timeline,
    /// Position of the latest checkpoint.
    pub checkpoint: Lsn,
    /// `backup_label` is present (an unfinished base backup).
    pub backup_label: bool,
}

/// `Database cluster state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControlState {
    StartingUp,
    ShutDown,
    ShutDownInRecovery,
    ShuttingDown,
    InCrashRecovery,
    InArchiveRecovery,
    InProduction,
    Unknown,
}

/// The postmaster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Process {
    /// No postmaster.
    Down {
        /// The postmaster exited without having been asked to stop.
        crashed: bool,
    },
    /// The postmaster is running but does not accept connections yet.
    Starting { since: Moment },
    /// Accepts connections.
    Up,
}

/// The role and WAL position of the running server.
#[derive(Debug, Clone, PartialEq)]
pub enum Position {
    /// Out of recovery: it accepts writes.
    Primary {
        timeline: Timeline,
        /// Its flush position.
        lsn: Lsn,
    },
    /// In recovery.
    Standby {
        /// Its timeline, if known.
        timeline: Option<Timeline>,
        /// The received position, or zero if there is none.
        received: Lsn,
        replayed: Lsn,
        /// How it receives WAL.
        replication: Option<ReplicationState>,
    },
}

impl Position {
    /// Flush position of a primary, max(received, replayed) of a standby.
    #[must_use]
    pub fn lsn(&self) -> Lsn {
        match self {
            Position::Primary { lsn, .. } => *lsn,
            Position::Standby {
                received, replayed, ..
            } => (*received).max(*replayed),
        }
    }

    /// The bytes that a standby has received and not replayed.
    #[must_use]
    pub fn unreplayed(&self) -> u64 {
        match self {
            Position::Primary { .. } => 0,
            Position::Standby {
                received, replayed, ..
            } => received.ahead_of(*replayed),
        }
    }

    /// Its timeline, if known.
    #[must_use]
    pub fn timeline(&self) -> Option<Timeline> {
        match self {
            Position::Primary { timeline, .. } => Some(*timeline),
            Position::Standby { timeline, .. } => *timeline,
        }
    }
}

/// Whether the local history is a prefix of the leader's (S3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Divergence {
    /// Not checked since the last event that could have changed it.
    Unchecked,
    /// A prefix of this leader's history.
    Prefix { of: Source },
    /// The histories have diverged.
    Diverged {
        from: Source,
        /// A description of where they diverged, with timelines and positions.
        detail: String,
        /// pg_rewind can find the place where they diverged.
        is_rewindable: bool,
    },
    /// A rewind was tried and failed.
    RewindFailed {
        from: Source,
        /// Every further rewind will fail too, because the directory lacks some of its own WAL and no archive has it.
        is_permanent: bool,
    },
}

/// One member's answer to a status request in this turn (spec/ha.md §6.2).
#[derive(Debug, Clone, PartialEq)]
pub struct Peer {
    pub name: MemberName,
    /// The member's answer, or `None` if it is unreachable or its PostgreSQL does not answer.
    pub answer: Option<PeerAnswer>,
    /// The state of its PostgreSQL as the member reported it, or `None` if it reported none.
    pub state: Option<PgState>,
    /// Why the member could not be asked. It is only shown to users.
    pub error: Option<String>,
}

impl Peer {
    /// A peer that did not answer.
    #[must_use]
    pub fn silent(name: MemberName) -> Peer {
        Peer {
            name,
            answer: None,
            state: None,
            error: None,
        }
    }

    /// Whether the peer has answered and is neither a primary nor about to become one.
    pub(super) fn is_no_primary(&self) -> bool {
        let standby = self.answer.as_ref().is_some_and(|it| it.in_recovery);
        let stopped = matches!(
            self.state,
            Some(
                PgState::Stopped
                    | PgState::Crashed
                    | PgState::StartFailed
                    | PgState::CreatingReplica
            )
        );
        stopped || standby
    }

    /// Whether the peer has answered but cannot report its position, because its PostgreSQL is between a stop and the next start. That includes a
    /// failed start, which is retried.
    #[must_use]
    pub fn is_returning(&self) -> bool {
        let between = matches!(
            self.state,
            Some(
                PgState::Stopping
                    | PgState::Stopped
                    | PgState::Crashed
                    | PgState::Starting
                    | PgState::StartFailed
                    | PgState::Restarting
                    | PgState::RestartFailed
                    | PgState::Running
            )
        );
        between && self.answer.is_none()
    }
}

/// A usable answer.
#[derive(Debug, Clone, PartialEq)]
pub struct PeerAnswer {
    /// The peer's server is in recovery.
    pub in_recovery: bool,
    /// Position of a standby: max(received, replayed); of a primary: its flush position.
    pub lsn: Lsn,
    /// The bytes that a standby has received and not replayed. Its promotion has to wait for them.
    pub unreplayed: u64,
    /// The peer's [`Local::lacking_slots`], if it reports them.
    pub lacking_slots: Option<usize>,
    /// The peer's [`Local::logical_slots`], if it reports them.
    pub logical_slots: Option<Vec<String>>,
    /// The peer's [`Local::lacks_locale`].
    pub lacks_locale: Option<bool>,
    /// The peer's [`Local::is_missorted`].
    pub is_missorted: Option<bool>,
    /// The peer's timeline, if it knows it.
    pub timeline: Option<Timeline>,
    /// The system identifier of the peer's data, if it reports one.
    pub system_id: Option<SystemId>,
    pub tags: Tags,
    /// The peer requires a watchdog, and the device is unusable.
    pub watchdog_failed: bool,
    /// The peer reports that it could not serve as leader.
    pub cannot_serve: bool,
    /// The peer is still replaying WAL that it received before its start, so it has more WAL than `lsn` shows.
    pub replaying: bool,
    /// The peer streams WAL from a running server.
    pub streaming: bool,
    /// The state of the peer's WAL link to the leader, at a moment before `lsn` was read.
    pub wal_link: WalLink,
    /// The leader that the peer suspects of being dead.
    pub suspects: Option<MemberName>,
    /// The origin of the peer's WAL, as far as it knows.
    pub received: Option<Received>,
    /// The peer's record of how it has extended the members' lease.
    pub grant: Option<Grant>,
}

/// The origin of a standby's WAL. If two standbys have received the same leader's WAL on the same timeline, the one with more WAL continues the
/// history of the other, and no comparison is needed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Received {
    /// The leader from which the standby has streamed.
    pub from: MemberName,
    /// The timeline of both the leader and the standby at that time.
    pub timeline: Timeline,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchdogView {
    /// The device is armed, or need not be because the mode is off, or is `automatic` and the device does not work.
    pub is_ready: bool,
    /// The device is armed or could be, or the mode is not `required`.
    pub usable: bool,
}

/// A local request (REST) that changes what this node does.
#[derive(Debug, Clone, PartialEq)]
pub enum Request {
    Restart {
        /// The timeout of the start. With `None`, `primary_start_timeout` applies.
        timeout: Option<Duration>,
        data: Data,
    },
    /// Wipe and clone again.
    Reinitialize {
        /// Cancel a running job to make way for the request.
        force: bool,
        /// Clone from the leader even if a replica is preferred.
        from_leader: bool,
    },
}
