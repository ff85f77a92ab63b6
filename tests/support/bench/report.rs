//! The results, as table rows for docs/figures.md and as a JSON document.

use std::fmt::Write as _;
use std::fs;

use howdah_support::clock;
use serde_json::{Value, json};

use crate::docker::image;
use crate::scene::short_lease;

/// The column next to the median.
#[derive(Clone, Copy, PartialEq)]
enum Column {
    Range,
    Slowest,
    /// The figure of a peer, and the ratio to it.
    Peer,
}

pub(crate) struct Report {
    runs: usize,
    /// The value of `ONLY`: the parts that the user selected.
    only: String,
    column: Option<Column>,
    table: String,
    rows: Vec<Value>,
}

impl Report {
    pub(crate) fn new(runs: usize, only: &str) -> Report {
        let [ttl, loop_wait, retry_timeout] = short_lease();
        println!(
            "image {}, medians of {runs}; short lease: ttl {ttl}, loop_wait {loop_wait}, retry_timeout {retry_timeout}",
            image()
        );
        Report {
            runs,
            only: only.to_owned(),
            column: None,
            table: String::new(),
            rows: Vec::new(),
        }
    }

    /// Adds a row with the median, minimum and maximum.
    pub(crate) fn medians(&mut self, what: &str, unit: &str, values: Vec<f64>) {
        self.add(Column::Range, what, unit, values);
    }

    /// Adds a row with the median and the 99th percentile.
    pub(crate) fn percentiles(&mut self, what: &str, unit: &str, values: Vec<f64>) {
        self.add(Column::Slowest, what, unit, values);
    }

    /// Adds a row with a single value, such as a count.
    pub(crate) fn fact(&mut self, what: &str, fact: &str) {
        let column = self
            .column
            .filter(|it| *it != Column::Peer)
            .unwrap_or(Column::Range);
        self.print(column, &format!("| {what} | {fact} | |"));
        self.rows.push(json!({"row": what, "fact": fact}));
    }

    /// Adds a row with Howdah's median, that of `peer`, and their ratio. Each run has both figures.
    pub(crate) fn ratio(&mut self, what: &str, unit: &str, peer: &str, runs: &[[f64; 2]]) {
        let [ours, theirs] = [0, 1].map(|side| {
            let mut values = Vec::from_iter(runs.iter().map(|it| it[side]));
            values.sort_by(f64::total_cmp);
            percentile(&values, 50)
        });
        let (own, other, ratio) = (figure(ours), figure(theirs), ours / theirs);
        let row = format!("| {what} | {own} {unit} | {peer}: {other} {unit} | {ratio:.2} |");
        self.print(Column::Peer, &row);
        self.rows
            .push(json!({"row": what, "unit": unit, "peer": peer, "ratio": ratio, "values": runs}));
    }

    fn add(&mut self, column: Column, what: &str, unit: &str, mut values: Vec<f64>) {
        values.sort_by(f64::total_cmp);
        let (Some(first), Some(last)) = (values.first(), values.last()) else {
            self.print(
                column,
                &format!("| {what} | not measurable with this image | |"),
            );
            return;
        };
        let beside = match column {
            Column::Slowest => format!(" {} {unit}", figure(percentile(&values, 99))),
            _ if figure(*first) == figure(*last) => String::new(),
            Column::Range | Column::Peer => format!(" {} … {}", figure(*first), figure(*last)),
        };
        let median = percentile(&values, 50);
        self.print(
            column,
            &format!("| {what} | {} {unit} |{beside} |", figure(median)),
        );
        self.rows
            .push(json!({"row": what, "unit": unit, "median": median, "values": values}));
    }

    fn print(&mut self, column: Column, row: &str) {
        if self.column != Some(column) {
            self.column = Some(column);
            self.line(match column {
                Column::Range => "\n| what | median | range |\n| --- | --- | --- |",
                Column::Slowest => "\n| what | median | 99th percentile |\n| --- | --- | --- |",
                Column::Peer => "\n| what | Howdah | beside | ratio |\n| --- | --- | --- | --- |",
            });
        }
        self.line(row);
    }

    fn line(&mut self, line: &str) {
        println!("{line}");
        let _ = writeln!(self.table, "{line}");
    }

    /// Writes the results so far to bench-results/.
    pub(crate) fn save(&self) {
        let slug: String = format!("{} {}", image(), self.only)
            .trim()
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
            .collect();
        fs::create_dir_all("bench-results").unwrap();
        let document = json!({
            "image": image(),
            "runs": self.runs,
            "short_lease": short_lease(),
            "at_ms": clock::wall().0,
            "rows": self.rows
        });
        let file = format!("bench-results/{slug}");
        fs::write(format!("{file}.json"), format!("{document:#}\n")).unwrap();
        fs::write(format!("{file}.md"), &self.table).unwrap();
    }
}

/// The nearest-rank percentile. `sorted` must be in ascending order and not empty.
fn percentile(sorted: &[f64], percent: usize) -> f64 {
    let rank = (sorted.len() * percent).div_ceil(100);
    sorted[rank.max(1) - 1]
}

/// Formats a value with three significant digits.
fn figure(value: f64) -> String {
    if value >= 1000.0 {
        let step = 10_f64.powi(value.log10() as i32 - 2);
        let digits = format!("{:.0}", (value / step).round() * step);
        let (head, tail) = digits.split_at(digits.len() - 3);
        return format!("{head},{tail}");
    }
    let decimals = match value {
        _ if value.fract() == 0.0 || value >= 100.0 => 0,
        _ if value >= 10.0 => 1,
        _ => 2,
    };
    format!("{value:.decimals$}")
}
