//! Stops a server that may take writes and has no permit (S1). That comes before every concern that looks at the state of the server, so none of
//! them can forget it. docs/guarantees.md lists the exceptions, and `tests/rust/properties` checks that there are no others.
//!
//! A renewal that gets no answer, or is denied for a reason such as bad credentials, says nothing about the key. The permit then lasts until
//! `deadline` stops the server. A frozen server is left to `members_lease`.

use crate::cluster::{Cluster, Member};
use crate::ha::decision::{Job, Step, StopMode, StopPurpose, Why};
use crate::ha::eligibility::{Key, Route};
use crate::ha::facts::lease;
use crate::ha::history::{fork, timelines, waypoint};
use crate::ha::memory::Bootstrap;
use crate::ha::observation::{Directory, JobView, Outcome, Position};
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::types::Timeline;

use super::unfit;

/// The stop is immediate, because the server must not acknowledge another commit.
fn stop_at_once(why: Why) -> (Step, Why) {
    (stop(StopMode::Immediate, StopPurpose::LostLease), why)
}

/// Whether the server may take writes without a permit, and a stop is still needed and can help.
fn needs_stop(turn: &Turn<'_>) -> bool {
    let is_over = match &turn.obs.job {
        JobView::Running {
            job: Job::Stop { mode, .. },
            shut_down_at,
            ..
        } => *mode == StopMode::Immediate || shut_down_at.is_some(),
        JobView::Running { .. } | JobView::Idle => false,
        // The agent exits with a failure, and leaves the server to init.
        JobView::Finished { .. } => turn.obs.stopping && failed_stop(turn).is_some(),
    };
    turn.permit.ground().is_none() && lease::may_write(turn) && !is_over
}

fn failed_stop(turn: &Turn<'_>) -> Option<String> {
    turn.failed(|job| matches!(job, Job::Stop { .. }))
}

/// Decides while the store does not answer. A restarted agent does not know how much of the lease is left, so the stop has little time.
pub(in crate::ha) fn without_store(turn: &Turn<'_>) -> Choice {
    if !needs_stop(turn) || turn.obs.holder.frozen {
        return PASS;
    }
    if turn.obs.lease.is_some() {
        return Some((Step::ForgetLease, Why::RenewalRefused));
    }
    let has_begun = matches!(
        turn.job(),
        Some(Job::Stop {
            bound: Some(_),
            purpose: StopPurpose::StoreSilent | StopPurpose::LostLease,
            ..
        })
    );
    let job = Job::Stop {
        mode: StopMode::Fast,
        bound: Some(turn.obs.settings.stop_margin / 2),
        checkpoint: false,
        purpose: StopPurpose::StoreSilent,
    };
    (!has_begun).then_some((Step::Start(job), Why::PrimaryWithoutLease))
}

