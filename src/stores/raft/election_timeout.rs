//! Measures the latency of this node's disk and derives the election timeout from it.
//!
//! A vote counts only once it is on disk, and a node handles no messages while it waits for its disk. If a flush takes as long as the election
//! timeout, every vote comes too late. A lost leader would then not be replaced for as long as the disk is slow.

use std::collections::VecDeque;
use std::time::Duration;

/// The number of recent flushes whose median is used. A single slow flush does not mean a slow disk.
const FLUSH_SAMPLES: usize = 5;
/// The election timeout, in flushes. A candidate waits for two flushes, one of which may have begun earlier, and half as much is added as a margin.
const FLUSHES_PER_ELECTION: u32 = 3;
/// The limit on the time that an election is assumed to need. More is pointless, because the store would not answer within any `retry_timeout`.
const MAX_ELECTION_TIME: Duration = Duration::from_secs(10);

/// The durations of the most recent flushes.
#[derive(Debug, Default)]
pub(crate) struct FlushLatency {
    last: VecDeque<Duration>,
}

impl FlushLatency {
    /// Records the duration of a flush.
    pub(crate) fn note(&mut self, took: Duration) {
        self.last.truncate(FLUSH_SAMPLES - 1);
        self.last.push_front(took);
    }

    /// The shortest time that an election needs on this disk, or zero until a few flushes have been measured.
    fn needed(&self) -> Duration {
        let mut sorted: Vec<Duration> = self.last.iter().copied().collect();
        sorted.sort_unstable();
        let middle = sorted.get(FLUSH_SAMPLES / 2).copied().unwrap_or_default();
        (middle * FLUSHES_PER_ELECTION).min(MAX_ELECTION_TIME)
    }
}

/// How long a node waits after the last message from a leader or candidate before it stands for election, as a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ElectionTimeout {
    pub min: Duration,
    pub max: Duration,
}

impl ElectionTimeout {
    /// Returns `usual`, or a longer timeout if the disk is too slow for it.
    pub(crate) fn with(latency: &FlushLatency, usual: ElectionTimeout) -> ElectionTimeout {
        let needed = latency.needed();
        if needed <= usual.min {
            return usual;
        }
        ElectionTimeout {
            min: needed,
            max: usual.max.max(needed * 2),
        }
    }

    /// Whether this timeout no longer suits the disk: votes come too late, or a lost leader is noticed much later than necessary.
    pub(crate) fn is_outdated(self, latency: &FlushLatency, usual: ElectionTimeout) -> bool {
        let now = ElectionTimeout::with(latency, usual).min;
        now * 2 > self.min * 3 || now * 3 < self.min
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: ElectionTimeout = ElectionTimeout {
        min: Duration::from_millis(200),
        max: Duration::from_millis(700),
    };

    fn after(latency: &mut FlushLatency, flushes: &[u64]) -> ElectionTimeout {
        for flush in flushes {
            latency.note(Duration::from_millis(*flush));
        }
        ElectionTimeout::with(latency, USUAL)
    }

    #[test]
    fn a_slow_disk_is_given_time_and_a_slow_flush_is_not() {
        let mut latency = FlushLatency::default();
        assert_eq!(after(&mut latency, &[]), USUAL);
        assert_eq!(after(&mut latency, &[2, 1300, 5, 900, 3]), USUAL);
        assert!(!USUAL.is_outdated(&latency, USUAL));
        let time_limit = after(&mut latency, &[800, 1000, 900]);
        assert!(USUAL.is_outdated(&latency, USUAL));
        assert!(
            time_limit.min >= Duration::from_millis(2700),
            "{time_limit:?}"
        );
        assert!(time_limit.max >= time_limit.min * 2, "{time_limit:?}");
    }

    #[test]
    fn patience_does_not_follow_every_change() {
        let mut latency = FlushLatency::default();
        let time_limit = after(&mut latency, &[300; 5]);
        for flushes in [[440; 5], [150; 5], [300; 5]] {
            after(&mut latency, &flushes);
            assert!(!time_limit.is_outdated(&latency, USUAL), "{flushes:?}");
        }
        after(&mut latency, &[600; 5]);
        assert!(time_limit.is_outdated(&latency, USUAL));
        assert_eq!(after(&mut latency, &[4; 5]), USUAL);
        assert!(time_limit.is_outdated(&latency, USUAL));
    }
}
