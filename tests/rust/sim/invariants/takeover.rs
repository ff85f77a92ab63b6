//! A leader that was replaced before its lease ended acknowledges no commit that its successor lacks. A standby that has cut itself off from that
//! leader receives no WAL.

use crate::postgres::{Segment, includes};
use crate::world::World;

/// Checks a late acknowledgement by a replaced leader, for a commit that its standbys confirmed before they cut themselves off. Returns `true` if the
/// acknowledgement is dealt with here, so that the caller must not record it.
pub(super) fn confirmed_late(
    world: &mut World,
    node: usize,
    history: &[Segment],
    upto: u64,
) -> bool {
    if !world.nodes[node].superseded {
        return false;
    }
    let successor = (0..world.nodes.len())
        .find(|other| world.nodes[*other].pg.accepts_writes() && !world.nodes[*other].superseded);
    let Some(successor) = successor else {
        // No successor accepts writes, for example because it has died too. Its acknowledged commits bind the next leader, and they include all WAL
        // that it was promoted with.
        let promise = world.promise.as_ref();
        return promise.is_some_and(|it| includes((&it.history, it.end), (history, upto)));
    };
    if !world.nodes[successor].pg.has(history, upto) {
        let detail = format!(
            "n{node}, whose key was taken, acknowledged commits up to {upto} that n{successor} has not got"
        );
        world.fail("S2 acknowledged means kept", detail);
    }
    true
}

/// Checks that a standby that receives WAL has not cut itself off under the current revision of `sync`.
pub(crate) fn received(world: &mut World, node: usize) {
    let receive_stop = world.nodes[node].turned_away;
    if receive_stop.is_some() && receive_stop == world.store.cluster.sync.revision {
        let detail = format!("n{node} receives WAL although it has said that it does not");
        world.fail("S2 cut off", detail);
    }
}
