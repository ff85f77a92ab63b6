//! Handles a PostgreSQL that is down, starting, unresponsive or from another cluster, and restarts a leader's server (spec/ha.md §5.3, §5.6, §5.7).

use std::time::Duration;

use crate::cluster::{Cluster, Initialize};
use crate::ha::decision::{Job, Step, StopMode, StopPurpose, Why};
use crate::ha::election::lone;
use crate::ha::facts::failures::Cause;
use crate::ha::facts::lease;
use crate::ha::health::{availability, crash, serving};
use crate::ha::history::{fork, rejoin, upgrade, waypoint};
use crate::ha::observation::{Directory, Process};
use crate::ha::planned::switchover;
use crate::ha::sync;
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::types::{Moment, SystemId};

/// How soon a failed start is retried, if no event wakes the loop earlier.
pub(super) const RETRY_DELAY_MILLIS: u64 = 1000;
/// How often a server that is still starting is checked.
const START_POLL_MILLIS: u64 = 1000;

/// Checks that the data directory has a readable control file and belongs to this cluster (spec/ha.md §5.6).
pub(in crate::ha) fn identity(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let Directory::Present { system_id, control } = &turn.obs.postgres.directory else {
        return PASS;
    };
    let down = matches!(turn.obs.postgres.process, Process::Down { .. });
    match (system_id, &cluster.initialize) {
        (None, _) if down || control.is_none() => Some(if turn.leads && down {
            (Step::Release { publish: None }, Why::NoDataWithLock)
        } else {
            (Step::Rest, Why::DirectoryBroken)
        }),
        (Some(mine), Initialize::Done(theirs)) if mine != theirs => {
            let choice = upgrade::succession(turn, cluster, mine, theirs);
            Some(choice.unwrap_or_else(|| foreign(turn, mine.clone(), theirs.clone())))
        }
        (
            Some(_) | None,
            Initialize::Done(_)
            | Initialize::Absent
            | Initialize::InProgress
            | Initialize::Invalid(_),
        ) => PASS,
    }
}

/// Handles data from another cluster: stops PostgreSQL, releases the key, and exits the agent.
pub(super) fn foreign(turn: &mut Turn<'_>, mine: SystemId, theirs: SystemId) -> (Step, Why) {
    let me = turn.obs.me.clone();
    let why = Why::SystemIdMismatch { me, mine, theirs };
    let step = match turn.obs.postgres.process {
        Process::Up | Process::Starting { .. } => stop(StopMode::Fast, StopPurpose::Shutdown),
        Process::Down { .. } if turn.leads && turn.obs.tried.release.is_none() => {
            Step::Release { publish: None }
        }
        Process::Down { .. } => Step::Exit { failure: true },
    };
    (step, why)
}

/// Decides for a member whose data directory cannot be read.
pub(in crate::ha) fn inaccessible(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    detail: &str,
) -> (Step, Why) {
    if turn.leads && matches!(turn.obs.postgres.process, Process::Down { .. }) {
        return (Step::Release { publish: None }, Why::NoDataWithLock);
    }
    if turn.leads
        && let Some(choice) = serving::switch_over_if_impaired(turn, cluster)
    {
        return choice;
    }
    (
        Step::Rest,
        Why::DirectoryInaccessible {
            detail: detail.to_owned(),
        },
    )
}

/// The reason to report when the postmaster runs but has not given its position, or refuses to. It may still be serving other clients.
pub(in crate::ha) fn unanswered(turn: &Turn<'_>) -> Why {
    match (
        turn.obs.postgres.refusal.clone(),
        turn.obs.postgres.malfunction.clone(),
    ) {
        (Some(detail), _) => Why::LockedOut { detail },
        (None, Some(malfunction)) => Why::NotServing { malfunction },
        (None, None) => Why::NoAnswer,
    }
}

/// Decides when the postmaster runs but does not answer queries. A primary that stays unresponsive has failed like one that is down, so its lease
/// must not be renewed forever.
pub(in crate::ha) fn silent(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    if let Some(choice) = availability::restart_standby(turn, cluster) {
        return choice;
    }
    let is_primary = turn.leads && lease::may_write(turn) && turn.obs.postgres.refusal.is_none();
    let Some(after) = turn.overdue(Cause::NoAnswers).filter(|_| is_primary) else {
        return (Step::Rest, unanswered(turn));
    };
    match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
        Err(targets) => (Step::AskPeers { targets }, Why::AskingCandidates),
        Ok(able) => {
            turn.memory.planned.step_down_if(!able.is_empty());
            (
                stop(StopMode::Immediate, StopPurpose::CannotLead),
                Why::SilentPrimary { after },
            )
        }
    }
}

/// Decides when the postmaster does not accept connections yet and no job is starting it.
pub(in crate::ha) fn starting(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    since: Moment,
) -> (Step, Why) {
    let obs = turn.obs;
    if !turn.leads {
        turn.wake_in(START_POLL_MILLIS);
        return (Step::Rest, Why::Starting);
    }
    let timeout = turn.start_limit();
    let took = obs.now.since(since);
    let late = (took >= timeout).then_some(took);
    if let Some(took) = late.or_else(|| turn.overdue(Cause::Crashes)) {
        return too_slow(turn, cluster, took);
    }
    turn.wake_by(since + timeout);
    turn.wake_in(START_POLL_MILLIS);
    switchover::on_request(turn, cluster).unwrap_or((Step::Rest, Why::Starting))
}

