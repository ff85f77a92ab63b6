//! A switchover loses nothing: the new leader has every commit that the old one acknowledged. Unless a candidate is named, the up-to-date member with
//! the highest priority is chosen.

use howdah_core::ha::observation::{Observation, PeerAnswer, Synchronous};
use howdah_core::types::{Lsn, MemberName};

use crate::world::World;

/// Checks that the leader hands its key to the named candidate, or to an up-to-date member with the highest priority.
pub(crate) fn hands_over(
    world: &mut World,
    node: usize,
    obs: &Observation,
    to: &MemberName,
    at: Lsn,
) {
    if !world.nodes[node].is_named(to)
        && let Some(better) = preferred_to(obs, to, at)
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

/// Returns a member with a higher priority than `to` that has reported all WAL up to `at`, on the same timeline as `to`.
fn preferred_to(obs: &Observation, to: &MemberName, at: Lsn) -> Option<MemberName> {
    let sync = obs.cluster()?.sync.leader.is_some();
    // In the synchronous modes, priority is not the only criterion. In a standby cluster, the timeline is not this leader's.
    if sync
        || obs.settings.synchronous != Synchronous::Off
        || obs.settings.standby_cluster.is_some()
    {
        return None;
    }
    let answers = || {
        let peers = obs.peers.iter().flatten();
        peers.filter_map(|peer| Some((&peer.name, peer.answer.as_ref()?)))
    };
    let (_, chosen) = answers().find(|(name, _)| *name == to)?;
    let is_better = |answer: &PeerAnswer| {
        answer.in_recovery
            && !answer.cannot_serve
            && !answer.watchdog_failed
            && answer.lsn >= at
            && answer.timeline.is_some()
            && answer.timeline == chosen.timeline
            && answer.tags.leader_priority() > chosen.tags.leader_priority()
    };
    let (better, _) = answers().find(|(_, answer)| is_better(answer))?;
    Some(better.clone())
}
