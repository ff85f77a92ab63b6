//! No member of a standby cluster is a primary, once every agent has had time to see the change and stop its primary.

use std::time::Duration;

use crate::world::{TTL, World};

/// How long a start may still take that was in progress when the cluster became a standby cluster.
const STARTING: Duration = Duration::from_secs(25);

/// Checks that a server that was started or promoted accepts no writes in a standby cluster.
pub(super) fn opened(world: &mut World, node: usize) {
    let known = world
        .converted
        .is_none_or(|at| world.now > at + TTL + STARTING);
    if known && world.store.dynamic.standby_cluster && world.nodes[node].pg.accepts_writes() {
        let detail = format!("n{node} accepts writes in a standby cluster");
        world.fail("standby cluster", detail);
    }
}
