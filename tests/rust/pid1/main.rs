//! Tests the real `init::run` with fake agents, both as PID 1 of its own namespace and as a plain subreaper.
//!
//! The first argument selects this binary's role: `init` or `agent`. Otherwise it runs the tests.

#![allow(
    clippy::print_stdout,
    reason = "the fake agents report on standard output"
)]
#![allow(clippy::unwrap_used, reason = "a failed expectation is a failed story")]

mod agent;
mod stage;
mod stories;

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    match args.get(1).map(String::as_str) {
        Some("init") => stage::play_init(&args[2..]),
        Some("agent") => agent::play(&args[2..]),
        _ => libtest_mimic::run(&Arguments::from_args(), trials()).exit_code(),
    }
}

fn trials() -> Vec<Trial> {
    let stages = [
        ("namespace", stage::Kind::Namespace),
        ("subreaper", stage::Kind::Subreaper),
    ];
    let trials = stories::ALL.into_iter().flat_map(|(name, story)| {
        stages.map(|(place, stage)| {
            Trial::test(format!("{place}::{name}"), move || {
                story(stage);
                Ok(())
            })
        })
    });
    trials.collect()
}
