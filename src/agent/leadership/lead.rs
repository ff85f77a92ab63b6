//! The right to lead, with everybody who acts on its end: the lease itself, the promotion job, init's guard and the watchdog device.
//!
//! They change together, here alone: whoever takes or loses the lease cannot forget one of them.

use std::time::Duration;

use crate::dcs;
use crate::ha::observation::{LeaseView, WatchdogView};
use crate::init::Guard;
use crate::lease::{Margins, margins};
use crate::types::Moment;
use crate::watchdog::{Rules, Watchdog};

use super::lease::{Authority, Held};

pub(in crate::agent) struct Lead {
    held: Option<Held>,
    authority: Authority,
    guard: Guard,
    /// Init may hold a promise, perhaps one of this agent's predecessor.
    is_promised: bool,
    watchdog: Watchdog,
}

impl Lead {
    /// Of an agent that has just been started.
    pub(in crate::agent) fn new(guard: Guard, watchdog: Watchdog) -> Lead {
        Lead {
            held: None,
            authority: Authority::new(),
            guard,
            is_promised: true,
            watchdog,
        }
    }

    /// The lease, while it is on record here. It may be over.
    pub(in crate::agent) fn held(&self) -> Option<&Held> {
        self.held.as_ref()
    }

    pub(in crate::agent) fn is_held(&self) -> bool {
        self.held.is_some()
    }

    /// The core's view of the lease.
    pub(in crate::agent) fn view(&self) -> Option<LeaseView> {
        self.held.as_ref().map(Held::view)
    }

    /// For jobs, which look at the moment before their point of no return.
    pub(in crate::agent) fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Init's, for what is no promise.
    pub(in crate::agent) fn guard(&self) -> &Guard {
        &self.guard
    }

    pub(in crate::agent) fn margins(&self, ttl: Duration) -> Margins {
        let timeout = self.watchdog.armed().map(|(_, timeout)| timeout);
        margins(ttl, timeout)
    }

    /// The store has granted the key; it was asked at `sent`. [`Lead::confirm`] tells the others.
    pub(in crate::agent) fn begin(&mut self, lease: dcs::Lease, sent: Moment, term: Duration) {
        self.held = Some(Held::new(lease, sent, term));
    }

    /// The store or the members, asked at `sent`, have confirmed it until `expires`.
    pub(in crate::agent) fn prolong(&mut self, sent: Moment, expires: Moment) {
        if let Some(held) = &mut self.held {
            held.sent = sent;
            held.expires = expires;
            self.watchdog.keep_alive();
        }
    }

    /// Tells everyone who depends on the lease how long it holds. In a pause init is promised nothing.
    pub(in crate::agent) fn confirm(&mut self, ttl: Duration, pause: bool) {
        let margins = self.margins(ttl);
        let Some(held) = &self.held else { return };
        self.authority.grant(held.expires_less(margins.stop));
        if !pause {
            self.is_promised = true;
            if let Err(error) = self.guard.promise(held.expires_less(margins.fence)) {
                tracing::error!("{error}");
            }
        }
    }

    /// Nobody may begin anything on it any more, while it is still being given away.
    pub(in crate::agent) fn revoke(&self) {
        self.authority.revoke();
    }

    /// The lease is not ours any more, or about to be somebody else's. Init and the device go on until nothing here can write.
    pub(in crate::agent) fn end(&mut self) -> Option<Held> {
        self.authority.revoke();
        self.held.take()
    }

    /// It could not be given away. The next renewal confirms it.
    pub(in crate::agent) fn keep(&mut self, held: Held) {
        self.held = Some(held);
    }

    /// Init has been promised something, and stops PostgreSQL after it.
    pub(in crate::agent) fn is_promised(&self) -> bool {
        self.is_promised
    }

    /// Nothing here accepts writes (any more), or the cluster is paused.
    pub(in crate::agent) fn disarm(&mut self) {
        if std::mem::take(&mut self.is_promised)
            && let Err(error) = self.guard.release()
        {
            tracing::error!("{error}");
            self.is_promised = true;
        }
        if self.watchdog.armed().is_some() || self.watchdog.is_left() {
            self.watchdog.disarm();
            self.tell_of_watchdog();
        }
    }

    /// The settings in force for the device; `None`: off.
    pub(in crate::agent) fn configure_watchdog(&mut self, rules: Option<Rules>) {
        let was_armed = self.watchdog.armed().is_some();
        self.watchdog.configure(rules);
        if was_armed {
            self.tell_of_watchdog();
        }
    }

    /// A pipe in place of the device is armed if it has a reader by now.
    pub(in crate::agent) fn arm_watchdog_if_read(&mut self) -> bool {
        self.watchdog.arm_if_read()
    }

    pub(in crate::agent) fn arm_watchdog(&mut self) {
        self.watchdog.arm();
        self.tell_of_watchdog();
    }

    pub(in crate::agent) fn watchdog_view(&self) -> WatchdogView {
        WatchdogView {
            armed: !self.watchdog.is_wanted(),
            usable: self.watchdog.is_usable(),
        }
    }

    fn tell_of_watchdog(&self) {
        let armed = self.watchdog.armed().map(|(device, _)| device);
        if let Err(error) = self.guard.watchdog(armed) {
            tracing::error!("{error}");
        }
    }
}
