//! Finds peers that use another store although the configuration does not show it: a copy of the store, or another one behind the same address.
//!
//! A peer's store is another if what it lists contradicts a read of this member's store before, and one after. A peer that does not answer proves
//! nothing, so a dead one delays each turn only by the timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use super::Agent;
use super::server::Server;
use crate::cluster::Cluster;
use crate::dcs::Freshness;
use crate::ha::observation::{FormerStore, Peer, StoreView};
use crate::peers::Listing;
use crate::types::MemberName;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct StoreCheck {
    /// The `api_url` of this member's peers from before its start. A disk that was copied to make another cluster has none, and waits for nobody.
    recorded: BTreeMap<MemberName, String>,
    /// Those that are asked until the store has a leader.
    doubted: BTreeSet<MemberName>,
    /// The key in this member's name came with a copy of the store, and another member has led since.
    is_key_outdated: bool,
}

impl StoreCheck {
    #[must_use]
    pub fn of(recorded: BTreeMap<MemberName, String>) -> StoreCheck {
        StoreCheck {
            doubted: recorded.keys().cloned().collect(),
            recorded,
            is_key_outdated: false,
        }
    }

    /// Doubts the peers that run as primaries. An election waits for them, but would go ahead while they hand over elsewhere.
    pub(super) fn note_primaries(&mut self, answers: &[Peer]) {
        let primaries = answers
            .iter()
            .filter(|peer| peer.answer.as_ref().is_some_and(|it| !it.in_recovery));
        self.doubted.extend(primaries.map(|it| it.name.clone()));
    }
}

impl Agent {
    fn has_unclaimed_key(&self, cluster: &Cluster) -> bool {
        !self.lead.is_held() && cluster.leader.as_ref().is_some_and(|it| it.name == self.me)
    }

    fn could_lead_without(&self, peer: &MemberName, cluster: &Cluster) -> bool {
        self.has_unclaimed_key(cluster)
            || (cluster.is_unlocked() && !cluster.members.contains_key(peer))
    }

    fn contradicts(&self, peer: &MemberName, listing: &Listing, cluster: &Cluster) -> bool {
        if self.has_unclaimed_key(cluster) {
            listing.leader.as_ref().is_some_and(|it| *it != self.me)
        } else {
            self.could_lead_without(peer, cluster) && listing.members.contains(peer)
        }
    }

    /// Returns a silent store in place of `cluster` until an outdated key has expired, because a member resumes its own key without an election.
    pub(super) fn hide_outdated_key(&mut self, cluster: &Cluster) -> Option<StoreView> {
        self.store_check.is_key_outdated &= self.has_unclaimed_key(cluster);
        self.store_check
            .is_key_outdated
            .then_some(StoreView::Silent {
                since: None,
                last: None,
                refuses: false,
            })
    }

    /// Asks the doubted peers that this member could lead without. Returns `view`, or a later one if that has taken time.
    pub(super) async fn compare_stores(
        &mut self,
        server: &mut impl Server,
        view: StoreView,
    ) -> StoreView {
        let StoreView::Fresh(before) = &view else {
            return view;
        };
        if !before.is_unlocked() && !self.has_unclaimed_key(before) {
            self.store_check.doubted.clear();
        }
        let StoreCheck {
            recorded, doubted, ..
        } = &self.store_check;
        let asked: Vec<_> = recorded
            .iter()
            .filter(|(name, _)| doubted.contains(*name) && self.could_lead_without(name, before))
            .map(|(name, api_url)| self.address(name, api_url))
            .collect();
        if asked.is_empty() || self.former_store.is_some() {
            return view;
        }
        let limit = self.budget(self.monitors.round_trips.longest_timeout(ANSWER_TIMEOUT));
        let listings = join_all(asked.iter().map(|it| self.peers.listing(it, limit))).await;
        let later = self.load(server, Freshness::Latest).await;
        let StoreView::Fresh(after) = &later else {
            return later;
        };
        let found = asked
            .iter()
            .zip(listings)
            .filter_map(|(peer, it)| Some((&peer.name, it?)))
            .find(|(peer, listing)| {
                before.is_unlocked() == after.is_unlocked()
                    && [before, after]
                        .iter()
                        .all(|it| self.contradicts(peer, listing, it))
            });
        let Some((peer, listing)) = found else {
            return later;
        };
        let mut peers = &listing.members | &self.store_check.doubted;
        peers.remove(&self.me);
        self.former_store = Some(FormerStore {
            name: format!("the store of {peer}"),
            may_have_moved: false,
            peers,
        });
        if self.has_unclaimed_key(after) {
            self.store_check.is_key_outdated = true;
            tracing::warn!(
                "ignoring the store until this member's leader key has expired, because the store of {peer} has another leader; give all members the same store"
            );
        }
        self.hide_outdated_key(after).unwrap_or(later)
    }
}
