//! The whole input of the core: what this node knows at one moment, and what it remembers of earlier turns.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::{Cluster, Tags, Tie};
use crate::types::{
    Lsn, MemberName, Moment, PgState, PgVersion, ReplicationState, Revision, Role, SystemId,
    Timeline, WallTime,
};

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
    /// Given to whom.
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
    /// Synchronous replication mode.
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
    /// A leader whose container has provably ended is replaced before its lease ends, in the asynchronous mode.
    pub fast_failover: bool,
    /// How long a silent leader is tolerated in the synchronous modes; `None`: to the end of its lease.
    pub silence_limit: Option<Duration>,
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
    /// It happened.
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
    /// The postmaster.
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
    /// [`Memory::waits_for_checkpointer`]; `false` otherwise, and where it cannot be known.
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
    /// Everything else.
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
        /// Replayed position.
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
    /// Who was asked.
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
    /// Restart PostgreSQL.
    Restart {
        /// Bound of the start; `None` = primary_start_timeout.
        timeout: Option<Duration>,
        /// With which files.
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

/// What the core remembers between decisions. The agent keeps it and hands it back; it never looks inside.
///
/// Losing it (agent restart) costs time, never safety: everything that safety needs can be read again from the store, from the
/// control file and from the configuration on disk.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Memory {
    /// Members of the last snapshot that had a leader, for races in which member keys have expired.
    pub(super) last_led: BTreeMap<MemberName, crate::cluster::Member>,
    /// The leader in the last snapshot that had one.
    pub(super) last_leader: Option<MemberName>,
    /// A promotion failed or the watchdog could not be armed: no race until then.
    pub(super) no_race_until: Option<Moment>,
    /// When a rewind that failed is tried again.
    pub(super) rewind_again: Option<Moment>,
    /// When logical slots that could not be copied are tried again.
    pub(super) copy_again: Option<Moment>,
    /// When a standby whose WAL is gone is copied anew again, should the last copy have failed.
    pub(super) replace_again: Option<Moment>,
    pub(super) election: ElectionMemory,
    /// Position in the previous turn; tells whether WAL still arrives.
    pub(super) previous_lsn: Option<(Moment, Lsn)>,
    /// How far this node's creation of the cluster has come.
    pub(super) bootstrap: Bootstrap,
    /// Why it has failed.
    pub(super) bootstrap_error: String,
    /// The revision of the claim under which it creates the cluster: another one is somebody else's.
    pub(super) claim: Option<crate::types::Revision>,
    pub(super) history: HistoryMemory,
    /// The timeline to which an archive has brought this member, and whether it is past the place where the cluster has left that.
    pub(super) restores_on: Option<(Timeline, bool)>,
    /// The directory was just cloned or rewound and not started since: its history is the source's.
    pub(super) fresh: bool,
    /// The leader and its timeline with which a comparison was begun.
    pub(super) comparing: Option<(Source, Option<Timeline>)>,
    /// PostgreSQL was stopped (or stays down) to give the leader key away.
    pub(super) abdicating: bool,
    /// The store has shown a cluster, or this server was not found running: it may stand for election.
    pub(super) belongs: bool,
    /// This standby has taken the leader key and has not been promoted since.
    pub(super) acquired: bool,
    /// A switchover stopped this leader: it comes back as a standby even when paused.
    pub(super) switching: bool,
    /// This server comes back even when paused: it is what a request was about, a copy or a switchover.
    pub(super) returns: bool,
    /// This standby has received from its leader since histories were last compared, so they agree, whatever was found.
    pub(super) refuted: bool,
    /// Since when the leader of a standby cluster receives nothing because of a switchover.
    pub(super) handing_on: Option<Moment>,
    /// Members that were on this leader's timeline when its switchover began.
    pub(super) successors: BTreeSet<MemberName>,
    /// The candidate of a switchover that is yet to connect, and since when it is waited for.
    pub(super) connection_awaited: Option<(MemberName, Moment)>,
    /// Members that received from this server when it was last seen to serve.
    pub(super) streamed_by: BTreeSet<MemberName>,
    /// Since when a successor of a higher priority is waited for after the stop.
    pub(super) successor_awaited: Option<Moment>,
    /// The end of this primary that is yet to be published, and when it was seen (demote-cluster).
    pub(super) ended_at: Option<(Lsn, Moment)>,
    /// Shutdown checkpoint of the last stop and when its end was seen, while PostgreSQL is down.
    pub(super) stopped_at: Option<(Lsn, Moment)>,
    /// A request was accepted and its job has not begun yet.
    pub(super) accepted: Option<Request>,
    /// How long the start of the restart that was asked for may take, by the request's own word, until the server runs.
    pub(super) start_limit: Option<Duration>,
    /// Replication was pointed there at that time; not repeated at once when the observation still differs.
    pub(super) followed: Option<(Upstream, Moment)>,
    /// How often histories were compared again since then, because the server does not stream.
    pub(super) compared_again: u32,
    /// What `synchronous_standby_names` was last set to, and when.
    pub(super) names_written: Option<(StandbyNames, Moment)>,
    /// `synchronous_standby_names` as this primary has it in force, and what was acknowledged before.
    pub(super) in_force: Option<InForce>,
    /// Commits on this primary have been known to wait, for whomever, since `synchronous_standby_names` was last empty.
    pub(super) commits_wait: bool,
    /// The value that this running standby uses, and since when it has been seen.
    pub(super) names_on_standby: Option<(String, Moment)>,
    /// The synchronous state under which this member was elected, until it makes use of that.
    pub(super) elected_under: Option<Option<crate::types::Revision>>,
    /// A write of `sync` based on this revision was not answered then: it may still happen.
    pub(super) sync_doubt: Option<(Option<crate::types::Revision>, Moment)>,
    /// Whether a leader can have missed that failsafe mode is off.
    pub(super) failsafe_off: FailsafeOff,
    pub(super) tenure: TenureMemory,
    /// While the store is silent some members answered and not all in time: they get all of it.
    pub(super) failsafe_patient: bool,
    /// Since when this standby asks to be released from synchronous duty before it stops.
    pub(super) leaving: Option<Moment>,
    /// What keeps this node from serving.
    pub(super) ailing: Option<Ailing>,
    /// For how long its disk has taken nothing, where that is too long.
    pub(super) disk_hangs: Option<Duration>,
    /// This leader does not look for a better one before then.
    pub(super) stays_until: Option<Moment>,
    /// This member stops, and finishes the cluster that it creates until then.
    pub(super) finish_until: Option<Moment>,
    /// Since when the primary here runs and does not answer.
    pub(super) silent_since: Option<Moment>,
    /// An empty `initialize` of this revision with nobody at work, and since when.
    pub(super) claim_idle: Option<(Option<crate::types::Revision>, Moment)>,
    /// This member's tie to its leader.
    pub(super) tie: Tie,
    /// The leader of which this member hears nothing.
    pub(super) suspects: Option<MemberName>,
    /// The leader has followed one that was replaced early: it is only replaced so, too, if its processes are gone.
    pub(super) spared_until: Option<Moment>,
    /// Since when this member leaves an early take-over to one that goes first.
    pub(super) gives_way: Option<Moment>,
    /// Whose WAL this standby has, since it was started or pointed elsewhere.
    pub(super) received: Option<Received>,
    /// Where this standby stopped receiving, and which of the others had no less.
    pub(super) continued_by: Option<(Lsn, BTreeSet<MemberName>)>,
    /// The leader key tells this member's name and is another process's: this one began without data, and without a document of its own.
    pub(super) key_of_a_namesake: bool,
    /// From whom the key is being taken before the end of the lease.
    pub(super) taking_from: Option<MemberName>,
    /// From whom it was taken, and when that one's lease has ended at the latest.
    pub(super) owed: Option<(MemberName, Moment)>,
}

