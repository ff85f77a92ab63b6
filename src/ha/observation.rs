//! The whole input of the core: what this node knows at one moment. What it remembers of earlier turns is in `memory`.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::{Cluster, Grant, Tags, Tie};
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
    pub settings: Settings,
    /// My own effective tags.
    pub tags: Tags,
    /// The store as last heard in this turn.
    pub store: StoreView,
    /// The lease by our own record, whatever the snapshot says.
    pub lease: Option<LeaseView>,
    /// What was already tried in this turn, so that a step is not repeated in it.
    pub tried: Tried,
    pub postgres: Local,
    /// The one long job.
    pub job: JobView,
    /// Answers of peers, once asked in this turn; `None` = not asked.
    pub peers: Option<Vec<Peer>>,
    pub watchdog: WatchdogView,
    /// Local requests (REST) that wait for a decision, oldest first.
    pub requests: Vec<Request>,
    /// The agent was told to stop (SIGTERM, SIGINT).
    pub stopping: bool,
    /// What failsafe mode has agreed on.
    pub failsafe: FailsafeView,
    /// Who was last heard, for a leader that may be alone.
    pub heard: Heard,
    /// When this agent was started: what it promised before is not known.
    pub agent_since: Moment,
    /// What keeps this node from serving as it should, in words: no space, an unusable directory, an API that does not answer.
    pub ailment: Option<String>,
    /// Since when something that was written where the data or the WAL lies has not been flushed; `None`: it has, or nothing was written.
    pub disk_hangs_since: Option<Moment>,
    /// The leader to which this standby listens says nothing.
    pub silence: Option<Silence>,
    /// A leader whose container has provably ended.
    pub death: Option<Death>,
    /// The members' lease of this member as the leader.
    pub holder: HolderView,
    /// This member's part in another leader's lease.
    pub grant: Option<Grant>,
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

/// A leader of which nothing is heard: neither its agent nor its PostgreSQL answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Silence {
    pub of: MemberName,
    /// When it was last heard.
    pub since: Moment,
    /// Its processes are gone: a connection to them was closed, or a new one refused. Else it may only stand still.
    pub gone: bool,
}

/// What keeps this standby from receiving from its leader (`ha::takeover`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cut {
    /// It holds until `sync` has another revision than this.
    pub from: Revision,
    /// The running server has been seen to receive nothing.
    pub done: bool,
}

/// Failsafe mode as this node knows it (spec/ha.md §14).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FailsafeView {
    /// As a member: the word given to a leader.
    pub promise: Option<Promise>,
    /// As the leader: all members agreed since the store last confirmed the lease; their word holds until then.
    pub agreed_until: Option<Moment>,
    /// As the leader: some member may still be bound by its word until then (in the future).
    pub bound_until: Option<Moment>,
}

/// The word of a member: it does not try to get the leader key before `until`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promise {
    /// The leader that received the promise.
    pub leader: MemberName,
    pub conn_url: String,
    pub api_url: String,
    /// One ttl after it was given.
    pub until: Moment,
}

/// When somebody was last heard: the time at which what was answered had been asked, never later than the answer. `None`: not yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Heard {
    /// The store itself, not its cached snapshot.
    pub store: Option<Moment>,
    /// Any other member's REST API.
    pub members: Option<Moment>,
    /// Any member's WAL receiver.
    pub standbys: Option<Moment>,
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

    /// The store answers, and lets this member read nothing.
    pub(super) fn is_refused(&self) -> bool {
        matches!(self.store, StoreView::Silent { refuses: true, .. })
    }

    /// The cluster as last heard, however long ago.
    pub(super) fn last_known(&self) -> Option<&Cluster> {
        match &self.store {
            StoreView::Fresh(cluster) => Some(cluster),
            StoreView::Silent { last, .. } => last.as_deref(),
        }
    }
}

