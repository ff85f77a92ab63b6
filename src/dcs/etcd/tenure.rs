//! How long the leader key holds by this node's own clock.
//!
//! Behind the v2 API etcd ends a key by the time of day: the server that takes the write works out when, the one that leads the others
//! looks whether it is then. A clock that is set ahead, or two that differ, end a lease before its holder knows. So its holder may make
//! the key again for as long as the lease should last, and nobody else takes it earlier. (Set back, a clock keeps a key too long: then
//! nobody leads meanwhile, which is safe.)

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::mutex::lock;
use crate::types::Moment;

/// What was seen of the key.
#[derive(Debug, Default)]
pub(super) struct Tenure(Mutex<State>);

#[derive(Debug, Clone, Copy, Default)]
struct State {
    /// Somebody has looked, and knows of every change since.
    looked: bool,
    seen: Option<Seen>,
}

/// The last observed change of the leader key.
#[derive(Debug, Clone, Copy)]
struct Seen {
    index: u64,
    mine: bool,
    /// Its holder may believe until then that it leads.
    until: Moment,
}

impl Tenure {
    fn state(&self) -> MutexGuard<'_, State> {
        // Every change is one assignment: a panic elsewhere leaves it usable.
        lock(&self.0)
    }

    /// A read has found the key as of this change, or not at all.
    pub(super) fn found(&self, index: Option<u64>, now: Moment, ttl: Duration) {
        let mut state = self.state();
        // The first look does not tell how old a change is, and after a power failure nobody may have made it who still lives.
        let until = if state.looked { now + ttl } else { now };
        let known = state.seen.map(|seen| seen.index);
        let seen = match index {
            Some(index) if known != Some(index) => Some(Seen {
                index,
                mine: false,
                until,
            }),
            Some(_) | None => state.seen,
        };
        *state = State { looked: true, seen };
    }

    /// This node has the key as of this change, until then.
    pub(super) fn hold(&self, index: u64, until: Moment) {
        let seen = Seen {
            index,
            mine: true,
            until,
        };
        self.state().seen = Some(seen);
    }

    /// The last change by this node, or by another one, if who made it may still believe that it leads; and for how long.
    pub(super) fn believed(&self, mine: bool, now: Moment) -> Option<(u64, Duration)> {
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
        let left = |seconds| tenure.believed(false, at(seconds));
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
        let held = |seconds| tenure.believed(true, at(seconds)).is_some();
        assert!(held(9) && !held(10));
        assert_eq!(tenure.believed(false, at(2)), None);
        tenure.found(Some(4), at(5), TTL);
        assert!(!held(6));
    }
}
