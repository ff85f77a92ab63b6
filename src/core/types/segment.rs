//! The name of a WAL segment.

use std::fmt;
use std::str::FromStr;

use super::{Lsn, Malformed, Timeline};

/// The three parts of a segment's name. Segments sort by position first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    /// The upper half of its position.
    high: u32,
    /// How many segments with the same upper half precede it.
    low: u32,
    pub timeline: Timeline,
}

impl Segment {
    /// The segment of `timeline` that holds the position.
    #[must_use]
    pub fn at(timeline: Timeline, at: Lsn, segment_bytes: u64) -> Segment {
        Segment {
            high: (at.0 >> 32) as u32,
            low: (u64::from(at.0 as u32) / segment_bytes.max(1)) as u32,
            timeline,
        }
    }

    /// The lowest name of a timeline.
    #[must_use]
    pub(crate) fn first_of(timeline: Timeline) -> Segment {
        Segment {
            high: 0,
            low: 0,
            timeline,
        }
    }

    /// The highest name of a timeline.
    #[must_use]
    pub fn last_of(timeline: Timeline) -> Segment {
        Segment {
            high: u32::MAX,
            low: u32::MAX,
            timeline,
        }
    }

    /// Its first position, or `None` if segments of this size have no such name.
    #[must_use]
    pub fn start(self, segment_bytes: u64) -> Option<Lsn> {
        let low = u32::try_from(u64::from(self.low).checked_mul(segment_bytes)?).ok()?;
        Some(Lsn(u64::from(self.high) << 32 | u64::from(low)))
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:08X}{:08X}{:08X}",
            self.timeline.0, self.high, self.low
        )
    }
}

impl FromStr for Segment {
    type Err = Malformed;

    fn from_str(name: &str) -> Result<Segment, Malformed> {
        let is_name = name.len() == 24 && name.bytes().all(|it| it.is_ascii_hexdigit());
        let number = u128::from_str_radix(name, 16).ok().filter(|_| is_name);
        let number = number.ok_or_else(|| Malformed {
            kind: "name of a WAL segment",
            text: name.to_owned(),
        })?;
        Ok(Segment {
            high: (number >> 32) as u32,
            low: number as u32,
            timeline: Timeline((number >> 64) as u32),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stands_for_a_position() {
        let (name, start) = ("0000000300000002000000FF", Lsn(0x2_FF00_0000));
        let segment: Segment = name.parse().unwrap();
        assert_eq!(
            segment,
            Segment::at(Timeline(3), Lsn(start.0 + 40), 16 << 20)
        );
        assert_eq!(segment.to_string(), name);
        assert_eq!(segment.start(16 << 20), Some(start));
        assert_eq!(segment.start(1 << 30), None);
        for other in ["00000002.history", "+00000010000000000000002", ""] {
            assert!(other.parse::<Segment>().is_err(), "{other}");
        }
    }
}
