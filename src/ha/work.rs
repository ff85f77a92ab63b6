//! The one long job: what it does, with which server, and how far it is. Decisions begin it, observations show it.

use std::fmt;
use std::time::Duration;

use crate::types::{Lsn, MemberName, Moment};

/// Long work. One at a time; cancellable; never in the loop.
#[derive(Debug, Clone, PartialEq)]
pub enum Job {
    /// Create a new database cluster: initdb or a custom method, start, users and post_bootstrap. Cleans up after itself.
    Bootstrap,
    /// Copy another server's data directory, then configure it as its standby (not started).
    Clone {
        /// From whom; `Nobody`: a method that needs no server.
        from: Upstream,
    },
    /// Start the server as a primary where it stands (crash recovery under the held lease).
    StartPrimary {
        /// The time after which the start is given up.
        timeout: Duration,
    },
    /// Start the server as a standby.
    StartStandby { of: Upstream },
    /// Restart a running standby because its new settings need it.
    RestartToFollow { of: Upstream },
    /// Leave recovery. The agent starts it only with the lease at hand.
    Promote,
    /// Stop the server and stay down.
    Stop {
        mode: StopMode,
        /// Bound; `None` = until it is down (escalates to immediate at the bound).
        bound: Option<Duration>,
        /// Run a CHECKPOINT first to make the stop short.
        checkpoint: bool,
        /// The purpose decides whether sessions are drained first, and what follows the stop.
        purpose: StopPurpose,
    },
    /// Restart the server in its role (user's request, pending settings).
    Restart {
        /// Bound of the start.
        timeout: Duration,
        data: Data,
    },
    /// Copy logical slots from the leader, which takes a restart.
    CopySlots { from: Upstream, slots: Vec<String> },
    /// Compare histories with this leader; the result is the observation's `divergence`.
    CheckDivergence { with: Upstream },
    /// Single-user crash recovery, so that a rewind is possible.
    CrashRecovery,
    /// pg_rewind from this server (stopped before).
    Rewind { from: Upstream },
    /// Put the directory aside or remove it (as the settings allow), then clone.
    Replace {
        from: Upstream,
        /// The reason decides, with the settings, whether the old directory is kept.
        because: ReplaceReason,
    },
}

impl Job {
    /// The job's name as a label of metrics.
    #[must_use]
    pub fn label(&self) -> &'static str {
        self.names().label
    }

    /// The job's name in logs and explanations. It is Patroni's where Patroni has one.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.names().name
    }

    /// The job's name in the answer to a request that it blocks, as in "restart already in progress".
    #[must_use]
    pub fn busy_name(&self) -> &'static str {
        self.names().busy_name
    }

    fn names(&self) -> Names {
        let (label, name, busy_name) = match self {
            Job::Bootstrap => ("bootstrap", "bootstrap", "bootstrap"),
            Job::Clone { .. } => (
                "clone",
                "bootstrap from another server",
                "bootstrap from leader",
            ),
            Job::StartPrimary { .. } => (
                "start_primary",
                "starting primary",
                "starting primary after failure",
            ),
            Job::StartStandby { .. } => (
                "start_standby",
                "starting as a secondary",
                "restarting after failure",
            ),
            Job::RestartToFollow { .. } => (
                "restart_to_follow",
                "changing primary_conninfo and restarting",
                "changing primary_conninfo and restarting",
            ),
            Job::Promote => ("promote", "promote", "promote"),
            Job::Stop {
                purpose: StopPurpose::Switchover,
                ..
            } => ("stop", "switchover: demote", "demote"),
            Job::Stop { .. } => ("stop", "stopping", "demote"),
            Job::Restart {
                data: Data::Upgraded,
                ..
            } => ("restart", "upgrade", "restart"),
            Job::Restart { .. } => ("restart", "restart", "restart"),
            Job::CopySlots { .. } => (
                "copy_slots",
                "copying logical replication slots",
                "copy_logical_slots",
            ),
            Job::CheckDivergence { .. } => (
                "check_divergence",
                "comparing histories",
                "checking timelines",
            ),
            Job::CrashRecovery => (
                "crash_recovery",
                "doing crash recovery in a single user mode",
                "doing crash recovery in a single user mode",
            ),
            Job::Rewind { .. } => ("rewind", "running pg_rewind", "running pg_rewind"),
            Job::Replace { .. } => ("replace", "reinitialize", "reinitialize"),
        };
        Names {
            label,
            name,
            busy_name,
        }
    }
}

/// What a job is called in different outputs. Tools read all three, so they cannot be made alike.
struct Names {
    label: &'static str,
    name: &'static str,
    busy_name: &'static str,
}

/// With which files a server is started again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    /// The files that it has.
    Present,
    /// The files of an earlier moment, which were restored beside them.
    Restored,
    /// The files of another major version, which are made of them. The server stays down until the cluster knows of it (`ha::upgrade`).
    Upgraded,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// Disconnect clients, checkpoint.
    Fast,
    /// No checkpoint: crash recovery follows.
    Immediate,
}

