//! Judges a running server by what its clients get, and ends a failure that lasts or keeps coming back.
//!
//! The time that clients lose is added up, and the time in which they are served is taken off again. So a relapse continues where the last
//! failure left off, and a single failure is forgotten. Crashes count against `primary_start_timeout`. A server that is up and does not answer, or
//! has a [`Malfunction`], counts against `primary_answer_timeout`.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::ha::decision::{Job, Step, StopMode, StopPurpose, Why};
use crate::ha::facts::failures::Cause;
use crate::ha::facts::lease;
use crate::ha::observation::{JobView, Malfunction, Process};
use crate::ha::planned::switchover;
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::types::Moment;

use super::memory::{LostTime, Trend};

/// A crash ends every session, so the time after it counts as lost too, for at most this long.
const MAX_AFTERMATH: Duration = Duration::from_secs(60);

/// How often a failing server is observed, so that the time until its recovery is not overrated.
const POLL_INTERVAL_MILLIS: u64 = 1000;

/// Adds the time since the last decision to what was lost, or takes it off, and continues with `trend`.
fn advance(
    before: Option<LostTime>,
    trend: Trend,
    now: Moment,
    limit: Duration,
) -> Option<LostTime> {
    let total = before.map_or(Duration::ZERO, |it| match it.trend {
        Trend::Failing => it.total + now.since(it.at),
        Trend::Serving => it.total.saturating_sub(now.since(it.at)),
        Trend::Neither => it.total,
    });
    (trend == Trend::Failing || !total.is_zero()).then_some(LostTime {
        total: total.min(limit),
        trend,
        at: now,
    })
}

fn total(lost: Option<LostTime>) -> Duration {
    lost.map_or(Duration::ZERO, |it| it.total)
}

/// Updates the lost time with this observation.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    note_crashes(turn);
    note_answers(turn);
    let (obs, failure_report) = (turn.obs, &mut turn.memory.health.failure_report);
    let last = obs
        .failure_reports
        .own
        .map(|it| (it, obs.now))
        .or(*failure_report);
    *failure_report = last.filter(|(_, at)| obs.lease.is_some_and(|it| it.sent <= *at));
    turn.memory
        .health
        .malfunction
        .clone_from(&turn.obs.postgres.malfunction);
}

/// Whether a job is deliberately keeping the server from its clients.
fn is_planned(turn: &Turn<'_>) -> bool {
    match &turn.obs.job {
        JobView::Running { job, .. } => {
            !matches!(job, Job::StartPrimary { .. } | Job::CheckDivergence { .. })
        }
        JobView::Idle | JobView::Finished { .. } => false,
    }
}

fn has_just_crashed(turn: &Turn<'_>) -> bool {
    let aftermath = MAX_AFTERMATH.min(turn.obs.settings.start_time_limit() / 2);
    (turn.obs.postgres.crashed_at).is_some_and(|at| turn.obs.now.since(at) < aftermath)
}

fn note_crashes(turn: &mut Turn<'_>) {
    let (obs, limit) = (turn.obs, turn.obs.settings.start_time_limit());
    let is_primary = obs.lease.is_some() && !obs.postgres.standby_configured && !turn.paused();
    let before = turn.memory.health.lost_to_crashes;
    let was_failing = before.is_some_and(|it| it.trend == Trend::Failing);
    let trend = match obs.postgres.process {
        _ if is_planned(turn) => Trend::Neither,
        _ if has_just_crashed(turn) => Trend::Failing,
        Process::Down { crashed: true } => Trend::Failing,
        Process::Starting { .. } if was_failing => Trend::Failing,
        Process::Up if obs.postgres.position.is_some() => Trend::Serving,
        Process::Up | Process::Starting { .. } | Process::Down { .. } => Trend::Neither,
    };
    let health = &mut turn.memory.health;
    health.lost_to_crashes = advance(before, trend, obs.now, limit).filter(|_| is_primary);
    // A server that is up again after one long recovery has not relapsed, however much time that recovery took.
    let is_new = std::mem::replace(&mut health.last_crash, obs.postgres.crashed_at)
        != obs.postgres.crashed_at;
    health.has_relapsed = (is_new || health.has_relapsed) && total(health.lost_to_crashes) >= limit;
}

