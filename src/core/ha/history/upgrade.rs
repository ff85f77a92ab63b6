//! Makes a major upgrade take effect for the cluster. The upgraded data has a new system identifier (`postgres::upgrade`).
//!
//! The leader's upgraded data records the identifier of its predecessor. The leader writes that into the history document, and only then writes the
//! new identifier into `initialize`. From that write on the cluster is upgraded, and no member can lead with the old data. No server starts on the
//! new data before then. The other members see in the history that the cluster's data succeeds theirs, and replace their own.

use crate::cluster::{Cluster, HistoryEntry};
use crate::ha::decision::{Job, ReplaceReason, Step, Why, Write};
use crate::ha::facts::upstream::{as_upstream, named};
use crate::ha::observation::Source;
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::SystemId;

use super::histories;

/// How soon a failed clone is retried.
const RETRY_DELAY_MILLIS: u64 = 5000;

/// Handles local data whose identifier differs from the cluster's, if an upgrade is the cause. Passes otherwise.
pub(in crate::ha) fn succession(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    mine: &SystemId,
    theirs: &SystemId,
) -> Choice {
    let is_successor = turn.obs.postgres.succeeds.as_ref() == Some(theirs);
    if is_successor && turn.leads {
        return Some(take_effect(turn, cluster, mine, theirs));
    }
    // If `is_successor` is true here, this member's own upgrade never took effect for the cluster, or was undone.
    let was_left = is_successor || cluster.predecessors().any(|it| it == *mine);
    if !was_left || turn.leads {
        return PASS;
    }
    Some(copy(turn, cluster, is_successor))
}

fn take_effect(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    mine: &SystemId,
    theirs: &SystemId,
) -> (Step, Why) {
    if turn.writes_fail() {
        turn.wake_in(100);
        return (Step::Rest, Why::StoreSilent);
    }
    if !is_announced(cluster, theirs) {
        return (
            Step::Write(Write::RecordUpgrade(theirs.clone())),
            Why::RecordingUpgrade,
        );
    }
    turn.memory.history.forget_data();
    (
        Step::Write(Write::Initialize(mine.clone())),
        Why::UpgradeTakesEffect,
    )
}

/// Whether the history ends with an upgrade of the data that has this identifier.
fn is_announced(cluster: &Cluster, of: &SystemId) -> bool {
    let last = cluster.history.as_ref().and_then(|it| it.entries.last());
    last.and_then(HistoryEntry::predecessor).as_ref() == Some(of)
}

/// Cancels the last leader's unfinished upgrade, whose write of the new identifier may still be in flight. If that write arrived after a promotion,
/// the cluster would discard the commits made since. Writing the old identifier again makes one of the two writes fail.
pub(in crate::ha) fn before_promotion(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let present = cluster.system_id().filter(|id| is_announced(cluster, id))?;
    let revision = cluster.initialize_revision?;
    if *turn
        .memory
        .history
        .promotion
        .upgrade_open_at
        .get_or_insert(revision)
        != revision
    {
        return PASS;
    }
    let step = if turn.writes_fail() {
        turn.wake_in(100);
        Step::Rest
    } else {
        Step::Write(Write::Initialize(present.clone()))
    };
    Some((step, Why::CancellingUpgrade))
}

/// Replaces the local data, which the cluster cannot use, with a clone of the leader. The operator agreed to that by ordering the upgrade.
fn copy(turn: &mut Turn<'_>, cluster: &Cluster, is_successor: bool) -> (Step, Why) {
    let leader = cluster.leader_member();
    let Some(leader) = leader.filter(|it| it.name != turn.obs.me) else {
        let why = match is_successor {
            true => Why::UpgradeTakenBack,
            false => Why::AwaitingUpgradedLeader,
        };
        return (Step::Rest, why);
    };
    let Some(from) = as_upstream(leader).filter(|_| histories::is_ready(leader)) else {
        let leader = Source::Member(leader.name.clone());
        return (Step::Rest, Why::WaitingForPromotion { leader });
    };
    if let Some(detail) = turn.failed(|job| matches!(job, Job::Replace { .. })) {
        turn.wake_in(RETRY_DELAY_MILLIS);
        let job = "reinitialize";
        return (Step::Rest, Why::JobFailed { job, detail });
    }
    let because = ReplaceReason::Upgraded;
    let why = Why::Recloning {
        from: named(&from),
        because,
    };
    (Step::Start(Job::Replace { from, because }), why)
}