/// Why a stop happens (spec/ha.md §7.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopPurpose {
    /// A switchover or failover request; the key goes to somebody else at the safe point.
    Switchover,
    /// The lease is lost or about to end, or somebody else leads.
    LostLease,
    /// The store is silent.
    StoreSilent,
    /// The agent is stopping.
    Shutdown,
    /// The server starts too slowly or does not answer, the watchdog cannot be armed, or the data is gone.
    CannotLead,
    /// The directory is about to be worked on (rewind, replace).
    Maintenance,
    /// The cluster became a standby cluster.
    DemoteCluster,
}

/// Why a directory is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplaceReason {
    Requested,
    /// The operator asked for a base backup of the leader, whatever methods are configured (spec/postgres-management.md §9.4).
    RequestedFromLeader,
    Diverged,
    /// A rewind failed or the WAL that the standby needs is gone, and either `remove_data_directory_on_*` setting is on.
    RewindFailed,
    /// No rewind can mend it. It must be kept aside, or stay where it is.
    Unrewindable,
    /// The cluster has another major version.
    Upgraded,
}

impl ReplaceReason {
    /// Whether an operator asked for it; then no setting is needed that allows it.
    pub fn on_request(self) -> bool {
        match self {
            ReplaceReason::Requested
            | ReplaceReason::RequestedFromLeader
            | ReplaceReason::Upgraded => true,
            ReplaceReason::Diverged | ReplaceReason::RewindFailed | ReplaceReason::Unrewindable => {
                false
            }
        }
    }
}

/// The one long job.
#[derive(Debug, Clone, PartialEq)]
pub enum JobView {
    Idle,
    Running {
        job: Job,
        since: Moment,
        /// A stop has written its shutdown checkpoint at this position: no commit can be acknowledged any more (the safe
        /// point), although the postmaster may still run (archiving, slow walsenders).
        shut_down_at: Option<Lsn>,
        /// It was told to cancel.
        cancelled: bool,
    },
    /// Ended; shown in exactly one turn.
    Finished {
        job: Job,
        end: JobEnd,
    },
}

/// How a job ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobEnd {
    /// The job succeeded.
    Done,
    /// A stop that wrote its shutdown checkpoint.
    StoppedAt(ShutdownEnd),
    /// Not; the text is for people.
    Failed(String),
    /// Cancelled before its point of no return.
    Cancelled,
}

/// Where the WAL of a server ends that was shut down cleanly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShutdownEnd {
    /// A standby that has received this lacks no commit. With archiving it is right before the checkpoint (spec/ha.md §7.3).
    pub commits: Lsn,
    /// The shutdown checkpoint.
    pub checkpoint: Lsn,
}

/// A server to receive WAL from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Upstream {
    /// A member of this cluster.
    Member { name: MemberName, conn_url: String },
    /// The remote primary of a standby cluster (or its archive only).
    Remote {
        /// Host or hosts; `None`: archive only.
        host: Option<String>,
        /// Port or ports.
        port: Option<String>,
        /// The slot on the upstream server.
        slot: Option<String>,
        restore_command: Option<String>,
    },
    /// Configured as a standby of nobody (read-only, waits).
    Nobody,
}

impl Upstream {
    /// Whom a copy is made from, in upstream's words.
    #[must_use]
    pub fn as_source(&self, leader: Option<&MemberName>) -> String {
        match self {
            Upstream::Member { name, .. } if leader == Some(name) => format!("leader '{name}'"),
            Upstream::Member { name, .. } => format!("replica '{name}'"),
            Upstream::Remote {
                host: Some(host), ..
            } => format!("the remote primary {host}"),
            Upstream::Remote { host: None, .. } => "the remote archive".to_owned(),
            Upstream::Nobody => "no server".to_owned(),
        }
    }

    /// Whose history the local one is compared with when it is compared with this server's; `None`: nobody's.
    #[must_use]
    pub fn source(&self) -> Option<Source> {
        match self {
            Upstream::Member { name, .. } => Some(Source::Member(name.clone())),
            Upstream::Remote { host, port, .. } => Some(Source::Remote {
                host: host.clone(),
                port: port.clone(),
            }),
            Upstream::Nobody => None,
        }
    }
}

/// Whose history the local one is compared with. A verdict about one server says nothing about another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A member of this cluster.
    Member(MemberName),
    /// The remote primary of a standby cluster, by its address.
    Remote {
        /// Host or hosts.
        host: Option<String>,
        /// Port or ports.
        port: Option<String>,
    },
}

impl Source {
    /// Whether this is a standby cluster's remote primary.
    pub(super) fn is_remote(&self) -> bool {
        match self {
            Source::Member(_) => false,
            Source::Remote { .. } => true,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Member(name) => name.fmt(f),
            Source::Remote { host, port } => {
                f.write_str("the remote primary")?;
                for word in host.iter().chain(port) {
                    write!(f, " {word}")?;
                }
                Ok(())
            }
        }
    }
}
