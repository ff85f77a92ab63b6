//! What becomes of a message between agents, or between an agent and the store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::Cluster;
use howdah_core::types::Moment;

use super::{Port, World};

/// What is wrong with the network and with the store's answers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Network {
    /// Nobody reaches the store.
    pub(crate) store_down: bool,
    /// The nodes that cannot reach the store.
    pub(crate) cut_from_store: BTreeSet<usize>,
    /// The nodes whose reads and writes the store rejects.
    pub(crate) refused: BTreeSet<usize>,
    /// The nodes whose requests reach the store, but whose answers are lost.
    pub(crate) unanswered: BTreeSet<usize>,
    /// The nodes whose watch delivers no notifications.
    pub(crate) watch_stalled: BTreeSet<usize>,
    /// Pairs `(from, to)` where `from` cannot open a connection to `to`.
    pub(crate) cut: BTreeSet<(usize, usize)>,
    /// Per mille of store messages lost.
    pub(crate) loss: u64,
    /// Per mille of store operations that fail with an error that does not say whether they were applied.
    pub(crate) errors: u64,
    /// The maximum delay of a store message, in milliseconds. Zero means the usual delays.
    pub(crate) delay: u64,
    /// Per mille of requests to the store that take seconds, while the others are fast.
    pub(crate) stragglers: u64,
    /// Per mille of messages between agents lost.
    pub(crate) peer_loss: u64,
    /// The maximum delay of a message between agents, in milliseconds. Zero means the usual delays.
    pub(crate) peer_delay: u64,
}

/// The stale cache of a watch that has stopped.
#[derive(Debug, Clone)]
pub(crate) struct Copy {
    cluster: Arc<Cluster>,
    /// When the store client notices that the watch has stopped.
    until: Moment,
}

impl World {
    /// Whether this node can use the store and gets its answers.
    pub(crate) fn hears_store(&self, node: usize) -> bool {
        let network = &self.network;
        !network.store_down
            && !network.cut_from_store.contains(&node)
            && !network.unanswered.contains(&node)
            && !network.refused.contains(&node)
            && !self.lacks_store_node(node)
    }

    /// Whether the store answers this node but rejects all its requests.
    pub(crate) fn is_refused(&self, node: usize) -> bool {
        let network = &self.network;
        let hears = !network.store_down
            && !network.cut_from_store.contains(&node)
            && !network.unanswered.contains(&node);
        hears && network.refused.contains(&node)
    }

    /// Whether `from` can open a connection to `to`.
    pub(crate) fn reaches(&self, from: usize, to: usize) -> bool {
        self.nodes[from].up
            && self.nodes[to].up
            && !self.network.cut.contains(&(from, to))
            && self.now >= self.nodes[from].halted_until
            && self.now >= self.nodes[to].halted_until
    }

    /// Whether `watcher` sees its connections close when a process on `node` exits.
    pub(super) fn sees_exits(&self, watcher: usize, node: usize) -> bool {
        !self.nodes[node].was_reset && !self.network.cut.contains(&(watcher, node))
    }

    fn has_live_watch(&self, node: usize) -> bool {
        self.hears_store(node) && !self.network.watch_stalled.contains(&node)
    }

    pub(crate) fn notify_all(&mut self) {
        self.notify_except(None);
    }

    /// Triggers the agents' watches on the store.
    pub(super) fn notify_except(&mut self, spared: Option<usize>) {
        for node in 0..self.nodes.len() {
            if Some(node) != spared && self.has_live_watch(node) && self.nodes[node].copy.is_none()
            {
                let delay = self.rng.between(1, 20.max(self.network.delay))
                    + self.distance_to_store(node).1;
                self.soon(delay, move |world| {
                    if let Some(agent) = &world.nodes[node].agent {
                        agent.changes.send_modify(|count| *count += 1);
                    }
                });
            }
        }
    }

    /// Stops a node's watch. Its cache stays stale until the store client notices, after `millis` milliseconds.
    pub(crate) fn stop_watch(&mut self, node: usize, millis: u64) {
        self.nodes[node].copy = Some(Box::new(Copy {
            cluster: self.store.cluster.clone(),
            until: self.now + Duration::from_millis(millis),
        }));
    }

    /// Returns the cache of the node's watch, unless the store client knows that it is unreliable.
    pub(super) fn watched(&mut self, node: usize) -> Option<Arc<Cluster>> {
        self.nodes[node].copy.take_if(|copy| self.now >= copy.until);
        let Network {
            loss,
            errors,
            delay,
            ..
        } = self.network;
        // A watch outlives the credentials with which it was opened.
        let is_current = (self.has_live_watch(node) || self.is_refused(node))
            && (loss, errors, delay) == (0, 0, 0)
            && !self.other_store.users.contains(&node);
        let stale = self.nodes[node].copy.as_ref().map(|copy| &copy.cluster);
        stale.or(is_current.then_some(&self.store.cluster)).cloned()
    }

    /// Returns the delay of a request to the store in milliseconds, or `None` if it is lost. One that `fails` may arrive all the same.
    pub(super) fn way_to_store(&mut self, node: usize, fails: bool) -> Option<u64> {
        let network = &self.network;
        let cut = network.cut_from_store.contains(&node)
            || network.store_down
            || network.refused.contains(&node);
        if cut || self.rng.per_mille(network.loss) || (fails && self.rng.per_mille(500)) {
            return None;
        }
        let stragglers = network.stragglers.max(if self.has_mishaps { 3 } else { 0 });
        let delay = match network.delay {
            0 if stragglers > 0 && self.rng.per_mille(stragglers) => self.rng.between(100, 4000),
            0 => self.rng.between(1, 4),
            most => self.rng.between(1, most),
        };
        Some(delay + self.distance_to_store(node).0)
    }

    /// Returns the delay of the store's answer in milliseconds, or `None` if it is lost.
    pub(super) fn way_from_store(&mut self, node: usize) -> Option<u64> {
        let arrives = self.hears_store(node) && !self.rng.per_mille(self.network.loss);
        arrives.then(|| {
            self.rng.between(1, 4.max(self.network.delay / 4)) + self.distance_to_store(node).1
        })
    }

    /// Returns the delay of a message on a connection between agents in milliseconds, or `None` if it is lost.
    pub(super) fn way_between(&mut self, from: usize, to: usize) -> Option<u64> {
        let arrives =
            self.reaches_port(from, to, Port::Api) && !self.rng.per_mille(self.network.peer_loss);
        arrives.then(|| {
            self.rng.between(1, self.network.peer_delay.max(4)) + self.round_trip(from, to) / 2
        })
    }
}
