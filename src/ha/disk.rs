//! A disk that takes nothing: what is written where the data or the WAL lies waits, and everything else looks well. Commits wait with it.
//!
//! A stop would wait, too. So PostgreSQL is killed: once each of its processes has SIGKILL pending none tells a client anything any more, even
//! if the disk comes back ([`crate::killed`]), and the leader key can be given away at once.

use std::time::Duration;

use crate::cluster::Cluster;

use super::decision::{Step, Why};
use super::observation::{Outcome, Process};
use super::turn::{Choice, PASS, Turn};

/// Nothing tells when the disk answers again.
const LOOK_AGAIN_MILLIS: u64 = 1000;

/// Takes into the memory whether it hangs, and for how long: others are told.
pub(super) fn note(turn: &mut Turn<'_>) {
    turn.memory.health.disk_hangs = lasts(turn);
}

/// For how long it has hung, once that is longer than `disk_timeout`. Not in pause.
fn lasts(turn: &mut Turn<'_>) -> Option<Duration> {
    let limit = turn.obs.settings.disk_timeout?;
    let since = turn.obs.disk_hangs_since.filter(|_| !turn.paused())?;
    let after = turn.obs.now.since(since);
    if after < limit {
        turn.wake_by(since + limit);
        return None;
    }
    turn.wake_in(LOOK_AGAIN_MILLIS);
    Some(after)
}

/// This leader makes way for a member that can serve, if there is one.
pub(super) fn give_up(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let after = turn.memory.health.disk_hangs?;
    // The members' word keeps them from taking the key.
    if !turn.leads || turn.obs.failsafe.bound_until.is_some() {
        return PASS;
    }
    match turn.obs.tried.killed {
        Some(Outcome::Done) => {
            return Some((Step::Release { publish: None }, Why::DiskHangs { after }));
        }
        // It has it by now, most likely, and that can be seen in the next turn.
        Some(Outcome::Refused | Outcome::Unknown) => {
            return Some((Step::Rest, Why::DiskHangs { after }));
        }
        None => {}
    }
    match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
        Err(whom) => Some((Step::AskPeers { whom }, Why::AskingCandidates)),
        Ok(able) if able.is_empty() => PASS,
        Ok(_) => Some((Step::Kill, Why::KilledForDisk { after })),
    }
}

/// Nothing is begun on files that do not answer.
pub(super) fn await_it(turn: &Turn<'_>) -> Choice {
    let after = turn.memory.health.disk_hangs?;
    let down = matches!(turn.obs.postgres.process, Process::Down { .. });
    down.then_some((Step::Rest, Why::DiskHangs { after }))
}

/// It could not be promoted.
pub(super) fn keeps_from_leading(turn: &Turn<'_>) -> Option<Why> {
    let after = turn.memory.health.disk_hangs?;
    Some(Why::DiskHangs { after })
}
