//! Handles a hanging disk: writes to the data or the WAL block, and so do commits, while everything else looks healthy.
//!
//! A stop would block too, so PostgreSQL is killed. Once each of its processes has SIGKILL pending, none can answer a client again, even if the
//! disk recovers (`support::killed`). The leader key can then be released at once.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::ha::decision::{Step, Why};
use crate::ha::facts::failures::{Cause, Failure};
use crate::ha::observation::{Outcome, Process};
use crate::ha::turn::{Choice, PASS, Turn};

/// How often to check a hanging disk, because no event signals its recovery.
const POLL_INTERVAL_MILLIS: u64 = 1000;

/// Records whether the disk hangs and for how long, so that it is reported to the other members.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    turn.memory.health.disk_hangs = hang_duration(turn);
}

/// How long the disk has hung, once that exceeds `disk_timeout`. Returns `None` in a paused cluster.
fn hang_duration(turn: &mut Turn<'_>) -> Option<Duration> {
    let Failure { lasted, limit } = turn.failure(Cause::HungDisk).filter(|_| !turn.paused())?;
    if lasted < limit {
        turn.wake_by(turn.obs.now + limit.saturating_sub(lasted));
        return None;
    }
    turn.wake_in(POLL_INTERVAL_MILLIS);
    Some(lasted)
}

/// Kills PostgreSQL and releases the key on a leader whose disk hangs, if another member can lead.
pub(in crate::ha) fn give_up(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let after = turn.memory.health.disk_hangs?;
    if !turn.leads {
        return PASS;
    }
    match turn.obs.tried.killed {
        Some(Outcome::Done) => {
            return Some((Step::Release { publish: None }, Why::DiskHangs { after }));
        }
        // The signal has most likely reached every process by now, which the next turn will show.
        Some(Outcome::Refused | Outcome::Unknown) => {
            return Some((Step::Rest, Why::DiskHangs { after }));
        }
        None => {}
    }
    match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
        Err(targets) => Some((Step::AskPeers { targets }, Why::AskingCandidates)),
        Ok(able) if able.is_empty() => PASS,
        Ok(_) => Some((Step::Kill, Why::KilledForDisk { after })),
    }
}

/// Keeps a stopped server down, and starts no job, while the disk hangs.
pub(in crate::ha) fn wait_for_disk(turn: &Turn<'_>) -> Choice {
    let after = turn.memory.health.disk_hangs?;
    let down = matches!(turn.obs.postgres.process, Process::Down { .. });
    down.then_some((Step::Rest, Why::DiskHangs { after }))
}
