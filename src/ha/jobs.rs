//! While the one long job runs, and the turn in which it has ended (spec/ha.md §5.2, §5.5).

use crate::cluster::Cluster;

use super::decision::{Job, Step, StopMode, StopPurpose, Why};
use super::memory::Bootstrap;
use super::observation::{JobEnd, JobView, Process, Request, Upstream};
use super::turn::{Choice, PASS, Turn};
use super::{leader, lost_key, recovery, shutdown, switchover};

/// A job runs: usually the turn is over.
pub(super) fn at_work(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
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
    // PostgreSQL does not take a promotion back: without the key it is stopped, whatever else is to be done here.
    if *job == Job::Promote
        && !turn.paused()
        && let Some(choice) = lost_key::stop_if_promoted(turn)
    {
        return Some(choice);
    }
    if obs.stopping
        && let Some(choice) = shutdown::while_running(turn, cluster, job, *shut_down_at, *cancelled)
    {
        return Some(choice);
    }
    if !cancelled
        && let Some(Request::Reinitialize { force: true, .. }) = obs.requests.first()
        && !turn.leads
        // A new copy on its way was asked for earlier: the request for this one is answered before its own begins.
        && !matches!(job, Job::Stop { .. })
    {
        return Some((
            Step::CancelJob,
            Why::CancelledForReinitialize { job: job.name() },
        ));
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
        Job::Promote | Job::StartPrimary { .. } if turn.paused() => rest,
        Job::Promote => lost_before_promote(*cancelled).or(rest),
        Job::StartPrimary { .. } => lost_key::stop_during(turn, job).or(rest),
        Job::Restart { .. } if turn.paused() || obs.postgres.standby_configured => rest,
        Job::Restart { .. } => lost_key::stop_during(turn, job).or(rest),
        Job::Stop {
            purpose: StopPurpose::Switchover,
            ..
        } if turn.leads => switchover::while_stopping(turn, cluster, *shut_down_at),
        // A checkpoint and the operator's script come before the stop itself, and clients are served meanwhile.
        Job::Stop {
            mode: StopMode::Fast,
            ..
        } if shut_down_at.is_none() && !turn.paused() => {
            lost_key::stop_if_unfit(turn, cluster).or(rest)
        }
        Job::CheckDivergence { with }
            if is_leaderless(turn, cluster) && !cancelled && is_in_the_way(turn, with) =>
        {
            Some((Step::CancelJob, Why::LeaderGoneDuring { job: job.name() }))
        }
        // Until the server is stopped for it, nothing keeps this node from the race.
        Job::CopySlots { .. }
            if is_leaderless(turn, cluster)
                && !cancelled
                && obs.postgres.process == Process::Up =>
        {
            Some((Step::CancelJob, Why::LeaderGoneDuring { job: job.name() }))
        }
        Job::CrashRecovery if turn.leads && !cancelled && !turn.paused() => {
            recovery::recovering(turn, cluster, *since).or(rest)
        }
        Job::Stop { .. }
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

/// Nobody leads, or the leader is about to be replaced.
fn is_leaderless(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    cluster.is_unlocked() || turn.memory.takeover.suspects.is_some()
}

/// A comparison with a leader that is gone, or one that keeps a running server from the race.
fn is_in_the_way(turn: &Turn<'_>, with: &Upstream) -> bool {
    match with {
        Upstream::Member { .. } | Upstream::Nobody => true,
        Upstream::Remote { .. } => turn.obs.postgres.process == Process::Up,
    }
}

fn lost_before_promote(cancelled: bool) -> Choice {
    (!cancelled).then_some((Step::CancelJob, Why::LostBeforePromote))
}

/// What must not be missed because the store is silent in the one turn that shows the end of a job.
pub(super) fn note(turn: &mut Turn<'_>) {
    let JobView::Finished { job, end } = &turn.obs.job else {
        return;
    };
    let is_down = matches!(turn.obs.postgres.process, Process::Down { .. });
    match (job, end) {
        (
            Job::Clone { .. } | Job::Replace { .. } | Job::Rewind { .. },
            JobEnd::Done | JobEnd::StoppedAt(_),
        ) if is_down => {
            history_is_the_sources(turn);
            let from = Upstream::Nobody;
            turn.memory.history.restored = *job == Job::Clone { from };
        }
        // A start that succeeded ends what a switchover was about: if PostgreSQL is down after it, it has crashed since.
        (Job::StartStandby { .. } | Job::StartPrimary { .. }, JobEnd::Done) => {
            turn.memory.switchover.stopped_leader = false;
            turn.memory.downtime.returns = false;
        }
        // Else the creation of the cluster would go on at some later time, when others have long led it.
        (Job::Bootstrap, end) if turn.memory.bootstrap.phase == Bootstrap::Claimed => {
            turn.memory.bootstrap.phase = match end {
                JobEnd::Done | JobEnd::StoppedAt(_) => Bootstrap::Ready,
                JobEnd::Failed(_) | JobEnd::Cancelled => Bootstrap::Failed,
            };
            turn.memory.bootstrap.error = match end {
                JobEnd::Failed(detail) => detail.clone(),
                JobEnd::Cancelled => "cancelled".to_owned(),
                JobEnd::Done | JobEnd::StoppedAt(_) => String::new(),
            };
        }
        _ => {}
    }
}

/// Draws the consequences of an ended job; level-triggered within its turn.
pub(super) fn settle(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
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
                // It may have refused what a recovery that has failed left behind.
                turn.memory.history.crash_recovery_done = false;
            }
            PASS
        }
        Job::CheckDivergence { .. } => {
            if done && let Some(compared) = turn.memory.comparison.begun_with.take() {
                turn.memory.history.compared_with = Some(compared);
            }
            if !done {
                // A recovery that has failed leaves nothing to compare. What it lacked, room on the disk, may be there by now.
                turn.memory.history.crash_recovery_done = false;
                // Only comparisons that found nothing make the next one less urgent.
                let again = &mut turn.memory.following.compared_again;
                *again = (*again).min(1);
            }
            PASS
        }
        Job::CrashRecovery => {
            // One that was ended is due again: the data is as crashed as before.
            turn.memory.history.crash_recovery_done = *end != JobEnd::Cancelled;
            PASS
        }
        Job::Stop { purpose, .. } => {
            if let JobEnd::StoppedAt(stopped) = end
                && matches!(obs.postgres.process, Process::Down { .. })
                && turn.memory.downtime.stopped_at.is_none()
            {
                turn.memory.downtime.stopped_at = Some((stopped.commits, obs.now));
            }
            if let JobEnd::Failed(detail) = end
                && !matches!(obs.postgres.process, Process::Down { .. })
            {
                turn.wake_in(1000);
                let detail = detail.clone();
                return if obs.stopping {
                    Some((Step::Exit { failure: true }, Why::CannotStop { detail }))
                } else {
                    lost_key::stop_again(turn, detail)
                };
            }
            // Whoever waits for this end before another site is promoted needs the checkpoint itself: else it would be a fork there.
            if let (StopPurpose::DemoteCluster, JobEnd::StoppedAt(stopped)) = (purpose, end) {
                let end = (stopped.checkpoint, obs.now);
                turn.memory.downtime.ended_at.get_or_insert(end);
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
            // The leader may lack them, or refuse to show them, for good.
            let failed = matches!(end, JobEnd::Failed(_));
            turn.memory.retry.copy_slots = failed.then(|| obs.now + obs.settings.loop_wait);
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

fn history_is_the_sources(turn: &mut Turn<'_>) {
    turn.memory.downtime.fresh = true;
    turn.forget_history();
    // Where this server ended as a primary is not where it is now: no switchover goes on from there, but it is to come back.
    turn.memory.downtime.returns |= turn.memory.switchover.stopped_leader;
    turn.memory.switchover.stopped_leader = false;
    turn.memory.downtime.stopped_at = None;
}
