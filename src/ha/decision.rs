//! The whole output of the core: one step, its reason, and the memory for the next call.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster::{SyncState, Tenure};
use crate::types::{Lsn, MemberName, Moment, Revision, SystemId};

use super::memory::Memory;
use super::observation::{StandbyNames, Upstream};
pub use super::why::Why;
pub use super::work::{Data, Job, ReplaceReason, StopMode, StopPurpose};

/// What to do now, and why.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    pub step: Step,
    pub why: Why,
    /// Hand this back with the next observation.
    pub memory: Memory,
    /// Observe again no later than this, if earlier than the regular turn.
    pub wake_at: Option<Moment>,
}

/// One step. It carries everything it depends on: a stale step fails its precondition instead of doing harm.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// End of the turn: publish, touch the member key, wait.
    Rest,
    /// Ask these members for their status (all in parallel), then decide again with one [`Peer`] per asked member.
    ///
    /// [`Peer`]: super::observation::Peer
    AskPeers {
        /// Whom, where, and how long.
        whom: Vec<Asked>,
    },
    /// Failsafe mode: ask these members whether this leader may go on, all in parallel and together with the store if that is silent.
    /// If every one of them agrees, the lease holds for another ttl from the moment of asking.
    AskFailsafe {
        /// All others of the topology; nobody = agreed.
        whom: Vec<Asked>,
    },
    /// Release every member that has been asked from its word: nothing here writes any more. This node's lease, if it still has one, ends
    /// with it.
    FreeMembers,
    /// Read the store again (linearizable), then decide again.
    Reload,
    /// Extend the lease; with it publish `status` (position, slots).
    Renew,
    /// Try once to create the leader key.
    Acquire,
    /// The snapshot shows the key as mine but I have no lease record (restart of the agent, hand-over): adopt it.
    Adopt,
    /// Become leader right after bootstrap.
    Take,
    /// Take the leader key from its holder, compare and set on what the snapshot of this observation shows of it.
    TakeOver,
    /// Make sure, durably, that the running standby receives no WAL until `sync` has another revision than this. Answers of peers of this
    /// turn are void after it.
    CutOff {
        /// The revision that `sync` has.
        from: Revision,
    },
    /// That is over: forget it. Whom to receive from is decided anew.
    EndCut,
    /// Delete the leader key; first publish this position if given.
    Release {
        /// Position of the shutdown checkpoint, if no commit can follow it.
        publish: Option<Lsn>,
    },
    /// Give the leader key to this member in one transaction after publishing the position; fall back to `Release`.
    HandOver {
        to: MemberName,
        /// Position of the shutdown checkpoint.
        publish: Lsn,
    },
    /// The lease is gone (expired or taken): forget our record of it.
    ForgetLease,
    /// Write a document, compare-and-set on what the snapshot of this observation showed.
    Write(Write),
    /// Begin the one long job. If one is running (only ever for a [`Job::Stop`] that cannot wait), it is aborted first.
    Start(Job),
    /// Tell the running job to stop before its point of no return.
    CancelJob,
    /// End PostgreSQL without waiting for it: every process gets SIGKILL. `Done` once none of them runs anything of its own any more. The
    /// running job is cancelled.
    Kill,
    /// Point replication here and reload (no restart).
    Follow(Upstream),
    /// Write `synchronous_standby_names` into the server's files; a running server reloads them. Afterwards look at the server again.
    SetSynchronousNames(StandbyNames),
    /// Arm the watchdog device.
    ArmWatchdog,
    /// Answer the oldest request: accepted (a job will start) or refused.
    Answer {
        /// `Err` = refusal.
        result: Result<(), Refused>,
    },
    /// Leave the main loop; the reason says why. PostgreSQL has been dealt with already.
    Exit {
        /// True: the agent ends with a failure status.
        failure: bool,
    },
}

/// One member to ask. The address comes along because the member's key may be gone from the snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Asked {
    pub name: MemberName,
    /// Its api_url as last published.
    pub api_url: String,
    /// Its answer counts if it comes within this time of asking; short for members whose key is gone, so that a dead one does not
    /// hold up the election.
    pub patience: Duration,
}

/// Documents the core wants written; the agent renders them (`cluster::wire`) and uses the snapshot's revisions.
#[derive(Debug, Clone, PartialEq)]
pub enum Write {
    /// Create `initialize` empty, only if absent: the bootstrap race.
    ClaimInitialize,
    /// Set `initialize` to my identifier.
    Initialize(SystemId),
    /// Delete the empty `initialize` of this revision: whoever claimed it has failed or is gone.
    WithdrawClaim(Revision),
    /// Write the dynamic configuration in force.
    Config,
    /// Empty the failover request.
    ClearFailover,
    /// Drop only `leader` from the failover request (paused manual failover).
    FailoverWithoutLeader,
    /// Rebuild the history document from the local history file.
    History,
    /// Begin the history anew: the data here are the successor of those with this identifier.
    Succession(SystemId),
    /// Publish the synchronous state; compare-and-set on the revision in it.
    Sync(SyncState),
    /// Remove the `sync` document.
    DropSync,
    /// Write `tenure`, as the leader or to revoke it.
    Tenure(Tenure),
    /// Write `failsafe`: name → api_url of all members, this one included; nobody: the mode is off.
    Failsafe(BTreeMap<MemberName, String>),
    /// Write `status` with this position, where a server that keeps the key was shut down.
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
