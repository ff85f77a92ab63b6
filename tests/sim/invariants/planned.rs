//! A switchover loses nothing: the new leader has every commit that the old one acknowledged. Unless a candidate is named, the up-to-date member with
//! the highest priority is chosen.

use howdah::types::{Lsn, MemberName};

use crate::world::World;

/// Checks that the leader hands its key to the named candidate, or to an up-to-date member with the highest priority.
pub(crate) fn hands_over(world: &mut World, node: usize, to: &MemberName, at: Lsn) {
    if !world.nodes[node].is_named(to)
        && let Some(better) = world.nodes[node].preferred_to(to, at)
    {
        let detail = format!("n{node} hands the key to {to}, although {better} is preferred");
        world.fail("preference", detail);
    }
}

pub(super) fn promoted(world: &mut World, node: usize) {
    let Some((old, to)) = world.planned.take() else {
        return;
    };
    // The leader and its candidate may each have opened a timeline with the same number. The leader cannot detect that until its history is written.
    let twins = old.has_twin_timeline(&world.nodes[node].pg);
    if world.nodes[node].name == to && !twins && !old.is_prefix_of(&world.nodes[node].pg) {
        world.fail(
            "planned switchover",
            format!(
                "n{node} was handed the key without everything up to {}",
                old.end
            ),
        );
    }
}
