//! The interface to the store: one snapshot, one lease and a few documents.
//!
//! A write has one of three outcomes: done, refused (the store answered no) or unknown (it may have happened). Losing a race is a normal result,
//! never an error. A backend repeats a write of unknown outcome only if repeating it is harmless. Otherwise it reads back what the store holds.
//!
//! In a store with sessions, all ephemeral keys of a node are bound to one session. The session is renewed by [`Dcs::renew`], by
//! [`Dcs::put_member`], and by every call that returns a new [`Lease`], which must last `ttl` from that call. No background task renews it,
//! because a hung loop must lose the leader key (spec/dcs.md §4.4).

mod edit;
pub mod keys;
pub mod memory;
pub mod wakeup;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::cluster::{Cluster, Leader, Member};
use howdah_core::types::{MemberName, Revision};
use tokio::sync::watch;

pub use edit::edit;

/// A request to the store failed. The error says nothing about which member leads.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{store}: {detail}")]
pub struct DcsError {
    /// Which store, with its address where one is known ("etcd3 http://10.0.0.1:2379").
    pub store: String,
    /// A human-readable description of the failure.
    pub detail: String,
    /// The store answered but denied this node access, for example because it does not accept the credentials.
    pub refuses: bool,
}

impl DcsError {
    /// Marks the error as coming from a store that answered and denies this node access.
    #[must_use]
    pub fn refusing(self) -> Self {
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
    /// The store answered that the precondition does not hold or that the request is not allowed. Nothing was changed.
    Refused(Refusal),
    /// The answer was missing or inconclusive, so the write may have happened. Read the key back before acting on it.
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
    pub fn map<U>(self, payload: impl FnOnce(T) -> U) -> Write<U> {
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
    /// The status that the leader publishes.
    Status,
    Sync,
    /// Switchover or failover request.
    Failover,
    History,
    Failsafe,
    /// The terms of the members' lease.
    Tenure,
    /// The timeline numbers that are used up, and the primaries that run without a lease.
    Primaries,
    /// The key of the REST API.
    ApiKey,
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
            Document::Primaries => "primaries",
            Document::ApiKey => "api_key",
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
    /// Expects the document to be unchanged since it was read at `revision`. `None` means that it did not exist then.
    #[must_use]
    pub fn unchanged(revision: Option<Revision>) -> Expect {
        revision.map_or(Expect::Absent, Expect::At)
    }
}

/// How fresh a snapshot must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// The snapshot that the watch maintains is good enough, as long as the watch is known to be alive.
    Recent,
    /// As new as the last write anywhere (linearizable read).
    Latest,
}

/// The right to lead, as granted by the store. Only a backend creates one, and it cannot be copied. Renewing borrows it, and releasing consumes it.
#[derive(Debug)]
pub struct Lease {
    /// The backend's proof of ownership (session, revision). Other code reads only the session, to check a request for a lifeline.
    pub token: LeaseToken,
}

/// What a backend needs to prove ownership. Each store fills in the fields that it supports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LeaseToken {
    pub session: Option<String>,
    pub revision: Option<Revision>,
}

/// One connection to the store on behalf of one member of one cluster.
///
/// Every call returns within the current `retry_timeout` (plus scheduling delay), whether or not it succeeds. `ttl` counts in whole seconds.
#[async_trait]
pub trait Dcs: Send + Sync {
    /// The name of the store, such as "etcd3" or "raft". It is that of its section in the configuration, except that Exhibitor gives "zookeeper".
    fn store(&self) -> &'static str;

    /// Reads the cluster's documents, at one revision if the store can. Kubernetes cannot, so there they may be from different instants.
    async fn load(&self, freshness: Freshness) -> Result<Cluster, DcsError>;

    /// Reads every Citus group below the base path, whichever group this node belongs to. The read is linearizable. The result is empty if there are
    /// no groups.
    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError>;

    /// Whether one of the store's nodes answers and refuses this member. The embedded store's errors do not show that, because a member reads from its
    /// own node, which merely finds no majority.
    fn is_refused(&self) -> bool {
        false
    }

    /// Returns a counter that changes whenever something relevant below the base path may have changed. It is level-triggered: the receiver reloads,
    /// so a missed value does no harm. A backend also increments it when its watch had to restart.
    ///
    /// [`wakeup::should_wake`] defines what is relevant, and excludes what every node writes in every turn. On a connection without a member name, the
    /// first call starts the watch and needs a running tokio runtime.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Creates the leader key with this member's name and session, if the key does not exist.
    async fn acquire(&self) -> Write<Lease>;

    /// Obtains the lease for a leader key that already holds this member's name, after an agent restart or a hand-over to this member. In a store
    /// with sessions, binds the key to this member's session. Refused if the key is not this member's.
    async fn adopt(&self, leader: &Leader) -> Write<Lease>;

