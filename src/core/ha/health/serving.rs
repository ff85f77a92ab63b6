//! Keeps a member that could not serve from being a candidate while another member can serve. The causes are a full disk, an unusable directory, an
//! unreachable API, or a history that has diverged from the cluster's (in a standby cluster, from the remote primary's).
//!
//! The agent reports the problem in [`Observation::serving_problem`]. To avoid flapping, a problem counts once it has lasted one `loop_wait`, and is over
//! once it has not been seen for one `ttl`. A running leader gives up its place only after a whole `ttl`, and only rarely. The cluster is never
//! left without a leader: a member with a problem leads if no other member can.
//!
//! [`Observation::serving_problem`]: crate::ha::observation::Observation::serving_problem

use crate::cluster::Cluster;
use crate::ha::decision::{Step, Why};
use crate::ha::facts::failures::Cause;
use crate::ha::planned::switchover;
use crate::ha::turn::{Choice, PASS, Turn};

use super::memory::ServingProblem;

/// A leader that has begun a switchover because it cannot serve does not begin another for this many `ttl`.
const SWITCHOVER_COOLDOWN_TTLS: u32 = 10;

/// Updates the memory with the problem in the observation.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    // A leader's damage is only reported, because the standbys that were cloned from it may have the same pages without knowing.
    turn.memory.health.is_damaged = turn.obs.postgres.is_damaged && turn.obs.lease.is_none();
    let (now, settings) = (turn.obs.now, &turn.obs.settings);
    match (
        &turn.obs.serving_problem,
        turn.memory.health.serving_problem.take(),
    ) {
        (Some(because), serving_problem) => {
            let since = serving_problem
                .as_ref()
                .map_or(now, |serving_problem| serving_problem.since);
            let lasting = serving_problem.is_some_and(|serving_problem| serving_problem.lasting);
            turn.memory.health.serving_problem = Some(ServingProblem {
                since,
                seen: now,
                lasting: lasting || now.since(since) >= settings.loop_wait,
                because: because.clone(),
            });
        }
        (None, Some(serving_problem))
            if serving_problem.lasting && now.since(serving_problem.seen) < settings.ttl =>
        {
            turn.memory.health.serving_problem = Some(serving_problem);
        }
        (None, Some(_) | None) => {}
    }
}

/// Begins a switchover if this leader has been unable to serve for a whole `ttl` or lacks a locale, and another member on its timeline can lead.
pub(in crate::ha) fn switch_over_if_impaired(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let (now, settings) = (turn.obs.now, &turn.obs.settings);
    let serving_problem = turn.memory.health.serving_problem.as_ref();
    let lasting = serving_problem.filter(|_| turn.overdue(Cause::ServingProblem).is_some());
    let is_for_locale = lasting.is_none() && turn.obs.postgres.lacks_locale == Some(true);
    let because = match lasting {
        Some(problem) => problem.because.clone(),
        None if is_for_locale => "its system lacks the locale of a database".to_owned(),
        None => return PASS,
    };
    let busy = turn.paused() || cluster.failover.is_some() || settings.standby_cluster.is_some();
    let stays = turn
        .memory
        .health
        .step_down_cooldown_until
        .is_some_and(|until| now < until);
    if busy || stays || turn.writes_fail() {
        return PASS;
    }
    match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
        Err(targets) => Some((Step::AskPeers { targets }, Why::AskingCandidates)),
        Ok(mut able) => {
            able.retain(|(_, it)| !is_for_locale || it.lacks_locale == Some(false));
            let choice = switchover::begin(turn, able, Why::SteppingDown { because });
            let pause = match choice {
                Some(_) => settings.ttl * SWITCHOVER_COOLDOWN_TTLS,
                None => settings.loop_wait,
            };
            turn.memory.health.step_down_cooldown_until = Some(now + pause);
            choice
        }
    }
}
