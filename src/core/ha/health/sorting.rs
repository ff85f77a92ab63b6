//! Decides what a leader does whose system sorts text in another order than the indexes have. Its queries would miss rows, so it gets no clients.
//!
//! A switchover to a member with the order of the indexes takes seconds, and a rebuild can take hours. So the leader rebuilds only if there is no
//! such member, or if the operator has chosen it.

use std::time::Duration;

use super::memory::SortingMemory;
use crate::cluster::Cluster;
use crate::ha::decision::{Step, Why};
use crate::ha::observation::{PeerAnswer, Position};
use crate::ha::planned::switchover;
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::MemberName;

/// How long a member with the order of the indexes may take to follow a new leader.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_MILLIS: u64 = 300;

/// Updates the memory with the observation.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    let (obs, is_paused) = (turn.obs, turn.paused());
    let memory = &mut turn.memory.health.sorting;
    if let Some(cluster) = obs.cluster() {
        if cluster.leader.as_ref().is_some_and(|it| it.name != obs.me) {
            *memory = SortingMemory::default();
        }
        let request = (cluster.failover.as_ref()).filter(|it| it.leader.as_ref() != Some(&obs.me));
        memory.was_chosen |=
            request.is_some_and(|it| it.candidate.as_ref().is_none_or(|name| *name == obs.me));
    }
    let is_primary = matches!(obs.postgres.position, Some(Position::Primary { .. }));
    if obs.postgres.is_missorted != Some(true) {
        (memory.since, memory.rebuilds) = (None, false);
    } else if is_primary {
        let is_late = obs.now.since(*memory.since.get_or_insert(obs.now)) >= CANDIDATE_TIMEOUT;
        memory.rebuilds |= memory.was_chosen || is_paused || is_late;
    }
}

pub(in crate::ha) fn switch_over_if_missorted(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    if obs.postgres.is_missorted != Some(true) || turn.memory.health.sorting.rebuilds {
        return PASS;
    }
    turn.wake_in(POLL_MILLIS);
    if turn.writes_fail() || obs.failsafe.bound_until.is_some() {
        return PASS;
    }
    let is_sorted = |(name, answer): &(MemberName, PeerAnswer)| match answer.is_missorted {
        Some(is_missorted) => !is_missorted,
        None => obs.postgres.better_sorted.contains(name),
    };
    let targets = turn.candidates(cluster, None);
    let mut able = match turn.able_to_lead(cluster, targets.clone(), None) {
        Err(targets) => return Some((Step::AskPeers { targets }, Why::AskingCandidates)),
        Ok(able) => able,
    };
    able.retain(is_sorted);
    let answers = turn.answers(&targets).unwrap_or_default();
    turn.memory.health.sorting.rebuilds = !answers.iter().any(is_sorted);
    let because = "its system does not sort text as the indexes do".to_owned();
    switchover::begin(turn, able, Why::SteppingDown { because })
}
