//! Checks for safety violations: lost acknowledged rows, rows that only a standby has, and two nodes that accept writes at the same time.

use std::collections::BTreeMap;
use std::time::Duration;

use howdah_core::types::Moment;

use crate::containers::{self, docker::Container};
use crate::members::Member;
use crate::safety::Rule;
use crate::wait::wait_until;

/// One acknowledged row.
#[derive(Debug, Clone)]
pub struct Ack {
    pub id: u64,
    /// The position of the client's route among those of its recorder.
    pub route: usize,
    /// The server, as that route names it.
    pub node: String,
    pub timeline: u32,
    pub sent: Moment,
    /// The time at which the server had inserted the row but not yet committed it. All containers share one clock.
    pub executed: Moment,
    pub acknowledged: Moment,
}

/// The rows that a server has, as sorted ranges of ids.
#[derive(Debug, Default)]
pub struct Rows(Vec<(u64, u64)>);

impl Rows {
    /// The query that returns a server's ranges.
    pub const QUERY: &'static str = "select min(id) || ' ' || max(id) from \
        (select id, id - row_number() over (order by id) as gap from written) as s group by gap order by min(id)";

    pub fn read(answer: &str) -> Rows {
        let range = |line: &str| {
            let (low, high) = line.split_once(' ')?;
            Some((low.parse().ok()?, high.parse().ok()?))
        };
        Rows(answer.lines().map(|line| range(line).unwrap()).collect())
    }

    pub fn has(&self, id: u64) -> bool {
        let after = self.0.partition_point(|(low, _)| *low <= id);
        after > 0 && self.0[after - 1].1 >= id
    }

    /// The ids that `other` does not have.
    pub fn beyond(&self, other: &Rows) -> Vec<u64> {
        self.0
            .iter()
            .flat_map(|(low, high)| *low..=*high)
            .filter(|id| !other.has(*id))
            .collect()
    }

    /// The lost commits: rows that were acknowledged, and that the server does not have.
    pub fn lost<'a>(&self, acks: impl IntoIterator<Item = &'a Ack>) -> Vec<&'a Ack> {
        acks.into_iter().filter(|ack| !self.has(ack.id)).collect()
    }
}

/// A server with the recorder's table.
pub trait Server {
    /// Returns one line for each row of the result.
    fn select(&self, sql: &str) -> Result<String, String>;

    fn rows(&self) -> Result<Rows, String> {
        self.select(Rows::QUERY).map(|answer| Rows::read(&answer))
    }
}

impl<M: Member> Server for M {
    fn select(&self, sql: &str) -> Result<String, String> {
        self.sql(sql)
    }
}

/// A member in the production mode.
impl Server for Container {
    fn select(&self, sql: &str) -> Result<String, String> {
        containers::production::application::query(self, sql)
    }
}

/// The ids of the commits that this server has lost.
pub fn missing(acks: &[Ack], server: &impl Server) -> Vec<u64> {
    server
        .rows()
        .unwrap()
        .lost(acks)
        .iter()
        .map(|ack| ack.id)
        .collect()
}

#[track_caller]
pub fn assert_kept(acks: &[Ack], server: &impl Server) {
    let lost = missing(acks, server);
    Rule::Kept.check(|| assert!(lost.is_empty(), "acknowledged and lost: {lost:?}"));
}

/// Like `assert_kept`, for a server that may still be starting or replaying.
pub fn await_kept(acks: &[Ack], server: &impl Server) {
    let has_all = || server.rows().is_ok_and(|rows| rows.lost(acks).is_empty());
    Rule::Kept.check(|| {
        wait_until(
            "no row is acknowledged and lost",
            Duration::from_secs(60),
            has_all,
        )
    });
}

/// The period in which one node accepted writes on one timeline.
#[derive(Debug, Clone)]
pub struct WritePeriod {
    pub node: String,
    pub timeline: u32,
    pub first: Moment,
    pub last: Moment,
}

pub fn write_periods<'a>(acks: impl Iterator<Item = &'a Ack>) -> Vec<WritePeriod> {
    let mut found: BTreeMap<(String, u32), WritePeriod> = BTreeMap::new();
    for ack in acks {
        let period = found
            .entry((ack.node.clone(), ack.timeline))
            .or_insert_with(|| WritePeriod {
                node: ack.node.clone(),
                timeline: ack.timeline,
                first: ack.executed,
                last: ack.executed,
            });
        period.first = period.first.min(ack.executed);
        period.last = period.last.max(ack.executed);
    }
    let mut write_periods: Vec<WritePeriod> = found.into_values().collect();
    write_periods.sort_by_key(|period| period.first);
    write_periods
}

