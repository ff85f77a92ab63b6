//! How long this node's disk takes, and how patient that makes Raft.
//!
//! A vote counts once it is on disk, and a node that waits for its disk hears nobody. Where a flush takes as long as an election, every
//! vote comes too late: once the leader is gone there is none again for as long as the disk is slow.

use std::collections::VecDeque;
use std::time::Duration;

/// Of so many flushes the one in the middle counts. A single slow one is no slow disk.
const LAST: usize = 5;
/// Whoever asks for a vote waits for two flushes, of which one may have begun before, and half as long again.
const FLUSHES: u32 = 3;
/// There is no point in more patience: the store does not answer within any `retry_timeout` then.
const LONGEST: Duration = Duration::from_secs(10);

/// What the last flushes took.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    last: VecDeque<Duration>,
}

impl Pace {
    /// A flush took that long.
    pub(crate) fn note(&mut self, took: Duration) {
        self.last.truncate(LAST - 1);
        self.last.push_front(took);
    }

    /// The shortest time that an election needs on this disk; none is known before there were some flushes.
    fn needed(&self) -> Duration {
        let mut sorted: Vec<Duration> = self.last.iter().copied().collect();
        sorted.sort_unstable();
        let middle = sorted.get(LAST / 2).copied().unwrap_or_default();
        (middle * FLUSHES).min(LONGEST)
    }
}

/// From when to when, after the last word of a leader or candidate, a node stands for election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ElectionTimeout {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

impl ElectionTimeout {
    /// `usual` as long as the disk allows it.
    pub(crate) fn with(pace: &Pace, usual: ElectionTimeout) -> ElectionTimeout {
        let needed = pace.needed();
        if needed <= usual.min {
            return usual;
        }
        ElectionTimeout {
            min: needed,
            max: usual.max.max(needed * 2),
        }
    }

    /// Whether it no longer suits the disk: votes come too late, or the leader's end is noticed much later than it could be.
    pub(crate) fn is_outdated(self, pace: &Pace, usual: ElectionTimeout) -> bool {
        let now = ElectionTimeout::with(pace, usual).min;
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

    fn after(pace: &mut Pace, flushes: &[u64]) -> ElectionTimeout {
        for flush in flushes {
            pace.note(Duration::from_millis(*flush));
        }
        ElectionTimeout::with(pace, USUAL)
    }

    #[test]
    fn a_slow_disk_is_given_time_and_a_slow_flush_is_not() {
        let mut pace = Pace::default();
        assert_eq!(after(&mut pace, &[]), USUAL);
        assert_eq!(after(&mut pace, &[2, 1300, 5, 900, 3]), USUAL);
        assert!(!USUAL.is_outdated(&pace, USUAL));
        let patience = after(&mut pace, &[800, 1000, 900]);
        assert!(USUAL.is_outdated(&pace, USUAL));
        assert!(patience.min >= Duration::from_millis(2700), "{patience:?}");
        assert!(patience.max >= patience.min * 2, "{patience:?}");
    }

    #[test]
    fn patience_does_not_follow_every_change() {
        let mut pace = Pace::default();
        let patience = after(&mut pace, &[300; 5]);
        for flushes in [[440; 5], [150; 5], [300; 5]] {
            after(&mut pace, &flushes);
            assert!(!patience.is_outdated(&pace, USUAL), "{flushes:?}");
        }
        after(&mut pace, &[600; 5]);
        assert!(patience.is_outdated(&pace, USUAL));
        assert_eq!(after(&mut pace, &[4; 5]), USUAL);
        assert!(patience.is_outdated(&pace, USUAL));
    }
}
