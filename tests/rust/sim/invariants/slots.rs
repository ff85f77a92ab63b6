//! A slot that retains WAL for an absent member is neither dropped nor advanced, so that the member can resume when it returns. A slot does not
//! retain WAL forever once no member needs it.

use std::collections::BTreeMap;

use howdah_core::types::Lsn;

use crate::world::World;

/// How many bytes a slot may lag behind its member. A standby needs a few turns to learn the position from the leader.
const BEHIND: u64 = 200_000;

/// Checks that an agent's slot maintenance gave up no WAL that a member needs. `before` holds the server's previous slots. `published` and `said`
/// hold the positions of the leader's slots and of the members, as the agent knew them.
pub(crate) fn slots_changed(
    world: &mut World,
    node: usize,
    before: &BTreeMap<String, u64>,
    published: &BTreeMap<String, Lsn>,
    said: &BTreeMap<String, Lsn>,
) {
    // No member will ever follow a node that cannot lead.
    if world.nodes[node].tags.never_leads() {
        return;
    }
    let pg = &world.nodes[node].pg;
    let taken = before.iter().find_map(|(slot, was)| {
        let owner = world.nodes.iter().find(|n| n.name.as_str() == slot)?;
        // A member that must be cloned or rewound gets the WAL it needs from that.
        let goes_on = owner.pg.present && owner.pg.is_prefix_of(pg) && *was <= owner.pg.end;
        let now = pg.slots.get(slot).copied();
        let is_kept = now.is_some_and(|now| now <= owner.pg.end);
        // A member that left before any leader had retained its slot is unknown to the next leader.
        let known = world.store.ever_retained.contains(slot);
        // The leader may retain less WAL, if it got the slot after the member had left. No standby retains more than the leader.
        let led = published.get(slot).is_none_or(|at| at.0 <= owner.pg.end);
        // The agent cannot know that the member has been recreated with less WAL than it last published.
        let lost = said.get(slot).is_some_and(|at| at.0 > owner.pg.end);
        (goes_on && known && led && !lost && !is_kept)
            .then(|| (slot.clone(), *was, now, owner.pg.end))
    });
    if let Some((slot, was, now, needed)) = taken {
        let detail = format!(
            "n{node} had the slot of {slot} at {was}, has it now at {now:?}, and {slot} needs everything from {needed} on"
        );
        world.fail("slots", detail);
    }
}

/// Checks that the leader and its eligible standbys have a recent slot for every other member that streams from the leader.
pub(super) fn at_the_end(world: &mut World) {
    let Some(leader) = world.leader() else {
        return;
    };
    let follows = |node: usize| world.sends_to(leader, node);
    let wrong = (0..world.nodes.len()).find_map(|node| {
        let n = &world.nodes[node];
        if !(node == leader || follows(node) && !n.tags.never_leads()) {
            return None;
        }
        let others = (0..world.nodes.len()).filter(|other| *other != node && follows(*other));
        others.map(|other| &world.nodes[other]).find_map(|other| {
            match n.pg.slots.get(other.name.as_str()) {
                Some(at) if at + BEHIND >= other.pg.end => None,
                at => Some(format!(
                    "n{node} has the slot of {} at {at:?} at the end, and that is at {}",
                    other.name, other.pg.end
                )),
            }
        })
    });
    if let Some(detail) = wrong {
        world.fail("slots", detail);
    }
}
