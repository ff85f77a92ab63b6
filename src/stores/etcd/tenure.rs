//! Tracks how long the leader key is valid by this node's own clock.
//!
//! With the v2 API, etcd expires keys by wall-clock time. The server that receives the write computes the expiry time, and etcd's leader checks it.
//! If a clock is set forward or two clocks differ, the lease ends before its holder expects. So the holder may recreate the key for as long as the
//! lease should last, and no other member takes it earlier. (A clock that is set back keeps a key too long. The cluster then has no leader for a
//! while, which is safe.)

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use howdah_core::mutex::lock;
use howdah_core::types::Moment;

/// What this node has observed of the leader key.
#[derive(Debug, Default)]
pub(super) struct Tenure(Mutex<State>);

#[derive(Debug, Clone, Copy, Default)]
struct State {
    /// Whether this node has read the key before, and so knows of every change since.
    looked: bool,
    seen: Option<ObservedChange>,
}

/// The last observed change of the leader key.
#[derive(Debug, Clone, Copy)]
struct ObservedChange {
    index: u64,
    mine: bool,
    /// Until this time, the key's holder may believe that it leads.
    until: Moment,
}

impl Tenure {
    fn state(&self) -> MutexGuard<'_, State> {
        // Every change is one assignment, so the state stays valid after a panic elsewhere.
        lock(&self.0)
    }

    /// Records that a read found the key with this modification index, or did not find it (`None`).
    pub(super) fn found(&self, index: Option<u64>, now: Moment, ttl: Duration) {
        let mut state = self.state();
        // The first read does not show how old the change is. After a power failure, the member that made it may not be running at all.
        let until = if state.looked { now + ttl } else { now };
        let known = state.seen.map(|seen| seen.index);
        let seen = match index {
            Some(index) if known != Some(index) => Some(ObservedChange {
                index,
                mine: false,
                until,
            }),
            Some(_) | None => state.seen,
        };
        *state = State { looked: true, seen };
    }

    /// Records that this node holds the key, written at `index`, until `until`.
    pub(super) fn hold(&self, index: u64, until: Moment) {
        let seen = ObservedChange {
            index,
            mine: true,
            until,
        };
        self.state().seen = Some(seen);
    }

    /// Returns the index of the key's last change and how much longer its writer may believe that it leads. Returns `None` if that time is over.
    /// `mine` selects whether the writer must be this node or another one.
    pub(super) fn remaining_lease(&self, mine: bool, now: Moment) -> Option<(u64, Duration)> {
        let seen = self.state().seen.filter(|seen| seen.mine == mine)?;
        let left = now.until(seen.until);
        (!left.is_zero()).then_some((seen.index, left))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    fn at(seconds: u64) -> Moment {
        Moment(Duration::from_secs(seconds))
    }

    #[test]
    fn another_holder_is_believed_for_one_ttl_from_its_last_renewal() {
        let tenure = Tenure::default();
        let left = |seconds| tenure.remaining_lease(false, at(seconds));
        tenure.found(Some(7), at(100), TTL);
        assert_eq!(left(101), None, "renewed nobody knows when");
        tenure.found(Some(8), at(105), TTL);
        tenure.found(Some(8), at(107), TTL);
        tenure.found(None, at(108), TTL);
        assert_eq!(left(110), Some((8, Duration::from_secs(5))));
        assert_eq!(left(115), None);
    }

    #[test]
    fn a_key_is_mine_until_its_lease_ends_or_somebody_else_has_it() {
        let tenure = Tenure::default();
        tenure.hold(3, at(10));
        tenure.found(Some(3), at(2), TTL);
        let held = |seconds| tenure.remaining_lease(true, at(seconds)).is_some();
        assert!(held(9) && !held(10));
        assert_eq!(tenure.remaining_lease(false, at(2)), None);
        tenure.found(Some(4), at(5), TTL);
        assert!(!held(6));
    }
}
