//! What the loop and its monitors need from the other members. A call never retries, and returns within its `limit`.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::cluster::Grant;
use howdah_core::ha::observation::{Outcome, Peer};
use howdah_core::leader_failure::LeaderFailure;
use howdah_core::types::{Lsn, MemberName, SystemId};

/// What a peer says about its store.
pub struct Listing {
    pub members: BTreeMap<MemberName, ListedMember>,
    /// The process that has answered, unless it is Patroni.
    pub instance: Option<String>,
}

pub struct ListedMember {
    pub api_url: Option<String>,
    /// The value of [`crate::agent::other_store::TAG`].
    pub store_check: Option<String>,
}

#[async_trait(?Send)]
pub trait Peers {
    /// `GET /patroni`.
    async fn status(&self, of: &Address, limit: Duration) -> Peer;
    /// `GET /cluster`. It takes an answer from both the member and its store.
    async fn listing(&self, of: &Address, limit: Duration) -> Option<Listing>;
    /// `HEAD /liveness` on the connection that is kept for requests to this member. Returns whether there was any answer.
    async fn ping(&self, to: &Address, limit: Duration) -> bool;

    /// `POST /failsafe`. A member that agrees may report its WAL position.
    async fn ask_failsafe(
        &self,
        to: &Address,
        ping: &FailsafePing,
        limit: Duration,
    ) -> Result<Option<Lsn>, FailsafeError>;
    /// `DELETE /failsafe`.
    async fn release(
        &self,
        to: &Address,
        release: &FailsafeRelease,
        limit: Duration,
    ) -> Result<(), String>;
    /// A random value for [`FailsafePing::leadership`].
    fn new_leadership(&self) -> String;
    /// `POST /demote`.
    async fn ask_to_step_down(&self, to: &Address, limit: Duration) -> Outcome;
    /// `POST /lease`: asks the process `instance` to extend the members' lease of this generation.
    async fn extend_lease(
        &self,
        api_url: &str,
        instance: &str,
        generation: u64,
        limit: Duration,
    ) -> Result<Grant, String>;
    /// Returns the process other than `instance` that answers at this address under its name, if there is one.
    async fn find_duplicate(
        &self,
        at: &Address,
        instance: &str,
        limit: Duration,
    ) -> Option<Duplicate>;
    /// A connection on which the member sends a heartbeat at this interval, or else at every [`howdah_support::clock::BEAT`].
    fn connection(&self, to: &Address, every: Option<Duration>) -> Box<dyn Connection>;
    /// Returns `true` if this PostgreSQL answers, and `false` if its host refuses the connection. Otherwise it never returns.
    async fn server_answers(&self, conn_url: &str) -> bool;

    /// Whether a connection to the member's API is accepted, which takes only its kernel.
    async fn kernel_answers(&self, of: &Address) -> bool;
    /// Watches the container of the member that leads under `session`, and calls `watching` once its end would be noticed. Returns `Ok` when all
    /// its processes have ended, or else why it cannot be watched any longer. `round_trip` gives the present distance of that member.
    async fn watch_container(
        &self,
        of: &Address,
        session: &str,
        watching: &dyn Fn(),
        round_trip: &dyn Fn() -> Duration,
    ) -> Result<(), String>;
}

/// A persistent connection to a member's agent. The caller applies the timeouts.
#[async_trait(?Send)]
pub trait Connection {
    /// Whether the member answers, on a new connection if need be.
    async fn answers(&mut self) -> bool;
    /// Whether the last check found another server at the member's address.
    fn is_taken(&self) -> bool;
    /// Waits for the next heartbeat of a member that has just answered. Returns `false` if it does not send heartbeats, or has stopped.
    async fn beats(&mut self) -> bool;
    /// Why the member does not serve, if its last heartbeat has said so.
    fn failure(&self) -> Option<LeaderFailure>;
    /// Whether its last heartbeat has said that it is out of processor time.
    fn is_throttled(&self) -> bool;
}

/// Where a member is reached, and who must answer there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The cluster's name.
    pub scope: String,
    pub name: MemberName,
    pub api_url: String,
    /// The cluster's system identifiers, as far as they are known.
    pub system_ids: Vec<SystemId>,
}

/// The body of `POST /failsafe` (spec §13).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailsafePing {
    /// The primary's name.
    pub name: MemberName,
    pub conn_url: String,
    pub api_url: String,
    /// Slot name → position, as in `/status`, its own included.
    pub slots: BTreeMap<String, Lsn>,
    /// The store answers the primary, but refuses its reads.
    pub refused: bool,
    /// The primary fails its clients.
    pub cannot_serve: bool,
    /// Identifies the primary's term as leader. Only a release for the same term ends the member's promise.
    pub leadership: Option<String>,
    /// The time by which the primary extends its lease. A member without the store may not know that `ttl` has changed. Patroni sends none.
    pub ttl: Option<Duration>,
}

/// The body of `DELETE /failsafe`, with which a leader that has stopped writing releases a member from its promise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailsafeRelease {
    pub name: MemberName,
    /// The term as leader that has ended.
    pub leadership: String,
}

/// The answer to a failsafe ping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailsafeOutcome {
    /// 200 `Accepted`, with this member's received or replayed position if known.
    Accepted(Option<Lsn>),
    /// 500 `Running as a leader`.
    RunningAsLeader,
    /// 500: the store shows this member a different leader than the caller.
    AnotherLeads(MemberName),
    /// 500: the store refuses the caller but answers this member, which is eligible to lead.
    Refused,
    /// 500: the caller fails its clients, and this member could serve them.
    CannotServe,
    /// 500: an operator has asked for a failover to this member.
    FailoverRequested,
    /// 500: the store shows that the caller has been removed from the cluster.
    Removed,
    /// 500: the caller is not a member of this cluster.
    Stranger,
    /// 502: failsafe mode is off.
    NotEnabled,
}

/// Why a member does not agree to failsafe mode.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FailsafeError {
    /// There was no answer.
    #[error("{0}")]
    Unreachable(String),
    /// The member rejected the request.
    #[error("status {status}: {text}")]
    Refused {
        status: u16,
        /// The beginning of the body.
        text: String,
    },
}

/// Another process under the same name in the same cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Duplicate {
    /// Whether that process has a data directory.
    pub has_data: bool,
}
