//! The only reader of clocks. Everything else takes the time as an argument.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use howdah_core::types::{Moment, WallTime};
use tokio::runtime::{Builder, Runtime};

/// A clock in place of the system's, so that several members can run on one thread.
pub trait Clock {
    fn now(&self) -> Moment;
    fn wall(&self) -> WallTime;
    /// The instant from which beats are counted.
    fn timer_origin(&self) -> Instant;
}

thread_local! {
    static REPLACEMENT: RefCell<Option<Rc<dyn Clock>>> = const { RefCell::new(None) };
}

/// Runs `work` with `clock` as this thread's clock.
pub fn with<T>(clock: &Rc<dyn Clock>, work: impl FnOnce() -> T) -> T {
    let before = REPLACEMENT.replace(Some(Rc::clone(clock)));
    let result = work();
    REPLACEMENT.set(before);
    result
}

fn replaced<T>(read: impl FnOnce(&(dyn Clock + 'static)) -> T) -> Option<T> {
    REPLACEMENT
        .try_with(|it| it.borrow().as_deref().map(read))
        .ok()?
}

/// Time since boot, suspension included (CLOCK_BOOTTIME): a lease must not survive a sleep that this node did not notice.
#[must_use]
pub fn now() -> Moment {
    if let Some(now) = replaced(Clock::now) {
        return now;
    }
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
    replaced(Clock::wall).unwrap_or_else(|| WallTime(chrono::Utc::now().timestamp_millis()))
}

/// The time between two beats. Periodic timers are aligned to beats, so that they wake the runtime together.
pub const BEAT: Duration = Duration::from_millis(1024);

/// When the runtime's timers began to count.
static TIMER_ORIGIN: OnceLock<Instant> = OnceLock::new();

/// How precisely `TIMER_ORIGIN` must be known. The timers count in whole milliseconds. A beat that is computed one millisecond early falls into the
/// previous slot, and wakes the runtime twice.
const TIMER_PRECISION: Duration = Duration::from_millis(1);

/// Builds the runtime to whose timers the beats are aligned.
///
/// # Errors
/// Fails if the builder fails.
pub fn runtime(builder: &mut Builder) -> io::Result<Runtime> {
    let (runtime, began) = timed(builder)?;
    let _ = TIMER_ORIGIN.set(began);
    Ok(runtime)
}

/// Builds a runtime and measures when its timers began to count, which tokio does not expose. On a cold start the first build is too slow for an
/// exact measurement, so it is repeated.
#[expect(clippy::disallowed_methods, reason = "this is the clock")]
fn timed(builder: &mut Builder) -> io::Result<(Runtime, Instant)> {
    let mut attempts = 1..5;
    loop {
        let before = Instant::now();
        let runtime = builder.build()?;
        let took = before.elapsed();
        if took < TIMER_PRECISION || attempts.next().is_none() {
            return Ok((runtime, before + took / 2));
        }
    }
}

/// Returns the first beat after `pause`. It is later by at most half of the pause, or by 64 ms. Use it for periodic work that needs no exact time.
///
/// An idle node does little but wake up. Timers that wait for a beat wake it together, and only once. tokio keeps timers in slots of 64 ms, 4096
/// ms and so on, and a timer inside a slot also wakes the runtime at the slot's beginning.
#[must_use]
pub fn beat(pause: Duration) -> tokio::time::Instant {
    let mut every = BEAT;
    while every * 2 > pause && every > Duration::from_millis(64) {
        every /= 2;
    }
    next(every, pause)
}

/// Returns an interval that ticks on every beat from the next one on. Missed beats are skipped.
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
    let origin = replaced(Clock::timer_origin);
    let origin = origin.unwrap_or_else(|| *TIMER_ORIGIN.get_or_init(|| now.into_std()));
    next_after(origin, now, every, pause)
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
    // The timers round up to whole milliseconds, counted from `TIMER_ORIGIN` give or take half a millisecond.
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
                // The timer must be more than a slot away, or it would be in its final slot from the start.
                let at = next_after(began, now, every, every * 2);
                tokio::time::sleep_until(at).await;
            }
            // Setting a timer wakes the runtime too.
            assert!(parked() - before <= 2 * BEATS, "{}", parked() - before);
        });
    }

    #[test]
    fn what_recurs_meets() {
        let since = |at: tokio::time::Instant| {
            at.into_std() + Duration::from_micros(500) - *TIMER_ORIGIN.get().unwrap()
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