impl Memory {
    /// What this member says of its tie to the leader when it is asked.
    #[must_use]
    pub fn tie(&self) -> Tie {
        self.tie
    }

    /// The leader of which this member hears nothing.
    #[must_use]
    pub fn suspects(&self) -> Option<&MemberName> {
        self.suspects.as_ref()
    }

    /// Whose WAL this standby has, for the others to compare with.
    #[must_use]
    pub fn received(&self) -> Option<&Received> {
        self.received.as_ref()
    }

    /// The tie as the member document has it: one that is cut off asks to be taken back only by a leader that it hears.
    #[must_use]
    pub fn published_tie(&self) -> Tie {
        match self.tie {
            Tie::Cut(_) if self.suspects.is_some() => Tie::Kept,
            tie => tie,
        }
    }

    /// A request was accepted and its work has not begun yet.
    #[must_use]
    pub fn has_accepted(&self) -> bool {
        self.accepted.is_some()
    }

    /// The timeline on which this server was a primary, if that is not known to be part of the cluster's history.
    #[must_use]
    pub fn was_primary_on(&self) -> Option<Timeline> {
        self.history.was_primary_on
    }

    /// This standby is about to stop and asks not to be synchronous: its member document says `nosync` (spec/ha.md §12.8).
    #[must_use]
    pub fn leaves_synchronous_duty(&self) -> bool {
        self.leaving.is_some()
    }

    /// Whether commits wait at all by now depends on the checkpointer: the server is to be asked what that is doing.
    #[must_use]
    pub fn waits_for_checkpointer(&self) -> bool {
        let unheeded = |it: &InForce| it.reference.is_none() && !it.names.is_empty();
        !self.commits_wait && self.in_force.as_ref().is_some_and(unheeded)
    }

    /// The first synchronous standbys of this new primary are about to be named. A checkpoint at full speed would keep their commits from
    /// waiting, and them out of the store, for as long as it takes.
    #[must_use]
    pub fn names_settle(&self, now: Moment) -> bool {
        let is_new = |it: &InForce| now.since(it.primary_since) < Duration::from_secs(2);
        !self.commits_wait && self.in_force.as_ref().is_some_and(is_new)
    }

