//! A leader that can reach neither the store nor any other member holds its commits, because a failover would lose whatever it acknowledged.
//!
//! Commits are held by making them wait for a standby name that no member has. The wait ends in one of two ways. Either the store (or, in failsafe
//! mode, every member) confirms the lease, and the old value is restored. Or PostgreSQL is stopped, which ends the waiting sessions without an
//! answer. A member that may have been replaced never releases the commits.
//!
//! While it is isolated, the waiting sessions are frozen without delay, in the synchronous modes too (`waiting_commits`).

use std::time::Duration;

use crate::cluster::Cluster;
use crate::ha::decision::{Step, Why};
use crate::ha::facts::failures::Cause;
use crate::ha::facts::lease;
use crate::ha::observation::{
    Directory, JobView, Observation, Outcome, Position, StandbyNames, Synchronous,
};
use crate::ha::sync;
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::{MemberName, Moment};

use super::memory::Frozen;
use super::unfit;

/// A leader counts as isolated after this long without any answer. Detecting that takes at most two seconds, and acting another half second.
const ISOLATION_TIMEOUT: Duration = Duration::from_millis(1500);
/// How often the store is asked while the members are silent.
const STORE_POLL_INTERVAL_MILLIS: u64 = 1000;

/// How often a leader that has made way looks whether its standbys have left.
const DESERTION_POLL_MILLIS: u64 = 100;

/// [`ISOLATION_TIMEOUT`] at the members' distance. After a missed heartbeat, a member is asked on a new connection.
fn timeout(obs: &Observation) -> Duration {
    obs.at_distance(ISOLATION_TIMEOUT, crate::lease::ROUND_TRIPS_PER_REQUEST)
}

/// The members that a leader monitors, with their addresses. The list is empty if its commits are never held.
pub(in crate::ha) fn heartbeat_peers(obs: &Observation) -> Vec<(MemberName, String)> {
    let settings = &obs.settings;
    // A newly started agent has its predecessor's key, but the store has yet to confirm that it may keep it.
    let mine = |cluster: &Cluster| cluster.is_led_by(&obs.me);
    // This includes a server that is not a primary yet, because it may become one while a turn waits for an unresponsive store.
    let leads = (obs.lease.is_some() || obs.last_known().is_some_and(mine))
        && lease::is_or_may_become_primary(obs)
        && settings.isolation_hold
        && !settings.pause
        && settings.standby_cluster.is_none();
    let Some(cluster) = obs.last_known().filter(|_| leads) else {
        return Vec::new();
    };
    // Only these members could take over from this leader.
    cluster
        .members
        .values()
        .filter(|member| member.name != obs.me && !member.tags.never_leads())
        .filter_map(|member| Some((member.name.clone(), member.api_url.clone()?)))
        .collect()
}

/// Whether commits already wait for a standby.
fn commits_wait(obs: &Observation) -> bool {
    let running = obs.postgres.replication.as_ref();
    // Once the files list no member, the value that is still in force may be dropped at any moment.
    let released = match &obs.postgres.standby_names {
        Some(StandbyNames::Managed(None) | StandbyNames::Configured) => true,
        Some(StandbyNames::Managed(Some(names))) => {
            is_held(obs) && names != sync::ISOLATED_PLACEHOLDER
        }
        None => false,
    };
    is_primary(obs) && running.is_none_or(|running| !running.names.is_empty()) && !released
}

/// Whether this leader would have to hold its commits if it were isolated.
fn may_need_hold(obs: &Observation) -> bool {
    !commits_wait(obs) && !heartbeat_peers(obs).is_empty()
}

/// Records that this leader is isolated, or that its standbys have left at its request. That lasts until the lease is confirmed, or they return.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    let (obs, now) = (turn.obs, turn.obs.now);
    if turn.paused() || !lease::may_write(turn) {
        turn.memory.writing.frozen = None;
        return;
    }
    let silent_from = last_contact(obs).map(|last| last + timeout(turn.obs));
    let silent_from = silent_from.filter(|_| is_primary(obs) && !heartbeat_peers(obs).is_empty());
    let is_isolated = silent_from.is_some_and(|at| at <= now)
        && (commits_wait(obs) || is_held(obs))
        && is_unanswered(obs);
    let running = obs.postgres.replication.as_ref();
    let acknowledged = running.and_then(|it| sync::acknowledged(it, turn.my_lsn()));
    // Such a leader hears the members, but its failed volume may hold its node of the store, so it may never learn of a successor.
    let has_made_way = obs.settings.isolation_hold && turn.failure(Cause::Stall).is_some();
    if has_made_way {
        turn.wake_in(DESERTION_POLL_MILLIS);
    }
    let was_deserted = has_made_way && running.is_some() && acknowledged.is_none();
    if is_isolated || was_deserted {
        turn.memory.writing.frozen = Some(Frozen {
            since: now,
            was_deserted,
        });
        return;
    }
    if let Some(at) = silent_from.filter(|at| *at > now && is_unanswered(obs)) {
        turn.wake_by(at);
    }
    turn.memory.writing.frozen.take_if(|it| {
        obs.lease.is_some_and(|lease| lease.sent >= it.since)
            || (it.was_deserted && acknowledged.is_some())
    });
}

/// Whether the store has failed to answer in this turn.
fn is_unanswered(obs: &Observation) -> bool {
    obs.cluster().is_none() || obs.tried.renew == Some(Outcome::Unknown)
}

