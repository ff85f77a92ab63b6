//! The only reader of clocks. Everything else takes the time as an argument.

use std::io;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};

use crate::types::{Moment, WallTime};

/// Time since boot, suspension included (CLOCK_BOOTTIME): a lease must not survive a sleep that this node did not notice.
#[must_use]
pub fn now() -> Moment {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let secs = u64::try_from(t.tv_sec).unwrap_or(0);
    let nanos = u32::try_from(t.tv_nsec).unwrap_or(0);
    Moment(Duration::new(secs, nanos))
}

/// CLOCK_MONOTONIC in microseconds, as systemd wants it.
#[must_use]
pub fn monotonic_micros() -> u64 {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    u64::try_from(t.tv_sec).unwrap_or(0) * 1_000_000 + u64::try_from(t.tv_nsec).unwrap_or(0) / 1000
}

/// Wall-clock time, for display and scheduled actions only.
#[must_use]
pub fn wall() -> WallTime {
    WallTime(chrono::Utc::now().timestamp_millis())
}

/// The time between two beats.
pub const BEAT: Duration = Duration::from_millis(1024);

/// When the runtime's timers began to count.
static BEGAN: OnceLock<Instant> = OnceLock::new();

/// How exactly that has to be known. The timers count in whole milliseconds: a beat that is taken for one earlier falls into the slot
/// before its own, and wakes the runtime twice.
const EXACT: Duration = Duration::from_millis(1);

/// Builds the runtime whose timers the beats go by.
///
/// # Errors
/// Those of the builder.
pub fn runtime(builder: &mut Builder) -> io::Result<Runtime> {
    let (runtime, began) = timed(builder)?;
    let _ = BEGAN.set(began);
    Ok(runtime)
}

/// A runtime, and when its timers began to count, which tokio does not tell. Building one takes long on a cold start, and the second
/// attempt does not.
#[expect(clippy::disallowed_methods, reason = "this is the clock")]
fn timed(builder: &mut Builder) -> io::Result<(Runtime, Instant)> {
    let mut attempts = 1..5;
    loop {
        let before = Instant::now();
        let runtime = builder.build()?;
        let took = before.elapsed();
        if took < EXACT || attempts.next().is_none() {
            return Ok((runtime, before + took / 2));
        }
    }
}

/// The next beat after a pause: half of the pause later at most, or 64 ms. For what is done again and again, and not at an exact time.
///
/// An idle node does hardly anything but wake up. What waits for a beat wakes it together with the rest, and only once: tokio keeps timers in
/// slots of 64 ms, 4096 ms and so on, and one inside a slot wakes the runtime at the slot's beginning, too.
#[must_use]
pub fn beat(pause: Duration) -> tokio::time::Instant {
    let mut every = BEAT;
    while every * 2 > pause && every > Duration::from_millis(64) {
        every /= 2;
    }
    next(every, pause)
}

/// Every beat, from the next one on; those that are missed are left out.
#[must_use]
pub fn beats() -> tokio::time::Interval {
    beats_every(BEAT)
}

/// Like [`beats`], with another interval, ideally a half or a quarter of [`BEAT`].
#[must_use]
pub fn beats_every(every: Duration) -> tokio::time::Interval {
    let mut beats = tokio::time::interval_at(next(every, Duration::ZERO), every);
    beats.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    beats
}

fn next(every: Duration, pause: Duration) -> tokio::time::Instant {
    let now = tokio::time::Instant::now();
    next_after(*BEGAN.get_or_init(|| now.into_std()), now, every, pause)
}

fn next_after(
    began: Instant,
    now: tokio::time::Instant,
    every: Duration,
    pause: Duration,
) -> tokio::time::Instant {
    let earliest = (now.into_std() + pause).saturating_duration_since(began);
    let count = earliest.as_micros().div_ceil(every.as_micros());
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    // The timers count in whole milliseconds, upwards, from `BEGAN` give or take half of one.
    let at = began + every * count - Duration::from_micros(500);
    tokio::time::Instant::from_std(at).max(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_beat_wakes_the_runtime_once() {
        const BEATS: u64 = 5;
        let (runtime, began) = timed(Builder::new_current_thread().enable_time()).unwrap();
        runtime.block_on(async {
            let parked = || runtime.metrics().worker_park_count(0);
            let before = parked();
            for _ in 0..BEATS {
                let now = tokio::time::Instant::now();
                let every = Duration::from_millis(64);
                // Further away than a slot, or it is in its own from the beginning.
                let at = next_after(began, now, every, every * 2);
                tokio::time::sleep_until(at).await;
            }
            // Setting a timer wakes it, too.
            assert!(parked() - before <= 2 * BEATS, "{}", parked() - before);
        });
    }

    #[test]
    fn what_recurs_meets() {
        let since = |at: tokio::time::Instant| {
            at.into_std() + Duration::from_micros(500) - *BEGAN.get().unwrap()
        };
        for pause in [100, 500, 1000, 2500, 10_000].map(Duration::from_millis) {
            let before = tokio::time::Instant::now();
            let at = beat(pause);
            let waited = at - before;
            assert!(
                waited + Duration::from_millis(1) >= pause,
                "{pause:?}: {waited:?}"
            );
            assert!(
                waited < pause * 3 / 2 + Duration::from_millis(64),
                "{pause:?}: {waited:?}"
            );
            assert_eq!(since(at).as_millis() % 64, 0, "{pause:?}");
        }
        assert_eq!(since(beat(BEAT * 2)).as_millis() % BEAT.as_millis(), 0);
    }
}
