//! Serves reads while the store does not answer. The leader is unknown then, so this member must not take writes, but its data can still be read.
//! Patroni's primary also continues "read-only" without its store (Patroni documentation, "DCS Failsafe Mode").
//!
//! A server that was stopped because its lease ended, or that has no lease, is started as a standby without an upstream. The standby configuration
//! is on disk before the start, so the server takes no writes, no matter who starts it again. Once the store answers, it counts as a former primary
//! (`rejoin`).

use crate::cluster::Initialize;
use crate::ha::decision::{Job, Step, Why};
use crate::ha::facts::upstream::named;
use crate::ha::observation::{Directory, Divergence, Process, Upstream};
use crate::ha::turn::{Choice, PASS, Turn};
use crate::ha::writing::{failsafe, isolation};

use super::memory::Bootstrap;
use super::recovery;

/// Starts a stopped server. The callers have already handled a paused cluster and a shutdown.
pub(in crate::ha) fn start(turn: &mut Turn<'_>) -> Choice {
    let down = matches!(turn.obs.postgres.process, Process::Down { .. });
    if !down || turn.is_job_running() || !may_start(turn) {
        return PASS;
    }
    // While the lease lasts, the server may resume as a primary once the store answers. As a standby it would need a new timeline.
    if let Some(lease) = turn.obs.lease {
        turn.wake_by(lease.expires);
        return PASS;
    }
    super::remember_stopped(turn);
    let of = upstream_to_start_with(turn)?;
    if let Some(choice) = recovery::pause_after_failure(turn) {
        return Some(choice);
    }
    // Remove the setting that holds commits. Otherwise, if this server became a primary again, they would wait for a standby that does not exist.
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

/// Whether the data directory is intact and belongs to this cluster.
pub(super) fn may_start(turn: &Turn<'_>) -> bool {
    let readable = match &turn.obs.postgres.directory {
        Directory::Present { system_id, control } => system_id.is_some() && control.is_some(),
        Directory::Empty | Directory::Inaccessible(_) => false,
    };
    let created = match turn.memory.lifecycle.bootstrap.phase {
        Bootstrap::None => true,
        Bootstrap::Locking
        | Bootstrap::InDoubt(_)
        | Bootstrap::Locked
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
    // Only the store can show whether an upgrade has taken effect for the cluster.
    let is_ours = in_a_cluster && !turn.obs.postgres.untried;
    readable && created && is_ours && turn.obs.postgres.unusable.is_none()
}

/// The upstream to start with, or `None` if the server must stay down. A standby keeps its upstream, or else follows the leader that has its
/// failsafe promise. A server that may have taken writes, has diverged or has stopped receiving gets no upstream.
fn upstream_to_start_with(turn: &Turn<'_>) -> Option<Upstream> {
    let postgres = &turn.obs.postgres;
    // A new copy accepts no connections until it has received the WAL that was written while it was made.
    if turn.memory.history.fresh() || turn.control().is_some_and(|it| it.backup_label) {
        return None;
    }
    let diverged = match &postgres.divergence {
        Divergence::Diverged { .. } | Divergence::RewindFailed { .. } => true,
        Divergence::Unchecked | Divergence::Prefix { .. } => false,
    };
    if turn.is_former_primary() || diverged || postgres.receive_stop.is_some() {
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
