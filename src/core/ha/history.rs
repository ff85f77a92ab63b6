//! Keeps a member's data on the cluster's history (S3): what its WAL holds, how it is compared and repaired, and which timeline it opens.

pub(super) mod causes;
pub(super) mod fork;
pub(super) mod histories;
pub(super) mod memory;
pub(super) mod rejoin;
mod repair_order;
pub(super) mod succession;
pub(super) mod timelines;
pub(super) mod upgrade;
pub(super) mod waypoint;

use crate::cluster::Cluster;
use crate::ha::observation::{ControlState, Observation, Position, Source, Upstream};
use crate::ha::turn::Turn;
use crate::types::{MemberName, Timeline};

pub(super) fn remember(turn: &mut Turn<'_>, cluster: &Cluster) {
    causes::remember(turn, cluster);
    let (obs, leader, running) = (turn.obs, turn.leader(cluster), turn.running());
    let is_primary = matches!(running, Some(Position::Primary { .. }));
    let may_promote =
        turn.is_key_mine(cluster) && obs.settings.standby_cluster.is_none() && !is_primary;
    let history = &mut turn.memory.history;
    history.has_found_key |= obs.lease.is_none() && !history.data.has_run;
    history.has_found_key &= may_promote;
    history.has_led |= is_primary;
    if is_primary || leader.is_some_and(|it| it.name != obs.me) {
        history.voters_awaited = None;
    }
    // `continued_by` applies only to the next leader, not to any later one.
    if let (Some(before), Some(leader)) = (turn.memory.facts.last_leader(), leader)
        && *before != leader.name
    {
        history
            .continued_by
            .take_if(|(_, names)| !names.contains(&leader.name) || names.contains(before));
    }
    if obs.lease.is_none() {
        history.promotion = memory::PromotionMemory::default();
    }
    // Divergence from a former remote primary does not affect who may lead, once the cluster has another one or is no standby cluster.
    let remote = obs.settings.standby_cluster.as_ref();
    let other = |from: &mut Source| {
        from.is_remote() && remote.and_then(Upstream::source).as_ref() != Some(from)
    };
    history.data.diverged.take_if(other);
    let Some(position) = running else { return };
    if let Position::Primary { timeline, .. } = position {
        history.data.was_primary_on = Some(*timeline);
        history.data.opened_by = Some(opened(obs, *timeline));
        history.received = None;
        history.forget_comparison();
        history.data.diverged = None;
        history.data.restored = false;
    }
    history.fresh = false;
    history.repair_awaited = None;
    history.data.has_run = true;
    history.data.crash_recovery_done = false;
    history.data.recovered_standby = false;
    recall(turn);
}

/// Records what the control file shows about a stopped server, before a start as a standby changes it.
pub(super) fn remember_stopped(turn: &mut Turn<'_>) {
    let control = turn.control().filter(|_| turn.was_primary_by_control());
    let history = &mut turn.memory.history;
    history.received = None;
    if let Some(control) = control
        && !history.fresh
        && !history.data.recovered_standby
    {
        history.data.was_primary_on = Some(control.timeline);
        // Single-user recovery leaves a standby looking like a stopped primary, but a primary would have recorded its timeline.
        let recorded = turn.obs.postgres.opener.as_ref();
        if control.state != ControlState::ShutDown
            || recorded.is_none_or(|(it, _)| *it >= control.timeline)
        {
            history.data.opened_by = Some(opened(turn.obs, control.timeline));
        }
    }
    recall(turn);
}

/// Loads from the marker on disk what this agent has not seen itself: the server was a primary and has been read-only since.
fn recall(turn: &mut Turn<'_>) {
    let history = &mut turn.memory.history;
    if history.data.was_primary_on.is_none()
        && !history.fresh
        && let Some(timeline) = turn.obs.postgres.was_primary_on
    {
        history.data.was_primary_on = Some(timeline);
        history.data.opened_by = Some(opened(turn.obs, timeline));
    }
}

/// Pairs the timeline on which this server is or was a primary with the member that opened it. That is this member, unless it had another name
/// then.
fn opened(obs: &Observation, timeline: Timeline) -> (Timeline, MemberName) {
    let opener = obs.postgres.opener.as_ref();
    let opener = opener.filter(|(opened, _)| *opened == timeline);
    let name = opener.map_or(&obs.me, |(_, name)| name);
    (timeline, name.clone())
}
