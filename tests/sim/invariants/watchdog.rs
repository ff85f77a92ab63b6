//! If a watchdog is required, no member is promoted without an armed device. A primary whose device fails acknowledges no commits after its current
//! lease ends.

use crate::world::{TTL, Watchdog, World};

fn is_required(world: &World) -> bool {
    world.allowed.watchdog == Watchdog::Required && !world.store.dynamic.pause
}

/// Checks that a promoted server has an armed device, if one is required.
pub(super) fn promoted(world: &mut World, node: usize) {
    if is_required(world) && !world.nodes[node].device.guards() {
        let detail = format!("n{node} was promoted without the watchdog that is required");
        world.fail("watchdog", detail);
    }
}

/// Checks that a primary that has acknowledged commits has not been without a required device for longer than `TTL`.
pub(super) fn committed(world: &mut World, node: usize) {
    let device = &world.nodes[node].device;
    let late = world.now > device.guarded.max(world.nodes[node].stable_since) + TTL;
    if is_required(world) && !device.guards() && late {
        let detail = format!("n{node} acknowledged a commit without the watchdog that is required");
        world.fail("watchdog", detail);
    }
}