/// Settings in the core's own units (spec/ha.md §1.3).
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// Lifetime of the leader key.
    pub ttl: Duration,
    /// Time between turns when nothing happens.
    pub loop_wait: Duration,
    /// Budget of a store operation.
    pub retry_timeout: Duration,
    /// Bytes a candidate may lag behind the last published position.
    pub maximum_lag_on_failover: u64,
    /// Bytes a synchronous standby may lag; `None` = any.
    pub maximum_lag_on_syncnode: Option<u64>,
    /// How long a crashed primary may try to come back before the lock is given away; zero = at once.
    pub primary_start_timeout: Duration,
    /// Bound of a primary's stop in the synchronous modes; zero = none.
    pub primary_stop_timeout: Duration,
    /// A running primary that answers no query for so long has failed; zero = never.
    pub primary_answer_timeout: Duration,
    /// A disk that has taken nothing for so long has failed; `None` = never.
    pub disk_timeout: Option<Duration>,
    /// Delay of the race while WAL still advances; zero = none.
    pub primary_race_backoff: Duration,
    /// Refuse candidates behind the cluster's timeline.
    pub check_timeline: bool,
    /// Maintenance: touch nothing.
    pub pause: bool,
    pub synchronous: Synchronous,
    pub failsafe: bool,
    /// A leader that hears nobody lets its commits wait.
    pub isolation_hold: bool,
    /// Entries kept in the history document; zero = all.
    pub max_timelines_history: usize,
    /// `standby_cluster` is set: never promote, follow this instead.
    pub standby_cluster: Option<Upstream>,
    /// A `bootstrap` section (or its default) allows this node to create the cluster.
    pub may_bootstrap: bool,
    /// pg_rewind is enabled and usable (configured, checksums or wal_log_hints).
    pub may_rewind: bool,
    /// A diverged directory may be replaced by a clone (`remove_data_directory_on_diverged_timelines`).
    pub may_replace_diverged: bool,
    /// The directory may be replaced by a clone after a failed rewind (`remove_data_directory_on_rewind_failure`).
    pub may_replace_unrewindable: bool,
    /// One that no rewind can mend may be replaced if it is kept aside (`keep_diverged`).
    pub may_set_aside: bool,
    /// A replica method works without a leader (`no_leader`).
    pub may_clone_without_leader: bool,
    /// A watchdog device is required to lead.
    pub watchdog_required: bool,
    /// Replication slots are used.
    pub use_slots: bool,
    /// Hand the leader key straight to the candidate in a switchover (spec/ha.md §23.4).
    pub hand_over: bool,
    /// Time kept before the lease's end in which PostgreSQL must be stopped (S1's margin).
    pub stop_margin: Duration,
    /// How long before the lease's end an armed watchdog device resets the host; zero without one.
    pub reset_margin: Duration,
    /// A leader whose container has provably ended is replaced before its lease ends, in the asynchronous mode.
    pub fast_failover: bool,
    /// How long a silent leader is tolerated in the synchronous modes; `None`: to the end of its lease.
    pub silence_limit: Option<Duration>,
    /// How long this member may be silent as the leader in the asynchronous mode; `None`: to the end of its lease.
    pub members_timeout: Option<Duration>,
}

impl Settings {
    /// How long the server of a leader may take when it was decided to start or to prepare it. `primary_start_timeout` of zero means that
    /// others go first; with nobody to go first it has one lease.
    #[must_use]
    pub fn start_patience(&self) -> Duration {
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

/// What the store said in this turn.
#[derive(Debug, Clone, PartialEq)]
#[allow(
    clippy::large_enum_variant,
    reason = "one value per turn; a box would only cost"
)]
pub enum StoreView {
    /// A snapshot of this turn (at least as new as this node's own last write).
    Fresh(Arc<Cluster>),
    /// No answer within the budget.
    Silent {
        /// When it last answered; `None` = never.
        since: Option<Moment>,
        /// The last snapshot, for topology only.
        last: Option<Arc<Cluster>>,
        /// It does answer, and lets this member read nothing.
        refuses: bool,
    },
}

/// Our own record of the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseView {
    /// When the last successful acquire or renewal was SENT.
    pub sent: Moment,
    /// `sent` and its term ([`super::lease_term`]): after this the store may give the key to somebody else.
    pub expires: Moment,
}

