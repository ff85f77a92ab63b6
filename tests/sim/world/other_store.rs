//! A second store, which members get through their configuration.

use std::collections::BTreeSet;

use howdah::ha::observation::FormerStore;

use super::World;
use crate::store::Store;

#[derive(Default)]
pub(super) struct OtherStore {
    store: Store,
    /// The nodes whose next agent uses it.
    configured: BTreeSet<usize>,
    /// The nodes whose agent does. Once that is all of them, it becomes the world's store.
    pub(super) users: BTreeSet<usize>,
}

impl World {
    pub(crate) fn change_store(&mut self, node: usize) {
        self.other_store.store.dynamic = self.store.dynamic;
        self.other_store.configured.insert(node);
    }

    /// Connects a starting agent to its store, and returns what its disk says about another one.
    pub(super) fn choose_store(&mut self, node: usize) -> Option<FormerStore> {
        self.other_store.configured.get(&node)?;
        self.other_store.users.insert(node);
        if self.other_store.users.len() == self.nodes.len() {
            self.store = std::mem::take(&mut self.other_store).store;
        }
        let others = self.nodes.iter().enumerate().filter(|it| it.0 != node);
        Some(FormerStore {
            name: "another".to_owned(),
            may_have_moved: false,
            peers: others.map(|it| it.1.name.clone()).collect(),
        })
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
