//! Decides while a job is running, and in the turn in which it has ended (spec/ha.md §5.2, §5.5).

use crate::cluster::Cluster;
use crate::ha::decision::{Job, Step, StopPurpose, Why};
use crate::ha::lifecycle::{limits, recovery};
use crate::ha::observation::{Divergence, JobEnd, JobView, Process, Request, Upstream};
use crate::ha::planned::{shutdown, switchover};
use crate::ha::turn::{Choice, PASS, Turn};

use super::leader;

/// Decides while a job is running. Usually that ends the turn.
pub(in crate::ha) fn while_job_runs(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let JobView::Running {
        job,
        since,
        shut_down_at,
        cancelled,
    } = &obs.job
    else {
        return PASS;
    };
    if obs.stopping
        && let Some(choice) = shutdown::while_running(turn, cluster, job, *shut_down_at, *cancelled)
    {
        return Some(choice);
    }
    if !cancelled
        && let Some(Request::Reinitialize { force: true, .. }) = obs.requests.first()
        && !turn.leads
        // A clone that is already running belongs to an earlier request, because a request is answered before its own clone begins.
        && !matches!(job, Job::Stop { .. })
    {
        return Some((
            Step::CancelJob,
            Why::CancelledForReinitialize { job: job.name() },
        ));
    }
    if let Some(choice) = limits::enforce(turn, cluster, job, *since, *cancelled) {
        return Some(choice);
    }
    let busy = if turn.leads {
        Why::BusyLeading { job: job.name() }
    } else {
        Why::Busy { job: job.name() }
    };
    let rest = Some((Step::Rest, busy));
    match job {
        Job::Promote if turn.leads => leader::guard_promotion(turn, *cancelled)
            .or_else(|| switchover::done(turn, cluster))
            .or(rest),
        Job::Stop {
            purpose: StopPurpose::Switchover,
            ..
        } if turn.leads => switchover::while_stopping(turn, cluster, *shut_down_at),
        Job::CheckDivergence { with }
            if is_leaderless(turn) && !cancelled && should_cancel_comparison(turn, with) =>
        {
            Some((Step::CancelJob, Why::LeaderGoneDuring { job: job.name() }))
        }
        // Until the job has stopped the server, it can be cancelled so that this member joins the election.
        Job::CopySlots { .. }
            if is_leaderless(turn) && !cancelled && obs.postgres.process == Process::Up =>
        {
            Some((Step::CancelJob, Why::LeaderGoneDuring { job: job.name() }))
        }

        Job::Stop { .. }
        | Job::Promote
        | Job::StartPrimary { .. }
        | Job::Restart { .. }
        | Job::CheckDivergence { .. }
        | Job::CopySlots { .. }
        | Job::Bootstrap
        | Job::Clone { .. }
        | Job::StartStandby { .. }
        | Job::RestartToFollow { .. }
        | Job::CrashRecovery
        | Job::Rewind { .. }
        | Job::Replace { .. } => rest,
    }
}

/// Whether the cluster has no leader, or its leader is about to be replaced.
fn is_leaderless(turn: &Turn<'_>) -> bool {
    turn.vacancy.is_some() || turn.memory.suspects().is_some()
}

/// Whether a comparison should be cancelled in a leaderless cluster: it is with the leader that is gone, or it keeps a running server out of the
/// election.
fn should_cancel_comparison(turn: &Turn<'_>, with: &Upstream) -> bool {
    match with {
        Upstream::Member { .. } | Upstream::Nobody => true,
        Upstream::Remote { .. } => turn.obs.postgres.process == Process::Up,
    }
}

