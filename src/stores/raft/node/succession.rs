//! Starts an election at once when the Raft leader's process has ended, without waiting for the election timeout.
//!
//! A process that ends closes its connections, and nothing listens at its address afterwards. A live leader closes them only after a silence that is
//! longer than the time for which it answers reads on its own ([`Node::is_recent`]), so its readers get no stale data. This module decides only when
//! the followers stand for election, and only if a majority has lost the leader too (`timers`). Raft decides who wins.

use std::time::Duration;

use howdah_core::mutex::lock;
use howdah_support::dial;
use openraft::BasicNode;
use openraft::metrics::RaftServerMetrics;
use tokio::time::timeout;

use super::super::disk::NodeId;
use super::super::election_timeout::ElectionTimeout;
use super::super::transport::Introduction;
use super::Node;

type Metrics = RaftServerMetrics<NodeId, BasicNode>;

/// A live host that is close accepts a connection within this time. The other voters speak for one that is not.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// The range of the delay before a node that has not won stands again, on a disk that is fast enough. A voter that has just heard the leader grants
/// no vote until it has stood itself, so the first attempts may all fail.
const ELECTION_RETRY_DELAY: ElectionTimeout = ElectionTimeout {
    min: Duration::from_millis(20),
    max: Duration::from_millis(80),
};
/// The limit on fast election attempts. If they all fail, the other nodes are down too, and Raft's own timeouts suffice.
const MAX_ELECTION_ATTEMPTS: u32 = 6;

/// Returns the factor for this node's delay between attempts. Nodes stand again one after the other, because a new candidate aborts an election in
/// progress. The higher id wins between two first attempts, so it goes first.
fn backoff_factor(me: Option<NodeId>, led: Option<NodeId>, metrics: &Metrics) -> u32 {
    let membership = metrics.membership_config.membership();
    let before = membership
        .voter_ids()
        .filter(|id| Some(*id) > me && Some(*id) != led);
    u32::try_from(before.count()).unwrap_or(u32::MAX / 2) * 3 + 1
}

/// Whether a living process listens at this address.
///
/// The kernel closes a dying process's sockets one by one, so its listener can accept a connection after its other connections have ended. That
/// connection is reset a moment later, and a second one is refused.
async fn has_live_listener(host: &str, port: u16) -> bool {
    let Ok(probe) = dial::dial(host, port, PROBE_TIMEOUT).await else {
        return false;
    };
    match timeout(PROBE_TIMEOUT, probe.peek(&mut [0])).await {
        Ok(Ok(0) | Err(_)) => dial::dial(host, port, PROBE_TIMEOUT).await.is_ok(),
        Ok(Ok(_)) | Err(_) => true,
    }
}

impl Node {
    /// Handles the end of a connection from the node `ended`. If that node led and its process is gone, this node stands for election until there is
    /// a new leader.
    pub(super) async fn succeed(&self, ended: &Introduction) {
        // The other followers are about to ask, and must not hear of a leader whose connection has ended. Every call does this, because a last
        // heartbeat can arrive on one connection after another has ended.
        (lock(&self.contact).leader).take_if(|it| Some(it.from) == ended.node);
        // The leader may have had several connections, and only one call needs to act.
        let (Some(raft), Ok(_once)) = (self.raft(), self.succession.try_lock()) else {
            return;
        };
        let mut metrics = raft.server_metrics();
        let led = metrics.borrow_and_update().current_leader;
        if led.is_none() || led != ended.node || led == self.id() {
            return;
        }
        let (answers, mut canvassed) = tokio::join!(self.answers(ended), self.canvass(&raft));
        if answers {
            return;
        }
        let turn = backoff_factor(self.id(), led, &metrics.borrow());
        let elected = |m: &Metrics| m.current_leader.is_some_and(|it| Some(it) != led);
        for attempt in 0..MAX_ELECTION_ATTEMPTS {
            if attempt > 0 {
                canvassed = self.canvass(&raft).await;
            }
            if elected(&metrics.borrow()) {
                return;
            }
            let Some(round_trip) = canvassed.filter(|_| !self.hears_leader(&raft)) else {
                tokio::time::sleep(ELECTION_RETRY_DELAY.min).await;
                continue;
            };
            if metrics.borrow().current_leader == led {
                tracing::info!("raft: {}, which led the store, is gone", ended.address);
            }
            // Raft answers the state query after the election request, so this node's vote is on disk by then.
            let stands = self.stand(&raft).await;
            if !stands || raft.with_raft_state(|_| ()).await.is_err() {
                return;
            }
            let time_limit = ElectionTimeout::with(
                &self.who.shared.flush_latency.borrow(),
                ELECTION_RETRY_DELAY,
            );
            let pause = rand::random_range(time_limit.min..time_limit.max) * turn + round_trip * 2;
            if timeout(pause, metrics.wait_for(elected)).await.is_ok() {
                return;
            }
            // If this node has voted for another one, that node is about to lead. Standing again would force it to start over.
            let vote = raft.with_raft_state(|state| state.vote_ref().leader_id().voted_for());
            if vote.await.ok().flatten() != self.id() {
                let _ = timeout(self.time_limit().min, metrics.wait_for(elected)).await;
                return;
            }
        }
    }

    async fn answers(&self, node: &Introduction) -> bool {
        let address = match &self.settings().detour {
            Some(detour) => detour(&node.address),
            None => node.address.clone(),
        };
        match dial::parts(&address) {
            Ok((host, port)) => has_live_listener(host, port).await,
            Err(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// An address that no other test listens on, so that a freed port stays free.
    const HOST: &str = "127.0.83.1";

    // The listener and the probe share one thread, so load cannot come between the connection and its end.
    #[tokio::test]
    async fn a_listener_that_outlives_its_connections_for_a_moment_counts_as_gone() {
        let listener = TcpListener::bind((HOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let dying = async move {
            let connection = listener.accept().await.unwrap();
            rustix::net::shutdown(&listener, rustix::net::Shutdown::Read).unwrap();
            drop(connection);
        };
        let ((), listens) = tokio::join!(dying, has_live_listener(HOST, port));
        assert!(!listens);
    }

    #[tokio::test]
    async fn a_listener_that_is_slow_or_closes_one_connection_is_alive() {
        let listener = TcpListener::bind((HOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let closing = async { drop(listener.accept().await.unwrap()) };
        assert!(tokio::join!(closing, has_live_listener(HOST, port)).1);
        assert!(has_live_listener(HOST, port).await);
    }
}
