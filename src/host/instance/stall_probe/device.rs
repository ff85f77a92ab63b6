//! Tells from the kernel's counters whether a block device stands still.
//!
//! A limit on the write rate holds each request back until all of it is paid for, and the device sees nothing meanwhile. At 10 MB/s, one WAL segment
//! makes a pause of 1.6 s. So a device whose rate is known to be low gets the time that a large request takes.

use std::fs;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::control_groups;
use rustix::fs::{Dev, major, minor};

/// Twice the largest request that was seen.
const LARGE_REQUEST_BYTES: f64 = 32e6;
/// A pause that ends with this much written shows the device's rate.
const TELLING_BYTES: u64 = 4 << 20;
/// No database works with fewer bytes a second.
const MIN_RATE: f64 = 1e6;
/// How long a rate that a pause has shown is remembered.
const RATE_MEMORY: Duration = Duration::from_secs(60);
const SECTOR_BYTES: u64 = 512;

/// What the kernel has counted for a block device (Linux's Documentation/block/stat.rst).
#[derive(Debug, Clone, Copy)]
struct Counters {
    reads: u64,
    /// Completed writes, discards and flushes.
    writes: u64,
    written_bytes: u64,
    in_flight: u64,
}

impl Counters {
    fn parse(text: &str) -> Option<Counters> {
        let fields: Vec<u64> = text
            .split_whitespace()
            .map_while(|it| it.parse().ok())
            .collect();
        let writes = [4, 11, 15].iter().filter_map(|at| fields.get(*at)).sum();
        // A device whose statistics are turned off shows only zeros.
        (writes > 0).then_some(Counters {
            reads: *fields.first()?,
            writes,
            written_bytes: fields.get(6)?.saturating_mul(SECTOR_BYTES),
            in_flight: *fields.get(8)?,
        })
    }

    /// Reads count only while requests queue behind them, because a frozen file system is still read.
    fn is_still_since(self, before: Counters) -> bool {
        self.writes == before.writes && (self.reads == before.reads || self.in_flight == 0)
    }
}

#[derive(Default)]
pub(super) struct Device {
    counters: Option<Counters>,
    /// The device has completed nothing between the last two looks.
    pub(super) is_still: bool,
    /// When it was last seen to have completed a write.
    pub(super) wrote_at: Option<Moment>,
    /// Since when a write is known to have waited for the still device.
    awaited_since: Option<Moment>,
    /// The bytes a second that the last pause has shown, and when.
    seen_rate: Option<(f64, Moment)>,
}

impl Device {
    /// A file system without a device of its own, such as NFS, ZFS or Btrfs, has no counters and never counts as still.
    pub(super) fn read(&mut self, id: Dev, now: Moment) {
        let text = fs::read_to_string(format!("/sys/dev/block/{}/stat", name(id)));
        self.note(&text.unwrap_or_default(), now);
    }

    fn note(&mut self, text: &str, now: Moment) {
        let counters = Counters::parse(text);
        let both = counters.zip(std::mem::replace(&mut self.counters, counters));
        self.is_still = both.is_some_and(|(after, before)| after.is_still_since(before));
        let bytes = both.map_or(0, |(after, before)| {
            after.written_bytes.saturating_sub(before.written_bytes)
        });
        self.wrote_at = (bytes > 0).then_some(now).or(self.wrote_at);
        if let Some(since) = self.awaited_since.take_if(|_| !self.is_still)
            && bytes >= TELLING_BYTES
        {
            self.seen_rate = Some((bytes as f64 / now.since(since).as_secs_f64(), now));
        }
    }

    /// Whether the device had no request in flight at the last look.
    pub(super) fn is_idle(&self) -> bool {
        self.counters.is_some_and(|it| it.in_flight == 0)
    }

    /// Notes that the write has not waited for this device, so the pause says nothing about its rate.
    pub(super) fn forget_wait(&mut self) {
        self.awaited_since = None;
    }

