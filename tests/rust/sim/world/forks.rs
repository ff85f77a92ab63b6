//! The loss of most hosts, and `continue-alone`. A world has one store with a leader, so a drill on a network of its own is a second world.

use howdah_core::cluster::Intent;
use howdah_core::member_state::StoreCopy;

use super::World;
use crate::best_copy::NEVER;

impl World {
    /// Cuts the power of all other machines. They keep their disks.
    pub(crate) fn lose_all_but(&mut self, survivor: usize) {
        for node in (0..self.nodes.len()).filter(|it| *it != survivor) {
            self.start_from(node, self.disk_of(node), NEVER);
        }
        self.network.store_down = true;
    }

    pub(crate) fn continue_alone(&mut self, node: usize, intent: Intent) {
        self.say(|| format!("---- n{node} continues alone: {intent:?}"));
        let mut store = self
            .disk_of(node)
            .store
            .expect("every node has been admitted");
        let mut ancestors = store.about.replaces;
        ancestors.push(store.about.identity);
        let identity = self.unique().to_string();
        store.state.fork(identity.clone(), intent, &ancestors);
        store.about = StoreCopy {
            identity,
            voters: vec![format!("n{node}")],
            ..StoreCopy::default()
        };
        match intent {
            Intent::Copy | Intent::PresumedCopy => store.about.copied_from = ancestors,
            Intent::Survive | Intent::Replace => store.about.replaces = ancestors,
        }
        store.notes.served_at = Some(self.nodes[node].clock.wall(self.now));
        self.embedded().copies[node] = Some(store);
        // The operator gives up the commits that only the other members have.
        self.promise = None;
        self.open_node(node);
    }
}
