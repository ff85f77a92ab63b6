//! If a watchdog is required, no member is promoted without an armed device. A primary whose device fails acknowledges no commits after its current
//! lease ends.

use std::time::Duration;

use crate::world::{Watchdog, World};

/// A promotion that ends so soon after its device has failed was past its point of no return.
const PROMOTION_TIME: Duration = Duration::from_millis(200);

fn is_required(world: &World, node: usize) -> bool {
    world.allowed.watchdog == Watchdog::Required
        && !world.store.dynamic.pause
        && !world.nodes[node].settings.pause
}

/// Checks that a promoted server has an armed device, if one is required.
pub(super) fn promoted(world: &mut World, node: usize) {
    let device = &world.nodes[node].device;
    let is_too_late = device
        .lost_at
        .is_some_and(|at| world.now < at + PROMOTION_TIME);
    if is_required(world, node) && !device.guards() && !is_too_late {
        let detail = format!("n{node} was promoted without the watchdog that is required");
        world.fail("watchdog", detail);
    }
}

/// Checks that a primary that has acknowledged commits has not been without a required device for longer than `ttl`.
pub(super) fn committed(world: &mut World, node: usize) {
    let (n, device) = (&world.nodes[node], &world.nodes[node].device);
    // After a pause or a change of `ttl`, the device is armed anew with the next renewal.
    let late = world.now > device.guarded.max(n.stable_since).max(n.configured_at) + n.settings.ttl;
    if is_required(world, node) && !device.guards() && late {
        let detail = format!("n{node} acknowledged a commit without the watchdog that is required");
        world.fail("watchdog", detail);
    }
}
