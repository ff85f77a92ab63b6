//! The consumer of a permanent logical slot gets every change, even across a failover. A copy of the slot is never ahead of the consumer, and every
//! standby that may lead has a copy.

use crate::world::World;

/// How many bytes a copy may lag behind the consumer. A standby needs a few turns to learn the slot's position from the leader.
const BEHIND: u64 = 200_000;

/// Checks that the consumer misses no change when it continues on `node`, whose slot is at `from`.
pub(crate) fn decodes(world: &mut World, node: usize, from: u64) {
    let pg = &world.nodes[node].pg;
    let of_its = |consumed: &crate::world::Consumed| pg.common_end(&consumed.history, consumed.end);
    let Some(has) = world.consumed.iter().map(of_its).max() else {
        return;
    };
    if from > has {
        let detail = format!("n{node} decodes from {from} on, and its consumer has {has} of it");
        world.fail("decoding", detail);
    }
}

/// Called when a leader creates the slot because it has none. The consumer continues from the leader's position, and keeps what it got from other
/// timelines.
pub(crate) fn decodes_anew(world: &mut World, node: usize) {
    let same = |consumed: &crate::world::Consumed| {
        let mine = &world.nodes[node].pg.history;
        consumed.history == *mine
    };
    // The leader already had the slot on this timeline, so it must have lost it.
    if world.consumed.last().is_some_and(same) {
        let detail = format!("n{node} had the slot, and creates it anew");
        world.fail("decoding", detail);
    }
    let pg = &world.nodes[node].pg;
    let (history, end) = (pg.history.clone(), pg.end);
    world.consume(history, end);
}

/// Checks that every streaming standby that may lead has a recent copy of the slot.
pub(super) fn at_the_end(world: &mut World) {
    let (Some(leader), Some(consumed)) = (world.leader(), world.consumed.last()) else {
        return;
    };
    if !world.decodes || world.store.dynamic.standby_cluster {
        return;
    }
    let lacks = (0..world.nodes.len()).find(|node| {
        let n = &world.nodes[*node];
        // A standby on a diverged timeline, or one that streams from such a standby, cannot catch up.
        let has_wal = n.pg.common_end(&consumed.history, consumed.end) + BEHIND >= consumed.end;
        let follows = *node != leader && n.pg.streaming && has_wal && !n.tags.never_leads();
        let has = n.pg.decoder.is_some_and(|at| at + BEHIND >= consumed.end);
        follows && !has
    });
    if let Some(node) = lacks {
        let (at, reason) = (world.nodes[node].pg.decoder, world.nodes[node].reason());
        let detail = format!(
            "n{node} has the logical slot at {at:?} at the end, its consumer is at {}: {reason}",
            consumed.end
        );
        world.fail("decoding", detail);
    }
}
