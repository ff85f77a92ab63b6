//! Keeps clients from a synchronous primary until its standbys have the end of its WAL.
//!
//! A commit that was waiting for a standby when the server went down is visible after the restart. A client that repeats it finds its row there,
//! writes nothing, and so waits for no standby. It is told that the row is safe, and a failover loses it. Until the standbys have caught up, the
//! member therefore does not report itself as the primary, and transactions are read-only by default.

use std::time::Duration;

use crate::ha::decision::{Data, Job, Step};
use crate::ha::observation::{Position, Process, StandbyNames, Synchronous};
use crate::ha::sync;
use crate::ha::turn::Turn;

use super::memory::Admission;

/// Standbys that are up reconnect within this time, so the loop looks often for so long.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
const FAST_POLL_MILLIS: u64 = 10;
const SLOW_POLL_MILLIS: u64 = 500;

/// Closes the server that this step makes a primary, if it may have commits that too few standbys have.
pub(in crate::ha) fn close_for(turn: &mut Turn<'_>, step: &Step) {
    let postgres = &turn.obs.postgres;
    let (Step::Start(job), Some(StandbyNames::Managed(Some(names)))) =
        (step, &postgres.standby_names)
    else {
        return;
    };
    let may_be_alone = match job {
        // No standby can have upgraded data before it has been cloned again.
        Job::StartPrimary { .. } => !postgres.untried,
        // A standby's WAL is also on the member that it came from, which makes one confirmation.
        Job::Promote => turn.memory.history.was_primary_on().is_some() || sync::needed(names) > 1,
        Job::Restart {
            data: Data::Present,
            ..
        } => match (&postgres.position, &postgres.replication) {
            (Some(Position::Primary { lsn, .. }), Some(running)) => {
                sync::acknowledged(running, *lsn) < Some(*lsn)
            }
            _ => !postgres.standby_configured,
        },
        _ => false,
    };
    if may_be_alone && turn.obs.settings.synchronous != Synchronous::Off {
        turn.memory.sync.admission = Admission::Closed(None);
    }
}

/// Opens the server once its standbys have caught up, or commits wait for none.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    let (postgres, now) = (&turn.obs.postgres, turn.obs.now);
    let awaited = match turn.memory.sync.admission {
        Admission::Unknown if postgres.waits_for_standbys => None,
        Admission::Closed(awaited) => awaited,
        Admission::Unknown | Admission::Open => {
            return turn.memory.sync.admission = Admission::Open;
        }
    };
    turn.memory.sync.admission = match (&postgres.position, &postgres.replication) {
        // The job that restarts a primary shows it running before it has stopped it.
        _ if turn.is_job_running() => Admission::Closed(None),
        (Some(Position::Primary { lsn, .. }), Some(running)) => {
            let (end, since) = awaited.unwrap_or((*lsn, now));
            let is_confirmed = sync::acknowledged(running, *lsn) >= Some(end);
            if is_confirmed || turn.obs.settings.synchronous == Synchronous::Off {
                Admission::Open
            } else {
                turn.wake_in(if now.since(since) < RECONNECT_TIME {
                    FAST_POLL_MILLIS
                } else {
                    SLOW_POLL_MILLIS
                });
                Admission::Closed(Some((end, since)))
            }
        }
        (Some(Position::Standby { .. }), _) if !turn.promotion_has_begun() => Admission::Open,
        _ if matches!(postgres.process, Process::Down { .. }) => Admission::Closed(None),
        _ => Admission::Closed(awaited),
    };
}
