//! The local record of the lease. It counts from when the request was sent, on a clock that keeps running during suspend.
//!
//! It tells three parties how long this node may lead: the core (through [`howdah_core::ha::observation::LeaseView`]), the promotion job
//! (through `Authority`, read right before the point of no return) and init's guard (through its deadline). None of them
//! asks the store.

use std::time::Duration;

use howdah_core::ha::observation::LeaseView;
use howdah_core::types::Moment;

use crate::dcs;

/// The lease and its expiry time.
#[derive(Debug)]
pub struct HeldLease {
    pub lease: dcs::Lease,
    /// When the last confirmed acquire, renewal or failsafe request was sent.
    pub sent: Moment,
    /// `sent` plus the lease's term at that time ([`howdah_core::ha::lease_term`]), or the end of the members' failsafe agreement.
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

    /// The core's view of the lease.
    pub(crate) fn view(&self) -> LeaseView {
        LeaseView {
            sent: self.sent,
            expires: self.expires,
        }
    }
}