    /// Whether a write that waits for this still device has waited longer than its rate explains. `limit` is the configured rate.
    pub(super) fn is_overdue(&mut self, limit: Option<f64>, now: Moment) -> bool {
        let waited = now
            .since(*self.awaited_since.get_or_insert(now))
            .as_secs_f64();
        let seen = self
            .seen_rate
            .filter(|(_, at)| now.since(*at) < RATE_MEMORY)
            .map(|(rate, _)| rate);
        limit
            .into_iter()
            .chain(seen)
            .all(|rate| rate < MIN_RATE || waited >= LARGE_REQUEST_BYTES / rate)
    }
}

fn name(id: Dev) -> String {
    format!("{}:{}", major(id), minor(id))
}

/// The bytes a second to which the control groups that this process can see limit its writes to the device.
pub(super) fn write_limit(id: Dev) -> Option<f64> {
    // The limit of a partition is set on its disk.
    let disk = fs::read_to_string(format!("/sys/dev/block/{}/../dev", name(id)))
        .unwrap_or_else(|_| name(id));
    let groups = control_groups::directories("blkio");
    let files = groups.iter().flat_map(|it| {
        [
            it.join("io.max"),
            it.join("blkio.throttle.write_bps_device"),
        ]
    });
    files
        .filter_map(|it| limit_in(&fs::read_to_string(it).ok()?, disk.trim()))
        .reduce(f64::min)
}

/// Reads `7:0 1048576` of version 1 of the control groups, and `7:0 rbps=max wbps=1048576 …` of version 2.
fn limit_in(text: &str, disk: &str) -> Option<f64> {
    let words = text
        .lines()
        .find_map(|it| it.strip_prefix(disk)?.strip_prefix(' '))?;
    words
        .split(' ')
        .find_map(|it| it.trim_start_matches("wbps=").parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(reads: u64, writes: u64, in_flight: u64, flushes: u64) -> String {
        format!(
            "{reads} 0 0 0 {writes} 0 {} 0 {in_flight} 0 0 0 0 0 0 {flushes} 0",
            writes * 2048
        )
    }

    #[test]
    fn a_device_that_does_any_work_for_its_queue_is_not_still() {
        let is_still = |now: String| {
            Counters::parse(&now)
                .unwrap()
                .is_still_since(Counters::parse(&stat(5, 5, 0, 5)).unwrap())
        };
        assert!(is_still(stat(5, 5, 9, 5)) && is_still(stat(6, 5, 0, 5)));
        assert!(
            !is_still(stat(5, 6, 9, 5))
                && !is_still(stat(5, 5, 9, 6))
                && !is_still(stat(6, 5, 9, 5))
        );
        assert!(Counters::parse(&stat(0, 0, 0, 0)).is_none());
    }

    #[test]
    fn only_a_slow_device_gets_time_for_a_large_request() {
        let at = |seconds| Moment(Duration::from_secs(seconds));
        let mut device = Device::default();
        device.note(&stat(0, 1, 0, 0), at(0));
        assert!(device.is_overdue(None, at(0)) && device.is_overdue(Some(1.0), at(0)));
        assert!(!device.is_overdue(Some(10e6), at(3)) && device.is_overdue(Some(10e6), at(4)));
        device.note(&stat(0, 2, 0, 0), at(4));
        assert!(device.is_overdue(None, at(5)), "a freeze shows no rate");
        device.note(&stat(0, 12, 0, 0), at(6));
        assert!(!device.is_overdue(None, at(7)) && device.is_overdue(None, at(11)));
    }

    #[test]
    fn both_forms_of_a_limit_are_read() {
        assert_eq!(limit_in("7:10 5\n7:1 9\n", "7:1"), Some(9.0));
        assert_eq!(
            limit_in("7:1 rbps=3 wbps=9 riops=max wiops=4\n", "7:1"),
            Some(9.0)
        );
        assert_eq!(
            limit_in("7:1 rbps=3 wbps=max riops=max wiops=4\n", "7:1"),
            None
        );
    }
}
