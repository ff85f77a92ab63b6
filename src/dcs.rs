//! The store, in our own terms: one snapshot, one lease, a handful of documents. A backend is a file beside this one.
//!
//! Every write has three outcomes: done, refused (the store answered no), unknown (it may have happened).
//! Losing a race is a value, never an error. A backend repeats a write of unknown outcome only if repeating it is harmless. Otherwise it
//! reads back what the store holds.
//!
//! Sessions: everything ephemeral of one node hangs on one session where the store has sessions. The session is renewed
//! only by [`Dcs::renew`] and [`Dcs::put_member`], never by a background task: a hung loop must lose its lock (spec/dcs.md §4.4).

#[cfg(feature = "consul")]
pub mod consul;
#[cfg(any(
    feature = "consul",
    feature = "etcd",
    feature = "etcd3",
    feature = "kubernetes",
    feature = "zookeeper"
))]
#[cfg_attr(
    not(feature = "all-stores"),
    allow(dead_code, reason = "one store alone does not need all of it")
)]
mod copy;
#[cfg(any(
    feature = "consul",
    feature = "etcd",
    feature = "etcd3",
    feature = "kubernetes",
    feature = "raft",
    feature = "zookeeper"
))]
mod dial;
#[cfg(feature = "etcd")]
pub mod etcd;
#[cfg(feature = "etcd3")]
pub mod etcd3;
#[cfg(any(feature = "etcd", feature = "etcd3"))]
mod etcd_hosts;
#[cfg(any(
    feature = "consul",
    feature = "etcd",
    feature = "etcd3",
    feature = "kubernetes",
    feature = "zookeeper"
))]
mod http;
pub mod keys;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
#[cfg(any(feature = "consul", feature = "etcd3", feature = "zookeeper"))]
mod limit;
pub mod memory;
pub mod news;
mod open;
#[cfg(feature = "raft")]
pub mod raft;
#[cfg(any(
    feature = "consul",
    feature = "etcd",
    feature = "etcd3",
    feature = "kubernetes",
    feature = "zookeeper"
))]
mod tunnel;
#[cfg(any(
    feature = "consul",
    feature = "etcd",
    feature = "etcd3",
    feature = "kubernetes"
))]
mod watching;
#[cfg(feature = "zookeeper")]
pub mod zookeeper;

pub use open::{open, open_client};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;

use crate::cluster::{Cluster, Leader, Member};
use crate::config::DcsSection;
use crate::types::{MemberName, Revision};

/// The store could not answer. It says nothing about who leads.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{store}: {detail}")]
pub struct DcsError {
    /// Which store, with its address where one is known ("etcd3 http://10.0.0.1:2379").
    pub store: String,
    /// What happened, for people.
    pub detail: String,
    /// It did answer, and lets this node read nothing: its credentials do not count.
    pub refuses: bool,
}

impl DcsError {
    /// Marks the error as coming from a store that answered and denies this node access.
    #[cfg(any(
        feature = "consul",
        feature = "etcd",
        feature = "etcd3",
        feature = "kubernetes"
    ))]
    pub(crate) fn refusing(self) -> Self {
        DcsError {
            refuses: true,
            ..self
        }
    }
}

/// The outcome of a write.
#[derive(Debug)]
pub enum Write<T = ()> {
    /// The store applied the write.
    Done(T),
    /// The store answered: the precondition does not hold, or it is forbidden. Nothing was changed.
    Refused(Refusal),
    /// No answer in time, or an answer that does not tell: it may have happened. Read back before acting on it.
    Unknown(DcsError),
}

impl<T> Write<T> {
    /// Whether the store rejected the request or did not answer. Losing a compare-and-set is not a failure.
    pub(crate) fn is_failure(&self) -> bool {
        match self {
            Write::Done(_) | Write::Refused(Refusal::Precondition) => false,
            Write::Refused(Refusal::Rejected(_)) | Write::Unknown(_) => true,
        }
    }

