//! Decides whether and when a dead agent is restarted.

use std::collections::VecDeque;
use std::time::Duration;

use super::EXIT_LOG_QUEUE_FULL;
use crate::backoff::Backoff;
use crate::types::Moment;

/// How the agent ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// The process exited with this status.
    Status(u8),
    /// A signal killed it.
    Signal(i32),
}

impl Ended {
    /// The exit status as a shell reports it, which the container uses too.
    pub fn status(self) -> u8 {
        match self {
            Ended::Status(status) => status,
            Ended::Signal(signal) => u8::try_from(128 + signal).unwrap_or(u8::MAX),
        }
    }

    /// Whether the agent has shut down as intended, even if it could not write its last log lines.
    pub(crate) fn is_clean(self) -> bool {
        matches!(self, Ended::Status(0 | EXIT_LOG_QUEUE_FULL))
    }

    /// Whether this exit was a crash. A panic or a signal always is. Another failure is a crash only if it left PostgreSQL running, because an agent
    /// that gives up on purpose (wrong configuration, foreign data directory) stops PostgreSQL first. Status 64 is never a crash.
    pub(crate) fn is_crash(self, postgres_runs: bool) -> bool {
        const EXIT_PANIC: u8 = 101;
        const EXIT_USAGE: u8 = 64;
        match self {
            Ended::Signal(_) | Ended::Status(EXIT_PANIC) => true,
            Ended::Status(EXIT_USAGE) => false,
            Ended::Status(_) => postgres_runs && !self.is_clean(),
        }
    }
}

/// The recent crashes.
#[derive(Debug)]
pub struct Crashes {
    limit: usize,
    window: Duration,
    recent: VecDeque<Moment>,
}

impl Crashes {
    /// Gives up at the `limit`-th crash within `window`.
    pub fn new(limit: usize, window: Duration) -> Crashes {
        Crashes {
            limit,
            window,
            recent: VecDeque::new(),
        }
    }

    /// Counts a crash. Returns how long to wait before the next start, or `None` to give up.
    ///
    /// The first restart is immediate, because a lease is running out meanwhile. Later delays start at 0.5 s and double up to 4 s.
    pub fn count(&mut self, now: Moment) -> Option<Duration> {
        self.recent.push_back(now);
        while self
            .recent
            .front()
            .is_some_and(|first| now.since(*first) > self.window)
        {
            self.recent.pop_front();
        }
        let crashes = self.recent.len();
        if crashes >= self.limit {
            return None;
        }
        let doublings = u32::try_from(crashes).unwrap_or(u32::MAX).saturating_sub(2);
        Some(if crashes <= 1 {
            Duration::ZERO
        } else {
            Backoff::millis(500, 4000).after(doublings)
        })
    }
}

pub fn describe_exit(ended: Ended) -> String {
    match ended {
        Ended::Status(0) => "ended normally".to_owned(),
        Ended::Status(status) => format!("exited with status {status}"),
        Ended::Signal(signal) => format!("was killed by signal {signal}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Moment {
        Moment(Duration::from_secs(seconds))
    }

    #[test]
    fn the_fifth_crash_within_the_window_is_the_last() {
        let mut crashes = Crashes::new(5, Duration::from_secs(60));
        let waits: Vec<_> = (0..5)
            .map(|n| crashes.count(at(n)).map(|wait| wait.as_millis()))
            .collect();
        assert_eq!(waits, [Some(0), Some(500), Some(1000), Some(2000), None]);
    }

    #[test]
    fn old_crashes_are_forgotten() {
        let mut crashes = Crashes::new(2, Duration::from_secs(60));
        for hour in 0..5 {
            assert_eq!(crashes.count(at(hour * 3600)), Some(Duration::ZERO));
        }
    }

    #[test]
    fn giving_up_on_purpose_is_no_crash() {
        assert!(Ended::Signal(9).is_crash(false));
        assert!(Ended::Status(101).is_crash(false));
        assert!(!Ended::Status(1).is_crash(false));
        assert!(Ended::Status(1).is_crash(true));
        assert!(!Ended::Status(64).is_crash(true));
        assert!(!Ended::Status(0).is_crash(true));
        assert_eq!(Ended::Signal(9).status(), 137);
    }
}
