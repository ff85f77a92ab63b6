//! Simulated clocks. Each node's clock has its own offset and runs slightly fast or slow.

use std::time::Duration;

use howdah_core::types::{Moment, WallTime};

use crate::rng::Rng;

/// The maximum drift of a clock, in parts per million.
const DRIFT_MAX: u64 = 10_000;
/// The maximum offset of a wall clock from true time, in milliseconds.
const SKEW_MAX: u64 = 3_000;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Clock {
    /// The clock's reading at true time zero.
    ahead: Duration,
    /// How much faster than true time the clock runs, in parts per million.
    drift: i64,
    /// The offset of the wall clock from true time, in milliseconds.
    skew: i64,
}

impl Clock {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        let around = |rng: &mut Rng, most: u64| {
            i64::try_from(rng.below(2 * most + 1)).unwrap_or(0) - i64::try_from(most).unwrap_or(0)
        };
        Clock {
            ahead: Duration::from_millis(rng.below(1_000_000)),
            drift: around(rng, DRIFT_MAX),
            skew: around(rng, SKEW_MAX),
        }
    }

    /// Returns the clock's reading at the true time `now`.
    pub(crate) fn read(&self, now: Moment) -> Moment {
        let nanos = i128::try_from(now.0.as_nanos()).unwrap_or(0);
        let shown = nanos + nanos * i128::from(self.drift) / 1_000_000;
        Moment(self.ahead + Duration::from_nanos(u64::try_from(shown).unwrap_or(0)))
    }

    /// Returns the true time at which the clock reads `shown`, rounded up slightly.
    pub(crate) fn when(&self, shown: Moment) -> Moment {
        let nanos = i128::try_from(shown.0.saturating_sub(self.ahead).as_nanos()).unwrap_or(0);
        let real = nanos * 1_000_000 / (1_000_000 + i128::from(self.drift)) + 1000;
        Moment(Duration::from_nanos(u64::try_from(real).unwrap_or(0)))
    }

    /// Returns the node's wall-clock time at the true time `now`.
    pub(crate) fn wall(&self, now: Moment) -> WallTime {
        WallTime(i64::try_from(now.0.as_millis()).unwrap_or(0) + self.skew)
    }
}
