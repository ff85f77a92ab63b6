//! S2: in the synchronous modes, every later primary has every acknowledged commit.

use super::takeover;
use crate::postgres::{Pg, Segment};
use crate::world::World;

/// The latest commit that was acknowledged while the synchronous state was in force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Promise {
    pub(super) history: Vec<Segment>,
    pub(super) end: u64,
}

/// Records that `node` has acknowledged all commits up to `upto`, and checks that it has those that were acknowledged earlier.
pub(crate) fn acknowledged(world: &mut World, node: usize, upto: u64) {
    if !world.is_synchronous() {
        world.promise = None;
        return;
    }
    let mut history = world.nodes[node].pg.history.clone();
    // Ignore timelines without acknowledged commits, because losing them loses nothing.
    while history.last().is_some_and(|last| last.start >= upto) {
        history.pop();
    }
    if takeover::confirmed_late(world, node, &history, upto) {
        return;
    }
    let (pg, name) = (&world.nodes[node].pg, &world.nodes[node].name);
    // The guarantee begins when a leader first publishes the synchronous state, and lasts until the mode is switched off.
    if world.promise.is_none() && world.store.cluster.sync.leader.as_ref() != Some(name) {
        return;
    }
    match &mut world.promise {
        Some(promise) if promise.history == history => promise.end = promise.end.max(upto),
        Some(promise) if !pg.has(&promise.history, promise.end) => {
            let detail = format!(
                "n{node} acknowledges commits although it has not got those up to {} of {:?}",
                promise.end, promise.history
            );
            world.fail("S2 acknowledged means kept", detail);
        }
        promise => {
            *promise = Some(Promise { history, end: upto });
        }
    }
}

/// Checks that a new primary has every acknowledged commit.
pub(super) fn promoted(world: &mut World, node: usize) {
    let Some(promise) = &world.promise else {
        return;
    };
    let pg = &world.nodes[node].pg;
    if world.is_synchronous() && !pg.has(&promise.history, promise.end) {
        let detail = format!(
            "n{node} was promoted at {} of {:?} without what was acknowledged up to {} of {:?}",
            pg.end, pg.history, promise.end, promise.history
        );
        world.fail("S2 acknowledged means kept", detail);
    }
}

/// Checks that the data an upgrade started from (`before`) had every acknowledged commit. The record is then reset, because an upgrade begins a new
/// history.
pub(super) fn carried_over(world: &mut World, node: usize, before: &Pg) {
    let promise = world.promise.take().filter(|_| world.is_synchronous());
    if let Some(promise) = promise
        && !before.has(&promise.history, promise.end)
    {
        let detail = format!(
            "n{node} has upgraded its data at {} of {:?} without what was acknowledged up to {} of {:?}",
            before.end, before.history, promise.end, promise.history
        );
        world.fail("S2 acknowledged means kept", detail);
    }
}

/// Checks that the final primary has every acknowledged commit.
pub(super) fn at_the_end(world: &mut World) {
    let last = (0..world.nodes.len()).find(|node| world.nodes[*node].pg.accepts_writes());
    if let Some(node) = last {
        promoted(world, node);
    }
}

/// Forgets the acknowledged commits, because an operator has forced a failover that may lose them.
pub(super) fn excused(world: &mut World) {
    world.promise = None;
}

/// Forgets the acknowledged commits if a reverted disk had their only copy, as a primary has that continues without standbys.
pub(crate) fn reverted(world: &mut World) {
    let nodes = &world.nodes;
    world
        .promise
        .take_if(|it| !nodes.iter().any(|node| node.pg.has(&it.history, it.end)));
}
