//! A leader that hears nobody at all, neither the store nor any other member, lets its commits wait: what it acknowledged now is what a
//! failover would lose.
//!
//! Commits wait for a name that nobody has. The wait ends in one of two ways: the store (or, in failsafe mode, every member) confirms
//! the lease, then the old value is restored; or PostgreSQL is stopped, which ends the waiting sessions without an answer. A node that
//! may have been superseded never lets them through.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::types::{MemberName, Moment};

use super::decision::{Step, Why};
use super::facts::lease;
use super::observation::{JobView, Observation, Outcome, Position, StandbyNames, Synchronous};
use super::sync;
use super::turn::{Choice, PASS, Turn};

/// Longer than this without a word from anybody is silence. Noticing it takes two seconds at most, acting another half.
const SILENCE: Duration = Duration::from_millis(1500);
/// How often the store is asked while the members are silent.
const LISTEN_AGAIN_MILLIS: u64 = 1000;

/// Whom a leader listens to, with their addresses; empty: its commits are never held, or wait already.
pub(super) fn heartbeat_peers(obs: &Observation) -> Vec<(MemberName, String)> {
    let settings = &obs.settings;
    // An agent that has just been started has the key of the one before, and has yet to hear from the store that it may keep it.
    let mine = |cluster: &Cluster| cluster.is_led_by(&obs.me);
    // Also before it is a primary: it may become one in the middle of a turn that waits for a store that does not answer.
    let leads = (obs.lease.is_some() || obs.last_known().is_some_and(mine))
        && lease::is_or_may_become_primary(obs)
        && settings.isolation_hold
        && !settings.pause
        && settings.standby_cluster.is_none();
    let running = obs.postgres.replication.as_ref();
    // What is in force still when no member is listed any more is given up at any moment.
    let released = match &obs.postgres.standby_names {
        Some(StandbyNames::Managed(None) | StandbyNames::Configured) => true,
        Some(StandbyNames::Managed(Some(names))) => is_held(obs) && names != sync::HELD,
        None => false,
    };
    let waits =
        is_primary(obs) && running.is_none_or(|running| !running.names.is_empty()) && !released;
    let Some(cluster) = obs.last_known().filter(|_| leads && !waits) else {
        return Vec::new();
    };
    // Nobody takes over from this one but these.
    cluster
        .members
        .values()
        .filter(|member| member.name != obs.me && !member.tags.never_leads())
        .filter_map(|member| Some((member.name.clone(), member.api_url.clone()?)))
        .collect()
}

/// While the members are silent and the store is not, the store's silence must not be noticed late.
pub(super) fn listen(turn: &mut Turn<'_>) {
    let now = turn.obs.now;
    // Nobody may have answered since this agent was started.
    let silent = |at: Option<Moment>| at.is_none_or(|at| now.since(at) >= SILENCE);
    let heard = &turn.obs.heard;
    if !silent(heard.members) || heartbeat_peers(turn.obs).is_empty() {
        return;
    }
    match heard.standbys.filter(|_| !silent(heard.standbys)) {
        Some(at) => turn.wake_by(at + SILENCE),
        None => turn.wake_in(LISTEN_AGAIN_MILLIS),
    }
}

/// The store does not answer: if nobody else does either, commits wait from now on.
pub(super) fn hold(turn: &mut Turn<'_>) -> Choice {
    let obs = turn.obs;
    let busy = matches!(obs.job, JobView::Running { .. });
    let idle = !busy && !obs.stopping && obs.tried.names.is_none();
    if !idle || !is_primary(obs) || heartbeat_peers(obs).is_empty() {
        return PASS;
    }
    let last = last_word(obs)?;
    if obs.now.since(last) < SILENCE {
        turn.wake_by(last + SILENCE);
        return PASS;
    }
    let held = StandbyNames::Managed(Some(sync::HELD.to_owned()));
    // A server that does not use it will not do so for being told again.
    if sync::written_since(turn, &held).is_some() {
        return PASS;
    }
    Some((Step::SetSynchronousNames(held), Why::HoldingCommits))
}

/// How long until silence is to be called so, if nobody says a word; `None`: commits are not held for silence here and now.
pub(super) fn silence_in(turn: &Turn<'_>) -> Option<Duration> {
    let obs = turn.obs;
    let last = last_word(obs).filter(|_| !heartbeat_peers(obs).is_empty())?;
    Some(obs.now.until(last + SILENCE))
}

/// A member has answered a moment ago.
pub(super) fn hears_a_member(turn: &Turn<'_>) -> bool {
    let last = turn.obs.heard.members;
    last.is_some_and(|at| turn.obs.now.since(at) < SILENCE)
}

fn last_word(obs: &Observation) -> Option<Moment> {
    let heard = &obs.heard;
    let confirmed = obs.lease.map(|lease| lease.sent);
    heard
        .store
        .max(heard.members)
        .max(heard.standbys)
        .max(confirmed)
}

/// Commits wait because of this.
pub(super) fn is_held(obs: &Observation) -> bool {
    let running = obs
        .postgres
        .replication
        .as_ref()
        .is_some_and(|replication| replication.names == sync::HELD);
    running && is_primary(obs)
}

fn is_primary(obs: &Observation) -> bool {
    matches!(obs.postgres.position, Some(Position::Primary { .. }))
}

/// The lease is confirmed, or can be: the old value comes back. In a synchronous mode the planner goes on from here.
pub(super) fn release(turn: &mut Turn<'_>) -> Choice {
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
pub(super) fn release_by_agreement(turn: &Turn<'_>) -> Choice {
    let tried = &turn.obs.tried;
    let agreed = match tried.failsafe {
        Some(Outcome::Done) => true,
        None | Some(Outcome::Refused | Outcome::Unknown) => false,
    };
    if !is_held(turn.obs) || !agreed || tried.names.is_some() {
        return PASS;
    }
    Some((
        Step::SetSynchronousNames(unheld(turn)),
        Why::ReleasingCommits,
    ))
}

/// PostgreSQL is down, and with it every session whose commit was held: the name that nobody has goes.
pub(super) fn forget(turn: &Turn<'_>) -> Choice {
    let held = StandbyNames::Managed(Some(sync::HELD.to_owned()));
    let written = turn.obs.postgres.standby_names.as_ref() == Some(&held);
    (written && turn.obs.tried.names.is_none()).then(|| {
        let names = unheld(turn);
        (Step::SetSynchronousNames(names), Why::ForgettingHeldCommits)
    })
}

/// Whom commits waited for before they were held.
fn unheld(turn: &Turn<'_>) -> StandbyNames {
    match turn.obs.settings.synchronous {
        Synchronous::Off => StandbyNames::Configured,
        // They were held only because nobody was listed.
        Synchronous::Priority { .. } | Synchronous::Quorum { .. } => StandbyNames::Managed(None),
    }
}

fn restore_configured() -> (Step, Why) {
    (
        Step::SetSynchronousNames(StandbyNames::Configured),
        Why::ReleasingCommits,
    )
}
