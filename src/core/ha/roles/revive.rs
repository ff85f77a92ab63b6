//! Starts a stopped server in a paused cluster on request. Without a request it stays down (spec/ha.md §11). It starts as it would without the
//! pause, but no repair is made, and the current leader keeps the key.

use crate::cluster::{Cluster, Initialize};
use crate::ha::decision::{Job, Refused, Step, Why};
use crate::ha::election::race;
use crate::ha::eligibility::{Key, Route};
use crate::ha::history::histories::{self, Reference};
use crate::ha::history::{fork, rejoin};
use crate::ha::lifecycle::recovery;
use crate::ha::observation::{Directory, Outcome, Process, Request};
use crate::ha::turn::Turn;

use super::standby;

/// Whether the server is down in a paused cluster, so that only a request starts it.
pub(super) fn is_due(turn: &Turn<'_>) -> bool {
    turn.paused() && matches!(turn.obs.postgres.process, Process::Down { .. })
}

/// Takes the next step towards the requested start. The request is answered once it is certain whether the server may start.
pub(super) fn start(turn: &mut Turn<'_>, cluster: &Cluster, request: &Request) -> (Step, Why) {
    turn.memory.planned.end_stepping_down();
    let (step, why) = way(turn, cluster);
    let accepted = turn.memory.roles.request.accepted.take().is_some();
    match step {
        Step::Start(Job::StartPrimary { .. } | Job::StartStandby { .. }) if !accepted => {
            turn.memory.roles.request.accepted = Some(request.clone());
            (
                Step::Answer { result: Ok(()) },
                Why::Answering { accepted: true },
            )
        }
        Step::Start(Job::StartPrimary { timeout }) => {
            let asked = match request {
                Request::Restart { timeout, .. } => *timeout,
                Request::Reinitialize { .. } => None,
            };
            let timeout = asked.unwrap_or(timeout);
            (Step::Start(Job::StartPrimary { timeout }), why)
        }
        Step::Start(job @ Job::StartStandby { .. }) => (Step::Start(job), why),
        Step::Start(Job::Rewind { .. } | Job::Replace { .. }) | Step::Release { .. } => {
            refuse(accepted, why)
        }
        Step::Rest if !is_transient(&why) => refuse(accepted, why),
        step => {
            turn.memory.roles.request.accepted = accepted.then(|| request.clone());
            (step, why)
        }
    }
}

/// Refuses the request. An accepted request has already been answered, and a caller that waits for the start learns that none happens.
fn refuse(accepted: bool, why: Why) -> (Step, Why) {
    if accepted {
        return (Step::Rest, why);
    }
    let result = Err(Refused::StaysDown);
    (Step::Answer { result }, why)
}

/// Whether this obstacle will be gone in a moment, so that the request waits for it.
fn is_transient(why: &Why) -> bool {
    matches!(
        why,
        Why::WaitingForPromotion { .. }
            | Why::KeyNotConfirmed
            | Why::RaceInDoubt
            | Why::SettlingSync
            | Why::NamesNotInForce
    )
}

fn way(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    match (&turn.obs.postgres.directory, &cluster.initialize) {
        (Directory::Empty, _) => return (Step::Rest, Why::EmptyDirectoryPaused),
        (Directory::Inaccessible(detail), _) => {
            let detail = detail.clone();
            return (Step::Rest, Why::DirectoryInaccessible { detail });
        }
        (
            Directory::Present {
                system_id: None, ..
            }
            | Directory::Present { control: None, .. },
            _,
        ) => {
            return (Step::Rest, Why::DirectoryBroken);
        }
        (
            Directory::Present {
                system_id: Some(mine),
                ..
            },
            Initialize::Done(theirs),
        ) if mine != theirs => {
            let why = Why::SystemIdMismatch {
                me: turn.obs.me.clone(),
                mine: mine.clone(),
                theirs: theirs.clone(),
            };
            return (Step::Rest, why);
        }
        (Directory::Present { .. }, _) => {}
    }
    if let Some(mark) = turn.obs.postgres.unusable.clone() {
        return (Step::Rest, Why::Unusable { mark });
    }
    if let Some(choice) = standby::start(turn, cluster) {
        return choice;
    }
    match &cluster.leader {
        _ if turn.leads => recovery::lead(turn, cluster, false),
        Some(leader) if leader.name == turn.obs.me => (Step::Rest, Why::KeyNotConfirmed),
        Some(leader) => {
            let reference = cluster.members.get(&leader.name).map(Reference::of);
            if let Some(reference) = reference
                && let Some(diverged) = histories::has_diverged(turn, cluster, &reference)
            {
                let why = Why::DivergedPaused {
                    leader: reference.name,
                    detail: diverged.detail,
                };
                return (Step::Rest, why);
            }
            rejoin::as_standby(turn, cluster, &leader.name)
        }
        None if turn.is_primary_in_place() => as_primary(turn, cluster),
        None => rejoin::start_without_upstream(turn),
    }
}

/// Takes the free key before a former primary starts. If the cluster has moved to a newer timeline since, the server starts read-only instead.
fn as_primary(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    let mine = turn.control().map(|control| control.timeline);
    if mine < cluster.timeline() || fork::needs_promotion(turn, cluster) {
        return rejoin::start_without_upstream(turn);
    }
    let targets = race::members_to_ask(turn, cluster, None);
    let Some(answers) = turn.answers(&targets) else {
        return (Step::AskPeers { targets }, Why::AskingPeers);
    };
    if let Some(why) = race::primary_alive(&answers) {
        return (Step::Rest, why);
    }
    match turn.obs.tried.acquire {
        None => {
            turn.eligibility
                .acquire_or_rest(Route::Resume, Key::Free, Why::PrimaryTakesFreeKey)
        }
        Some(Outcome::Unknown) => {
            turn.wake_in(500);
            (Step::Rest, Why::RaceInDoubt)
        }
        Some(Outcome::Done | Outcome::Refused) => (Step::Rest, Why::LostRace),
    }
}