    /// Converts the payload and keeps the outcome.
    pub(crate) fn map<U>(self, payload: impl FnOnce(T) -> U) -> Write<U> {
        match self {
            Write::Done(value) => Write::Done(payload(value)),
            Write::Refused(refusal) => Write::Refused(refusal),
            Write::Unknown(error) => Write::Unknown(error),
        }
    }
}

/// Why a write was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The key exists, or has another revision, owner or session than expected.
    Precondition,
    /// The store rejects the request itself (authentication, authorisation, malformed); the text is for the log.
    Rejected(String),
}

/// The documents that live as long as the cluster (spec/dcs.md §1.2); `members/*` and `leader` have calls of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Document {
    /// System identifier, or empty during bootstrap.
    Initialize,
    /// Dynamic configuration.
    Config,
    /// What the leader publishes.
    Status,
    Sync,
    /// Switchover or failover request.
    Failover,
    History,
    Failsafe,
    /// The terms of the members' lease.
    Tenure,
    /// Legacy position for members older than 2.1.0 (`optime/leader`).
    LegacyOptime,
}

impl Document {
    /// The relative key.
    #[must_use]
    pub fn key(self) -> &'static str {
        match self {
            Document::Initialize => "initialize",
            Document::Config => "config",
            Document::Status => "status",
            Document::Sync => "sync",
            Document::Failover => "failover",
            Document::History => "history",
            Document::Failsafe => "failsafe",
            Document::Tenure => "tenure",
            Document::LegacyOptime => "optime/leader",
        }
    }
}

/// The precondition of a document write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    /// Unconditional; only where the specification says so.
    Anything,
    /// The document must not exist.
    Absent,
    /// The document must have this revision.
    At(Revision),
}

impl Expect {
    /// The document is as it was when it was read with this revision; `None`: it was not there.
    #[must_use]
    pub fn unchanged(revision: Option<Revision>) -> Expect {
        revision.map_or(Expect::Absent, Expect::At)
    }
}

/// How fresh a snapshot must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// The watch-fed snapshot is good enough as long as the watch is known to be alive.
    Recent,
    /// As new as the last write anywhere (linearizable read).
    Latest,
}

/// The right to lead, as the store granted it. Only a backend makes one; it cannot be copied: renewing borrows it, and releasing
/// consumes it.
#[derive(Debug)]
pub struct Lease {
    /// The backend's proof of ownership (session, revision); opaque to everyone else.
    pub(crate) token: LeaseToken,
}

/// What a backend needs to prove ownership. `Revision`-only and session stores fill what they have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct LeaseToken {
    pub(crate) session: Option<String>,
    pub(crate) revision: Option<Revision>,
}

/// One connection to the store on behalf of one member of one cluster.
///
/// Every call returns within the `retry_timeout` that was last set (plus scheduling), success or not.
/// Durations: `ttl` whole seconds.
#[async_trait]
pub trait Dcs: Send + Sync {
    /// "etcd3", "raft", …: the section's name in the configuration.
    fn store(&self) -> &'static str;

    /// One consistent snapshot.
    async fn load(&self, freshness: Freshness) -> Result<Cluster, DcsError>;

    /// Every Citus group below the base path, whichever group this node is of, as new as the last write anywhere. Empty where there
    /// are no groups.
    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError>;

    /// A counter that changes whenever something relevant below the base path may have changed. Level-triggered: the
    /// receiver reloads; a missed intermediate value is no loss. A backend also bumps it when its watch had to restart.
    /// What counts as relevant is [`news::is_news`]; what every node writes in every turn does not. Without a member name the watch begins
    /// with the first call, which needs a running tokio runtime.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Creates the leader key with my name on my session, only if absent.
    async fn acquire(&self) -> Write<Lease>;

