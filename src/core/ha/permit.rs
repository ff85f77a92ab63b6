//! The one answer to "may this member write?" (S1).
//!
//! It is computed once per decision, before any step is chosen (`grounds`). `deadline` stops a server whose permit runs out, and `lost_key` stops
//! one that has none. The agent passes the same deadlines on to its jobs, to init and to the watchdog.

use std::time::Duration;

use crate::lease::before;
use crate::types::Moment;

use super::observation::LeaseView;

/// On what ground and until when this member may take writes. The default permits nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Permit {
    pub(super) ground: Option<Ground>,
    /// The end of the lease on record. It outlasts the ground, because the guards act after the agent's stop has begun.
    pub(super) expires: Option<Moment>,
    pub(super) is_waived: bool,
}

/// What keeps every other member from becoming the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ground {
    /// The store's lease on the leader key.
    Lease,
    /// The promises of all members in failsafe mode.
    Failsafe,
    /// The store's lease, for as long as a member in `tenure` answers.
    MembersLease,
    /// This member's `initialize` lock.
    Bootstrap,
    /// The cluster is paused.
    Pause,
}

impl Permit {
    /// Why this member may write at the time of the decision, or `None` if it may not.
    #[must_use]
    pub fn ground(self) -> Option<Ground> {
        self.ground
    }

    /// This permit with the deadlines of a lease that was granted, extended or lost since the decision.
    #[must_use]
    pub fn with_lease(self, lease: Option<LeaseView>) -> Permit {
        let expires = lease.map(|it| it.expires);
        Permit { expires, ..self }
    }

    /// Until when the lease lets a job open the server for writes, or `None` without a lease.
    #[must_use]
    pub fn serve_until(self, stop_margin: Duration) -> Option<Moment> {
        Some(before(self.expires?, stop_margin))
    }

    /// When a guard with this margin stops PostgreSQL. `None` gives it no new deadline, and does not lift its last one.
    #[must_use]
    pub fn fence_at(self, margin: Duration) -> Option<Moment> {
        self.serve_until(margin).filter(|_| !self.is_waived)
    }
}
