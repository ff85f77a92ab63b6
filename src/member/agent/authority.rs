//! Passes the lease's deadline from the loop to a job on another thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use howdah_core::types::Moment;

/// The right to lead, as other tasks may read it: a deadline while the lease is held, and zero otherwise.
#[derive(Debug, Clone, Default)]
pub(crate) struct Authority(Arc<AtomicU64>);

impl Authority {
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
    pub(crate) fn holds(&self, now: Moment) -> bool {
        !self.left(now).is_zero()
    }

    /// For how long after `now` it holds.
    pub(crate) fn left(&self, now: Moment) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::SeqCst)).saturating_sub(now.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authority_ends_at_its_deadline_and_at_once_when_revoked() {
        let at = |secs| Moment(Duration::from_secs(secs));
        let authority = Authority::default();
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
