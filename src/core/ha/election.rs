//! Chooses the next leader: whether the last one is out, what speaks against this member, and who goes first.

pub(super) mod best_copy;
mod catch_up;
mod detection;
pub(super) mod former_store;
pub(super) mod lone;
pub(super) mod memory;
pub(super) mod race;
pub(super) mod takeover;
mod vacancy;

use crate::cluster::{Cluster, Initialize};
use crate::ha::observation::Process;
use crate::ha::turn::Turn;

pub(super) fn remember(turn: &mut Turn<'_>, cluster: &Cluster) {
    takeover::remember(turn, cluster);
    let (obs, leader, running) = (turn.obs, turn.leader(cluster), turn.running());
    let election = &mut turn.memory.election;
    if let Some(leader) = leader {
        if leader.name != obs.me && election.takeover.acquire_in_doubt.is_none() {
            turn.memory.sync.forget_election();
            election.takeover.taking_from = None;
        }
        election.waits = memory::Waits::default();
    }
    election.may_stand_for_election |= cluster.leader.is_some()
        || cluster.initialize != Initialize::Absent
        || obs.postgres.process != Process::Up;
    if running.is_some() {
        election.key_sought_since = None;
    }
}
