//! Reads while the store is silent: nobody can say who leads, so nobody may write here, and what is there can still be read (Patroni
//! documentation, "DCS Failsafe Mode": without its store the primary goes on "read-only").
//!
//! A server that was stopped because its lease ended, or that nobody covers with one, is started as the standby of nobody. What makes it
//! one is on disk before it starts, so that it never takes a write, whoever starts it again. Once the store answers it counts as a former
//! primary (`rejoin`).

use crate::cluster::Initialize;

use super::decision::{Job, Step, Why};
use super::facts::upstream::named;
use super::memory::Bootstrap;
use super::observation::{Directory, Divergence, Process, Upstream};
use super::turn::{Choice, PASS, Turn};
use super::{failsafe, isolation, recovery};

/// Starts the server that is down. Not in pause, and not while stopping: both are decided before.
pub(super) fn start(turn: &mut Turn<'_>) -> Choice {
    let down = matches!(turn.obs.postgres.process, Process::Down { .. });
    if !down || turn.is_at_work() || !may_start(turn) {
        return PASS;
    }
    // Until nothing is left of its lease it may go on where it stands, once the store answers; a standby would have to open a timeline.
    if let Some(lease) = turn.obs.lease {
        turn.wake_by(lease.expires);
        return PASS;
    }
    turn.remember_stopped();
    let of = below_whom(turn)?;
    if let Some(choice) = recovery::pause_after_failure(turn) {
        return Some(choice);
    }
    // Where this server is a primary again nobody may be left for its commits to wait for.
    if let Some(choice) = isolation::forget(turn) {
        return Some(choice);
    }
    let why = match &of {
        Upstream::Nobody => Why::ReadOnlyWithoutStore,
        Upstream::Member { .. } | Upstream::Remote { .. } => {
            Why::StartingAsSecondary { of: named(&of) }
        }
    };
    Some((Step::Start(Job::StartStandby { of }), why))
}

/// The directory is whole, and this cluster's.
fn may_start(turn: &Turn<'_>) -> bool {
    let readable = match &turn.obs.postgres.directory {
        Directory::Present { system_id, control } => system_id.is_some() && control.is_some(),
        Directory::Empty | Directory::Inaccessible(_) => false,
    };
    let created = match turn.memory.bootstrap.phase {
        Bootstrap::None => true,
        Bootstrap::Claiming
        | Bootstrap::InDoubt(_)
        | Bootstrap::Claimed
        | Bootstrap::Ready
        | Bootstrap::Failed => false,
    };
    let in_a_cluster = turn
        .obs
        .last_known()
        .is_none_or(|cluster| match &cluster.initialize {
            Initialize::Done(theirs) => turn.system_id() == Some(theirs),
            Initialize::Absent | Initialize::InProgress | Initialize::Invalid(_) => false,
        });
    // Whether an upgrade is the cluster's, only the store can say.
    let is_ours = in_a_cluster && !turn.obs.postgres.untried;
    readable && created && is_ours && turn.obs.postgres.half_rewound.is_none()
}

/// A standby starts as it was, or below the leader that has its word; whatever may have written, or has left its leader's history, receives
/// from nobody.
fn below_whom(turn: &Turn<'_>) -> Option<Upstream> {
    let postgres = &turn.obs.postgres;
    // A copy answers nobody before it has received what was written while it was made.
    if turn.memory.downtime.fresh || turn.control().is_some_and(|it| it.backup_label) {
        return None;
    }
    let diverged = match &postgres.divergence {
        Divergence::Diverged { .. } | Divergence::RewindFailed { .. } => true,
        Divergence::Unchecked | Divergence::Prefix { .. } => false,
    };
    if turn.is_former_primary() || diverged || postgres.cut.is_some() {
        return Some(Upstream::Nobody);
    }
    let promised = || {
        let promise = failsafe::promise(turn).filter(|_| !turn.obs.tags.nostream)?;
        Some(Upstream::Member {
            name: promise.leader.clone(),
            conn_url: promise.conn_url.clone(),
        })
    };
    postgres.follows.clone().or_else(promised)
}
