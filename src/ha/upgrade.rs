//! The data of the cluster have got another major version, and with it another system identifier (`postgres::upgrade`).
//!
//! The leader's data say whose successor they are. It writes that into the history document, and only then the new identifier into `initialize`:
//! from that write on the cluster is the new one, and nobody can lead with data of before. No server is started on the new data earlier. The
//! others find in the history that the cluster's data are the successor of theirs, and copy them.

use crate::cluster::{Cluster, HistoryEntry};
use crate::types::SystemId;

use super::decision::{Job, ReplaceReason, Step, Why, Write};
use super::facts::histories;
use super::facts::upstream::{as_upstream, named};
use super::observation::Source;
use super::turn::{Choice, PASS, Turn};

/// After a copy has failed it is tried again so much later.
const TRY_AGAIN_MILLIS: u64 = 5000;

/// The data here and the cluster have different identifiers: is an upgrade the reason?
pub(super) fn succession(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    mine: &SystemId,
    theirs: &SystemId,
) -> Choice {
    let is_successor = turn.obs.postgres.succeeds.as_ref() == Some(theirs);
    if is_successor && turn.leads {
        return Some(take_effect(turn, cluster, mine, theirs));
    }
    // Or this member's own upgrade did not become the cluster's, or was taken back.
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
            Step::Write(Write::Succession(theirs.clone())),
            Why::RecordingUpgrade,
        );
    }
    turn.forget_history();
    (
        Step::Write(Write::Initialize(mine.clone())),
        Why::UpgradeTakesEffect,
    )
}

/// The history ends with an upgrade of the data that have this identifier.
fn is_announced(cluster: &Cluster, of: &SystemId) -> bool {
    let last = cluster.history.as_ref().and_then(|it| it.entries.last());
    last.and_then(HistoryEntry::predecessor).as_ref() == Some(of)
}

/// The last leader's write of the new identifier may still be on its way. If it arrived after a promotion, the cluster would give up the
/// commits made since. Writing the old identifier again makes one of the two writes fail.
pub(super) fn before_promotion(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let present = cluster.system_id().filter(|id| is_announced(cluster, id))?;
    let revision = cluster.initialize_revision?;
    if *turn.memory.tenure.upgrade_open_at.get_or_insert(revision) != revision {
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

/// What is here is of no use to the cluster any more. Whoever ordered the upgrade has agreed to that.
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
        turn.wake_in(TRY_AGAIN_MILLIS);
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