    /// The lease for a leader key that the snapshot shows as mine: after an agent restart, or after a hand-over to me.
    /// Re-binds the key to my session where the store has sessions. Refused when it is not mine.
    async fn adopt(&self, leader: &Leader) -> Write<Lease>;

    /// Takes the leader key from whoever holds it, if it still is what `from` says: the same holder, the same revision. Refused when it
    /// has changed or is gone; a renewal counts as a change where the store shows it in the revision.
    async fn take_over(&self, from: &Leader) -> Write<Lease>;

    /// Makes me leader right after bootstrap, overwriting any stale key. As in Patroni, ZooKeeper, Consul and Kubernetes only create a
    /// missing key, and a new store may do either.
    async fn take(&self) -> Write<Lease>;

    /// Proves ownership and extends it for another `ttl`. A refusal for a failed precondition means that the key is lost. A rejected
    /// request says nothing about the key and counts as unanswered.
    async fn renew(&self, lease: &Lease) -> Write;

    /// Whether the lease that was granted or renewed last holds for its whole `ttl`, whatever happens to this node and to the server it
    /// talks to. A leader relies on any other one for a shorter time ([`crate::ha::lease_term`]).
    fn keeps_leases(&self) -> bool {
        true
    }

    /// Whether a member is listed for as long as it exists, however long it is silent: then one that is not listed has been removed.
    fn lists_the_silent(&self) -> bool {
        false
    }

    /// Deletes the leader key if it is mine.
    async fn release(&self, lease: Lease) -> Write;

    /// Puts the candidate's name into the leader key in one transaction, on the candidate's session (spec/ha.md §23.4).
    /// Refused where the store cannot or the candidate's session is gone; then the lease is still ours, as returned.
    async fn hand_over(&self, lease: Lease, candidate: &Member) -> (Write, Option<Lease>);

    /// Writes my member document and keeps it alive for another `ttl`. A store with sessions binds it to mine and renews that session, and
    /// may skip the write if nothing has changed.
    async fn put_member(&self, value: &str) -> Write;

    /// Deletes my member document. The agent does not call this: it leaves the document to expire.
    async fn delete_member(&self) -> Write;

    /// Writes one document; returns its new revision. Some stores keep the revision of a value that does not change, but never when
    /// `initialize` is written with [`Expect::At`]: `ha::upgrade` uses that to make a late write fail.
    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision>;

    async fn delete(&self, document: Document, expect: Expect) -> Write;

    /// Removes the whole cluster from the store (`ctl remove`).
    async fn delete_cluster(&self) -> Write;

    /// New timings; take effect with the next renewal.
    fn set_timings(&self, ttl: Duration, retry_timeout: Duration);

    /// What a reload of the configuration changes at once (spec/dcs.md §4.6): credentials, and how Consul is asked and told of
    /// services. Everything else in the section counts from the next start.
    fn reconfigure(&self, _section: &DcsSection) {}

    /// Takes leave before the process ends, after the last write: a store that runs inside this process hands its duties to
    /// the others. Takes three seconds at most; the keys stay as they are.
    async fn leave(&self) {}
}

/// The timings in force of one connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timings {
    pub(crate) ttl: Duration,
    pub(crate) retry_timeout: Duration,
}

impl Identity {
    /// The timings that a connection starts with.
    pub(crate) fn timings(&self) -> Timings {
        Timings {
            ttl: self.ttl,
            retry_timeout: self.retry_timeout,
        }
    }
}

/// The shared handle the agent, API and ctl hold.
pub type Store = Arc<dyn Dcs>;

/// Who and where this node is in the store.
#[derive(Debug, Clone)]
pub struct Identity {
    /// My name; `None` for ctl, which takes no session.
    pub name: Option<MemberName>,
    /// `/namespace/scope`, runs of slashes collapsed, no trailing slash (spec/dcs.md §1.1).
    pub base: String,
    /// Citus group, if any.
    pub group: Option<u32>,
    pub ttl: Duration,
    pub retry_timeout: Duration,
}
