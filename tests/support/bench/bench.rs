//! `make bench`: measures times and resource use from outside, on real containers. It prints the rows for docs/figures.md, and saves them
//! with a JSON document in bench-results/.
//!
//! | variable | meaning (default) |
//! | --- | --- |
//! | ONLY | the parts to run, such as `takeover,router` (all) |
//! | RUNS | the number of repetitions (5) |
//! | KILLS | how often each leader fault is repeated in `takeover`, `death` and `silence` (20) |
//! | TIMINGS | the short lease: `ttl`, `loop_wait` and `retry_timeout` in seconds (5,1,2; Patroni accepts no `ttl` below 20) |
//! | SIZES | the dirty buffers and WAL in `loaded`, in multiples of 400 MB (1,4) |
//! | FEATURES | the features that `ratios` measures, such as `backups,import` (all) |
//! | BESIDE | an image whose killed leader `hosts` measures too, in turns with this one |
//! | IMAGE | another image to measure |

#![allow(clippy::unwrap_used, reason = "a failed measurement is a failed run")]
#![allow(clippy::print_stdout, reason = "the table is the output")]
#![allow(
    clippy::print_stderr,
    reason = "how long a part took is not in the table"
)]

mod cache;
mod commits;
mod crowd;
mod distance;
mod failover;
mod hosts;
mod idle;
mod images;
mod lease;
mod loaded;
mod moving;
mod outage;
mod patroni;
mod processes;
mod production;
mod ratios;
mod report;
mod requests;
mod rest;
mod router;
mod scene;
mod startup;
mod takeover;
mod test_cluster;
mod upgrade;

use howdah_support::clock;
use testkit::containers::{client, cluster, docker};

use docker::setting;
use report::Report;

/// The name of a part of the benchmark, and the function that measures its rows. The `usize` is the number of repetitions.
type Part = (&'static str, fn(&mut Report, usize));

const PARTS: [Part; 22] = [
    ("images", images::measure),
    ("startup", startup::measure),
    ("failover", failover::measure),
    ("takeover", takeover::measure),
    ("death", takeover::measure_deaths),
    ("silence", takeover::measure_silence),
    ("commits", commits::measure),
    ("loaded", loaded::measure),
    ("hosts", hosts::measure),
    ("patroni", patroni::measure),
    ("distance", distance::measure),
    ("cache", cache::measure),
    ("lease", lease::measure),
    ("idle", idle::measure),
    ("requests", requests::measure),
    ("rest", rest::measure),
    ("crowd", crowd::measure),
    ("router", router::measure),
    ("cluster", test_cluster::measure),
    ("upgrade", upgrade::measure),
    ("move", moving::measure),
    ("ratios", ratios::measure),
];

fn main() {
    let runs = number("RUNS").unwrap_or(5);
    let only = setting("ONLY").unwrap_or_default();
    let wanted: Vec<&str> = only.split(',').filter(|name| !name.is_empty()).collect();
    let names = PARTS.map(|(name, _)| name);
    if let Some(unknown) = wanted.iter().find(|name| !names.contains(name)) {
        panic!("ONLY={only}: there is no {unknown}; there are {names:?}");
    }
    let mut report = Report::new(runs, &only);
    for (name, measure) in PARTS {
        if wanted.is_empty() || wanted.contains(&name) {
            let begin = clock::now();
            measure(&mut report, runs);
            report.save();
            eprintln!("({name}: {} s)", clock::now().since(begin).as_secs());
        }
    }
}

/// Reads a numeric environment variable.
fn number(name: &str) -> Option<usize> {
    let text = setting(name)?;
    let number = text.parse();
    Some(number.unwrap_or_else(|_| panic!("{name}={text}: a number is wanted")))
}
