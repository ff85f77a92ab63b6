//! Facts that the concerns share: about the lease, the other members, elections and upstreams. These modules use the observation and the
//! memory, and depend on none of the concerns.

pub(super) mod election;
pub(super) mod failures;
pub(super) mod lease;
pub(super) mod memory;
pub(super) mod peers;
pub(super) mod sites;
pub(super) mod upstream;

use crate::cluster::Cluster;
use crate::ha::turn::Turn;
use crate::types::{PgState, Role};

pub(super) fn remember(turn: &mut Turn<'_>, cluster: &Cluster) {
    if let Some(leader) = turn.leader(cluster) {
        remember_members(turn, cluster);
        turn.memory.facts.last_leader = Some(leader.name.clone());
    }
}

/// A fault that takes the leader can also partition a standby from the store. Whichever of their keys expires first, that standby may have the most
/// WAL, so it is not forgotten at once.
fn remember_members(turn: &mut Turn<'_>, cluster: &Cluster) {
    let (now, ttl) = (turn.obs.now, turn.obs.settings.ttl);
    let (known, keyless) = (
        &mut turn.memory.facts.members_under_last_leader,
        &mut turn.memory.facts.keyless_since,
    );
    let before = std::mem::take(keyless);
    if *known == cluster.members {
        return;
    }
    known.retain(|name, member| {
        let since = before.get(name).copied().unwrap_or(now);
        let was_running =
            member.role == Some(Role::Replica) && member.state == Some(PgState::Running);
        let stays = was_running && !cluster.members.contains_key(name) && now.since(since) < ttl;
        keyless.extend(stays.then(|| (name.clone(), since)));
        stays
    });
    known.extend(cluster.members.clone());
}
