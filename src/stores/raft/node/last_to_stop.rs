//! Keeps the last nodes of a store that is being stopped from waiting for a majority. Docker would kill them after ten seconds.

use std::time::Duration;

use howdah_core::mutex::lock;
use openraft::ServerState;

use super::super::disk::NodeId;
use super::Node;

/// How often a node that is about to stop counts the voters.
const COUNT_INTERVAL: Duration = Duration::from_millis(20);

/// An incoming connection of another node. Every node keeps one to each voter, and the kernel ends it with the process.
pub(super) struct Presence<'a>(&'a Node, Option<NodeId>);

impl<'a> Presence<'a> {
    pub(super) fn of(node: &'a Node, other: Option<NodeId>) -> Presence<'a> {
        lock(&node.connected).extend(other);
        Presence(node, other)
    }
}

impl Drop for Presence<'_> {
    fn drop(&mut self) {
        let mut connected = lock(&self.0.connected);
        if let Some(at) = connected.iter().position(|it| Some(*it) == self.1) {
            connected.swap_remove(at);
        }
    }
}

impl Node {
    pub(crate) fn expect_stop(&self) {
        self.expects_stop.send_replace(true);
    }

    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        lock(&self.connected).contains(&node)
    }

    /// Awaits a request, unless this node is about to stop and too few others are left to answer it. Its outcome is then unknown.
    pub(crate) async fn unless_last<T>(
        &self,
        request: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let left_alone = async {
            let _is_open = self
                .expects_stop
                .subscribe()
                .wait_for(|it| *it)
                .await
                .is_ok();
            while self.may_have_majority() {
                tokio::time::sleep(COUNT_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            answer = request => answer,
            () = left_alone => Err("this node stops, and so has a majority of the voters".to_owned()),
        }
    }

    fn may_have_majority(&self) -> bool {
        let Some(raft) = self.raft() else {
            return true;
        };
        let metrics = raft.server_metrics().borrow().clone();
        let voters = || metrics.membership_config.voter_ids();
        let present = voters().filter(|it| Some(*it) == self.id() || self.is_connected(*it));
        // A follower that has just started has no connection from the other followers yet.
        present.count() * 2 > voters().count()
            || metrics.state != ServerState::Leader && self.hears_leader(&raft)
    }
}
