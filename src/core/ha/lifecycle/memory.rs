//! What the core remembers about creating and starting the server.

use crate::ha::observation::JobEnd;
use crate::types::{Moment, Revision};

/// How far the creation or the start of the server has come.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::ha) struct LifecycleMemory {
    pub(super) bootstrap: BootstrapMemory,
    /// A start as the primary has failed while the store did not answer.
    pub(super) start_has_failed: bool,
}

/// This member's attempt to create the cluster, or its wait for another member's.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct BootstrapMemory {
    /// How far this member's bootstrap has come.
    pub(super) phase: Bootstrap,
    /// Why the creation of the cluster failed.
    pub(super) error: String,
    /// The revision of this member's lock on `initialize`. A lock with another revision belongs to another member.
    pub(super) lock: Option<Revision>,
    /// The revision of an empty `initialize` for which no member is bootstrapping, and since when that has been so.
    pub(super) lock_idle: Option<(Option<Revision>, Moment)>,
    /// Since when the store has known a cluster of which no member has the data.
    pub(super) without_data: Option<Moment>,
}

/// How far this member's bootstrap of a new cluster has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in crate::ha) enum Bootstrap {
    /// This member is not creating a cluster.
    #[default]
    None,
    /// The lock on `initialize` was sent in this turn.
    Locking,
    /// The outcome of the lock has been unknown since then.
    InDoubt(Moment),
    /// This member holds the lock. The job is running or about to start.
    Locked,
    /// The data directory has been created, but the server may be down. The documents and the leader key have yet to be written.
    Ready,
    /// The job failed and has cleaned up. The lock has yet to be withdrawn.
    Failed,
}

impl LifecycleMemory {
    pub(in crate::ha) fn phase(&self) -> Bootstrap {
        self.bootstrap.phase
    }

    pub(in crate::ha) fn give_up_bootstrap(&mut self) {
        self.bootstrap.phase = Bootstrap::None;
    }

    pub(in crate::ha) fn fail_bootstrap(&mut self) {
        self.bootstrap.phase = Bootstrap::Failed;
    }

    pub(in crate::ha) fn note_bootstrap_end(&mut self, end: &JobEnd) {
        if self.bootstrap.phase == Bootstrap::Locked {
            (self.bootstrap.phase, self.bootstrap.error) = match end {
                JobEnd::Done | JobEnd::StoppedAt(_) => (Bootstrap::Ready, String::new()),
                JobEnd::Failed(detail) => (Bootstrap::Failed, detail.clone()),
                JobEnd::Cancelled => (Bootstrap::Failed, "cancelled".to_owned()),
            };
        }
    }
}