    /// Takes the leader key from its holder, if the holder and the revision still match `from`. Refused if the key has changed or is gone. A renewal
    /// counts as a change in stores where it changes the revision.
    async fn take_over(&self, from: &Leader) -> Write<Lease>;

    /// Makes this member the leader right after bootstrap, overwriting any stale key. The Kubernetes backend takes only a free key.
    /// A new backend may do either.
    async fn take(&self) -> Write<Lease>;

    /// Proves ownership and extends it for another `ttl`. A refusal for a failed precondition means that the key is lost. A rejected
    /// request says nothing about the key and counts as unanswered.
    async fn renew(&self, lease: &Lease) -> Write;

    /// Whether the most recently granted or renewed lease is sure to last its whole `ttl`, whatever happens to this node or to the server that it is
    /// connected to. If not, a leader relies on the lease for a shorter time ([`howdah_core::ha::lease_term`]), and a silent leader is not
    /// replaced early in the synchronous modes.
    fn guarantees_full_ttl(&self) -> bool {
        true
    }

    /// Whether an operator has removed this host's node from the voters of the embedded store, as far as this member's copy knows.
    fn has_removed_voter_on(&self, _host: &str) -> bool {
        false
    }

    /// Whether a [`Freshness::Recent`] read shows every document as of one instant, which is never before this member's last read or successful
    /// write, nor before the start of this process. The read that follows a write then needs no round trip.
    fn has_ordered_copy(&self) -> bool {
        false
    }

    /// Whether other calls may be made while a [`Dcs::put_member`] is unfinished and not polled. They may not if they share a session with it.
    fn takes_concurrent_writes(&self) -> bool {
        false
    }

    /// Whether a member stays listed for as long as it exists, however long it is silent. If so, a member that is not listed has been removed.
    fn lists_silent_members(&self) -> bool {
        false
    }

    /// Deletes the leader key if this member holds it.
    async fn release(&self, lease: Lease) -> Write;

    /// Writes the candidate's name into the leader key and binds the key to the candidate's session, in one transaction (spec/ha.md §23.4). Refused
    /// if the store cannot do that or the candidate's session is gone. In those cases this member keeps the lease, which is returned.
    async fn hand_over(&self, lease: Lease, candidate: &Member) -> (Write, Option<Lease>);

    /// Writes this member's document and keeps it alive for another `ttl`. A store with sessions binds the document to this member's session and
    /// renews the session. It may skip the write if nothing has changed.
    async fn put_member(&self, value: &str) -> Write;

    /// Deletes this member's document. The agent does not call this: it leaves the document to expire.
    async fn delete_member(&self) -> Write;

    /// Writes one document and returns its new revision. Some stores keep the revision if the value does not change. They never keep it when
    /// `initialize` is written with [`Expect::At`], which `ha::history::upgrade` relies on to make a late write fail.
    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision>;

    async fn delete(&self, document: Document, expect: Expect) -> Write;

    /// Removes the whole cluster from the store (`ctl remove`).
    async fn delete_cluster(&self) -> Write;

    /// Sets new timings, which take effect with the next renewal.
    fn set_timings(&self, ttl: Duration, retry_timeout: Duration);

    /// Called as soon as the process is asked to stop. From then on, a call may fail at once if the store has visibly stopped too.
    fn expect_stop(&self) {}

    /// Called after the last write, before the process exits. A store that runs inside this process hands its duties to the other nodes. This takes
    /// at most three seconds and does not change any key.
    async fn leave(&self) {}

    /// Called when this host's disk seems to have failed. A store that this process leads elects another node, before a write has to wait for that.
    fn step_aside(&self) {}

    /// What is wrong with the writes of the store's node in this process, if it has one.
    fn disk_trouble(&self) -> Option<DiskTrouble> {
        None
    }
}

/// The state of a node's last write to its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskTrouble {
    IsSlow,
    Fails,
}

/// The current timings of one connection.
#[derive(Debug, Clone, Copy)]
pub struct Timings {
    pub ttl: Duration,
    pub retry_timeout: Duration,
}

impl Identity {
    /// The timings that a connection starts with.
    pub fn timings(&self) -> Timings {
        Timings {
            ttl: self.ttl,
            retry_timeout: self.retry_timeout,
        }
    }
}

/// The shared handle on the store.
pub type Store = Arc<dyn Dcs>;

/// This node's name, its path in the store, and its initial timings.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The member's name, or `None` for ctl, which has no session.
    pub name: Option<MemberName>,
    /// `/namespace/scope`, runs of slashes collapsed, no trailing slash (spec/dcs.md §1.1).
    pub base: String,
    /// Citus group, if any.
    pub group: Option<u32>,
    pub ttl: Duration,
    pub retry_timeout: Duration,
}
