//! Chooses between recovering a crashed primary and failing over, by which is sooner.
//!
//! The choice exists only in the synchronous modes, where the standbys have every acknowledged commit. The primary releases the key, and the usual
//! election follows.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::ha::decision::{PeerTarget, Step, Why};
use crate::ha::facts::election;
use crate::ha::turn::{Choice, PASS, Turn};

/// A failover takes about as long as the recovery of this much WAL.
const FAILOVER_COST_BYTES: u64 = 48 << 20;
/// The timeout for a standby's answer. It delays the recovery if no standby can take over.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the crashed server stays down while the key is free. If a standby is elected, its history is compared first, and may need no recovery.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Releases the key of a crashed primary if a standby would take writes before the recovery is done.
pub(in crate::ha) fn fail_over_if_sooner(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let bytes = obs.postgres.wal_to_recover?;
    let affordable = bytes.checked_sub(FAILOVER_COST_BYTES)?;
    election::electorate(turn, cluster)?;
    // A request has its own rules, and no member may take the key while a promise or the previous leader's lease lasts.
    let is_delayed = cluster.failover.is_some()
        || obs.failsafe.bound_until.is_some()
        || turn.memory.election.has_previous_lease();
    let is_allowed = obs.settings.fast_failover
        && obs.settings.standby_cluster.is_none()
        && cluster.sync.leader.as_ref() == Some(&obs.me);
    if is_delayed || !is_allowed {
        return PASS;
    }
    let targets = turn
        .candidates(cluster, None)
        .into_iter()
        .map(|asked| PeerTarget {
            time_limit: RESPONSE_TIMEOUT,
            ..asked
        });
    match turn.able_to_lead(cluster, targets.collect(), None) {
        Err(targets) => Some((Step::AskPeers { targets }, Why::AskingCandidates)),
        Ok(able) => {
            // A standby that is replaying WAL from before its start gives no vote.
            let is_sooner = able.iter().all(|(_, it)| !it.replaying)
                && able.iter().any(|(_, it)| it.unreplayed <= affordable);
            is_sooner.then(|| {
                turn.memory.health.made_way_at = Some(obs.now);
                (
                    Step::Release { publish: None },
                    Why::FailoverIsSooner { bytes },
                )
            })
        }
    }
}

/// Keeps the crashed server down for the moment of the election.
pub(in crate::ha) fn await_election(turn: &mut Turn<'_>) -> Choice {
    let until = turn.memory.health.made_way_at?
        + turn
            .obs
            .at_distance(ELECTION_TIMEOUT, election::ROUND_TRIPS);
    (turn.obs.now < until).then(|| {
        turn.wake_by(until);
        (Step::Rest, Why::AwaitingSuccessor)
    })
}
