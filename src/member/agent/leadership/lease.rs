//! The local record of the lease. It counts from when the request was sent, on a clock that keeps running during suspend.
//!
//! It tells three parties how long this node may lead: the core (through [`crate::ha::observation::LeaseView`]), the promotion job
//! (through [`Authority`], read right before the point of no return) and init's guard (through its deadline). None of them
//! asks the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::dcs;
use crate::ha::observation::LeaseView;
use crate::types::Moment;

/// The lease and its expiry time.
#[derive(Debug)]
pub struct HeldLease {
    pub lease: dcs::Lease,
    /// When the last confirmed acquire, renewal or failsafe request was sent.
    pub sent: Moment,
    /// `sent` plus the lease's term at that time ([`crate::ha::lease_term`]), or the end of the members' failsafe agreement.
    pub expires: Moment,
}

impl HeldLease {
    /// A lease that was requested at `sent`.
    pub(crate) fn new(lease: dcs::Lease, sent: Moment, term: Duration) -> Self {
        HeldLease {
            lease,
            sent,
            expires: sent + term,
        }
    }

    /// The moment `margin` before the lease expires.
    pub(crate) fn before_expiry(&self, margin: Duration) -> Moment {
        crate::lease::before(self.expires, margin)
    }

    /// The core's view of the lease.
    pub(crate) fn view(&self) -> LeaseView {
        LeaseView {
            sent: self.sent,
            expires: self.expires,
        }
    }
}

/// The right to lead, as other tasks may read it: a deadline while the lease is held, and zero otherwise.
#[derive(Debug, Clone, Default)]
pub struct Authority(Arc<AtomicU64>);

impl Authority {
    /// An authority that has not been granted.
    #[must_use]
    pub fn new() -> Self {
        Authority::default()
    }

    /// Grants the authority until `deadline`.
    pub(crate) fn grant(&self, deadline: Moment) {
        let nanos = u64::try_from(deadline.0.as_nanos()).unwrap_or(u64::MAX);
        self.0.store(nanos, Ordering::SeqCst);
    }

    pub(crate) fn revoke(&self) {
        self.0.store(0, Ordering::SeqCst);
    }

    /// Whether the authority holds at `now`.
    #[must_use]
    pub fn holds(&self, now: Moment) -> bool {
        now.0 < Duration::from_nanos(self.0.load(Ordering::SeqCst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authority_ends_at_its_deadline_and_at_once_when_revoked() {
        let at = |secs| Moment(Duration::from_secs(secs));
        let authority = Authority::new();
        assert!(!authority.holds(at(0)));
        authority.grant(at(10));
        assert!(authority.holds(at(9)));
        assert!(!authority.holds(at(10)));
        authority.grant(at(20));
        assert!(authority.holds(at(19)));
        authority.revoke();
        assert!(!authority.holds(at(1)));
    }
}
