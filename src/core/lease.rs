//! The times of the leader's lease (safety rule S1): when it is renewed, and when each guard stops PostgreSQL.
//!
//! A lease counts from the moment its last successful request was sent, because the store cannot have started counting earlier. With the
//! default settings and no watchdog device, a lease that cannot be renewed runs out like this:
//!
//! | after  | what happens                                     | defined by                  |
//! |--------|--------------------------------------------------|-----------------------------|
//! | 10 s   | the agent tries to renew                         | [`renewal_interval`]        |
//! | 25 s   | the agent begins to stop PostgreSQL              | [`Margins::stop`]           |
//! | 27.5 s | init sends SIGQUIT to the postmaster             | [`QUIT_LEAD`]               |
//! | 27.8 s | init sends SIGKILL to whatever is left           | [`KILL_LEAD`]               |
//! | 28 s   | init's deadline: PostgreSQL is gone              | [`Margins::fence`]          |
//! | 28.5 s | without init, the agent sends SIGQUIT itself     | [`TIME_FOR_IMMEDIATE_STOP`] |
//! | 30 s   | the store may give the key to another member     | [`term`]                    |
//!
//! Without a watchdog device, a `ttl` of 15 s or less leaves no time for a fast shutdown, so the agent's stop is immediate from the start.
//!
//! An armed watchdog device resets the host after [`watchdog_timeout`]. The agent and init then finish before that moment instead.
//!
//! This file is arithmetic only, so that the decision core, the agent, init and the simulator can all use it.

use std::time::Duration;

use crate::types::Moment;

/// The `ttl` of a cluster that does not set one.
pub const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// With at least this much of the lease left, the agent uses a fast shutdown, which saves the rewind afterwards.
pub(crate) const TIME_FOR_FAST_STOP: Duration = Duration::from_secs(3);
/// How long before the lease ends, or the watchdog device fires, the agent turns an unfinished fast shutdown into an immediate one.
pub(crate) const TIME_FOR_IMMEDIATE_STOP: Duration = Duration::from_millis(1500);

/// How long before its deadline init begins an immediate shutdown (SIGQUIT to the postmaster).
pub(crate) const QUIT_LEAD: Duration = Duration::from_millis(500);
/// How long before its deadline init sends SIGKILL to everything that is left.
pub(crate) const KILL_LEAD: Duration = Duration::from_millis(200);

/// The leader's init freezes PostgreSQL this long before the members may replace a silent leader. An overloaded container was seen to run 2.6 s late.
pub const FREEZE_LEAD: Duration = Duration::from_secs(3);
/// The longest round trip between members that is supported.
pub const MAX_ROUND_TRIP: Duration = Duration::from_millis(300);
/// The round trips of a request to a member if it needs a new connection: TCP, TLS, the member's identity, and the request itself.
pub const ROUND_TRIPS_PER_REQUEST: u32 = 4;
/// The smallest `silence_failover_timeout`.
pub const MIN_SILENCE_FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a member's answer lets the leader take writes under this `silence_failover_timeout`, from when the request was sent.
#[must_use]
pub fn members_term(timeout: Duration) -> Duration {
    timeout.saturating_sub(FREEZE_LEAD)
}

/// The time between a leader's requests for the members' lease.
#[must_use]
pub fn members_interval(timeout: Duration) -> Duration {
    (members_term(timeout) / 4).clamp(Duration::from_millis(100), Duration::from_secs(1))
}

/// The moment `margin` before `end`.
#[must_use]
pub fn before(end: Moment, margin: Duration) -> Moment {
    Moment(end.0.saturating_sub(margin))
}

/// The time between renewals. It is shorter than `loop_wait` when the lease is short.
#[must_use]
pub fn renewal_interval(ttl: Duration, loop_wait: Duration) -> Duration {
    loop_wait.min(ttl / 3)
}

