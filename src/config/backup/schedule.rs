//! Cron schedules, evaluated in a time zone.

use std::fmt;
use std::str::FromStr;

use chrono::{DateTime, MappedLocalTime, NaiveDate, NaiveDateTime, Offset, TimeZone};
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};

/// A schedule given by the five fields of cron.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule(Cron);

impl Schedule {
    /// The first scheduled time after `at`, in the time zone of `at`.
    #[must_use]
    pub fn next_after<Z: TimeZone>(&self, at: &DateTime<Z>) -> Option<DateTime<Z>> {
        let zone = at.timezone();
        let next = (self.0)
            .find_next_occurrence(&at.with_timezone(&EarliestFirstZone(zone.clone())), false);
        Some(next.ok()?.with_timezone(&zone))
    }
}

/// Wraps a time zone so that an ambiguous local time, when the clocks go back, lists the earlier moment first. chrono's `Local` does not, which makes
/// a search for the next scheduled time skip the earlier moment.
#[derive(Debug, Clone)]
struct EarliestFirstZone<Z>(Z);

impl<Z: TimeZone> TimeZone for EarliestFirstZone<Z> {
    type Offset = Z::Offset;

    fn from_offset(offset: &Z::Offset) -> Self {
        EarliestFirstZone(Z::from_offset(offset))
    }

    fn offset_from_local_date(&self, local: &NaiveDate) -> MappedLocalTime<Z::Offset> {
        in_order(self.0.offset_from_local_date(local))
    }

    fn offset_from_local_datetime(&self, local: &NaiveDateTime) -> MappedLocalTime<Z::Offset> {
        in_order(self.0.offset_from_local_datetime(local))
    }

    fn offset_from_utc_date(&self, utc: &NaiveDate) -> Z::Offset {
        self.0.offset_from_utc_date(utc)
    }

    fn offset_from_utc_datetime(&self, utc: &NaiveDateTime) -> Z::Offset {
        self.0.offset_from_utc_datetime(utc)
    }
}

/// Puts the offset of the earlier moment first, which is the one further ahead of UTC.
fn in_order<O: Offset>(offsets: MappedLocalTime<O>) -> MappedLocalTime<O> {
    match offsets {
        MappedLocalTime::Ambiguous(first, second)
            if first.fix().local_minus_utc() < second.fix().local_minus_utc() =>
        {
            MappedLocalTime::Ambiguous(second, first)
        }
        offsets => offsets,
    }
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .build();
        let wrong = |reason: &dyn fmt::Display| {
            format!(
                "{text:?} is not a cron schedule (minute, hour, day of the month, month, day of the week) such as \"0 1 * * *\": {reason}"
            )
        };
        let schedule = Schedule(parser.parse(text).map_err(|error| wrong(&error))?);
        match schedule.next_after(&DateTime::UNIX_EPOCH) {
            Some(_) => Ok(schedule),
            None => Err(wrong(&"there is no such day")),
        }
    }
}

#[cfg(test)]
mod tests {
    use chrono::FixedOffset;

    use super::*;

    /// A zone whose clocks go back from 3 to 2 on 25 October 2026, 01:00 UTC. It orders ambiguous times as chrono's `Local` does.
    #[derive(Debug, Clone)]
    struct Autumn;

    const BACK: i64 = 1_792_890_000;

    fn ahead(hours: i32) -> FixedOffset {
        FixedOffset::east_opt(hours * 3600).unwrap()
    }

    impl TimeZone for Autumn {
        type Offset = FixedOffset;

        fn from_offset(_: &FixedOffset) -> Self {
            Autumn
        }

        fn offset_from_local_date(&self, local: &NaiveDate) -> MappedLocalTime<FixedOffset> {
            self.offset_from_local_datetime(&local.and_hms_opt(0, 0, 0).unwrap())
        }

        fn offset_from_local_datetime(
            &self,
            local: &NaiveDateTime,
        ) -> MappedLocalTime<FixedOffset> {
            match local.and_utc().timestamp() - BACK {
                ..3600 => MappedLocalTime::Single(ahead(2)),
                3600..7200 => MappedLocalTime::Ambiguous(ahead(1), ahead(2)),
                _ => MappedLocalTime::Single(ahead(1)),
            }
        }

        fn offset_from_utc_date(&self, utc: &NaiveDate) -> FixedOffset {
            self.offset_from_utc_datetime(&utc.and_hms_opt(0, 0, 0).unwrap())
        }

        fn offset_from_utc_datetime(&self, utc: &NaiveDateTime) -> FixedOffset {
            match utc.and_utc().timestamp() < BACK {
                true => ahead(2),
                false => ahead(1),
            }
        }
    }

    /// The next four due times, in hours from the change of the clocks. Each run begins a few seconds after it was due.
    fn hours(schedule: &str) -> Vec<i64> {
        let schedule: Schedule = schedule.parse().unwrap();
        let mut at = Autumn.timestamp_opt(BACK - 2 * 3600 + 5, 0).unwrap();
        let mut due = Vec::new();
        for _ in 1..=4 {
            let next = schedule.next_after(&at).unwrap();
            due.push((next.timestamp() - BACK) / 3600);
            at = next + chrono::Duration::seconds(5);
        }
        due
    }

    #[test]
    fn an_hour_that_comes_twice_has_two_runs_or_one() {
        assert_eq!(hours("0 * * * *"), [-1, 0, 1, 2]);
        assert_eq!(hours("0 2 * * *"), [-1, 24, 48, 72]);
    }
}
