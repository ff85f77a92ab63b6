//! Restarts a crashed synchronous primary while the store does not answer.
//!
//! In the synchronous modes the agent restarts a crashed server in place of the postmaster (`admission`). That needs no more than the postmaster
//! would: a permit, and the list of standbys that was in force. In failsafe mode, the members' promises then extend the lease again.

use crate::ha::decision::{Job, Step, Why};
use crate::ha::history::waypoint;
use crate::ha::observation::{Process, Synchronous};
use crate::ha::turn::{Choice, PASS, Turn};

use super::read_only;

/// Starts the server, if this agent has seen it run as the primary and its lease lasts.
pub(in crate::ha) fn restart(turn: &mut Turn<'_>) -> Choice {
    let obs = turn.obs;
    if obs.postgres.process != (Process::Down { crashed: true }) || turn.is_job_running() {
        return PASS;
    }
    // Each further attempt could renew the promises, which keep a member that does reach the store from taking over.
    let has_failed = turn.failed(|job| matches!(job, Job::StartPrimary { .. }));
    turn.memory.lifecycle.start_has_failed |= has_failed.is_some();
    let memory = &turn.memory;
    let applies = obs.settings.synchronous != Synchronous::Off
        && obs.settings.standby_cluster.is_none()
        && !turn.paused()
        && turn.permit.ground().is_some();
    let goes_on = memory.history.has_run()
        && !memory.planned.stepping_down()
        && !memory.planned.stopped_leader()
        && !memory.lifecycle.start_has_failed
        && memory.health.disk_hangs().is_none();
    if !applies || !goes_on || !turn.is_primary_in_place() || !read_only::may_start(turn) {
        return PASS;
    }
    if waypoint::before_start(turn, obs.last_known()?).is_some() {
        return PASS;
    }
    super::remember_stopped(turn);
    let timeout = obs.settings.start_time_limit();
    Some((
        Step::Start(Job::StartPrimary { timeout }),
        Why::RestartingInPlace { crashed: true },
    ))
}
