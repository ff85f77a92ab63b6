//! Planned changes: a member stops its server by choice, and a leader then gives the key away.

pub(super) mod memory;
pub(super) mod shutdown;
mod slot_copies;
pub(super) mod switchover;

use crate::cluster::Cluster;
use crate::ha::observation::{JobView, Position, Upstream};
use crate::ha::turn::Turn;

pub(super) fn remember(turn: &mut Turn<'_>, cluster: &Cluster) {
    let (obs, has_leader, running) = (turn.obs, turn.leader(cluster).is_some(), turn.running());
    let planned = &mut turn.memory.planned;
    if has_leader && cluster.failover.is_none() {
        planned.switchover.connection_awaited = None;
        planned.switchover.replay_awaited = None;
        planned.switchover.copies_awaited = None;
    }
    if !turn.leads {
        planned.switchover.refused_for_copies = None;
    }
    if !turn.leads || obs.postgres.follows != Some(Upstream::Nobody) {
        planned.switchover.disconnected_since = None;
    }
    match running {
        None => return,
        Some(Position::Primary { .. }) => {
            if matches!(obs.job, JobView::Idle) {
                planned.successors = memory::SuccessorMemory::default();
            }
            if let (Some(running), Some(cluster)) = (&obs.postgres.replication, obs.cluster()) {
                let names = cluster
                    .members
                    .keys()
                    .filter(|name| running.is_streamed_by(name));
                planned.switchover.streamed_by = names.cloned().collect();
            }
            planned.switchover.stopped_leader &= matches!(obs.job, JobView::Running { .. });
        }
        Some(Position::Standby { .. }) => planned.switchover.stopped_leader = false,
    }
    planned.start_despite_pause = false;
    planned.stopped_at = None;
}
