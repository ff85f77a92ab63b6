//! Injects random faults into real containers while a client records its writes. Run it with `make chaos MINUTES=…`; `make test ALL=1` includes a
//! short run.
//!
//! [`production`] tests the production mode. The other cluster has three members and three etcd servers. Each round injects one or two faults, repairs them, and waits until the cluster is healthy.
//! Then it checks that:
//!
//! - every member has every row that was acknowledged in a synchronous mode,
//! - no member has a row that the primary lacks, and
//! - no two nodes accepted writes at the same time.
//!
//! `HOWDAH_CHAOS_MINUTES` sets the duration. `HOWDAH_CHAOS_SEED` repeats the faults of an earlier run, though never with exactly the same timing.
//! `HOWDAH_CHAOS_ONLY=disk` selects the faults with that word in their name. A failed run saves the logs of all containers in a temporary directory
//! and prints its path.

#![allow(clippy::unwrap_used, reason = "a failed expectation is a failed run")]
#![allow(
    clippy::print_stdout,
    reason = "the rounds and the table are the output"
)]

#[allow(dead_code, reason = "the simulator uses the rest")]
#[path = "../../rust/sim/rng.rs"]
mod rng;

mod field;
mod harm;
mod overload;
mod plan;
mod production;
mod rounds;
mod summary;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use howdah_support::clock;
use testkit::containers::{client, cluster, docker};

use field::Field;
use rounds::Run;

/// The minutes and the seed of a run.
fn announce(cluster: &str) -> (f64, u64) {
    let minutes: f64 = setting("HOWDAH_CHAOS_MINUTES", 0.5);
    let seed: u64 = setting(
        "HOWDAH_CHAOS_SEED",
        clock::wall().0.unsigned_abs() % 1_000_000,
    );
    println!(
        "chaos: {minutes} minutes of {} {cluster}, HOWDAH_CHAOS_SEED={seed}",
        docker::image()
    );
    (minutes, seed)
}

#[test]
fn production_survives_faults_of_whole_hosts() {
    let (minutes, seed) = announce("in the production mode");
    production::run(minutes, seed);
}

#[test]
fn overload_replaces_no_leader_and_drops_no_standby() {
    overload::run(announce("under overload").0);
}

#[test]
fn a_cluster_over_etcd_survives_random_faults() {
    let (minutes, seed) = announce("over etcd");
    let field = Field::start(minutes);
    let mut run = Run::new(&field, seed);
    let end = clock::now() + Duration::from_secs_f64(minutes * 60.0);
    let result = catch_unwind(AssertUnwindSafe(|| run.until(end)));
    let verdict = match &result {
        Ok(verdict) => verdict.clone(),
        Err(_) => Err("the run itself broke off".to_owned()),
    };
    println!("\n{}", run.summary());
    if let Err(fault) = &verdict {
        let kept = run.keep(fault);
        println!(
            "chaos: FAILED with HOWDAH_CHAOS_SEED={seed}: {fault}\nchaos: logs are in {}",
            kept.display()
        );
    }
    if let Err(panic) = result {
        resume_unwind(panic);
    }
    assert!(verdict.is_ok(), "seed {seed}: {}", verdict.unwrap_err());
}

/// Reads a numeric environment variable. An invalid value panics instead of falling back to the default.
fn setting<T: std::str::FromStr>(name: &str, default: T) -> T {
    let Some(text) = docker::setting(name) else {
        return default;
    };
    text.parse()
        .unwrap_or_else(|_| panic!("{name}={text} is not a number"))
}
