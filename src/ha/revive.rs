//! A server that is down in a pause stays down until somebody asks for it (spec/ha.md §11). Then it starts as it would without the pause,
//! but nothing is mended for that, and whoever leads goes on leading.

use crate::cluster::{Cluster, Initialize};

use super::decision::{Job, Refused, Step, Why};
use super::facts::histories::{self, Reference};
use super::observation::{Directory, Outcome, Process, Request};
use super::turn::Turn;
use super::{race, recovery, rejoin, standby};

/// Only a request starts PostgreSQL here.
pub(super) fn is_due(turn: &Turn<'_>) -> bool {
    turn.paused() && matches!(turn.obs.postgres.process, Process::Down { .. })
}

/// What the request needs before the server may start; it is answered once that is certain.
pub(super) fn start(turn: &mut Turn<'_>, cluster: &Cluster, request: &Request) -> (Step, Why) {
    turn.memory.abdicating = false;
    let (step, why) = way(turn, cluster);
    let accepted = turn.memory.request.accepted.take().is_some();
    match step {
        Step::Start(Job::StartPrimary { .. } | Job::StartStandby { .. }) if !accepted => {
            turn.memory.request.accepted = Some(request.clone());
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
        Step::Rest if !is_passing(&why) => refuse(accepted, why),
        step => {
            turn.memory.request.accepted = accepted.then(|| request.clone());
            (step, why)
        }
    }
}

/// One that was accepted has been answered already: whoever waits for its start learns that there is none.
fn refuse(accepted: bool, why: Why) -> (Step, Why) {
    if accepted {
        return (Step::Rest, why);
    }
    let result = Err(Refused::StaysDown);
    (Step::Answer { result }, why)
}

/// It is over in a moment, and the request waits for that.
fn is_passing(why: &Why) -> bool {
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
    if let Some(mark) = turn.obs.postgres.half_rewound.clone() {
        return (Step::Rest, Why::HalfRewound { mark });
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
                && let Some(diverged) = histories::verdict(turn, cluster, &reference)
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
        None => rejoin::start_alone(turn),
    }
}

/// Nobody leads, and this was a primary: it takes the key first. One that somebody has followed on a newer timeline since is none.
fn as_primary(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    let mine = turn.control().map(|control| control.timeline);
    if mine < cluster.timeline() {
        return rejoin::start_alone(turn);
    }
    let whom = race::voters(turn, cluster, None);
    let Some(answers) = turn.answers(&whom) else {
        return (Step::AskPeers { whom }, Why::AskingPeers);
    };
    if let Some(why) = race::primary_alive(&answers) {
        return (Step::Rest, why);
    }
    match turn.obs.tried.acquire {
        None => (Step::Acquire, Why::PrimaryTakesFreeKey),
        Some(Outcome::Unknown) => {
            turn.wake_in(500);
            (Step::Rest, Why::RaceInDoubt)
        }
        Some(Outcome::Done | Outcome::Refused) => (Step::Rest, Why::LostRace),
    }
}
