//! A second store, which members get through their configuration.

use std::collections::{BTreeMap, BTreeSet};

use howdah_core::ha::observation::FormerStore;
use howdah_core::types::MemberName;
use howdah_member::agent::other_store::TAG;
use howdah_member::peers::{ListedMember, Listing};

use super::World;
use crate::store::Store;

#[derive(Default)]
pub(super) struct OtherStore {
    store: Store,
    /// Nothing in the configuration tells it from the first.
    has_same_address: bool,
    /// The nodes whose next agent uses it.
    configured: BTreeSet<usize>,
    /// The nodes whose agent does. Once that is all of them, it becomes the world's store.
    pub(super) users: BTreeSet<usize>,
}

impl World {
    pub(crate) fn change_store(&mut self, node: usize, has_same_address: bool) {
        self.other_store.has_same_address = has_same_address;
        self.other_store.store.dynamic = self.store.dynamic;
        self.other_store.configured.insert(node);
    }

    /// The copied sessions last until all nodes use the copy.
    pub(crate) fn copy_store(&mut self) {
        self.other_store.store = self.store.clone();
    }

    /// Connects a starting agent to its store, and returns what its disk says about another one.
    pub(super) fn choose_store(&mut self, node: usize) -> Option<FormerStore> {
        self.other_store.configured.get(&node)?;
        self.other_store.users.insert(node);
        let is_known = !self.other_store.has_same_address;
        if self.other_store.users.len() == self.nodes.len() {
            self.store = std::mem::take(&mut self.other_store).store;
        }
        let others = self.nodes.iter().enumerate().filter(|it| it.0 != node);
        is_known.then(|| FormerStore {
            name: "another".to_owned(),
            may_have_moved: false,
            unconfirmed: BTreeSet::new(),
            peers: others.map(|it| it.1.name.clone()).collect(),
        })
    }

    /// The peers in the record of a member on an external store.
    pub(super) fn recorded_peers(&self, node: usize) -> BTreeMap<MemberName, String> {
        let has_record = !self.is_listed
            && self.production.is_none()
            && self.embedded.is_none()
            && self.nodes[node].pg.present;
        (0..self.nodes.len())
            .filter(|it| *it != node && has_record)
            .map(|it| (self.nodes[it].name.clone(), super::clients::api_url(it)))
            .collect()
    }

    pub(super) fn listing_of(&mut self, node: usize) -> Listing {
        let cluster = self.in_store_of(node, |world| world.store.cluster.clone());
        let members = cluster.members.values().map(|it| {
            let listed = ListedMember {
                api_url: it.api_url.clone(),
                store_check: it
                    .tags
                    .written
                    .get(TAG)
                    .and_then(|it| it.as_str())
                    .map(str::to_owned),
            };
            (it.name.clone(), listed)
        });
        Listing {
            members: members.collect(),
            instance: self.nodes[node].agent.as_ref().map(|it| it.pid.to_string()),
        }
    }

    /// Runs a node's request on the store that it uses.
    pub(super) fn in_store_of<T>(
        &mut self,
        node: usize,
        request: impl FnOnce(&mut World) -> T,
    ) -> T {
        if !self.other_store.users.contains(&node) {
            return request(self);
        }
        std::mem::swap(&mut self.store, &mut self.other_store.store);
        let result = request(self);
        std::mem::swap(&mut self.store, &mut self.other_store.store);
        result
    }
}
