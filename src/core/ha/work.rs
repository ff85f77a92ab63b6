//! Jobs: what each does, which server it uses, and how far it has come. A decision starts a job, and observations show its state.

use std::fmt;
use std::time::Duration;

use crate::types::{Lsn, MemberName, Moment};

/// A long-running operation. Jobs run one at a time, outside the loop, and can be cancelled.
#[derive(Debug, Clone, PartialEq)]
pub enum Job {
    /// Create a new database cluster: initdb or a custom method, start, users and post_bootstrap. It cleans up after a failure. What a
    /// cancelled one leaves is deleted by the next bootstrap or clone.
    Bootstrap,
    /// Copy another server's data directory, then configure it as its standby (not started).
    Clone {
        /// The server to copy. `Nobody` selects a method that needs no server.
        from: Upstream,
    },
    /// Start the server as a primary on its current timeline, with any crash recovery under the held lease.
    StartPrimary {
        /// The time after which the start is given up.
        timeout: Duration,
    },
    /// Start the server as a standby.
    StartStandby { of: Upstream },
    /// Restart a running standby because its new settings need it.
    RestartToFollow { of: Upstream },
    /// Leave recovery. The agent starts this job only while it holds the lease.
    Promote,
    /// Stop the server and stay down.
    Stop {
        mode: StopMode,
        /// The timeout after which the stop escalates to immediate mode. With `None` it escalates only if it stalls or a session does not end.
        bound: Option<Duration>,
        /// Make the outage short by doing first what can be done while clients are served, such as a CHECKPOINT.
        checkpoint: bool,
        /// The purpose decides whether sessions are drained first, and what follows the stop.
        purpose: StopPurpose,
    },
    /// Restart the server in its role (user's request, pending settings).
    Restart {
        /// The timeout of the start.
        timeout: Duration,
        data: Data,
    },
    /// Copy logical slots from the leader, which takes a restart.
    CopySlots { from: Upstream, slots: Vec<String> },
    /// Compare histories with this leader; the result is the observation's `divergence`.
    CheckDivergence { with: Upstream },
    /// Single-user crash recovery, so that a rewind is possible.
    CrashRecovery,
    /// Run pg_rewind on the stopped local server, with this server as the source.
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

/// What a job is called in different outputs. Tools read all three, so they cannot be unified.
struct Names {
    label: &'static str,
    name: &'static str,
    busy_name: &'static str,
}

/// The data with which a server is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    /// The current data.
    Present,
    /// The data of an earlier point in time, which was restored beside the current data.
    Restored,
    /// The current data, converted to another major version. The server stays down until the store records the upgrade (`ha::history::upgrade`).
    Upgraded,
    /// The current data, whose timeline another history has in the archive. The server stays down as a standby, which the leader starts and promotes.
    OnNewTimeline,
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
    /// A switchover or failover was requested. The key goes to another member once the shutdown checkpoint is written.
    Switchover,
    /// The lease is lost or about to end, or another member leads.
    LostLease,
    /// The store does not answer.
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
    RewindFailedOrWalGone,
    /// pg_rewind cannot repair the directory or the WAL that it needs is gone, and no setting allows deleting it. It must be kept aside, or stay.
    Irreparable,
    /// The cluster has another major version.
    Upgraded,
}

impl ReplaceReason {
    /// Whether an operator asked for the replacement, in which case no setting has to allow it.
    pub fn on_request(self) -> bool {
        match self {
            ReplaceReason::Requested
            | ReplaceReason::RequestedFromLeader
            | ReplaceReason::Upgraded => true,
            ReplaceReason::Diverged
            | ReplaceReason::RewindFailedOrWalGone
            | ReplaceReason::Irreparable => false,
        }
    }
}

/// The state of the job. Only one job runs at a time.
#[derive(Debug, Clone, PartialEq)]
pub enum JobView {
    Idle,
    Running {
        job: Job,
        since: Moment,
        /// The position at which a stop has written its shutdown checkpoint. From then on no more commits can be acknowledged, although
        /// the postmaster may still be running for archiving or slow walsenders.
        shut_down_at: Option<Lsn>,
        /// The job has been asked to cancel.
        cancelled: bool,
    },
    /// The job has ended. Exactly one turn shows this state.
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
    /// The job failed, with this error message.
    Failed(String),
    /// Cancelled before its point of no return.
    Cancelled,
}

/// The end of the WAL of a server that was shut down cleanly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShutdownEnd {
    /// A standby that has received WAL up to here lacks no commit. With archiving, this is just before the checkpoint (spec/ha.md §7.3).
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
        /// The host or hosts, or `None` if there is only an archive.
        host: Option<String>,
        /// Port or ports.
        port: Option<String>,
        /// The slot on the upstream server.
        slot: Option<String>,
        restore_command: Option<String>,
    },
    /// No upstream: the server is a read-only standby that waits.
    Nobody,
}

impl Upstream {
    /// Names this server as the source of a clone, in Patroni's wording.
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

    /// Identifies this server for a comparison of histories. Returns `None` if there is no upstream.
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

/// The server with whose history the local one is compared. A result about one server does not apply to another.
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
