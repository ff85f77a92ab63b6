//! Keeps a cluster that `continue-alone` has made apart from its original: it writes on a timeline of its own, and a copy runs none of the
//! original's subscriptions and scheduled jobs.

use crate::cluster::Cluster;
use crate::ha::decision::{Data, Job, Step, StopMode, StopPurpose, Why};
use crate::ha::observation::Position;
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::types::Timeline;

use super::timelines::MAX_SKIPPED;

const RETRY_DELAY_MILLIS: u64 = 1000;

/// Whether the original may write on this timeline too. The two would give one name to different WAL.
fn is_shared(turn: &Turn<'_>, cluster: &Cluster, timeline: Timeline) -> bool {
    let after = cluster
        .primaries
        .fork
        .as_ref()
        .and_then(|it| it.after.as_ref());
    after.is_some_and(|(system_id, last)| {
        turn.system_id() == Some(system_id)
            && (last.0.checked_sub(timeline.0)).is_some_and(|it| it < MAX_SKIPPED)
    })
}

/// Whether the stopped server must be promoted before it takes writes, even if it was the primary.
pub(in crate::ha) fn needs_promotion(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    // The control file shows a new timeline only after the first checkpoint on it.
    let timeline = turn
        .memory
        .history
        .data
        .was_primary_on
        .max(turn.control().map(|it| it.timeline));
    timeline.is_some_and(|it| is_shared(turn, cluster, it))
}

/// Stops a primary that has kept running through the command.
pub(in crate::ha) fn leave_timeline(
    turn: &Turn<'_>,
    cluster: &Cluster,
    timeline: Timeline,
) -> Choice {
    is_shared(turn, cluster, timeline).then(|| {
        (
            stop(StopMode::Immediate, StopPurpose::CannotLead),
            Why::LeavingSharedTimeline { timeline },
        )
    })
}

/// Restarts a running server with or without subscriptions and scheduled jobs. PostgreSQL takes those settings only at a start.
pub(in crate::ha) fn restart_for_effects(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let is_quiet = cluster.must_be_quiet();
    let is_standby = matches!(turn.obs.postgres.position, Some(Position::Standby { .. }));
    if turn.obs.postgres.is_quiet == is_quiet || (is_standby && turn.promotion_has_begun()) {
        return PASS;
    }
    let why = Why::RestartingCopy { is_quiet };
    if turn
        .failed(|job| matches!(job, Job::Restart { .. }))
        .is_some()
    {
        turn.wake_in(RETRY_DELAY_MILLIS);
        return Some((Step::Rest, why));
    }
    let (timeout, data) = (turn.obs.settings.start_time_limit(), Data::Present);
    Some((Step::Start(Job::Restart { timeout, data }), why))
}
