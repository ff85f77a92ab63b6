//! A member that could not serve leaves the leader key to one that can, for at least one lease. A leader does not repeatedly demote itself because it
//! cannot serve.

use std::time::Duration;

use super::election::{SETTLED, may_have_been_asked};
use crate::world::{LOOP_WAIT, TTL, World};

/// The minimum time between two demotions of the same leader for being unable to serve.
const ONCE_IN: Duration = Duration::from_secs(100);

/// Records how long the leader key was free before its current holder took it.
pub(super) fn watch_the_key(world: &mut World) {
    let free = world.store.cluster.is_unlocked();
    match world.key_free_since {
        None if free => world.key_free_since = Some(world.now),
        Some(since) if !free => {
            world.key_was_free = world.now.since(since);
            world.key_free_since = None;
        }
        None | Some(_) => {}
    }
}

/// Checks that the winner of an asynchronous election without a named candidate can serve, or had no healthy rival, or has waited long enough.
pub(super) fn won(world: &mut World, node: usize) {
    let (now, winner) = (world.now, &world.nodes[node]);
    let known = 3 * LOOP_WAIT;
    let fails_since = winner.fails_since.is_some_and(|(since, until)| {
        now < until && now.since(since.max(winner.stable_since)) > known
    });
    if !fails_since || world.key_was_free > TTL - SETTLED {
        return;
    }
    let healthy = |other: usize| {
        let peer = &world.nodes[other];
        let over = peer
            .fails_since
            .is_none_or(|(_, until)| now.since(until) > TTL + SETTLED);
        over && !peer.cannot_serve() && peer.pg.timeline() >= winner.pg.timeline()
    };
    let able = (0..world.nodes.len())
        .find(|other| may_have_been_asked(world, node, *other) && healthy(*other));
    if let Some(other) = able {
        let detail = format!("n{node} won although it could not serve and n{other} could");
        world.fail("serving", detail);
    }
}

/// Checks that a leader that demotes itself because it cannot serve has not done so recently.
pub(crate) fn steps_down(world: &mut World, node: usize) {
    let now = world.now;
    let before = world.nodes[node].stepped_down.replace(now);
    if before.is_some_and(|before| now.since(before) < ONCE_IN - TTL) {
        let detail = format!("n{node} steps down for its ailment again");
        world.fail("serving", detail);
    }
}
