//! What the core remembers about the duties of a leader and of a replica.

use std::time::Duration;

use crate::ha::memory::Memory;
use crate::ha::observation::Request;
use crate::types::{Lsn, Moment};

/// The duties and requests that are under way.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::ha) struct RolesMemory {
    pub(super) request: RequestMemory,
    pub(super) retry: RetryMemory,
    /// This standby has taken the leader key and has not been promoted since.
    pub(super) acquired: bool,
    /// The leader key has this member's name but belongs to another process: this agent started without data and without a member document.
    pub(super) key_held_by_duplicate: bool,
    /// An attempt to arm the watchdog was made since it was last seen armed or not needed.
    pub(super) watchdog_tried: bool,
    /// The final position of this former primary, which is yet to be published, and when it was seen (demote-cluster).
    pub(super) ended_at: Option<(Lsn, Moment)>,
}

/// The restart or reinitialisation that is being carried out.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct RequestMemory {
    /// A request was accepted and its job has not begun yet.
    pub(super) accepted: Option<Request>,
    /// The start timeout given in the restart request. It applies until the server runs.
    pub(super) start_limit: Option<Duration>,
}

/// The earliest times at which steps that have failed are tried again.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct RetryMemory {
    /// When a failed copy of logical slots is retried.
    pub(super) copy_slots: Option<Moment>,
    /// Since when this standby has put off that copy, because commits need it.
    pub(super) needed_since: Option<Moment>,
    /// When a standby whose WAL is gone may be cloned again, in case the last clone failed.
    pub(super) replace: Option<Moment>,
}

impl RolesMemory {
    pub(in crate::ha) fn start_limit(&self) -> Option<Duration> {
        self.request.start_limit
    }
}

impl Memory {
    /// Whether a request was accepted and its job has not begun yet.
    #[must_use]
    pub fn has_accepted(&self) -> bool {
        self.roles.request.accepted.is_some()
    }
}
