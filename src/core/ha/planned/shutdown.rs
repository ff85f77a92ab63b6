//! Shuts the agent down: stop PostgreSQL, give up the key, then exit (spec/ha.md §2.5).

use std::time::Duration;

use crate::cluster::Cluster;
use crate::ha::decision::{Job, Step, StopMode, StopPurpose, Why};
use crate::ha::memory::Bootstrap;
use crate::ha::observation::{JobView, Position, Process};
use crate::ha::sync;
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::Lsn;

use super::switchover;

/// Decides during a shutdown while a job runs. Most jobs are cancelled. A stop continues, and the key is given away once the shutdown
/// checkpoint is written.
pub(in crate::ha) fn while_running(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    job: &Job,
    shut_down_at: Option<Lsn>,
    cancelled: bool,
) -> Choice {
    match job {
        Job::Stop { .. } => match shut_down_at {
            Some(at) if turn.leads && !turn.paused() => Some(
                switchover::transfer_key(turn, cluster, at).unwrap_or_else(|| {
                    turn.wake_in(100);
                    (Step::Rest, Why::NobodyCaughtUp { at })
                }),
            ),
            Some(_) | None => PASS,
        },
        Job::Bootstrap if is_finishing(turn) => Some(wait_for(job)),
        // The promotion cannot be cancelled any more, and the shutdown does not wait for it.
        Job::Promote if turn.promotion_has_begun() => shut_down(turn, cluster),
        Job::Bootstrap
        | Job::Clone { .. }
        | Job::StartPrimary { .. }
        | Job::StartStandby { .. }
        | Job::RestartToFollow { .. }
        | Job::Promote
        | Job::Restart { .. }
        | Job::CheckDivergence { .. }
        | Job::CopySlots { .. }
        | Job::CrashRecovery
        | Job::Rewind { .. }
        | Job::Replace { .. } => Some(end_job(job, cancelled)),
    }
}

/// How long a shutdown waits for a bootstrap that already takes writes. That is enough to create the users, but not for a slow script.
const BOOTSTRAP_FINISH_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether to wait for the running bootstrap. Its server already takes writes, and cancelling it would discard them at the next start.
fn is_finishing(turn: &mut Turn<'_>) -> bool {
    let postgres = &turn.obs.postgres;
    if !matches!(postgres.process, Process::Up)
        || matches!(postgres.position, Some(Position::Standby { .. }))
    {
        return false;
    }
    let now = turn.obs.now;
    let until = *turn
        .memory
        .planned
        .finish_until
        .get_or_insert(now + BOOTSTRAP_FINISH_TIMEOUT);
    if now < until {
        turn.wake_by(until);
    }
    now < until
}

fn wait_for(job: &Job) -> (Step, Why) {
    (Step::Rest, Why::ShuttingDownJob { job: job.name() })
}

fn end_job(job: &Job, cancelled: bool) -> (Step, Why) {
    let step = if cancelled {
        Step::Rest
    } else {
        Step::CancelJob
    };
    (step, Why::ShuttingDownJob { job: job.name() })
}

/// Takes the next step of a shutdown when there is no job to wait for.
pub(in crate::ha) fn shut_down(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if !turn.obs.stopping {
        return PASS;
    }
    if turn.paused() {
        return Some((Step::Exit { failure: false }, Why::ShutDownPaused));
    }
    match turn.memory.lifecycle.phase() {
        Bootstrap::Failed => return PASS,
        Bootstrap::Locked => {
            turn.memory.lifecycle.fail_bootstrap();
            return PASS;
        }
        Bootstrap::None | Bootstrap::Locking | Bootstrap::InDoubt(_) | Bootstrap::Ready => {}
    }
    if let Some(choice) = sync::leave(turn, cluster) {
        return Some(choice);
    }
    Some(match turn.obs.postgres.process {
        Process::Up | Process::Starting { .. } => (
            shutdown_step(turn, hands_over(turn, cluster)),
            Why::ShuttingDown,
        ),
        Process::Down { .. } if turn.leads && turn.obs.tried.release.is_none() => {
            release(turn, cluster)
        }
        Process::Down { .. } => (Step::Exit { failure: false }, Why::ShutDown),
    })
}

/// Whether this is a healthy primary whose clients are going to wait for another member. They should not also wait for its dirty buffers.
fn hands_over(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    turn.leads
        && matches!(turn.obs.postgres.position, Some(Position::Primary { .. }))
        && turn.memory.cannot_serve().is_none()
        && !turn.candidates(cluster, None).is_empty()
}

fn shutdown_step(turn: &Turn<'_>, checkpoint: bool) -> Step {
    Step::Start(Job::Stop {
        mode: StopMode::Fast,
        bound: turn.stop_bound(),
        checkpoint,
        purpose: StopPurpose::Shutdown,
    })
}

fn release(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    let Some((at, _)) = turn.memory.planned.stopped_at else {
        return (Step::Release { publish: None }, Why::ReleasingAtShutdown);
    };
    switchover::transfer_key(turn, cluster, at).unwrap_or((
        Step::Release { publish: Some(at) },
        Why::ReleasingAtShutdown,
    ))
}

/// Shuts down while the store does not answer. The leader key then expires by itself.
pub(in crate::ha) fn without_store(turn: &mut Turn<'_>) -> Choice {
    if !turn.obs.stopping {
        return PASS;
    }
    match &turn.obs.job {
        JobView::Running {
            job: Job::Stop { .. },
            ..
        } => return Some((Step::Rest, Why::ShuttingDown)),
        JobView::Running {
            job: Job::Promote, ..
        } if turn.promotion_has_begun() => {}
        JobView::Running {
            job: job @ Job::Bootstrap,
            ..
        } if is_finishing(turn) => return Some(wait_for(job)),
        JobView::Running { job, cancelled, .. } => return Some(end_job(job, *cancelled)),
        JobView::Idle | JobView::Finished { .. } => {}
    }
    if let Some(detail) = turn.failed(|job| matches!(job, Job::Stop { .. }))
        && !matches!(turn.obs.postgres.process, Process::Down { .. })
    {
        return Some((Step::Exit { failure: true }, Why::CannotStop { detail }));
    }
    Some(match turn.obs.postgres.process {
        _ if turn.paused() => (Step::Exit { failure: false }, Why::ShutDownPaused),
        Process::Up | Process::Starting { .. } => (shutdown_step(turn, false), Why::ShuttingDown),
        Process::Down { .. } => (Step::Exit { failure: false }, Why::ShutDown),
    })
}
