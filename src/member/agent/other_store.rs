//! Finds peers that use another store although the configuration does not show it: a copy of the store, or another one behind the same address.
//!
//! A peer's store is another if it lists that peer between two reads of this member's store that do not. A peer that does not answer proves
//! nothing, so a dead one delays an election only by the timeout.

use std::time::Duration;

use futures_util::future::join_all;

use super::Agent;
use super::server::Server;
use crate::cluster::Cluster;
use crate::dcs::Freshness;
use crate::ha::decision::PeerTarget;
use crate::ha::observation::{FormerStore, Peer, StoreView};
use crate::types::MemberName;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

fn may_be_elsewhere(peer: &MemberName, cluster: &Cluster) -> bool {
    cluster.is_unlocked() && !cluster.members.contains_key(peer)
}

impl Agent {
    /// Has the next turn check the peers that run as primaries. An election waits for them, but would go ahead while they hand over elsewhere.
    pub(super) fn note_primaries(&mut self, targets: &[PeerTarget], answers: &[Peer]) {
        for (asked, peer) in targets.iter().zip(answers) {
            if peer.answer.as_ref().is_some_and(|it| !it.in_recovery) {
                self.unchecked_peers
                    .insert(asked.name.clone(), asked.api_url.clone());
            }
        }
    }

    /// Asks the unchecked peers that are missing from a store without a leader. Returns `view`, or a later one if that has taken time.
    pub(super) async fn compare_stores(
        &mut self,
        server: &mut impl Server,
        view: StoreView,
    ) -> StoreView {
        let StoreView::Fresh(before) = &view else {
            return view;
        };
        let unchecked = std::mem::take(&mut self.unchecked_peers);
        let missing: Vec<_> = unchecked
            .iter()
            .filter(|(name, _)| may_be_elsewhere(name, before))
            .map(|(name, api_url)| self.address(name, api_url))
            .collect();
        if missing.is_empty() || self.former_store.is_some() {
            return view;
        }
        let limit = self.budget(self.monitors.round_trips.longest_timeout(ANSWER_TIMEOUT));
        let lists = join_all(missing.iter().map(|it| self.peers.members(it, limit))).await;
        let view = self.load(server, Freshness::Latest).await;
        let StoreView::Fresh(after) = &view else {
            self.unchecked_peers = unchecked;
            return view;
        };
        self.former_store = missing.iter().zip(lists).find_map(|(peer, list)| {
            let mut peers =
                list.filter(|it| it.contains(&peer.name) && may_be_elsewhere(&peer.name, after))?;
            peers.extend(unchecked.keys().cloned());
            peers.remove(&self.me);
            Some(FormerStore {
                name: format!("the store of {}", peer.name),
                may_have_moved: false,
                peers,
            })
        });
        view
    }
}