fn note_answers(turn: &mut Turn<'_>) {
    let postgres = &turn.obs.postgres;
    let is_silent = postgres.position.is_none() && postgres.refusal.is_none();
    let is_leading = turn.obs.lease.is_some() && lease::may_write(turn);
    let trend = match () {
        () if is_planned(turn) => Trend::Neither,
        () if postgres.malfunction.is_some() || (is_silent && is_leading) => Trend::Failing,
        () => Trend::Serving,
    };
    let limit = turn.obs.settings.primary_answer_timeout;
    let counts = postgres.process == Process::Up && !turn.paused();
    let lost = &mut turn.memory.health.lost_to_silence;
    *lost = advance(*lost, trend, turn.obs.now, limit).filter(|_| counts);
    if counts && trend == Trend::Failing {
        turn.wake_in(POLL_INTERVAL_MILLIS);
    }
}

/// Stops a primary that answers its agent and has failed its clients for too long. Another member takes over if one can. Otherwise a server with a
/// malfunction is restarted, which usually ends it.
pub(in crate::ha) fn replace_primary(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let malfunction = turn.obs.postgres.malfunction.as_ref();
    let malfunction = malfunction.filter(|_| turn.overdue(Cause::NoAnswers).is_some());
    let because = match malfunction {
        Some(malfunction) => malfunction.to_string(),
        None if turn.memory.health.has_relapsed => "PostgreSQL keeps crashing".to_owned(),
        None => return PASS,
    };
    let able = match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
        Err(targets) => return Some((Step::AskPeers { targets }, Why::AskingCandidates)),
        Ok(able) => able,
    };
    turn.memory.health.has_relapsed = false;
    if let Some(choice) = switchover::begin(turn, able, Why::CannotKeepLeading { because }) {
        // The stop of such a server may not be clean. The key is given up then too.
        turn.memory.planned.step_down();
        return Some(choice);
    }
    let malfunction = malfunction?.clone();
    Some((
        stop(StopMode::Fast, StopPurpose::CannotLead),
        Why::RestartingToRecover { malfunction },
    ))
}

/// Stops a standby whose malfunction lasts, so that it is started again. A stuck replay is not waited out if the cluster needs a leader, because
/// this standby may have WAL that no other has.
pub(in crate::ha) fn restart_standby(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    let malfunction = turn.obs.postgres.malfunction.clone()?;
    let is_promotable = turn.obs.settings.standby_cluster.is_none()
        && (turn.leads || turn.leader(cluster).is_none());
    let is_urgent = is_promotable && matches!(malfunction, Malfunction::ReplayStuck { .. });
    let may_restart = !lease::may_write(turn) && turn.memory.health.disk_hangs.is_none();
    (may_restart && (is_urgent || turn.overdue(Cause::NoAnswers).is_some())).then(|| {
        (
            stop(StopMode::Immediate, StopPurpose::Maintenance),
            Why::RestartingToRecover { malfunction },
        )
    })
}

/// Replaces the reason of a member that has nothing to do by what keeps it from serving, if anything does.
pub(in crate::ha) fn qualify(turn: &Turn<'_>, why: Why) -> Why {
    if !matches!(
        why,
        Why::Leading { .. }
            | Why::Following { .. }
            | Why::LeadingStandbyCluster { .. }
            | Why::LeadingPaused { .. }
            | Why::Paused
    ) {
        return why;
    }
    let disk = turn
        .memory
        .health
        .disk_hangs
        .map(|after| Why::DiskHangs { after });
    let malfunction = turn.obs.postgres.malfunction.clone();
    let standby = turn
        .memory
        .sync
        .holds_up_commits()
        .cloned()
        .filter(|_| matches!(why, Why::Leading { .. }));
    disk.or(malfunction.map(|malfunction| Why::NotServing { malfunction }))
        .or(standby.map(|standby| Why::StandbyStalls { standby }))
        .unwrap_or(why)
}
