//! Seeded property tests for the parsers that this project has written itself. Whatever is written is read back, and no input causes a panic.

use howdah_config::{server_files, yaml};
use howdah_core::types::history::{HistoryEntry, parse_history};
use howdah_core::types::{Lsn, Timeline};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;

use crate::files::conninfo::{Conninfo, Upstream};
use crate::files::params::Parameters;
use crate::files::render;

const SEEDS: u64 = 3000;

/// Pieces that mean something to at least one of the formats.
const PIECES: [&str; 48] = [
    " ",
    "\t",
    "\n",
    "\r",
    "'",
    "\"",
    "\\",
    "=",
    ":",
    ": ",
    "#",
    " #",
    ",",
    "-",
    "- ",
    "[",
    "]",
    "{",
    "}",
    "&a",
    "*a",
    "<<",
    "!",
    "|",
    ">",
    "%",
    "@",
    "/",
    "?",
    ".",
    "_",
    "0",
    "1",
    "07",
    "0x",
    "e+",
    "on",
    "null",
    "~",
    "a",
    "n",
    "ä",
    "\u{85}",
    "\u{2028}",
    "\u{feff}",
    "---",
    "postgres://",
    "FFFFFFFFF",
];

/// Runs `check` once for each seed, and names the seed that fails.
fn for_each_seed(check: impl Fn(&mut SmallRng) + std::panic::RefUnwindSafe) {
    for seed in 0..SEEDS {
        let result = std::panic::catch_unwind(|| check(&mut SmallRng::seed_from_u64(seed)));
        assert!(result.is_ok(), "seed {seed}");
    }
}

fn text(rng: &mut SmallRng) -> String {
    (0..rng.random_range(0..8))
        .filter_map(|_| PIECES.choose(rng).copied())
        .collect()
}

/// `valid` with a stretch of it replaced.
fn damaged(rng: &mut SmallRng, valid: &str) -> String {
    let mut chars: Vec<char> = valid.chars().collect();
    let from = rng.random_range(0..=chars.len());
    let to = chars.len().min(from + rng.random_range(0..4));
    chars.splice(from..to, text(rng).chars());
    chars.into_iter().collect()
}

fn value(rng: &mut SmallRng, depth: u32) -> Value {
    let count = rng.random_range(0..4);
    match rng.random_range(0..if depth == 0 { 6 } else { 9 }) {
        0 => Value::Null,
        1 => rng.random::<bool>().into(),
        2 => (rng.random::<i64>() >> rng.random_range(0..64)).into(),
        3 => (rng.random::<f64>() * 10_f64.powi(rng.random_range(-30..30))).into(),
        4 | 5 => text(rng).into(),
        6 => (0..count).map(|_| value(rng, depth - 1)).collect(),
        _ => Value::Object(
            (0..count)
                .map(|_| (text(rng), value(rng, depth - 1)))
                .collect(),
        ),
    }
}

#[test]
fn yaml_values() {
    for_each_seed(|rng| {
        let value = value(rng, 3);
        let written = yaml::emit(&value);
        assert_eq!(yaml::parse(&written), Ok(value), "{written}");
        drop(yaml::parse(&damaged(rng, &written)));
    });
}

#[test]
fn connection_strings() {
    for_each_seed(|rng| {
        let keys = ["host", "user", "password", "application_name"];
        let conninfo = keys
            .iter()
            .fold(Conninfo::default(), |all, key| all.with(key, &text(rng)));
        let written = conninfo.to_string();
        assert_eq!(Conninfo::parse(&written), Ok(conninfo), "{written}");
        drop(Conninfo::parse(&damaged(rng, &written)));
        drop(Upstream::from_url(&damaged(
            rng,
            "postgres://u:p@[::1]:5432,b:1/d%20b?x=y",
        )));
    });
}

#[test]
fn lines_of_postgresql_conf() {
    for_each_seed(|rng| {
        let (mut parameters, value) = (Parameters::new(), text(rng));
        parameters.set("a.name", value.clone());
        let written = render::settings(&parameters);
        let read = server_files::of_text(&written, "f".as_ref(), 0);
        let read: Vec<_> = read
            .iter()
            .map(|it| (it.name.as_str(), &it.value))
            .collect();
        assert_eq!(read, [("a.name", &value)], "{written}");
        drop(server_files::of_text(
            &damaged(rng, &written),
            "f".as_ref(),
            0,
        ));
    });
}

#[test]
fn history_files() {
    for_each_seed(|rng| {
        let entries: Vec<HistoryEntry> = (0..rng.random_range(0..5))
            .map(|_| HistoryEntry {
                timeline: Timeline(rng.random()),
                switch_point: Lsn(rng.random()),
                reason: text(rng).replace('\n', "").trim().to_owned(),
            })
            .collect();
        let line =
            |it: &HistoryEntry| format!("{}\t{}\t{}\n\n", it.timeline, it.switch_point, it.reason);
        let written: String = entries.iter().map(line).collect();
        assert_eq!(parse_history(&written), Ok(entries), "{written}");
        drop(parse_history(&damaged(rng, &written)));
    });
}
