//! The right to lead, and everything that acts when it ends: the lease itself, the promotion job, init's guard and the watchdog device.
//!
//! They change together and only here, so code that takes or loses the lease cannot forget one of them.

use std::rc::Rc;
use std::time::Duration;

use howdah_core::ha::Permit;
use howdah_core::ha::observation::{LeaseView, WatchdogView};
use howdah_core::lease::{Margins, margins};
use howdah_core::types::Moment;

use super::lease::HeldLease;
use crate::agent::authority::Authority;
use crate::dcs;
use crate::init::Init;
use crate::watchdog::{Rules, Watchdog};

pub struct Leadership {
    held: Option<HeldLease>,
    authority: Authority,
    guard: Rc<dyn Init>,
    /// Init may hold a deadline, possibly one set by the previous agent.
    has_guard_deadline: bool,
    watchdog: Watchdog,
}

impl Leadership {
    /// The state of an agent that has just started.
    pub(crate) fn new(guard: Rc<dyn Init>, watchdog: Watchdog) -> Leadership {
        Leadership {
            held: None,
            authority: Authority::default(),
            guard,
            has_guard_deadline: true,
            watchdog,
        }
    }

    /// The lease, as long as it is recorded here. It may have expired.
    pub fn held(&self) -> Option<&HeldLease> {
        self.held.as_ref()
    }

    pub fn is_held(&self) -> bool {
        self.held.is_some()
    }

    /// The core's view of the lease.
    pub(crate) fn view(&self) -> Option<LeaseView> {
        self.held.as_ref().map(HeldLease::view)
    }

    /// The authority that jobs check just before their point of no return.
    pub(crate) fn authority(&self) -> &Authority {
        &self.authority
    }

    pub(crate) fn margins(&self, ttl: Duration) -> Margins {
        let timeout = self.watchdog.armed().map(|(_, timeout)| timeout);
        margins(ttl, timeout)
    }

    /// Records that the store has granted the key, for a request sent at `sent`. [`Leadership::confirm`] passes the deadline on.
    pub(crate) fn begin(&mut self, lease: dcs::Lease, sent: Moment, term: Duration) {
        self.held = Some(HeldLease::new(lease, sent, term));
    }

    /// Extends the lease to `expires`. The store or the members have confirmed it, for a request sent at `sent`.
    pub(crate) fn extend_lease(&mut self, sent: Moment, expires: Moment) {
        if let Some(held) = &mut self.held {
            held.sent = sent;
            held.expires = expires;
            self.watchdog.keep_alive();
        }
    }

    /// Lets the lease end by `expires`. Returns whether it would have lasted longer.
    pub(crate) fn shorten_lease(&mut self, expires: Moment) -> bool {
        let longer = self.held.as_mut().filter(|held| held.expires > expires);
        longer.map(|held| held.expires = expires).is_some()
    }

    /// Passes the lease's deadline on to the jobs and to init. In a paused cluster, init gets no deadline.
    pub(crate) fn confirm(&mut self, ttl: Duration, permit: Permit) {
        let margins = self.margins(ttl);
        let permit = permit.with_lease(self.view());
        if let Some(until) = permit.serve_until(margins.stop) {
            self.authority.grant(until);
        }
        if let Some(deadline) = permit.fence_at(margins.fence) {
            self.has_guard_deadline = true;
            if let Err(error) = self.guard.set_deadline(deadline) {
                tracing::error!("{error}");
            }
        }
    }

    /// Stops jobs from beginning anything under the lease while it is being released.
    pub(crate) fn revoke(&self) {
        self.authority.revoke();
    }

    /// Takes the lease off the record, because it is lost or about to be given away. Init and the watchdog stay armed until nothing here can write.
    pub(crate) fn end(&mut self) -> Option<HeldLease> {
        self.authority.revoke();
        self.held.take()
    }

    /// Restores a lease that could not be handed over. The next renewal confirms it.
    pub(crate) fn keep(&mut self, held: HeldLease) {
        self.held = Some(held);
    }

    /// Whether init may hold a deadline, at which it stops PostgreSQL.
    pub(crate) fn has_guard_deadline(&self) -> bool {
        self.has_guard_deadline
    }

    /// Disarms init's guard and the watchdog. Call it only when nothing here accepts writes, or the cluster is paused.
    pub(crate) fn disarm(&mut self) {
        if std::mem::take(&mut self.has_guard_deadline)
            && let Err(error) = self.guard.release()
        {
            tracing::error!("{error}");
            self.has_guard_deadline = true;
        }
        let was_armed = self.watchdog.armed().is_some() || self.watchdog.is_armed_by_predecessor();
        self.watchdog.disarm();
        if was_armed {
            self.report_watchdog_to_init();
        }
    }

    /// Applies the watchdog's settings. `None` turns it off.
    pub(crate) fn configure_watchdog(&mut self, rules: Option<Rules>) {
        let was_armed = self.watchdog.armed().is_some();
        self.watchdog.configure(rules);
        if was_armed {
            self.report_watchdog_to_init();
        }
    }

    /// Tries to arm the watchdog. Returns `false` if a pipe stands in for the device and has no reader yet.
    pub(crate) fn try_arm_watchdog(&mut self) -> bool {
        self.watchdog.arm_if_read()
    }

    pub(crate) fn arm_watchdog(&mut self) {
        self.watchdog.arm();
        self.report_watchdog_to_init();
    }

    pub(crate) fn watchdog_view(&self) -> WatchdogView {
        WatchdogView {
            is_ready: !self.watchdog.is_wanted(),
            usable: self.watchdog.is_usable(),
        }
    }

    fn report_watchdog_to_init(&self) {
        let armed = self.watchdog.armed().map(|(device, _)| device);
        if let Err(error) = self.guard.watchdog(armed) {
            tracing::error!("{error}");
        }
    }
}
