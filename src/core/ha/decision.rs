//! The whole output of the core: one step, its reason, and the memory for the next call.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster::{Primaries, SyncState, Tenure};
use crate::types::{Lsn, MemberName, Moment, Revision, SystemId};

use super::memory::Memory;
use super::observation::{StandbyNames, Upstream};
use super::permit::Permit;
pub use super::why::Why;
pub use super::work::{Data, Job, ReplaceReason, StopMode, StopPurpose};

/// What to do now, and why.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    pub step: Step,
    pub why: Why,
    pub permit: Permit,
    /// The memory to pass in with the next observation.
    pub memory: Memory,
    /// The latest time for the next observation. It matters only if it is earlier than the next regular turn.
    pub wake_at: Option<Moment>,
}

/// One step for the agent to carry out. It contains everything it depends on, so a stale step fails its precondition instead of doing harm.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// End the turn: publish the state, refresh the member key, and wait.
    Rest,
    /// Ask these members for their status (all in parallel), then decide again with one [`Peer`] per asked member.
    ///
    /// [`Peer`]: super::observation::Peer
    AskPeers {
        /// The members to ask, with their addresses and timeouts.
        targets: Vec<PeerTarget>,
    },
    /// Ask the listed members what they hold, then decide again with their answers.
    CallRoll,
    /// In failsafe mode, ask these members whether this leader may continue. They are asked in parallel, together with the store if that is not
    /// answering. If all of them agree, the lease lasts another `ttl` from the moment of asking.
    AskFailsafe {
        /// All other members of the topology. An empty list counts as agreement.
        targets: Vec<PeerTarget>,
    },
    /// Release every member that was asked from its failsafe promise, because this member takes no more writes. This also ends this member's lease,
    /// if it still has one.
    ReleasePromises,
    /// Ask a primary that runs without the leader key to stop.
    AskToStepDown { target: PeerTarget },
    /// Try to connect to the PostgreSQL of a member that does not answer.
    ProbePrimary { conn_url: String },
    /// Read the store again (linearizable), then decide again.
    RereadStore,
    /// Renew the lease, and publish `status` (position and slots) with it.
    Renew,
    /// Try once to create the leader key.
    Acquire,
    /// Adopt a leader key that has this member's name although the agent has no record of a lease, as after its restart or a hand-over.
    Adopt,
    /// Take the leader key right after the bootstrap.
    Take,
    /// Take the leader key from its holder, by compare-and-set on the key as this observation's snapshot shows it.
    TakeOver,
    /// Durably stop the running standby from receiving WAL until the revision of `sync` changes. This invalidates the answers that peers have given
    /// in this turn.
    StopReceiving {
        /// The current revision of `sync`.
        from: Revision,
    },
    /// End the receive stop that [`Step::StopReceiving`] began. The upstream is then chosen again.
    ResumeReceiving,
    /// Delete the leader key, after publishing the position if one is given.
    Release {
        /// Position of the shutdown checkpoint, if no commit can follow it.
        publish: Option<Lsn>,
    },
    /// Publish the position, then give the leader key to this member in one transaction. The fallback is `Release`.
    HandOver {
        to: MemberName,
        /// Position of the shutdown checkpoint.
        publish: Lsn,
    },
    /// Drop the local record of the lease, which has expired or was taken.
    ForgetLease,
    /// Write a document, by compare-and-set on what this observation's snapshot shows.
    Write(Write),
    /// Start a job. A running job is aborted first, which happens only for a [`Job::Stop`] that cannot wait.
    Start(Job),
    /// Cancel the running job, unless it has passed its point of no return.
    CancelJob,
    /// Send SIGKILL to every PostgreSQL process without waiting for it to exit, and cancel the running job. The outcome is `Done` once none of the
    /// processes can run its own code any more.
    Kill,
    /// Point replication at this upstream with a reload, not a restart.
    Follow(Upstream),
    /// Write `synchronous_standby_names` into the server's files, reload the server if it is running, and observe it again.
    SetSynchronousNames(StandbyNames),
    /// Arm the watchdog device.
    ArmWatchdog,
    /// Answer the oldest request. If it is accepted, a job will start.
    Answer {
        /// `Ok` accepts the request, and `Err` refuses it.
        result: Result<(), Refused>,
    },
    /// Leave the main loop. PostgreSQL has already been dealt with.
    Exit {
        /// Whether the agent exits with a failure status.
        failure: bool,
    },
}

/// A member to ask. The address is included because the member's key may be missing from the snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTarget {
    pub name: MemberName,
    /// The `api_url` that the member last published.
    pub api_url: String,
    /// The timeout for the answer, to which the agent adds the member's distance. It is short for a member whose key is gone, so that a dead member
    /// does not delay the election.
    pub time_limit: Duration,
}

/// A document to write to the store. The agent renders it (`cluster::wire`) and uses the snapshot's revisions.
#[derive(Debug, Clone, PartialEq)]
pub enum Write {
    /// Create an empty `initialize` if there is none. This decides which member bootstraps the cluster.
    LockInitialize,
    /// Set `initialize` to this member's system identifier.
    Initialize(SystemId),
    /// Delete the empty `initialize` with this revision, because the member that locked it has failed or is gone.
    UnlockInitialize(Revision),
    /// Write the dynamic configuration in force.
    Config,
    /// Empty the failover request.
    ClearFailover,
    /// Drop only `leader` from the failover request (paused manual failover).
    FailoverWithoutLeader,
    /// Rebuild the history document from the local history file.
    History,
    /// Record in the history that the local data is an upgrade of the data with this identifier.
    RecordUpgrade(SystemId),
    /// Publish the synchronous state; compare-and-set on the revision in it.
    Sync(SyncState),
    /// Remove the `sync` document.
    DropSync,
    /// Write `tenure`, either as the leader or in order to revoke it.
    Tenure(Tenure),
    /// Write `failsafe`, which maps the names of all members, including this one, to their `api_url`. An empty map means that the mode is off.
    Failsafe(BTreeMap<MemberName, String>),
    /// Write `primaries`; compare-and-set on the revision in it.
    Primaries(Box<Primaries>),
    /// Write this position to `status`. It is where a leader that keeps the key shut its server down.
    Status(Lsn),
}

/// Why a local request is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    NoLeader,
    NotLeader,
    IAmLeader,
    JobRunning,
    NotRunning,
    StaysDown,
}
