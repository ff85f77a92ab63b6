//! Keeps to one writer (S1): the grounds of a permit, the stops when it ends, and the proofs that another member's has ended.

pub(super) mod consent;
pub(super) mod deadline;
pub(super) mod death;
pub(super) mod failsafe;
mod grounds;
pub(super) mod isolation;
pub(super) mod lost_key;
pub(super) mod members_lease;
pub(super) mod memory;
pub(super) mod unfit;
pub(super) mod unleased;

use crate::cluster::Cluster;
use crate::ha::turn::Turn;

pub(super) fn remember(turn: &mut Turn<'_>, cluster: &Cluster) {
    if turn.leader(cluster).is_some() {
        turn.memory.writing.waits = memory::Waits::default();
    }
    if turn.obs.lease.is_none() {
        turn.memory.writing.current_lease = memory::CurrentLeaseMemory::default();
    }
}
