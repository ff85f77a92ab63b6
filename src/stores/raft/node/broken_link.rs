//! Moves the store's leadership away from a broken link. A node that cannot talk to the leader is without the store, although the others have it.
//!
//! That node asks another voter to lead. The voter calls every node and tells the leader which ones it reaches, and the leader hands over if no node
//! is worse off for it. A dead host asks for nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use howdah_core::mutex::lock;
use howdah_support::clock;
use openraft::Raft;
use tokio::time::sleep_until;

use super::super::disk::{NodeId, TypeConfig};
use super::super::messages::{Reply, Request};
use super::{Node, Route};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time between two such changes, because a link may come and go.
const CHANGE_INTERVAL: Duration = Duration::from_secs(60);

impl Node {
    /// Asks for another leader while this node is cut off from one that others follow.
    pub(super) async fn ask_for_reachable_leader(&self, raft: &Raft<TypeConfig>) -> ! {
        let (mut metrics, mut was_cut_off) = (raft.server_metrics(), false);
        loop {
            let following = metrics.wait_for(|it| it.state != openraft::ServerState::Leader);
            if following.await.is_err() {
                std::future::pending::<!>().await;
            }
            sleep_until(clock::beat(CHECK_INTERVAL)).await;
            // A node whose disk hangs hears no leader either.
            let is_cut_off = (*self.is_stranded.borrow()
                || lock(&self.reachability).unreachable.is_some())
                && self.shared().disk_trouble().is_none();
            if let Some(me) = self.id().filter(|_| is_cut_off && was_cut_off) {
                let stored = raft.server_metrics().borrow().membership_config.clone();
                let asking = stored.voter_ids().filter(|it| *it != me).map(async |id| {
                    self.status_of(raft, id)
                        .await
                        .filter(|it| it.hears_leader)?;
                    let address = &stored.membership().get_node(&id)?.addr;
                    self.ask(address, &Request::LeadFor { node: me }).await.ok()
                });
                join_all(asking).await;
            }
            was_cut_off = is_cut_off;
        }
    }

    /// Offers the leader to take its place, for the sake of `node`.
    pub(super) async fn offer_to_lead(&self, raft: &Raft<TypeConfig>, node: NodeId) -> Reply {
        let (Route::There(leader, address), Some(me)) = (self.route(), self.id()) else {
            return Reply::Failed("this node follows no leader".to_owned());
        };
        let stored = raft.server_metrics().borrow().membership_config.clone();
        let others = stored.voter_ids().filter(|it| *it != me);
        let answers =
            join_all(others.map(async |id| self.status_of(raft, id).await.map(|_| id))).await;
        let reaches: BTreeSet<NodeId> = answers.into_iter().flatten().chain([me]).collect();
        if !reaches.is_superset(&[node, leader].into())
            || self.is_departing()
            || self.shared().disk_trouble().is_some()
        {
            return Reply::Failed("this node would be no better".to_owned());
        }
        let reply = self
            .ask(&address, &Request::HandOver { to: me, reaches })
            .await;
        // An answer that is lost may have been a yes.
        if !matches!(reply, Ok(Reply::Failed(_))) {
            *lock(&self.moved_for_link) = Some((self.clock)());
        }
        reply.unwrap_or_else(Reply::Failed)
    }

    /// Hands the leadership to the voter `to`, if that `reaches` all the voters that this leader does.
    pub(super) async fn accept_offer(&self, to: NodeId, reaches: &BTreeSet<NodeId>) -> Reply {
        let (Route::Here(raft), now) = (self.route(), (self.clock)()) else {
            return Reply::Failed("this node does not lead".to_owned());
        };
        let stored = raft.server_metrics().borrow().membership_config.clone();
        let is_better = stored
            .voter_ids()
            .all(|it| reaches.contains(&it) || !self.has_heard(it));
        {
            let mut moved = lock(&self.moved_for_link);
            if !is_better || moved.is_some_and(|at| now.since(at) < CHANGE_INTERVAL) {
                return Reply::Failed("this node stays the leader".to_owned());
            }
            *moved = Some(now);
        }
        self.hand_over(Some(to), "cannot talk to another that is alive")
            .await;
        Reply::Standing
    }
}
