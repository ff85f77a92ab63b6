//! Decisions in a paused cluster, where the agent leaves PostgreSQL alone (spec/ha.md §11). The key follows the role of PostgreSQL, never the other
//! way round.

use crate::cluster::{Cluster, Initialize};
use crate::ha::decision::{Step, Why};
use crate::ha::election::race;
use crate::ha::eligibility::{Key, Route};
use crate::ha::facts::election;
use crate::ha::history::{fork, timelines};
use crate::ha::lifecycle::recovery;
use crate::ha::observation::{Directory, Position, Process};
use crate::ha::turn::{Choice, PASS, Turn};
use crate::ha::writing::unfit;
use crate::types::Timeline;

use super::{leader, replica, standby};

/// Decides while the cluster is paused.
pub(in crate::ha) fn paused(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if !turn.paused() {
        return PASS;
    }
    // A leader that a switchover has stopped is restarted despite the pause, and so is a member that was to be cloned again.
    let returning = (turn.memory.planned.stopped_leader()
        || turn.memory.planned.start_despite_pause())
        && matches!(turn.obs.postgres.process, Process::Down { .. });
    let has_source =
        turn.memory.planned.start_despite_pause() && cluster.leader.is_some() && !turn.leads;
    match &turn.obs.postgres.directory {
        Directory::Present { .. } if returning => return PASS,
        Directory::Empty if returning && has_source => return PASS,
        Directory::Present { .. } | Directory::Empty | Directory::Inaccessible(_) => {}
    }
    Some(
        match (&turn.obs.postgres.directory, turn.obs.postgres.process) {
            (Directory::Empty, _) => unfit::stop_without_data(turn)
                .unwrap_or_else(|| down(turn, Why::EmptyDirectoryPaused)),
            (Directory::Inaccessible(detail), Process::Up | Process::Starting { .. }) => {
                let detail = detail.clone();
                (Step::Rest, Why::DirectoryInaccessible { detail })
            }
            (Directory::Inaccessible(_), Process::Down { .. }) => {
                down(turn, Why::EmptyDirectoryPaused)
            }
            (Directory::Present { .. }, Process::Down { .. }) => down(turn, Why::DownPaused),
            (Directory::Present { .. }, Process::Starting { .. }) => (Step::Rest, Why::Starting),
            (Directory::Present { .. }, Process::Up) => match &turn.obs.postgres.position {
                None => (Step::Rest, recovery::unanswered(turn)),
                Some(Position::Primary { timeline, .. }) => primary(turn, cluster, *timeline),
                Some(Position::Standby { .. }) => standby(turn, cluster),
            },
        },
    )
}

fn down(turn: &Turn<'_>, why: Why) -> (Step, Why) {
    if turn.leads {
        (Step::Release { publish: None }, Why::DownPausedWithLock)
    } else {
        (Step::Rest, why)
    }
}

fn primary(turn: &mut Turn<'_>, cluster: &Cluster, timeline: Timeline) -> (Step, Why) {
    let ours = match (&cluster.initialize, turn.system_id()) {
        (Initialize::Done(theirs), Some(mine)) => theirs == mine,
        // A control file that cannot be read is no reason to take the key, nor to give it away.
        (Initialize::Done(_), None) => turn.leads,
        (Initialize::Absent | Initialize::InProgress | Initialize::Invalid(_), _) => true,
    };
    match &cluster.leader {
        _ if turn.leads && !ours => (Step::Release { publish: None }, Why::NotPrimaryPaused),
        _ if turn.leads => leader::routine_duties(turn, cluster, timeline).unwrap_or_else(|| {
            (
                Step::Rest,
                Why::LeadingPaused {
                    me: turn.obs.me.clone(),
                },
            )
        }),
        // With the key, a primary whose standbys have stopped receiving would go on without them.
        None if ours && timelines::of_successor(turn, cluster, timeline).is_none() => {
            take_free_key(turn)
        }
        None | Some(_) => (Step::Rest, Why::PrimaryWithoutLockPaused),
    }
}

/// Tries for the free key on a primary, or on a server whose promotion cannot be stopped.
fn take_free_key(turn: &Turn<'_>) -> (Step, Why) {
    let tried = &turn.obs.tried;
    if tried.acquire.is_none() && tried.release.is_none() {
        turn.eligibility
            .acquire_or_rest(Route::Resume, Key::Free, Why::PrimaryTakesFreeKey)
    } else {
        (Step::Rest, Why::PrimaryWithoutLockPaused)
    }
}

fn standby(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    let request = election::request_in_force(turn, cluster);
    let named = request.is_some_and(|request| request.candidate.as_ref() == Some(&turn.obs.me));
    match &cluster.leader {
        _ if turn.leads => {
            if let Some(choice) = standby::lead(turn, cluster) {
                return choice;
            }
            if turn.promotion_has_begun() {
                leader::finish_promotion(turn)
            } else if !named {
                (Step::Release { publish: None }, Why::NotPrimaryPaused)
            } else if let Some(why) = turn.eligibility.bar(Route::Promotion) {
                (Step::Release { publish: None }, why)
            } else {
                // The requested promotion includes any restart that it needs.
                replica::restart_with_primary_limits(turn)
                    .or_else(|| fork::restart_for_effects(turn, cluster))
                    .unwrap_or_else(|| leader::promote(turn, cluster))
            }
        }
        None if turn.promotion_has_begun() => take_free_key(turn),
        Some(leader) if leader.name != turn.obs.me && turn.promotion_has_begun() => {
            (Step::Rest, Why::PrimaryWithoutLockPaused)
        }
        Some(leader) if leader.name != turn.obs.me => replica::follow(turn, cluster, &leader.name),
        Some(_) => (Step::Rest, Why::KeyNotConfirmed),
        None if named && turn.obs.tried.acquire.is_none() && turn.obs.tried.release.is_none() => {
            race::as_named(turn, cluster)
        }
        None => race::as_standby_leader(turn, cluster).unwrap_or((Step::Rest, Why::Paused)),
    }
}
