//! Giving up the store's leadership, and for a node that is not permanent its vote, without making the others wait.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use howdah_core::mutex::lock;
use openraft::ServerState;
use tokio::time::{sleep, timeout};

use super::super::disk::NodeId;
use super::super::messages::{Reply, Request};
use super::{Node, RETRY_DELAY, Route};

/// How long a departing leader waits for each step of the leadership transfer.
const TRANSFER_STEP_TIMEOUT: Duration = Duration::from_millis(600);
/// How long a stopping node tries to hand its vote back. There may be no majority left to take it.
const RESIGNATION_TIMEOUT: Duration = Duration::from_secs(15);

/// Ends a hand-over however that ends, because a leader that stays must serve again.
struct HandOver<'a>(&'a Node);

impl Drop for HandOver<'_> {
    fn drop(&mut self) {
        self.0.is_handing_over.store(false, Ordering::SeqCst);
        self.0
            .is_quiet
            .fetch_and(self.0.is_departing(), Ordering::SeqCst);
    }
}

impl Node {
    /// Whether this leader has just had an answer from that node.
    pub(super) fn has_heard(&self, node: NodeId) -> bool {
        let heard = lock(&self.contact).followers.get(&node).copied();
        heard.is_some_and(|(_, at)| (self.clock)().since(at) < self.settings().max_timeout)
    }

    /// Restarts a leader as a follower, which needs nothing of its disk. It stays if the other voters could not elect another.
    pub(crate) fn step_aside(&self) {
        let Route::Here(raft) = self.route() else {
            return;
        };
        let membership = raft.server_metrics().borrow().membership_config.clone();
        if membership
            .voter_ids()
            .filter(|it| self.has_heard(*it))
            .count()
            * 2
            > membership.voter_ids().count()
        {
            tracing::info!(
                "raft: this node leaves the store's leadership to one with a better disk"
            );
            self.stepping_aside.notify_waiters();
        }
    }

    pub(super) fn is_departing(&self) -> bool {
        self.departing.load(Ordering::SeqCst) || self.is_handing_over.load(Ordering::SeqCst)
    }

    /// Transfers the Raft leadership before a planned stop, if this node leads. Returns when there is another leader, or after at most three seconds
    /// with the default timeouts.
    ///
    /// The follower with the longest log is asked to stand for election at once, so that the others need not wait for an election timeout. It gets
    /// votes only by Raft's normal rules. If it does not win, the others elect a leader after their usual timeout.
    pub(crate) async fn depart(&self) {
        let handing_over = async {
            self.hand_over(None, "stops").await;
            Ok(())
        };
        let _is_last = self.unless_last(handing_over).await.is_err();
    }

    /// Transfers the leadership to this voter, or without one to the best for good. `why` says what this node does, for the log.
    pub(super) async fn hand_over(&self, to: Option<NodeId>, why: &str) {
        let (Some(raft), Some(me)) = (self.raft(), self.id()) else {
            return;
        };
        let mut metrics = raft.metrics();
        let (term, voters, successor) = {
            let metrics = metrics.borrow_and_update();
            if metrics.state != ServerState::Leader {
                return;
            }
            let membership = metrics.membership_config.membership();
            let voters: HashSet<NodeId> = membership.voter_ids().collect();
            let reached = |id: NodeId| metrics.replication.as_ref()?.get(&id).copied().flatten();
            let term = metrics.vote.leader_id().term;
            let contact = lock(&self.contact);
            let heard = |id: &NodeId| contact.followers.get(id).copied();
            let is_likely_to_stay = |id: &NodeId| {
                heard(id)
                    .is_some_and(|(_, at)| (self.clock)().since(at) < self.settings().max_timeout)
                    && membership
                        .get_node(id)
                        .is_some_and(|it| self.settings().permanent_addrs.contains(&it.addr))
            };
            let successor = (voters.iter().copied())
                .filter(|id| {
                    *id != me
                        && to.is_none_or(|to| to == *id)
                        && heard(id).is_some_and(|(at, _)| at == term)
                })
                .max_by_key(|id| {
                    (
                        self.is_connected(*id),
                        is_likely_to_stay(id),
                        reached(*id),
                        heard(id),
                    )
                })
                .and_then(|id| Some((id, membership.get_node(&id)?.addr.clone())));
            (term, voters, successor)
        };
        let Some((successor, address)) = successor else {
            return;
        };
        // The other nodes resend the requests that this node refuses from here on to the next leader.
        self.departing.fetch_or(to.is_none(), Ordering::SeqCst);
        self.is_handing_over.store(true, Ordering::SeqCst);
        let _ends = HandOver(self);
        if voters.len() > 3 {
            // This node and the successor are not a majority, and the others grant no vote until the lease of the last heartbeat has ended.
            self.is_quiet.store(true, Ordering::SeqCst);
            sleep(self.settings().max_timeout / 2 + RETRY_DELAY).await;
        }
        let complete = metrics.wait_for(|m| {
            let replication = m.replication.as_ref();
            let reached = replication.and_then(|all| all.get(&successor).copied().flatten());
            m.state != ServerState::Leader || reached.map(|at| at.index) == m.last_log_index
        });
        let _ = timeout(TRANSFER_STEP_TIMEOUT, complete).await;
        tracing::info!("raft: this node {why} and asks {address} to lead the store");
        let peer = self.peer(&address, Some(successor));
        let _ = timeout(TRANSFER_STEP_TIMEOUT, peer.call(&Request::Stand { term })).await;
        let followed = metrics.wait_for(|m| m.current_leader.is_some_and(|leader| leader != me));
        if !matches!(timeout(TRANSFER_STEP_TIMEOUT, followed).await, Ok(Ok(_))) {
            tracing::info!("raft: {address} does not lead yet");
        }
    }

    /// Prepares for a planned stop. A node that is not permanent goes on voting until the others no longer count it, so any number of them can stop
    /// at once, and together with a permanent one. It is admitted again if it returns.
    pub(crate) async fn leave(&self) {
        let (permanent, address) = (&self.settings().permanent_addrs, &self.settings().self_addr);
        if permanent.is_empty() || permanent.contains(address) || self.copy().is_none() {
            return self.depart().await;
        }
        self.departing.store(true, Ordering::SeqCst);
        let mut obstacle = "no leader takes its vote back".to_owned();
        let resigning = async {
            loop {
                self.depart().await;
                if let Route::There(_, leader) = self.route() {
                    match self
                        .ask(
                            &leader,
                            &Request::Resign {
                                address: address.clone(),
                            },
                        )
                        .await
                    {
                        Ok(Reply::VotersChanged) => return,
                        // A voter that is restarting may be back in time.
                        Ok(Reply::Rejected(why)) => obstacle = why,
                        Ok(_) | Err(_) => {}
                    }
                }
                self.pause_between_attempts().await;
            }
        };
        match timeout(RESIGNATION_TIMEOUT, resigning).await {
            Ok(()) => tracing::info!("raft: this node has no vote until it returns"),
            Err(_) => tracing::info!("raft: this node stays a voter: {obstacle}"),
        }
    }
}
