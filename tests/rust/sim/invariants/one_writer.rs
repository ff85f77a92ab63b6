//! S1: two nodes never accept writes at the same time, and no node accepts a write after its lease has ended.

use howdah_core::ha::Why;

use crate::world::World;

pub(crate) fn at_most_one(world: &mut World) {
    // If the store can end a lease early, the new leader may start before the old one can know. `committed` checks the limit on that overlap.
    if !world.guarantees_full_ttl {
        return;
    }
    // A leader whose key was taken over cannot acknowledge new commits, which `takeover` checks.
    let writes = |node: &usize| world.writes(*node) && !world.nodes[*node].superseded;
    let mut writers = (0..world.nodes.len()).filter(writes);
    if let (Some(a), Some(b)) = (writers.next(), writers.next()) {
        world.fail("S1 one writer", format!("n{a} and n{b} accept writes"));
    }
}

/// Checks that a commit was acknowledged under a lease. A primary that has seen a pause and not its end needs none.
pub(super) fn committed(world: &mut World, node: usize) {
    if world.store.dynamic.pause || world.nodes[node].settings.pause {
        return;
    }
    // Until it has stopped or has the key again after the end of the pause, the store lists it, and no other member is elected.
    // A new agent compares stores with its peers before its first decision.
    let knows = &world.nodes[node].knows;
    if (knows.is_stopping
        || matches!(
            knows.why,
            None | Some(Why::PrimaryTakesFreeKey | Why::KeyIsMine)
        ))
        && world
            .store
            .cluster
            .primaries
            .unleased
            .contains_key(&world.nodes[node].name)
    {
        return;
    }
    let covered = world.nodes[node]
        .leads_until
        .is_some_and(|until| world.now < until);
    if !covered {
        world.fail(
            "S1 lease",
            format!("n{node} acknowledged a commit without a lease"),
        );
    }
}

/// Checks that a node accepts no writes when it gives up the leader key.
pub(crate) fn gives_away(world: &mut World, node: usize) {
    if world.nodes[node].pg.accepts_writes() {
        world.fail(
            "S1 release",
            format!("n{node} gives the key away while it accepts writes"),
        );
    }
}