/// Records the results of a finished job that must not be missed, even if the store does not answer in the only turn that shows them.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    let JobView::Finished { job, end } = &turn.obs.job else {
        return;
    };
    let is_down = matches!(turn.obs.postgres.process, Process::Down { .. });
    match (job, end) {
        (
            Job::Clone { .. } | Job::Replace { .. } | Job::Rewind { .. },
            JobEnd::Done | JobEnd::StoppedAt(_),
        ) if is_down => {
            let from = Upstream::Nobody;
            turn.memory
                .history
                .adopt_source(*job == Job::Clone { from });
            turn.memory.planned.note_replaced();
        }
        // A copy can have diverged too, if its source had.
        (Job::CheckDivergence { .. }, JobEnd::Done)
            if matches!(turn.obs.postgres.divergence, Divergence::Diverged { .. }) =>
        {
            turn.memory.history.distrust_copy();
        }
        // A successful start completes a switchover. If PostgreSQL is down after it, it has crashed since.
        (Job::StartStandby { .. } | Job::StartPrimary { .. }, JobEnd::Done) => {
            turn.memory.planned.note_started();
        }
        // Without this the bootstrap would resume at some later time, when other members have long been leading the cluster.
        (Job::Bootstrap, end) => turn.memory.lifecycle.note_bootstrap_end(end),
        _ => {}
    }
}

/// Acts on the result of a finished job. It is level-triggered, so it runs for every decision of that turn.
pub(in crate::ha) fn settle(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let JobView::Finished { job, end } = &obs.job else {
        return PASS;
    };
    let done = match end {
        JobEnd::Done | JobEnd::StoppedAt(_) => true,
        JobEnd::Failed(_) | JobEnd::Cancelled => false,
    };
    match job {
        Job::Rewind { .. } => {
            if !done {
                // pg_rewind may have refused the state that a failed crash recovery left behind.
                turn.memory.history.note_crash_recovery(false);
            }
            PASS
        }
        Job::CheckDivergence { .. } => {
            turn.memory.history.note_comparison_end(done);
            PASS
        }
        Job::CrashRecovery => {
            // A cancelled recovery has to run again, because the data still needs it.
            turn.memory
                .history
                .note_crash_recovery(*end != JobEnd::Cancelled);
            PASS
        }
        Job::Stop { purpose, .. } => {
            if let JobEnd::StoppedAt(stopped) = end
                && matches!(obs.postgres.process, Process::Down { .. })
            {
                switchover::note_stop(turn, cluster, *stopped);
            }
            if let JobEnd::Failed(detail) = end
                && !matches!(obs.postgres.process, Process::Down { .. })
            {
                turn.wake_in(1000);
                let detail = detail.clone();
                return obs
                    .stopping
                    .then_some((Step::Exit { failure: true }, Why::CannotStop { detail }));
            }
            // An operator who waits for this position before promoting another site needs the checkpoint itself. Otherwise the histories fork
            // there.
            if let (StopPurpose::DemoteCluster, JobEnd::StoppedAt(stopped)) = (purpose, end) {
                let end = (stopped.checkpoint, obs.now);
                turn.memory.roles.ended_at.get_or_insert(end);
            }
            PASS
        }
        Job::StartPrimary { .. }
            if !done && turn.leads && obs.tried.release.is_none() && !turn.paused() =>
        {
            recovery::start_failed(turn, cluster)
        }
        Job::StartStandby { .. }
            if !done && turn.leads && matches!(obs.postgres.process, Process::Down { .. }) =>
        {
            Some((Step::Release { publish: None }, Why::FailedToStartLeading))
        }
        Job::CopySlots { .. } => {
            // The retry is delayed because the leader may permanently lack the slots, or refuse to show them.
            let failed = matches!(end, JobEnd::Failed(_));
            turn.memory.roles.retry.copy_slots = failed.then(|| obs.now + obs.settings.loop_wait);
            PASS
        }
        Job::Bootstrap
        | Job::Clone { .. }
        | Job::Replace { .. }
        | Job::StartPrimary { .. }
        | Job::StartStandby { .. }
        | Job::Promote
        | Job::RestartToFollow { .. }
        | Job::Restart { .. } => PASS,
    }
}
