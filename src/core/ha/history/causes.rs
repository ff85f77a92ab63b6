//! Finds out why the leader has changed, for the history. The old leader publishes why it resigns, and the new one records the cause together with
//! the number of its timeline. No decision depends on any of this.

use crate::cluster::Cluster;
use crate::ha::decision::{Step, Why};
use crate::ha::facts::election;
use crate::ha::turn::Turn;

use super::memory::CauseMemory;

/// Records what a decision shows about a change of leader.
pub(in crate::ha) fn note(turn: &mut Turn<'_>, step: &Step, why: &Why) {
    let memory = &mut turn.memory.history.causes;
    match (step, why) {
        (_, Why::Leading { .. } | Why::LeadingPaused { .. } | Why::Following { .. }) => {
            *memory = CauseMemory::default()
        }
        (Step::TakeOver, Why::LeaderDied { leader }) => {
            memory.takeover = Some(format!("failover: the container of {leader} ended"));
        }
        (Step::TakeOver, Why::TakingOver { leader, failure }) => {
            memory.takeover = Some(match failure {
                Some(failure) => format!("failover: {leader} did not serve, because {failure}"),
                None => format!("failover: {leader} stopped answering"),
            });
        }
        _ if turn.leads && memory.resignation.is_none() => memory.resignation = resignation(why),
        _ => {}
    }
}

/// Why a leader that decides for this reason gives up its place, if it does.
fn resignation(why: &Why) -> Option<String> {
    let text = match why {
        Why::SteppingDown { because } | Why::CannotKeepLeading { because } => because,
        Why::ShuttingDown => "it was shut down",
        Why::StartTooSlow { .. } | Why::RecoveryTooSlow { .. } | Why::JobTooSlow { .. } => {
            "PostgreSQL was not ready within primary_start_timeout"
        }
        Why::SilentPrimary { .. } => "PostgreSQL did not answer within primary_answer_timeout",
        Why::KilledForDisk { .. } | Why::DiskHangs { .. } => "its disk hung",
        Why::RestartingInPlace { crashed: true }
        | Why::GivingUpLock
        | Why::FailoverIsSooner { .. } => "PostgreSQL crashed",
        Why::DataGone | Why::NoDataWithLock => "its data directory was empty or unusable",
        Why::WatchdogFailed => "its watchdog failed",
        Why::JobStalled { .. } | Why::PromotionFailed { .. } => "its promotion failed",
        _ => return None,
    };
    Some(text.to_owned())
}

/// Remembers the last leader when the snapshot shows another. Its document may be gone by the time of the promotion.
pub(super) fn remember(turn: &mut Turn<'_>, cluster: &Cluster) {
    if let (Some(before), Some(leader)) = (turn.memory.facts.last_leader(), turn.leader(cluster))
        && *before != leader.name
    {
        let document = turn.memory.facts.members_under_last_leader().get(before);
        turn.memory.history.causes.predecessor = Some((
            before.clone(),
            document.and_then(|it| it.resignation.clone()),
        ));
    }
}

/// Why this member is about to be promoted.
pub(super) fn of_promotion(turn: &Turn<'_>, cluster: &Cluster) -> String {
    let memory = &turn.memory.history.causes;
    match (
        election::request_in_force(turn, cluster),
        &memory.takeover,
        &memory.predecessor,
    ) {
        (Some(request), ..) => match &request.leader {
            Some(leader) => format!("switchover from {leader}"),
            None => "manual failover".to_owned(),
        },
        (None, takeover, Some((name, before))) => {
            let published = cluster
                .members
                .get(name)
                .and_then(|it| it.resignation.as_ref());
            let resigned = published
                .or(before.as_ref())
                .map(|because| format!("{name} stepped down: {because}"));
            let cause = takeover.clone().or(resigned);
            cause.unwrap_or_else(|| format!("failover: {name} lost the leader key"))
        }
        (None, _, None) => "the cluster had no primary".to_owned(),
    }
}