/// What this turn has already tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tried {
    /// Outcome of a renewal in this turn.
    pub renew: Option<Outcome>,
    /// The store answered the renewal, and rejects the request itself: the outcome is `Unknown`.
    pub rejected: bool,
    /// Outcome of an acquisition (acquire, adopt, take) in this turn.
    pub acquire: Option<Outcome>,
    /// Outcome of the last document write in this turn.
    pub write: Option<Outcome>,
    /// The revision of this node's claim on `initialize`, written in this turn.
    pub claimed: Option<crate::types::Revision>,
    /// Outcome of a hand-over in this turn.
    pub hand_over: Option<Outcome>,
    /// Outcome of a release in this turn.
    pub release: Option<Outcome>,
    /// Outcome of a change of `synchronous_standby_names` in this turn: `Done` = seen in force, `Unknown` = written, not seen yet.
    pub names: Option<Outcome>,
    /// Outcome of asking the members in failsafe mode: `Done` = all agreed, and the lease was extended; `Unknown` = the store answered
    /// first.
    pub failsafe: Option<Outcome>,
    /// Outcome of [`super::Step::CutOff`] in this turn.
    pub cut_off: Option<Outcome>,
    /// Outcome of [`super::Step::Kill`] in this turn.
    pub killed: Option<Outcome>,
    /// The store was read again by [`super::Step::Reload`].
    pub reloaded: bool,
    /// Steps carried out in this turn so far.
    pub steps: u32,
}

/// The three outcomes of a write, without their payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The store applied the write.
    Done,
    /// The store said no.
    Refused,
    /// It may have happened.
    Unknown,
}

/// The local PostgreSQL and its data directory.
#[derive(Debug, Clone, PartialEq)]
pub struct Local {
    pub directory: Directory,
    /// The data there were made by an upgrade, of those with this identifier.
    pub succeeds: Option<SystemId>,
    /// No server has been started on them since: they may not be the cluster's.
    pub untried: bool,
    pub process: Process,
    /// My role as published.
    pub role: Role,
    /// My state as published.
    pub state: PgState,
    /// Server version, once known.
    pub version: Option<PgVersion>,
    /// Recovery is configured (standby.signal, recovery.signal, recovery.conf).
    pub standby_configured: bool,
    /// It was a primary on this timeline before it was started as the standby of nobody, by a mark that outlives the agent.
    pub was_primary_on: Option<Timeline>,
    /// Which timeline was opened last in the history of the data, and by whom, as far as that was written down there.
    pub opener: Option<(Timeline, MemberName)>,
    /// pg_rewind has begun to change the directory and did not finish: no server may start there. The path of the mark that says so.
    pub half_rewound: Option<String>,
    /// Where it stands, when it runs and answered in this turn.
    pub position: Option<Position>,
    /// It runs, answers, and does not say where it stands: why, and what to do about it.
    pub refusal: Option<String>,
    /// What the replication settings on disk point to; `None` = nothing configured.
    pub follows: Option<Upstream>,
    /// Whether this history is a prefix of the leader's, as last checked.
    pub divergence: Divergence,
    /// Replay is paused because `max_*` settings are below the primary's.
    pub replay_paused: bool,
    /// Who decides `synchronous_standby_names` in the files here; `None` = nobody has since the agent started.
    pub standby_names: Option<StandbyNames>,
    /// What the running server says of synchronous replication.
    pub replication: Option<Replication>,
    /// Logical slots of the leader that this standby should have and has not.
    pub missing_slots: Vec<String>,
    /// The WAL segment that this standby needs next and its upstream has removed.
    pub missing_wal: Option<String>,
    /// It is cut off from its leader.
    pub cut: Option<Cut>,
    /// When this standby was last seen to have received WAL: when it had been looked at before.
    pub received_at: Option<Moment>,
}

/// Who decides `synchronous_standby_names`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StandbyNames {
    /// The user's configuration.
    Configured,
    /// The core: this value; `None` = unset.
    Managed(Option<String>),
}

/// Synchronous replication as the running server has it (spec/ha.md §12.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replication {
    /// When it was asked.
    pub at: Moment,
    /// `synchronous_standby_names` in force.
    pub names: String,
    /// What a commit waits for, by `synchronous_commit`.
    pub acknowledged: Acknowledged,
    /// Who is connected.
    pub standbys: Vec<Connection>,
    /// The checkpointer is at work and may not have read its settings since they were changed. Asked for while
    /// [`super::Memory::waits_for_checkpointer`]; `false` otherwise, and where it cannot be known.
    pub checkpointing: bool,
}