/// Finds two overlapping periods of different nodes. At both ends of a period the server inserted a row that was later acknowledged, so an overlap
/// cannot be a measurement error.
pub fn overlap(write_periods: &[WritePeriod]) -> Option<(&WritePeriod, &WritePeriod)> {
    write_periods.iter().enumerate().find_map(|(at, early)| {
        let late = write_periods[at + 1..]
            .iter()
            .find(|late| late.node != early.node && late.first < early.last)?;
        Some((early, late))
    })
}

#[track_caller]
pub fn assert_one_writer(acks: &[Ack]) {
    let periods = write_periods(acks.iter());
    Rule::OneWriter.check(|| {
        assert!(
            overlap(&periods).is_none(),
            "two primaries at once: {periods:?}"
        )
    });
}

/// Like `assert_one_writer`, and the leader does not flap.
#[track_caller]
pub fn assert_one_steady_writer(acks: &[Ack]) {
    assert_one_writer(acks);
    let changes = acks.windows(2).filter(|pair| pair[0].node != pair[1].node);
    let replaced: Vec<&str> = changes.map(|pair| pair[0].node.as_str()).collect();
    assert!(
        replaced.len() <= 6,
        "the writer changed too often: {replaced:?}"
    );
}

/// The longest gap between two acknowledgements.
pub fn longest_gap(acks: &[Ack]) -> Duration {
    let gaps = acks
        .windows(2)
        .map(|pair| pair[1].acknowledged.since(pair[0].acknowledged));
    gaps.max().unwrap_or_default()
}

/// The longest gap between acknowledgements, from the last one before `from` until `to`. `acks` must be sorted by that time.
pub fn outage(acks: &[Ack], from: Moment, to: Moment) -> Duration {
    let begin = acks
        .partition_point(|ack| ack.acknowledged <= from)
        .saturating_sub(1);
    let end = acks.partition_point(|ack| ack.acknowledged <= to);
    let mut moments: Vec<Moment> = acks[begin..end]
        .iter()
        .map(|ack| ack.acknowledged)
        .collect();
    moments.push(to);
    let gaps = moments.windows(2).map(|pair| pair[1].since(pair[0]));
    gaps.max().unwrap_or_else(|| to.since(from))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(id: u64, node: &str, timeline: u32, at: u64) -> Ack {
        let moment = |ms| Moment(Duration::from_millis(ms));
        Ack {
            id,
            route: 0,
            node: node.into(),
            timeline,
            sent: moment(at - 1),
            executed: moment(at),
            acknowledged: moment(at + 1),
        }
    }

    #[test]
    fn a_lost_row_is_found() {
        let acks = [ack(1, "a", 1, 10), ack(2, "a", 1, 20), ack(5, "b", 2, 30)];
        let lost = |answer: &str| -> Vec<u64> {
            let rows = Rows::read(answer);
            rows.lost(&acks).iter().map(|ack| ack.id).collect()
        };
        assert_eq!(lost("1 2\n4 9"), Vec::<u64>::new());
        assert_eq!(lost("1 1\n3 5"), vec![2]);
        assert_eq!(lost(""), vec![1, 2, 5]);
        assert_eq!(
            Rows::read("1 3\n7 7").beyond(&Rows::read("1 2")),
            vec![3, 7]
        );
    }

    #[test]
    fn two_writers_are_found() {
        let judge = |acks: &[Ack]| overlap(&write_periods(acks.iter())).is_some();
        let handed_over = [ack(1, "a", 1, 10), ack(2, "b", 2, 20), ack(3, "a", 3, 30)];
        assert!(!judge(&handed_over), "there and back again");
        let late = [ack(1, "a", 1, 10), ack(2, "b", 2, 20), ack(3, "a", 1, 30)];
        assert!(judge(&late), "the old one took a write after the new one");
        let same = [ack(1, "a", 2, 10), ack(2, "b", 2, 20), ack(3, "a", 2, 21)];
        assert!(judge(&same), "one timeline of two");
    }

    #[test]
    fn the_longest_silence_is_the_outage() {
        let acks = [
            ack(1, "a", 1, 10),
            ack(2, "a", 1, 100),
            ack(3, "b", 2, 700),
            ack(4, "b", 2, 800),
        ];
        let moment = |ms| Moment(Duration::from_millis(ms));
        assert_eq!(outage(&acks, moment(150), moment(900)).as_millis(), 600);
        assert_eq!(
            outage(&acks, moment(150), moment(3000)).as_millis(),
            2199,
            "nobody came back"
        );
    }
}
