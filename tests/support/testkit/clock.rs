//! The clocks that `howdah::clock` reads, so that a test can compare its own times with those of the harness.

use howdah_core::types::{Moment, WallTime};
use rustix::time::{ClockId, clock_gettime};

pub(crate) fn now() -> Moment {
    Moment(clock_gettime(ClockId::Boottime).try_into().unwrap())
}

pub(crate) fn wall() -> WallTime {
    let now = clock_gettime(ClockId::Realtime);
    WallTime(now.tv_sec * 1000 + now.tv_nsec / 1_000_000)
}
