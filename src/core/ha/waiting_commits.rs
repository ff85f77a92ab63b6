//! Decides when the sessions whose commits wait for a standby are frozen (SIGSTOP), and when each may run again.
//!
//! PostgreSQL reports success for a waiting commit that its client cancels, as drivers do after a timeout. A failover can then lose that commit. A
//! frozen session sees the cancel request only after a standby has its commit. Ending the session instead would show its rows to a client that retries.

use std::time::Duration;

use crate::types::{Lsn, Moment};

/// Sessions are frozen once the standbys have confirmed nothing for this long. A needless freeze costs a commit only the time of one more poll.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// When the sessions whose commits wait are frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Freeze {
    /// No commit waits for the cluster's standbys, or `isolation_hold` is off.
    #[default]
    Never,
    /// While the standbys confirm nothing ([`Stall`]).
    OnStall,
    /// This leader may have been replaced.
    AtOnce,
}

/// How much of a primary's WAL its synchronous standbys have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Confirmation {
    /// When the server was asked.
    pub at: Moment,
    pub flushed: Lsn,
    /// `None` if too few standbys are connected.
    pub confirmed: Option<Lsn>,
}

impl Confirmation {
    /// `needed` is the [count](super::standby_count) in `synchronous_standby_names`. `standbys` are the flush positions of the connections whose
    /// `sync_state` is `sync` or `quorum`.
    ///
    /// Like PostgreSQL, this counts connections and not names. A stricter count, such as `sync::acknowledged`, would keep sessions frozen beside a
    /// standby's dead connection, although the server has released them.
    #[must_use]
    pub fn new(at: Moment, flushed: Lsn, needed: usize, mut standbys: Vec<Lsn>) -> Self {
        standbys.sort_unstable_by(|a, b| b.cmp(a));
        let confirmed = match needed.checked_sub(1) {
            Some(last) => standbys.get(last).copied(),
            None => Some(flushed),
        };
        Confirmation {
            at,
            flushed,
            confirmed,
        }
    }

    /// Whether the standbys have every commit up to this position.
    #[must_use]
    pub fn covers(&self, position: Lsn) -> bool {
        self.confirmed >= Some(position)
    }
}

/// Since when the standbys have lacked WAL and have confirmed nothing more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stall(Option<(Option<Lsn>, Moment)>);

impl Stall {
    pub fn note(&mut self, seen: &Confirmation) {
        let unmoved = self.0.filter(|(before, _)| seen.confirmed <= *before);
        self.0 = (!seen.covers(seen.flushed)).then(|| unmoved.unwrap_or((seen.confirmed, seen.at)));
    }

    #[must_use]
    pub fn since(&self) -> Option<Moment> {
        self.0.map(|(_, since)| since)
    }

    /// Whether waiting commits must be frozen.
    #[must_use]
    pub fn is_overdue(&self, now: Moment) -> bool {
        self.since()
            .is_some_and(|it| now.since(it) >= STALL_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(millis: u64, flushed: u64, names: &str, standbys: &[u64]) -> Confirmation {
        let standbys = standbys.iter().copied().map(Lsn).collect();
        Confirmation::new(
            at(millis),
            Lsn(flushed),
            crate::ha::standby_count(names),
            standbys,
        )
    }

    fn at(millis: u64) -> Moment {
        Moment(Duration::from_millis(millis))
    }

    #[test]
    fn a_commit_is_confirmed_by_as_many_connections_as_the_setting_asks_for() {
        for (names, standbys, confirmed) in [
            ("", &[][..], Some(90)),
            ("ANY 1 (b,c)", &[], None),
            ("ANY 1 (b,c)", &[10, 70], Some(70)),
            ("ANY 2 (b,c,d)", &[10, 70, 40], Some(40)),
            ("2 (b,c)", &[70], None),
            ("*", &[70], Some(70)),
        ] {
            let found = seen(0, 90, names, standbys).confirmed;
            assert_eq!(found, confirmed.map(Lsn), "{names} {standbys:?}");
        }
    }

    #[test]
    fn standbys_that_are_behind_and_advance_are_not_stalled() {
        let mut stall = Stall::default();
        for step in 0..10 {
            stall.note(&seen(step * 900, 1000, "b", &[step]));
            assert!(!stall.is_overdue(at(step * 900 + 900)));
        }
        stall.note(&seen(9000, 2000, "b", &[]));
        stall.note(&seen(9100, 2000, "b", &[9]));
        assert!(stall.is_overdue(at(9100)));
        stall.note(&seen(9200, 2000, "", &[]));
        assert!(!stall.is_overdue(at(60_000)));
    }
}