/// The age from which a turn renews the lease. Every event causes a turn, and renewing in each turn would cause a new event for all members.
#[must_use]
pub(crate) fn earliest_renewal(ttl: Duration, loop_wait: Duration) -> Duration {
    renewal_interval(ttl, loop_wait) / 2
}

/// How long a lease is valid, counted from when it was requested. `guarantees_full_ttl` means that the store keeps the key for the whole
/// `ttl`, whatever happens to this member and to the server it talks to.
///
/// A store that may end a lease earlier is relied on for as long as Patroni relies on any store: one interval and `retry_timeout` after the
/// last renewal (spec/ha.md §5.13). Then the stop begins.
#[must_use]
pub fn term(
    ttl: Duration,
    loop_wait: Duration,
    retry_timeout: Duration,
    stop_margin: Duration,
    guarantees_full_ttl: bool,
) -> Duration {
    if guarantees_full_ttl {
        return ttl;
    }
    let relied_on = renewal_interval(ttl, loop_wait) + retry_timeout;
    ttl.min(relied_on + stop_margin)
}

/// How long PostgreSQL may take to stop before its lease ends: a fifth of the ttl, at least one second and at most five.
#[must_use]
pub fn stop_margin(ttl: Duration) -> Duration {
    (ttl / 5).clamp(Duration::from_secs(1), Duration::from_secs(5))
}

/// How long before the end of the lease each guard acts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Margins {
    /// The agent begins to stop PostgreSQL.
    pub stop: Duration,
    /// Init's deadline, by which PostgreSQL is gone.
    pub fence: Duration,
    /// The watchdog device resets the host. It is zero if no device fires before the lease ends.
    pub reset: Duration,
}

/// The margins under a watchdog device that fires `timeout` after the last renewal. `None` means that no device is armed.
#[must_use]
pub fn margins(ttl: Duration, timeout: Option<Duration>) -> Margins {
    let lead = timeout.map_or(Duration::ZERO, |timeout| ttl.saturating_sub(timeout));
    let stop = stop_margin(ttl - lead);
    // The agent has about the first half of the margin to itself. After that, init stops a server that still runs, even if the agent is healthy.
    let reserve = (stop / 2).saturating_sub(QUIT_LEAD);
    Margins {
        stop: lead + stop,
        fence: lead + reserve.max(Duration::from_millis(100)),
        reset: lead,
    }
}

/// How long after the last renewal the watchdog device fires. `safety_margin` is in seconds; a negative one means half the ttl.
#[must_use]
pub fn watchdog_timeout(ttl: Duration, safety_margin: i64) -> Duration {
    Duration::from_secs(match u64::try_from(safety_margin) {
        Ok(margin) => ttl.as_secs().saturating_sub(margin),
        Err(_) => ttl.as_secs() / 2,
    })
}

/// The shortest timeout that is acceptable from a device that was asked for `timeout`. A failed renewal and the stop that follows it must
/// fit in before the device fires.
#[must_use]
pub fn shortest_watchdog_timeout(
    ttl: Duration,
    loop_wait: Duration,
    timeout: Duration,
) -> Duration {
    loop_wait.max(renewal_interval(ttl, loop_wait) + stop_margin(timeout))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn agent_then_init_then_the_device() {
        let plain = margins(seconds(30), None);
        assert_eq!(plain.stop, seconds(5));
        assert_eq!(plain.fence, seconds(2));
        for (ttl, timeout) in [(30, 25), (30, 15), (20, 15), (10, 7)] {
            let margins = margins(seconds(ttl), Some(seconds(timeout)));
            let fires = seconds(ttl - timeout);
            assert!(margins.stop > margins.fence + QUIT_LEAD, "{ttl} {timeout}");
            assert!(margins.fence > fires, "init is done before the reset");
            assert_eq!(margins.reset, fires);
        }
        let late = margins(seconds(30), Some(seconds(60)));
        assert_eq!(
            late, plain,
            "a device that fires after the lease's end changes nothing"
        );
    }
}
