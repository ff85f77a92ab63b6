//! Stops a server that may take writes when this member finds that it does not hold the leader key (S1).
//!
//! This file decides those stops, except that `members_lease::kill_if_frozen` kills a frozen server. What happens depends on the key and on the
//! state of the server:
//!
//! | the server                                                          | another member has the key | the key is free                             |
//! |---------------------------------------------------------------------|----------------------------|---------------------------------------------|
//! | is a running primary                                                | stops                      | tries to take it, or stops                  |
//! | is being started as a primary by a job, or has been told to promote | stops                      | stops                                       |
//! | cannot be queried, is starting by itself, or is in a clean shutdown | stops                      | stops; see [`stop_if_unfit`] for exceptions |
//!
//! The key is also lost when the store answers a renewal by saying that the key is not this member's. The server then stops without trying
//! to take it again, unless a failsafe agreement still lasts (`failsafe::retake_key`). A renewal that gets no answer, or is denied for a reason
//! such as bad credentials, says nothing about the key: `deadline` stops that server when its lease ends.
//!
//! A paused cluster leaves the server running. So does a member that has just created the cluster, until another member leads (`bootstrap`).

use crate::cluster::{Cluster, Initialize, Member};
use crate::types::Timeline;

use super::decision::{Job, Step, StopMode, StopPurpose, Why};
use super::facts::lease;
use super::observation::Outcome;
use super::turn::{Choice, PASS, Turn, stop};

/// The stop is immediate, because the server must not acknowledge another commit.
fn stop_at_once(why: Why) -> (Step, Why) {
    (stop(StopMode::Immediate, StopPurpose::LostLease), why)
}

/// Stops a server that may take writes if the key has this member's name, but the store has not confirmed that this agent holds it.
pub(super) fn stop_if_unconfirmed(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    let is_unconfirmed = !turn.leads && cluster.is_led_by(&turn.obs.me);
    (is_unconfirmed && lease::may_write(turn)).then(|| stop_at_once(Why::KeyNotConfirmed))
}

/// Decides for a running primary whose member does not lead. It may take a free key, unless the cluster has a newer timeline.
pub(super) fn retake_or_stop(
    turn: &Turn<'_>,
    cluster: &Cluster,
    timeline: Timeline,
) -> (Step, Why) {
    if let Some(other) = &cluster.leader {
        let leader = other.name.clone();
        return stop_at_once(Why::SomebodyElseLeads { leader });
    }
    if let Some(newer) = cluster.timeline()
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
        && !turn.memory.stepping_down;
    match may_try {
        true => (Step::Acquire, Why::PrimaryTakesFreeKey),
        false => stop_at_once(Why::PrimaryLostRace),
    }
}

/// Stops a server that may take writes and is in no state to run for the key, because it cannot be queried or is shutting down.
///
/// It passes if the key is free and either `initialize` is not set or no other member may lead. The server may be from before the cluster existed,
/// and the agent may have the wrong password for it. If this member has led, init's last deadline and an armed watchdog still apply.
pub(super) fn stop_if_unfit(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    if !lease::may_write(turn) {
        return PASS;
    }
    if cluster.is_led_by(&turn.obs.me) {
        return stop_if_unconfirmed(turn, cluster);
    }
    if let Some(holder) = &cluster.leader {
        let leader = holder.name.clone();
        return Some(stop_at_once(Why::SomebodyElseLeads { leader }));
    }
    let is_rival = |member: &Member| member.name != turn.obs.me && !member.tags.never_leads();
    let has_rivals =
        matches!(cluster.initialize, Initialize::Done(_)) && cluster.members.values().any(is_rival);
    has_rivals.then(|| stop_at_once(Why::KeyGone))
}

/// Stops the server if this member does not lead while `job` starts, restarts or promotes it.
pub(super) fn stop_during(turn: &Turn<'_>, job: &Job) -> Choice {
    (!turn.leads).then(|| stop_at_once(Why::LostDuring { job: job.name() }))
}

/// Stops a standby that has been told to leave recovery, if this member does not lead. PostgreSQL cannot take a promotion back.
pub(super) fn stop_if_promoted(turn: &Turn<'_>) -> Choice {
    if !turn.promotion_has_begun() {
        return PASS;
    }
    stop_during(turn, &Job::Promote)
}

/// Repeats a stop that failed with `detail`, if the server may still take writes without the key.
pub(super) fn stop_again(turn: &Turn<'_>, detail: String) -> Choice {
    let is_unsafe = !turn.leads && !turn.paused() && lease::may_write(turn);
    is_unsafe.then(|| stop_at_once(Why::CannotStop { detail }))
}
