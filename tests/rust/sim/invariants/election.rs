//! The winner of a race is not behind a member that it could have asked.

use std::time::Duration;

use howdah_core::cluster::FailoverRequest;

use super::{kept, serving};
use crate::world::{Node, TTL, World};

/// The winner may not have seen a change that is more recent than this.
pub(super) const SETTLED: Duration = Duration::from_secs(3);

/// Called when a member has, or may have, won the leader key. A forced failover to that member is allowed to lose acknowledged commits.
///
/// `seen` is the request on which the member acted. An operator may have replaced it in the store before the member got its answer.
pub(crate) fn may_have_won(world: &mut World, node: usize, seen: Option<&FailoverRequest>) {
    let mut requests = seen.into_iter().chain(&world.store.cluster.failover);
    let forced = requests.any(|request| {
        request.leader.is_none() && request.candidate.as_ref() == Some(&world.nodes[node].name)
    });
    if forced {
        kept::excused(world);
    }
}

pub(crate) fn won(world: &mut World, node: usize) {
    let winner = &world.nodes[node];
    if !winner.pg.recovery || world.store.cluster.failover.is_some() || world.store.dynamic.pause
        // In the synchronous modes the published voters decide, and `kept` checks the result.
        || world.is_synchronous()
        || world.store.cluster.sync.leader.is_some()
    {
        return;
    }
    let mine = (winner.pg.timeline(), winner.pg.end);
    let now = world.now;
    // A node that has just resumed from a halt cannot reach anyone yet.
    if now.since(winner.halted_until) <= SETTLED {
        return;
    }
    // The winner must wait one lease for a member on a later timeline, even if that member could not serve.
    let saw_more = |peer: &Node| {
        let waited = world.key_was_free > TTL - SETTLED || world.store.dynamic.standby_cluster;
        peer.pg.timeline() > mine.0 && !waited
    };
    let better = (0..world.nodes.len()).find(|other| {
        let peer = &world.nodes[*other];
        may_have_been_asked(world, node, *other)
            && (winner.cannot_serve() || !peer.cannot_serve() || saw_more(peer))
            // The peer has a later timeline or more WAL of the same history. A longer tail of an abandoned history does not count.
            && (peer.pg.timeline() > mine.0 || (winner.pg.is_prefix_of(&peer.pg) && peer.pg.end > mine.1))
    });
    if let Some(other) = better {
        let theirs = (world.nodes[other].pg.timeline(), world.nodes[other].pg.end);
        world.fail(
            "election",
            format!("n{node} won with {mine:?} although n{other} has {theirs:?}"),
        );
    }
    serving::won(world, node);
}

/// Whether `other` was eligible to lead, and `node` could have asked it and seen its current position.
pub(super) fn may_have_been_asked(world: &World, node: usize, other: usize) -> bool {
    // The winner decided when it sent its request, however late the store answered.
    let now = world.nodes[node].knows.at.unwrap_or(world.now);
    let peer = &world.nodes[other];
    let failsafe = world.store.cluster.failsafe.as_ref();
    other != node
        && world.reaches(node, other)
        && peer.is_candidate()
        // The peer's agent has been responsive for long enough.
        && now.since(peer.frozen_until) > SETTLED
        && now.since(peer.halted_until) > SETTLED
        && peer.pg.recovery
        && peer.pg.data_version == world.nodes[node].pg.data_version
        && !peer.tags.never_leads()
        // A member outside the failsafe topology does not take part in the race.
        && failsafe.is_none_or(|topology| topology.contains_key(&peer.name))
        && now.since(peer.moved.max(peer.stable_since).max(peer.known_since)) > SETTLED
}