fn too_slow(turn: &mut Turn<'_>, cluster: &Cluster, took: Duration) -> (Step, Why) {
    match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
        Err(targets) => (Step::AskPeers { targets }, Why::AskingCandidates),
        Ok(able) if able.is_empty() => (Step::Rest, Why::StartSlowNobodyElse),
        Ok(_) => {
            turn.memory.planned.step_down();
            (
                stop(StopMode::Immediate, StopPurpose::CannotLead),
                Why::StartTooSlow { after: took },
            )
        }
    }
}

/// Limits the crash recovery that the leader of a standby cluster runs before it compares histories. If another member can lead, the limit is the
/// same as for a start (spec/ha.md §5.2).
pub(super) fn recovering(turn: &mut Turn<'_>, cluster: &Cluster, since: Moment) -> Choice {
    let timeout = turn.obs.settings.primary_start_timeout;
    let after = turn.obs.now.since(since);
    if after < timeout {
        turn.wake_by(since + timeout);
        return PASS;
    }
    match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
        Err(targets) => Some((Step::AskPeers { targets }, Why::AskingCandidates)),
        Ok(able) if able.is_empty() => PASS,
        Ok(_) => {
            turn.memory.planned.step_down();
            Some((Step::CancelJob, Why::RecoveryTooSlow { after }))
        }
    }
}

/// Decides after the job that starts the leader's server as a primary has failed or timed out.
pub(in crate::ha) fn start_failed(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    match turn.obs.postgres.process {
        Process::Up => PASS,
        Process::Starting { .. } => Some(too_slow(turn, cluster, turn.start_limit())),
        Process::Down { .. } => Some(
            match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
                Err(targets) => (Step::AskPeers { targets }, Why::AskingCandidates),
                Ok(able) if able.is_empty() => {
                    turn.wake_in(RETRY_DELAY_MILLIS);
                    (Step::Rest, Why::StartFailedNobodyElse)
                }
                Ok(_) => (Step::Release { publish: None }, Why::FailedToStartLeading),
            },
        ),
    }
}

/// Delays the retry of a standby's start that has just failed.
pub(in crate::ha) fn pause_after_failure(turn: &mut Turn<'_>) -> Choice {
    let detail =
        turn.failed(|job| matches!(job, Job::StartStandby { .. } | Job::RestartToFollow { .. }))?;
    turn.wake_in(RETRY_DELAY_MILLIS);
    let job = "starting as a secondary";
    Some((Step::Rest, Why::JobFailed { job, detail }))
}

/// Decides for a leader whose postmaster is not running.
pub(in crate::ha) fn lead(turn: &mut Turn<'_>, cluster: &Cluster, crashed: bool) -> (Step, Why) {
    if turn.memory.planned.stepping_down() {
        return (Step::Release { publish: None }, Why::GivingUpLock);
    }
    if turn.memory.planned.stopped_leader()
        && let Some(choice) = switchover::after_stop(turn, cluster)
    {
        return choice;
    }
    if (turn.is_primary_in_place() && !fork::needs_promotion(turn, cluster))
        || lone::may_resume(turn, cluster)
    {
        let is_out_of_time = turn.obs.settings.primary_start_timeout.is_zero()
            || turn.overdue(Cause::Crashes).is_some();
        if is_out_of_time && crashed {
            match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
                Err(targets) => return (Step::AskPeers { targets }, Why::AskingCandidates),
                Ok(able) if !able.is_empty() => {
                    return (Step::Release { publish: None }, Why::GivingUpLock);
                }
                Ok(_) => {}
            }
        }
        if crashed && let Some(choice) = crash::fail_over_if_sooner(turn, cluster) {
            return choice;
        }
        if let Some(choice) =
            waypoint::before_start(turn, cluster).or_else(|| sync::before_start(turn, cluster))
        {
            return choice;
        }
        turn.memory.history.forget_comparison();
        let timeout = turn.obs.settings.start_time_limit();
        return (
            Step::Start(Job::StartPrimary { timeout }),
            Why::RestartingInPlace { crashed },
        );
    }
    waypoint::before_standby_start(turn, cluster)
        .unwrap_or_else(|| rejoin::start_without_upstream(turn))
}

impl Turn<'_> {
    /// How long the leader's server may take to start: the timeout of the restart request, or else the configured one (spec/ha.md §5.3).
    fn start_limit(&self) -> Duration {
        let configured = self.obs.settings.primary_start_timeout;
        self.memory.roles.start_limit().unwrap_or(configured)
    }

    /// Whether the directory is a primary's and has not been turned into a standby's. Under a lease that was never lost it may restart on its
    /// timeline, because no other member can have led in between.
    pub(in crate::ha) fn is_primary_in_place(&self) -> bool {
        self.was_primary_by_control()
            && !self.memory.history.recovered_standby()
            && !self.obs.postgres.standby_configured
    }
}
