//! The values that the loop shares with the REST API.

use std::sync::{Arc, Mutex, MutexGuard};

use howdah_core::cluster::Cluster;
use howdah_core::ha::ledger::{Grantor, Holder};
use howdah_core::histogram::Histogram;
use howdah_core::leader_failure::FailureReport;
use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use tokio::sync::watch;

/// This member's records of the members' lease. The API reads and answers from them without waiting for the loop.
#[derive(Debug, Clone)]
pub struct MembersLedger(Arc<(Mutex<Holder>, Mutex<Grantor>)>);

impl MembersLedger {
    pub fn new(now: Moment) -> MembersLedger {
        MembersLedger(Arc::new((Mutex::default(), Mutex::new(Grantor::new(now)))))
    }

    pub fn holder(&self) -> MutexGuard<'_, Holder> {
        lock(&self.0.0)
    }

    pub fn grantor(&self) -> MutexGuard<'_, Grantor> {
        lock(&self.0.1)
    }

    pub fn is_frozen(&self, now: Moment) -> bool {
        self.holder().is_frozen(now)
    }
}

impl PartialEq for MembersLedger {
    /// Two handles are equal if they lead to the same records.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// This leader's failure report on itself. Heartbeats carry it without waiting for the loop.
#[derive(Debug, Clone, Default)]
pub struct OwnFailureReport(watch::Sender<Option<FailureReport>>);

impl OwnFailureReport {
    pub fn get(&self) -> Option<FailureReport> {
        *self.0.borrow()
    }

    /// Returns whether that is a change.
    pub fn set(&self, failure_report: Option<FailureReport>) -> bool {
        self.0
            .send_if_modified(|it| std::mem::replace(it, failure_report) != failure_report)
    }

    pub fn subscribe(&self) -> watch::Receiver<Option<FailureReport>> {
        self.0.subscribe()
    }
}

impl PartialEq for OwnFailureReport {
    fn eq(&self, other: &Self) -> bool {
        self.0.same_channel(&other.0)
    }
}

/// The job that is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunningJob {
    /// `clone`, `promote`, ….
    pub name: &'static str,
    pub since: Moment,
    /// The bytes copied so far and the total to copy, or `None` for a job that copies nothing.
    pub bytes: Option<(u64, u64)>,
}

/// A snapshot and when it was read.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The contents of the store.
    pub cluster: Arc<Cluster>,
    /// When the read was answered. The snapshot is valid for `ttl` from then.
    pub read_at: Moment,
}

impl PartialEq for Snapshot {
    /// Compares identity, not contents. Comparing the contents is left to the caller.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.cluster, &other.cluster) && self.read_at == other.read_at
    }
}

/// Counts since the process started, for `/metrics`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Finished turns of the loop.
    pub turns: u64,
    /// Turns that took longer than `loop_wait`.
    pub overruns: u64,
    /// Reads and writes that the store rejected or did not answer. A lost compare-and-set does not count.
    pub dcs_failures: u64,
    /// Status queries that failed.
    pub postgres_failures: u64,
    /// Time until this node took writes, counted from a silent leader's last heartbeat, from seeing no leader, or from being handed the key.
    pub failovers: Histogram,
    /// The durations of the loop's turns.
    pub turn_times: Histogram,
    /// Latency of successful renewals, member writes and fresh reads.
    pub dcs_times: Histogram,
    /// The time that was left at each renewal of the lease before PostgreSQL would have been stopped.
    pub lease_margins: Histogram,
}

/// How an immediate restart ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestartOutcome {
    /// `restarted successfully`.
    Done,
    /// `restart conditions are not satisfied`.
    ConditionsNotMet,
    /// `<job> already in progress`.
    Busy(String),
    /// PostgreSQL was down and stays down, for this reason.
    Refused(String),
    /// `postgres is still starting`.
    StillStarting,
    /// `restart failed`.
    Failed,
}

/// Whether a reinitialisation began.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReinitializeOutcome {
    /// `reinitialize started`.
    Started,
    /// `Cluster has no leader, can not reinitialize`.
    NoLeader,
    /// `I am the leader, can not reinitialize`.
    IAmLeader,
    /// `<job> already in progress`.
    Busy(String),
}
