//! The pause between attempts that keep failing.

use std::time::Duration;

/// A pause that doubles with each failure, up to a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    failures: u32,
}

impl Backoff {
    #[must_use]
    pub const fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff {
            first,
            longest,
            failures: 0,
        }
    }

    #[must_use]
    pub const fn millis(first: u64, longest: u64) -> Backoff {
        Backoff::new(Duration::from_millis(first), Duration::from_millis(longest))
    }

    /// The pause when it has doubled so many times.
    #[must_use]
    pub fn after(&self, failures: u32) -> Duration {
        let pause = self.first.saturating_mul(2_u32.saturating_pow(failures));
        pause.min(self.longest)
    }

    /// The next pause.
    #[must_use]
    pub fn pause(&self) -> Duration {
        self.after(self.failures)
    }

    /// Returns the next pause, and doubles the one after it.
    pub fn step(&mut self) -> Duration {
        let pause = self.pause();
        self.failures = self.failures.saturating_add(1);
        pause
    }

    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Whether the next pause is the last one below the limit. That is the time to report, once, a failure that lasts.
    #[must_use]
    pub fn is_about_to_level_off(&self) -> bool {
        self.pause() < self.longest && self.pause() >= self.longest / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_up_to_its_limit_and_begins_again() {
        let mut backoff = Backoff::millis(100, 500);
        let steps = [(); 5].map(|()| (backoff.is_about_to_level_off(), backoff.step().as_millis()));
        assert_eq!(
            steps,
            [
                (false, 100),
                (false, 200),
                (true, 400),
                (false, 500),
                (false, 500)
            ]
        );
        assert_eq!(backoff.after(u32::MAX), Duration::from_millis(500));
        backoff.reset();
        assert_eq!(backoff.pause(), Duration::from_millis(100));
    }
}
