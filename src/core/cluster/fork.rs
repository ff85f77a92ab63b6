//! What `continue-alone` makes of a cluster's documents. The command starts a new store from one member's disk, which *forks* the cluster.

use super::{Cluster, Primaries, Status};
use crate::types::{SystemId, Timeline};

/// The record of the latest `continue-alone`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Fork {
    /// Random text that is new at each run of the command.
    pub id: String,
    pub kind: ForkKind,
    /// The data, and the highest timeline that the old store knew. Other hosts may still write on that one or an earlier one.
    pub after: Option<(SystemId, Timeline)>,
}

/// What a forked cluster is to its original.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ForkKind {
    /// It takes the place of a cluster whose other members are lost.
    #[default]
    Successor,
    /// It runs beside the original, and leaves alone what the original uses.
    Copy,
}

/// What an operator means by `continue-alone`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Intent {
    /// To go on without lost members. The survivor of a copy is still a copy of the same original.
    #[default]
    Survive,
    Copy,
    /// To take the original's place, whatever the hosts are called.
    Replace,
}

impl Cluster {
    /// Whether `continue-alone` has made this cluster as a copy of one that may still run.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        (self.primaries.fork.as_ref()).is_some_and(|it| it.kind == ForkKind::Copy)
    }

    /// The documents that the new store gets in a changed form. The rest of `status` is about WAL that only the other members may have.
    #[must_use]
    pub fn forked(&self, id: String, intent: Intent) -> (Primaries, Status) {
        let kind = match intent {
            Intent::Copy => ForkKind::Copy,
            Intent::Survive if self.is_copy() => ForkKind::Copy,
            Intent::Survive | Intent::Replace => ForkKind::Successor,
        };
        let after = self.system_id().map(|system_id| {
            let reserved = self.primaries.timelines.get(system_id).copied();
            let highest = reserved.max(self.timeline());
            (system_id.clone(), highest.unwrap_or(Timeline(1)))
        });
        let primaries = Primaries {
            fork: Some(Fork { id, kind, after }),
            ..self.primaries.clone()
        };
        let status = Status {
            unarchived: self.status.unarchived.clone(),
            ..Status::default()
        };
        (primaries, status)
    }
}