    /// What keeps this node from serving as it should; its member document and its status say so.
    #[must_use]
    pub fn cannot_serve(&self) -> Option<String> {
        if self.disk_hangs.is_some() {
            return Some("nothing can be written where its data or its WAL lies".to_owned());
        }
        let ailing = self.ailing.as_ref().filter(|ailing| ailing.lasting);
        ailing.map(|ailing| ailing.because.clone()).or_else(|| {
            let from: &dyn fmt::Display = match self.history.diverged.as_ref()? {
                Source::Member(name) => name,
                Source::Remote { .. } => &"the remote primary",
            };
            Some(format!("its history has diverged from {from}'s"))
        })
    }

    /// Leading a standby cluster with such a history is better than nobody at all: nothing is written there, and an operator may make
    /// this site the primary one.
    pub(super) fn has_left_the_remote(&self) -> bool {
        self.history
            .diverged
            .as_ref()
            .is_some_and(Source::is_remote)
    }
}

/// What an election is waiting for. It is reset as a whole as soon as the cluster has a leader.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct ElectionMemory {
    /// Since when the race is backed off (`primary_race_backoff`).
    pub(super) race_backoff: Option<Moment>,
    /// Others hold back for a named candidate until then.
    pub(super) yield_until: Option<Moment>,
    /// Since when the election waits for a peer that cannot say yet how much it has.
    pub(super) positions_awaited: Option<Moment>,
    /// Since when this agent, which has seen no leader yet, waits for members to appear.
    pub(super) members_awaited: Option<Moment>,
    /// Since when the election leaves the key to a member of a higher priority.
    pub(super) preferred_awaited: Option<Moment>,
    /// Since when this member leaves the key to those that failsafe mode knows.
    pub(super) known_awaited: Option<Moment>,
}

/// What this member has done under its present lease. It is reset as a whole while there is no lease.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct TenureMemory {
    /// A failsafe topology was sent in this turn.
    pub(super) failsafe_sent: Option<BTreeMap<MemberName, String>>,
    /// This leader has published the topology under its present lease.
    pub(super) failsafe_published: bool,
    /// Members (with their addresses) of topologies whose writes were not answered then.
    pub(super) failsafe_doubt: BTreeMap<MemberName, (String, Moment)>,
    /// The watchdog was to be armed since it was last seen armed or not needed.
    pub(super) watchdog_tried: bool,
    /// A write of `sync` based on this revision was sent in this turn.
    pub(super) sync_sent: Option<Option<crate::types::Revision>>,
}

/// What is known about the history of the data directory. It is reset as a whole when other data take its place.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct HistoryMemory {
    /// The directory was brought back by a method that needs no leader: it may lack what this member wrote later.
    pub(super) restored: bool,
    /// The timeline on which this directory was a primary since it was last proven a prefix of a leader's history.
    pub(super) was_primary_on: Option<Timeline>,
    /// Who opened the timeline this directory is on, as the history said while it was received or written here.
    pub(super) opened_by: Option<(Timeline, MemberName)>,
    /// The leader from whose history this one is known to have diverged, until it was repaired or proven a prefix.
    pub(super) diverged: Option<Source>,
    /// Single-user crash recovery was tried since the last successful start.
    pub(super) crash_recovery_done: bool,
    /// The crash recovery was a standby's, whose control file has looked like a primary's since.
    pub(super) recovered_standby: bool,
    /// The leader and its timeline with which histories were last compared to a verdict.
    pub(super) compared_with: Option<(Source, Option<Timeline>)>,
}

/// A condition that keeps this node from serving, with the memory that keeps it from flapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Ailing {
    /// First seen.
    pub(super) since: Moment,
    /// Last seen.
    pub(super) seen: Moment,
    /// It has lasted long enough to count.
    pub(super) lasting: bool,
    pub(super) because: String,
}

/// The value of `synchronous_standby_names` in force on this primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InForce {
    pub(super) names: String,
    /// Since when it has been seen.
    pub(super) since: Moment,
    /// The primary's position once every backend must have taken it up: a standby that has this has everything acknowledged before.
    pub(super) reference: Option<Lsn>,
    /// Since when this server has been seen as a primary.
    pub(super) primary_since: Moment,
}

/// What is known of who has heard that failsafe mode is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum FailsafeOff {
    /// Perhaps nobody; or it is on.
    #[default]
    Unheard,
    /// The store has answered without a break since then, and it was off.
    Since(Moment),
    /// A leader has heard that the mode is off.
    Heard,
}

/// How far this node's creation of a new cluster has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Bootstrap {
    /// Not creating one.
    #[default]
    None,
    /// The claim on `initialize` was sent in this turn.
    Claiming,
    /// The claim's outcome is unknown since then.
    InDoubt(Moment),
    /// The claim is ours; the job runs or is about to.
    Claimed,
    /// The server runs; documents and the leader key are still to be written.
    Ready,
    /// The job failed and has cleaned up; the claim is to be withdrawn.
    Failed,
}
