//! Replaces a leader that can call its followers, and that they cannot call, as behind a firewall.
//!
//! Its heartbeats would keep it in office while every other member's keys expire. A follower therefore stops following it, once a majority of the
//! voters cannot reach it either. To Raft that is a lost connection, so the usual timeouts and the usual election follow.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_support::clock;
use openraft::{Raft, ServerState, Vote};
use tokio::time::{sleep_until, timeout};

use super::super::disk::{NodeId, TypeConfig};
use super::super::messages::{Reply, Request, Status};
use super::Node;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The others elect a leader within this time. If they have not, the unreachable one is better than none.
const SHUN_TIME: Duration = Duration::from_secs(6);

#[derive(Default)]
pub(super) struct Reachability {
    /// The leader that this node hears and cannot call.
    pub(super) unreachable: Option<NodeId>,
    shunned: Option<(NodeId, Moment)>,
}

impl Node {
    pub(super) async fn check_reachability(&self, raft: &Raft<TypeConfig>) -> ! {
        let mut metrics = raft.server_metrics();
        loop {
            let following = metrics
                .wait_for(|it| it.state == ServerState::Follower && it.current_leader.is_some());
            let Ok(Some(leader)) = following.await.map(|it| it.current_leader) else {
                std::future::pending::<!>().await;
            };
            let is_lost = self.status_of(raft, leader).await.is_none()
                && (self.hears_leader(raft) || self.is_shunned(leader));
            let before = std::mem::replace(
                &mut lock(&self.reachability).unreachable,
                is_lost.then_some(leader),
            );
            if is_lost && before == Some(leader) && self.is_unreachable_for_most(raft, leader).await
            {
                if !self.is_shunned(leader) {
                    tracing::warn!(
                        "raft: most nodes cannot connect to the node that leads the store, so they elect another; check its firewall"
                    );
                }
                lock(&self.reachability).shunned = Some((leader, (self.clock)() + SHUN_TIME));
            }
            sleep_until(clock::beat(if is_lost {
                clock::BEAT
            } else {
                CHECK_INTERVAL
            }))
            .await;
        }
    }

    /// Whether this node ignores the leader or candidate with this vote.
    pub(super) fn shuns(&self, vote: &Vote<NodeId>) -> bool {
        vote.leader_id()
            .voted_for()
            .is_some_and(|it| self.is_shunned(it))
    }

    fn is_shunned(&self, node: NodeId) -> bool {
        lock(&self.reachability)
            .shunned
            .is_some_and(|(it, until)| it == node && (self.clock)() < until)
    }

    pub(super) async fn status_of(&self, raft: &Raft<TypeConfig>, node: NodeId) -> Option<Status> {
        let stored = raft.server_metrics().borrow().membership_config.clone();
        let peer = self.peer(&stored.membership().get_node(&node)?.addr, Some(node));
        match timeout(self.attempt(), peer.call(&Request::Status)).await {
            Ok(Ok(Reply::Status(status))) => Some(status),
            _ => None,
        }
    }

    async fn is_unreachable_for_most(&self, raft: &Raft<TypeConfig>, leader: NodeId) -> bool {
        let stored = raft.server_metrics().borrow().membership_config.clone();
        let others = stored
            .voter_ids()
            .filter(|it| *it != leader && Some(*it) != self.id());
        let asking = others.map(|it| async move {
            (self.status_of(raft, it).await?.cannot_reach == Some(leader)).then_some(it)
        });
        let agreeing: BTreeSet<NodeId> = join_all(asking)
            .await
            .into_iter()
            .flatten()
            .chain(self.id())
            .collect();
        let mut configs = stored.membership().get_joint_config().iter();
        configs.all(|voters| voters.intersection(&agreeing).count() * 2 > voters.len())
    }
}