impl Replication {
    /// This member receives from here, and has caught up.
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
    /// Its application_name.
    pub name: String,
    /// It streams (is not catching up or taking a backup).
    pub streaming: bool,
    /// What it is to commits.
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
    /// Missing or empty by the rule of spec/postgres-management.md §1.3.
    Empty,
    /// Cannot be read; the text says why.
    Inaccessible(String),
    Present {
        /// Its identifier; `None` = the control file is unreadable: broken.
        system_id: Option<SystemId>,
        /// The control file's facts, if readable.
        control: Option<Control>,
    },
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
        /// It died without having been asked to stop.
        crashed: bool,
    },
    /// Alive, does not accept connections yet.
    Starting { since: Moment },
    /// Accepts connections.
    Up,
}

/// Where the running server stands.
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
        /// Received position (zero: none).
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
    /// Diverged; the text says where, for people.
    Diverged {
        from: Source,
        /// In words, with timelines and positions.
        detail: String,
    },
    /// A rewind was tried and failed.
    RewindFailed {
        from: Source,
        /// So will every other: the directory lacks WAL of its own, and no archive has it.
        for_good: bool,
    },
}

/// One member's answer to a status request in this turn (spec/ha.md §6.2).
#[derive(Debug, Clone, PartialEq)]
pub struct Peer {
    pub name: MemberName,
    /// What it said; `None` = unreachable, or its PostgreSQL does not answer.
    pub answer: Option<PeerAnswer>,
    /// What it said that its PostgreSQL is doing; `None` = nothing.
    pub state: Option<PgState>,
}

impl Peer {
    /// One that was not heard.
    #[must_use]
    pub fn silent(name: MemberName) -> Peer {
        Peer {
            name,
            answer: None,
            state: None,
        }
    }

    /// It was heard, and is no primary nor about to become one.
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

    /// It was heard and cannot say how much it has, because its PostgreSQL is between a stop and the start that follows. One that has failed
    /// is tried again.
    pub(super) fn is_returning(&self) -> bool {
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
    /// It is in recovery.
    pub in_recovery: bool,
    /// Position of a standby: max(received, replayed); of a primary: its flush position.
    pub lsn: Lsn,
    /// Its timeline, if it knows.
    pub timeline: Option<Timeline>,
    /// The identifier of its data, if it says so.
    pub system_id: Option<SystemId>,
    pub tags: Tags,
    /// Its required watchdog is unusable.
    pub watchdog_failed: bool,
    /// It says that it could not serve.
    pub cannot_serve: bool,
    /// It has not replayed yet what it had received before it was started: it has more than `lsn` says.
    pub replaying: bool,
    /// It receives WAL from a server that runs.
    pub streaming: bool,
    /// Its tie to the leader at a moment before `lsn` was read.
    pub tie: Tie,
    /// The leader of which it hears nothing.
    pub suspects: Option<MemberName>,
    /// Whose WAL it has, as far as it knows.
    pub received: Option<Received>,
    /// Its part in the members' lease.
    pub grant: Option<Grant>,
}

/// Where the WAL of a standby comes from. Of two standbys that have received the same leader's WAL on the same timeline, the one that has
/// more continues the history of the other: that needs no comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Received {
    /// The leader from which it has streamed.
    pub from: MemberName,
    /// The timeline of both then.
    pub timeline: Timeline,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchdogView {
    /// It is armed, or need not be: the mode is off, or `automatic` and the device does not work.
    pub armed: bool,
    /// It is or could be armed, or the mode is not `required`.
    pub usable: bool,
}

/// A local request (REST) that changes what this node does.
#[derive(Debug, Clone, PartialEq)]
pub enum Request {
    Restart {
        /// Bound of the start; `None` = primary_start_timeout.
        timeout: Option<Duration>,
        data: Data,
    },
    /// Wipe and clone again.
    Reinitialize {
        /// Cancel a running job for it.
        force: bool,
        /// Clone from the leader even if a replica is preferred.
        from_leader: bool,
    },
}