/// Decides while the store answers.
pub(in crate::ha) fn with_store(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if turn.leads {
        return PASS;
    }
    // The job is ended even before its server runs. What it leaves counts as an empty directory.
    if turn.job() == Some(&Job::Bootstrap) && turn.permit.ground().is_none() {
        turn.memory.lifecycle.give_up_bootstrap();
        return Some(stop_at_once(Why::LostBootstrapRace));
    }
    if !needs_stop(turn) {
        return PASS;
    }
    if let Some(detail) = failed_stop(turn) {
        turn.wake_in(1000);
        return Some(stop_at_once(Why::CannotStop { detail }));
    }
    let postgres = &turn.obs.postgres;
    let lost_during = |job: &Job| Some(stop_at_once(Why::LostDuring { job: job.name() }));
    match (turn.job(), &postgres.position) {
        // A promotion can be cancelled until PostgreSQL has been told.
        (Some(Job::Promote), _) if !turn.promotion_has_begun() && !lease::is_open(turn.obs) => {
            let is_cancelled = matches!(
                turn.obs.job,
                JobView::Running {
                    cancelled: true,
                    ..
                }
            );
            (!is_cancelled).then_some((Step::CancelJob, Why::LostBeforePromote))
        }
        (Some(job), _) if lease::opens(job, turn.obs) => lost_during(job),
        // A checkpoint and the operator's script run before a clean stop, and the server still serves clients meanwhile.
        (Some(Job::Stop { .. }), _) => stop_if_unfit(turn, cluster),
        // The single-user server of a crash recovery or a rewind looks like a primary that does not answer.
        (Some(_), None) => PASS,
        (_, Some(Position::Standby { .. })) => lost_during(&Job::Promote),
        (None, _) if postgres.directory == Directory::Empty => unfit::stop_without_data(turn),
        (None, None) if is_unseen(turn) && !turn.is_key_mine(cluster) => PASS,
        (None, Some(Position::Primary { timeline, .. })) if may_retake(turn, cluster) => {
            unfit::demote_if_standby_cluster(turn)
                .or_else(|| waypoint::stop_if_behind(turn, cluster))
                .or_else(|| fork::leave_timeline(turn, cluster, *timeline))
                .or_else(|| Some(retake_or_stop(turn, cluster, *timeline)))
        }
        (_, Some(Position::Primary { .. }) | None) => stop_if_unfit(turn, cluster),
    }
}

/// Whether the server may be a standby, or not exist at all. A disk that has hung since the agent started hides both.
fn is_unseen(turn: &Turn<'_>) -> bool {
    matches!(turn.obs.postgres.directory, Directory::Inaccessible(_))
        && turn.memory.history.was_primary_on().is_none()
}

/// Whether the key is free, and this primary has the cluster's data and is meant to go on.
fn may_retake(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let has_lost_lock = matches!(
        turn.memory.lifecycle.phase(),
        Bootstrap::Ready | Bootstrap::Failed
    );
    let is_ours = |mine| cluster.system_id().is_none_or(|theirs| theirs == mine);
    cluster.is_unlocked()
        && turn.system_id().is_some_and(is_ours)
        && !turn.obs.stopping
        && !has_lost_lock
}

/// Lets a running primary try for the free key, unless the cluster has a newer timeline.
fn retake_or_stop(turn: &Turn<'_>, cluster: &Cluster, timeline: Timeline) -> (Step, Why) {
    let successors = timelines::of_successor(turn, cluster, timeline);
    if let Some(newer) = cluster.timeline().max(successors)
        && newer > timeline
    {
        return stop_at_once(Why::StalePrimary {
            mine: timeline,
            cluster: newer,
        });
    }
    // The key is free after a resume, an import of an existing server, or a deletion by hand. A member that has given it up does not try.
    let tried = &turn.obs.tried;
    let may_try = tried.acquire.is_none()
        && tried.renew != Some(Outcome::Refused)
        && tried.release.is_none()
        && !turn.memory.planned.stepping_down();
    match may_try {
        true => turn
            .eligibility
            .acquire(Route::Resume, Key::Free, Why::PrimaryTakesFreeKey)
            .unwrap_or_else(stop_at_once),
        false => stop_at_once(Why::PrimaryLostRace),
    }
}

/// Stops a server that cannot try for the key.
///
/// It passes if the key is free and either `initialize` is not set or no other member may lead. The server may be from before the cluster existed,
/// and the agent may have the wrong password for it. If this member has led, init's last deadline and an armed watchdog still apply.
fn stop_if_unfit(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    let is_competitor = |member: &Member| member.name != turn.obs.me && !member.tags.never_leads();
    let why = match cluster.leader.as_ref().map(|it| it.name.clone()) {
        Some(leader) if leader == turn.obs.me => Why::KeyNotConfirmed,
        Some(leader) => Why::SomebodyElseLeads { leader },
        None if turn.memory.lifecycle.phase() == Bootstrap::Ready => Why::LostBootstrapRace,
        None if cluster.system_id().is_some() && cluster.members.values().any(is_competitor) => {
            Why::KeyGone
        }
        None => return PASS,
    };
    Some(stop_at_once(why))
}
