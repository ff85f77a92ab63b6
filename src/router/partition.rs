//! Decides when a member's router counts as partitioned from the cluster, so that its clients are better served by another. This module is pure.

use std::time::Duration;

use howdah_core::types::Moment;

/// How long the router must have been alone. It covers the restart of an agent, and an election of the store.
const GRACE: Duration = Duration::from_secs(8);

#[derive(Debug, Default)]
pub(super) struct Partition {
    /// Since when the router has heard neither the store, nor a primary, nor most members.
    alone_since: Option<Moment>,
    /// Whether a connection to the primary has failed since then. Until one does, only the other ports may be blocked.
    has_failed: bool,
}

impl Partition {
    /// Records that the last known primary could not be reached.
    pub(super) fn fail(&mut self) {
        self.has_failed = true;
    }

    /// Advances the state, and returns whether the router is partitioned.
    pub(super) fn next(&mut self, is_alone: bool, knows_primary: bool, now: Moment) -> bool {
        if !is_alone {
            *self = Partition::default();
            return false;
        }
        let since = *self.alone_since.get_or_insert(now);
        now.since(since) >= GRACE && (self.has_failed || !knows_primary)
    }

    /// The time after which the answer may change by itself.
    pub(super) fn changes_in(&self, now: Moment) -> Option<Duration> {
        Some(now.until(self.alone_since? + GRACE)).filter(|left| !left.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_router_that_still_reaches_the_primary_keeps_its_clients() {
        let at = |second| Moment(Duration::from_secs(second));
        let mut partition = Partition::default();
        partition.fail();
        assert!(!partition.next(false, true, at(0)));
        assert!(!partition.next(true, true, at(1)));
        assert_eq!(partition.changes_in(at(1)), Some(GRACE));
        assert!(!partition.next(true, true, at(60)));
        assert_eq!(partition.changes_in(at(60)), None);
        partition.fail();
        assert!(partition.next(true, true, at(61)));
        assert!(!partition.next(false, true, at(62)));
        assert!(!partition.next(true, false, at(63)));
        assert!(partition.next(true, false, at(71)));
    }
}
