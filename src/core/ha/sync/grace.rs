//! Gives a synchronous standby that has lost its connection a few seconds to reconnect, before any commit goes without it. A dead one gets none.

use std::time::Duration;

use super::memory::Grace;
use super::plan::{Node, PlanInput};
use crate::cluster::{Cluster, Member, WalLink};
use crate::ha::decision::PeerTarget;
use crate::ha::observation::Replication;
use crate::ha::turn::Turn;
use crate::types::PgState;

const RECONNECT_TIME: Duration = Duration::from_secs(5);
/// A standby that takes longer to answer counts as dead. Commits wait meanwhile.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether the synchronous state must stay as it is. `falls_back` means that the active standbys are all in a site that the setting does not ask for.
///
/// # Errors
/// Returns the members to ask first.
pub(super) fn lasts(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    replication: &Replication,
    plan: &PlanInput,
    falls_back: bool,
) -> Result<bool, Vec<PeerTarget>> {
    let changes_site =
        falls_back && !plan.active.is_empty() && plan.active.is_disjoint(&plan.state.listed);
    let would_relax = changes_site
        || plan.active.len().max(plan.strict.into()) < plan.state.needed.min(plan.wanted);
    let is_lost = |it: &&Member| {
        plan.state.listed.contains(&Node::from(&it.name))
            && it.state == Some(PgState::Running)
            && !it.tags.never_sync()
            && !replication.is_streamed_by(&it.name)
    };
    let lost: Vec<&Member> = cluster.members.values().filter(is_lost).collect();
    let known = turn.memory.sync.grace.take();
    if !would_relax || lost.is_empty() {
        return Ok(false);
    }
    let grace = match known {
        Some(grace) => grace,
        // A new primary gives its standbys time of its own.
        None if plan.reconnecting => Grace::Refused,
        None if is_any_alive(turn, replication, &lost)? => {
            Grace::Until(turn.obs.now + turn.obs.at_distance(RECONNECT_TIME, 12))
        }
        None => Grace::Refused,
    };
    turn.memory.sync.grace = Some(grace);
    Ok(matches!(grace, Grace::Until(end) if turn.obs.now < end))
}

fn is_any_alive(
    turn: &Turn<'_>,
    replication: &Replication,
    lost: &[&Member],
) -> Result<bool, Vec<PeerTarget>> {
    let is_returning = |it: &&Member| {
        let mut connected = replication.standbys.iter().map(|it| it.name.to_lowercase());
        matches!(it.wal_link, WalLink::Stopped(_)) || connected.any(|name| name == it.name.folded())
    };
    if lost.iter().any(is_returning) {
        return Ok(true);
    }
    let asked = lost.iter().filter_map(|it| turn.asked(it, true));
    let targets: Vec<PeerTarget> = asked
        .map(|it| PeerTarget {
            time_limit: RESPONSE_TIMEOUT,
            ..it
        })
        .collect();
    let answers = turn.answers(&targets).ok_or(targets)?;
    Ok(answers.iter().any(|(_, it)| it.in_recovery))
}
