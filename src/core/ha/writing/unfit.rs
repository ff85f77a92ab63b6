//! Stops a server that must not take writes, whether or not it has a permit.

use crate::ha::decision::{StopMode, StopPurpose, Why};
use crate::ha::observation::Process;
use crate::ha::turn::{Choice, PASS, Turn, stop};

/// Stops a running server whose data directory was removed or moved away. Any writes that it takes would be lost, so the stop comes before anything
/// else (spec/ha.md §5.6).
pub(in crate::ha) fn stop_without_data(turn: &Turn<'_>) -> Choice {
    match turn.obs.postgres.process {
        Process::Down { .. } => PASS,
        Process::Up | Process::Starting { .. } => Some((
            stop(StopMode::Immediate, StopPurpose::CannotLead),
            Why::DataGone,
        )),
    }
}

/// Stops a primary in a standby cluster, so that it restarts as a standby. If another member has the key, `lost_key` stops it instead.
pub(in crate::ha) fn demote_if_standby_cluster(turn: &Turn<'_>) -> Choice {
    turn.obs.settings.standby_cluster.as_ref()?;
    Some((
        stop(StopMode::Fast, StopPurpose::DemoteCluster),
        Why::BecameStandbyCluster,
    ))
}