/// Wakes the loop often while the members are silent and the store still answers, so that a loss of the store is noticed in time.
pub(in crate::ha) fn listen(turn: &mut Turn<'_>) {
    let now = turn.obs.now;
    // There may have been no answer at all since this agent started.
    let silent = |at: Option<Moment>| at.is_none_or(|at| now.since(at) >= timeout(turn.obs));
    let heard = &turn.obs.heard;
    if !silent(heard.members) || heartbeat_peers(turn.obs).is_empty() {
        return;
    }
    match heard.standbys.filter(|_| !silent(heard.standbys)) {
        Some(at) => turn.wake_by(at + timeout(turn.obs)),
        None => turn.wake_in(STORE_POLL_INTERVAL_MILLIS),
    }
}

/// Holds commits if, in addition to the store, no member answers.
pub(in crate::ha) fn hold(turn: &mut Turn<'_>) -> Choice {
    let obs = turn.obs;
    let busy = matches!(obs.job, JobView::Running { .. });
    let idle = !busy && !obs.stopping && obs.tried.names.is_none();
    if !idle || !is_primary(obs) || !may_need_hold(obs) {
        return PASS;
    }
    let last = last_contact(obs)?;
    if obs.now.since(last) < timeout(turn.obs) {
        turn.wake_by(last + timeout(turn.obs));
        return PASS;
    }
    // There is no configuration file with which to hold them.
    if obs.postgres.directory == Directory::Empty {
        return unfit::stop_without_data(turn);
    }
    let held = StandbyNames::Managed(Some(sync::ISOLATED_PLACEHOLDER.to_owned()));
    // If the server has not applied the value, writing it again will not help.
    if sync::written_since(turn, &held).is_some() {
        return PASS;
    }
    Some((Step::SetSynchronousNames(held), Why::HoldingCommits))
}

/// How long until this leader counts as isolated, if no answer arrives. Returns `None` if there would be nothing left to hold or freeze.
pub(super) fn time_until_isolated(turn: &Turn<'_>) -> Option<Duration> {
    let obs = turn.obs;
    let may_need_freeze =
        turn.memory.writing.frozen.is_none() && !is_held(obs) && !heartbeat_peers(obs).is_empty();
    let last = last_contact(obs).filter(|_| may_need_hold(obs) || may_need_freeze)?;
    Some(obs.now.until(last + timeout(turn.obs)))
}

/// Whether a member has answered recently.
pub(super) fn hears_a_member(turn: &Turn<'_>) -> bool {
    let last = turn.obs.heard.members;
    last.is_some_and(|at| turn.obs.now.since(at) < timeout(turn.obs))
}

fn last_contact(obs: &Observation) -> Option<Moment> {
    let heard = &obs.heard;
    let confirmed = obs.lease.map(|lease| lease.sent);
    heard
        .store
        .max(heard.members)
        .max(heard.standbys)
        .max(confirmed)
}

/// Whether this primary's commits are being held for isolation.
pub(in crate::ha) fn is_held(obs: &Observation) -> bool {
    let running = obs
        .postgres
        .replication
        .as_ref()
        .is_some_and(|replication| replication.names == sync::ISOLATED_PLACEHOLDER);
    running && is_primary(obs)
}

fn is_primary(obs: &Observation) -> bool {
    matches!(obs.postgres.position, Some(Position::Primary { .. }))
}

/// Confirms the lease and then restores the configured value, which releases held commits. In a synchronous mode the planner does that instead.
pub(in crate::ha) fn release(turn: &mut Turn<'_>) -> Choice {
    if !is_held(turn.obs) || turn.obs.settings.synchronous != Synchronous::Off {
        return PASS;
    }
    let tried = &turn.obs.tried;
    if lease::is_lease_confirmed(turn) {
        return tried.names.is_none().then(restore_configured);
    }
    Some(match tried.renew {
        None => (Step::Renew, Why::ConfirmingLease),
        Some(_) => (Step::Rest, Why::CommitsHeld),
    })
}

/// Like [`release`], in failsafe mode, where the members' agreement in this turn also confirms the lease.
pub(in crate::ha) fn release_by_agreement(turn: &Turn<'_>) -> Choice {
    let tried = &turn.obs.tried;
    let agreed = match tried.failsafe {
        Some(Outcome::Done) => true,
        None | Some(Outcome::Refused | Outcome::Unknown) => false,
    };
    if !is_held(turn.obs) || !agreed || tried.names.is_some() {
        return PASS;
    }
    Some((
        Step::SetSynchronousNames(names_before_hold(turn)),
        Why::ReleasingCommits,
    ))
}

/// Removes the standby name that holds commits. Call it when PostgreSQL is down, which has ended every session whose commit was held.
pub(in crate::ha) fn forget(turn: &Turn<'_>) -> Choice {
    let held = StandbyNames::Managed(Some(sync::ISOLATED_PLACEHOLDER.to_owned()));
    let written = turn.obs.postgres.standby_names.as_ref() == Some(&held);
    (written && turn.obs.tried.names.is_none()).then(|| {
        let names = names_before_hold(turn);
        (Step::SetSynchronousNames(names), Why::ForgettingHeldCommits)
    })
}

/// The `synchronous_standby_names` that applied before commits were held.
fn names_before_hold(turn: &Turn<'_>) -> StandbyNames {
    match turn.obs.settings.synchronous {
        Synchronous::Off => StandbyNames::Configured,
        // In a synchronous mode, commits are held only if no standby was listed.
        Synchronous::Priority { .. } | Synchronous::Quorum { .. } => StandbyNames::Managed(None),
    }
}

fn restore_configured() -> (Step, Why) {
    (
        Step::SetSynchronousNames(StandbyNames::Configured),
        Why::ReleasingCommits,
    )
}
