//! Lets the only member of a cluster start as the primary again after a clean shutdown.
//!
//! A former primary otherwise starts as a standby and has to win an election. That start is a recovery, which empties every unlogged table and
//! refuses data that pg_resetwal has repaired. With no other member, and nothing written since the shutdown, there is nothing to elect.

use crate::cluster::{Cluster, Initialize};
use crate::ha::decision::{Step, Why};
use crate::ha::eligibility::{Key, Route};
use crate::ha::history::{fork, timelines, waypoint};
use crate::ha::observation::ControlState;
use crate::ha::turn::{Choice, PASS, Turn};

const RETRY_DELAY_MILLIS: u64 = 200;

/// Tries for the free key while the server is still down. After one `ttl` without it, the server is started for reads instead.
pub(in crate::ha) fn take_key(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let acquire = turn
        .eligibility
        .acquire(
            Route::LoneStart,
            Key::Free,
            older_data(turn, cluster).unwrap_or(Why::LoneMemberTakesFreeKey),
        )
        .ok()?;
    let has_left = obs.tried.release.is_some() || obs.tried.hand_over.is_some();
    if has_left || !may_resume(turn, cluster) {
        return PASS;
    }
    let since = *turn.memory.election.key_sought_since.get_or_insert(obs.now);
    if obs.now.since(since) >= obs.settings.ttl {
        return PASS;
    }
    if obs.tried.acquire.is_none() {
        return Some(acquire);
    }
    turn.wake_in(RETRY_DELAY_MILLIS);
    Some((Step::Rest, Why::RaceInDoubt))
}

/// Whether the stopped server may continue its timeline as the primary, given the key.
pub(in crate::ha) fn may_resume(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    has_latest_lsn(turn, cluster)
        && is_only_member(turn, cluster)
        && !fork::needs_promotion(turn, cluster)
}

/// Whether this member's primary was shut down cleanly, and no other member can have anything later.
fn has_latest_lsn(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let (postgres, history) = (&turn.obs.postgres, &turn.memory.history);
    let Some(control) = turn.control() else {
        return false;
    };
    let timeline = control.timeline;
    // An attempt to start it as a standby does not count if it has left the control file as it was.
    let is_primary = control.state == ControlState::ShutDown
        && !control.backup_label
        && (!postgres.standby_configured || postgres.was_primary_on == Some(timeline));
    let is_own = !turn.memory.history.fresh()
        && !history.recovered_standby()
        && (postgres.opener.as_ref()).is_none_or(|(it, by)| *it == timeline && *by == turn.obs.me);
    let newest = cluster.timeline().max(timelines::reserved(turn, cluster));
    // An upgrade that was announced for this data may still take effect (`upgrade::before_promotion`).
    let is_succeeded = cluster
        .predecessors()
        .any(|it| Some(&it) == turn.system_id());
    is_primary
        && is_own
        && !is_succeeded
        && newest <= Some(timeline)
        && (control.checkpoint >= cluster.status.optime || has_no_competitor(turn, cluster))
}

/// Whether no other member can have a copy, or is named anywhere in the store.
pub(super) fn has_no_competitor(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    waypoint::is_alone(turn, cluster) && is_only_member(turn, cluster)
}

/// What a member without a competitor reports when it leads with less than it once had.
pub(super) fn older_data(turn: &Turn<'_>, cluster: &Cluster) -> Option<Why> {
    let (found, published) = (
        turn.my_lsn().max(turn.control()?.checkpoint),
        cluster.status.optime,
    );
    (found < published && has_no_competitor(turn, cluster))
        .then_some(Why::LeadingWithOlderData { found, published })
}

fn is_only_member(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    // A store that has lost the cluster does not know its members.
    let is_known = match cluster.initialize {
        Initialize::Done(_) => true,
        Initialize::Absent => turn.obs.settings.has_own_store,
        Initialize::InProgress | Initialize::Invalid(_) => false,
    };
    let mut named = (cluster.sync.leader.iter())
        .chain(cluster.failsafe.iter().flat_map(|topology| topology.keys()))
        .chain(cluster.primaries.unleased.keys())
        .chain(turn.memory.facts.members_under_last_leader().keys());
    is_known
        && cluster.failover.is_none()
        && waypoint::others(turn, cluster).is_empty()
        && named.all(|name| *name == turn.obs.me)
}
