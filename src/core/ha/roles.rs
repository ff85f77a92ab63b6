//! What a member does as the leader, as a replica or in a standby cluster, and how a pause, a job or a request changes that.

pub(super) mod jobs;
pub(super) mod leader;
pub(super) mod memory;
pub(super) mod pause;
pub(super) mod replica;
pub(super) mod requests;
mod revive;
pub(super) mod standby;

use crate::ha::observation::Outcome;
use crate::ha::turn::Turn;
use crate::types::Role;

pub(super) fn remember(turn: &mut Turn<'_>) {
    if turn.paused() || !turn.is_restarting() {
        turn.memory.roles.request.start_limit = None;
    }
    if turn.running().is_some() {
        turn.memory.roles.ended_at = None;
    }
    let (obs, roles) = (turn.obs, &mut turn.memory.roles);
    roles.acquired |= obs.tried.acquire == Some(Outcome::Done);
    roles.acquired &= obs.lease.is_some() && obs.postgres.role != Role::Primary;
    roles.watchdog_tried &= obs.lease.is_some();
}
