//! Simulates whole clusters: the real agent and init's real decisions run against a simulated store, network, clock and PostgreSQL.
//!
//! The seed determines the cluster, the faults and every delay. Faults are injected in the first part of a run only. The checks in `invariants` must
//! hold throughout, and at the end every member must follow one leader. Every other seed is a history of the production mode instead, in which some
//! faults never heal (`invariants::outage`). `HOWDAH_SIM_SEEDS` sets the number of seeds, and `HOWDAH_SIM_FIRST` the first
//! one. `HOWDAH_SIM_SEED` runs one seed and prints its trace.

#![cfg(test)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "tests"
)]

/// Restricts the search for a planted bug to the random histories that have all of these faults.
macro_rules! among {
    ($($fault:pat),+) => {
        |world: &mut $crate::world::World| {
            use $crate::faults::Fault::*;
            $(world.is_skipped |= !world.faults.iter().any(|it| matches!(it, $fault));)+
        }
    };
}

mod availability;
mod best_copy;
mod catalogue;
mod clock;
mod coverage;
mod custody;
mod death;
mod disk;
mod early_end;
mod exhaustive;
mod failsafe;
mod faults;
mod forks;
mod invariants;
mod members_lease;
mod observation;
mod other_store;
mod planted;
mod postgres;
mod production;
mod reads;
mod rng;
mod serving;
mod store;
mod synchronous;
mod takeover;
mod wal;
mod watchdog;
mod world;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use coverage::Coverage;

use world::{Core, Planted, World};

/// The number of seeds if `HOWDAH_SIM_SEEDS` is not set. So many reach every step and every job.
const SEEDS: u64 = 500;
/// From this number of seeds on, a run must also reach the rare decisions, and the other searches go further.
const MANY_SEEDS: u64 = 2000;
/// How many seeds are searched for a planted bug.
const SEARCHED: u64 = 200_000;
/// The start of every invariant's name.
const ANY_RULE: &str = "";
/// The invariants for which a search must run each history to its end.
const CHECKED_AT_THE_END: [&str; 4] = [ANY_RULE, "S6", "decoding", "outage"];
/// The milliseconds in which a cluster in the production mode is whole again once its hosts are repaired.
const REPAIRED_WITHIN: u64 = 90_000;
/// A worker stops after this many failing seeds.
const BROKEN_MAX: usize = 40;

/// Runs the history that `make sim` has for this seed.
fn history(seed: u64, no_trace: bool) -> World {
    let mut world = match seed % 2 {
        0 => World::new(seed / 2),
        _ => World::in_production(seed / 2),
    };
    world.no_trace = no_trace;
    world.list_members_by_chance(seed / 2);
    finish(&mut world);
    world
}

fn finish_in_production(world: &mut World) {
    let millis = invariants::run_until_served(world);
    if world.violation.is_some() || !world.production.as_ref().is_some_and(|it| it.is_repaired) {
        return;
    }
    world.later(0, faults::Fault::Heal);
    world.run_until(millis + REPAIRED_WITHIN);
    if world.changed_within(faults::SETTLES) {
        world.run_until(millis + 2 * REPAIRED_WITHIN);
    }
    if world.violation.is_none() {
        invariants::at_the_end(world);
    }
}

fn finish(world: &mut World) {
    if world.production.is_some() {
        return finish_in_production(world);
    }
    if let Some(end) = world.ends_early {
        return world.run_until(end);
    }
    world.run_until(faults::END);
    // Messages and starts are occasionally slow even without a fault. If that has just disturbed the cluster, give it time to recover.
    if world.changed_within(faults::SETTLES) {
        world.run_until(faults::END + faults::SETTLES);
    }
    if world.violation.is_none() {
        invariants::at_the_end(world);
    }
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

fn seeds() -> u64 {
    number("HOWDAH_SIM_SEEDS").unwrap_or(SEEDS)
}

fn explain(seed: u64, world: &World) -> String {
    let violation = world
        .violation
        .as_ref()
        .map_or_else(String::new, |v| format!("{}: {}", v.rule, v.detail));
    let tail = world.trace.len().saturating_sub(160);
    format!(
        "seed {seed} broke a rule\n{}\n\n{violation}\nagain: HOWDAH_SIM_SEED={seed} cargo test -p howdah-sim one_seed -- --nocapture",
        world.trace[tail..].join("\n")
    )
}

/// What a worker saw over its seeds.
#[derive(Default)]
struct Seen {
    coverage: Coverage,
    broken: BTreeMap<u64, String>,
}

/// Runs the seeds in parallel on all cores.
#[test]
fn all_seeds_keep_the_rules() {
    let seeds = seeds();
    let first = number("HOWDAH_SIM_FIRST").unwrap_or(0);
    let next = AtomicU64::new(first);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let seen = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|_| scope.spawn(|| work(&next, first + seeds)))
            .collect();
        workers
            .into_iter()
            .fold(Seen::default(), |mut all, worker| {
                let one = worker.join().expect("no panic");
                all.coverage.add(one.coverage);
                all.broken.extend(one.broken);
                all
            })
    });
    if let Some(seed) = seen.broken.keys().next() {
        let list: Vec<String> = seen
            .broken
            .iter()
            .map(|(seed, what)| format!("{seed}: {what}"))
            .collect();
        panic!(
            "{}\n\n{} of {seeds} seeds broke a rule:\n{}",
            explain(*seed, &history(*seed, false)),
            list.len(),
            list.join("\n")
        );
    }
    println!(
        "{} of {seeds} histories ended in an exception to the rule about outages",
        seen.coverage.exceptions
    );
    assert!(
        seen.coverage.exceptions * 8 <= seeds.max(SEEDS),
        "too many outages are excused"
    );
    let (cases, reasons) = (
        seen.coverage.missing_cases(),
        seen.coverage.missing_reasons(),
    );
    assert!(
        seeds < if first == 0 { SEEDS } else { MANY_SEEDS } || cases.is_empty(),
        "no seed reached {cases:?}"
    );
    assert!(
        seeds < MANY_SEEDS || reasons.is_empty(),
        "no seed reached {reasons:?}"
    );
}

fn work(next: &AtomicU64, end: u64) -> Seen {
    let mut seen = Seen::default();
    loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= end || seen.broken.len() >= BROKEN_MAX {
            return seen;
        }
        // No trace is recorded here. The first failing seed is run again with one.
        let world = history(seed, true);
        if let Some(violation) = &world.violation {
            let what = format!("{}: {}", violation.rule, violation.detail);
            println!("{seed}: {what}");
            seen.broken.insert(seed, what.chars().take(220).collect());
        }
        seen.coverage.add(world.coverage);
    }
}

/// Runs the seed in `HOWDAH_SIM_SEED` and prints its trace, for debugging.
#[test]
fn one_seed() {
    let seed = number("HOWDAH_SIM_SEED").unwrap_or(1);
    let world = history(seed, false);
    if number("HOWDAH_SIM_SEED").is_some() {
        for line in &world.trace {
            println!("{line}");
        }
    }
    assert!(world.violation.is_none(), "{}", explain(seed, &world));
}

/// Two runs of one seed give identical traces.
#[test]
fn a_seed_is_reproducible() {
    for seed in 0..5 {
        let (one, two) = (history(seed, false), history(seed, false));
        assert_eq!(one.trace, two.trace, "seed {seed}");
    }
}

/// Asserts that a random history violates an invariant whose name starts with `rule` after `plant`, and none without it.
///
/// The `known` seed is tried first. A change to the agent can change every history, so the search then goes on, and prints the seed to note.
fn search(rule: &str, known: u64, prepare: fn(&mut World), plant: impl Fn(&mut World)) {
    search_among(World::new, rule, known, prepare, plant);
}

/// Like [`search`], among the histories that `new` makes.
fn search_among(
    new: fn(u64) -> World,
    rule: &str,
    known: u64,
    prepare: fn(&mut World),
    plant: impl Fn(&mut World),
) {
    let is_sound = |seed: u64| {
        let mut world = new(seed);
        world.no_trace = true;
        prepare(&mut world);
        finish(&mut world);
        world.violation.is_none()
    };
    let finds = |seed: &u64| {
        let mut world = new(*seed);
        world.no_trace = true;
        prepare(&mut world);
        plant(&mut world);
        if world.is_skipped || (rule == "S2" && !world.is_synchronous()) {
            return false;
        }
        if CHECKED_AT_THE_END.contains(&rule) {
            finish(&mut world);
        } else {
            world.run_until(world.ends_early.unwrap_or(faults::HEAL + 2000));
        }
        world.violation.is_some_and(|it| it.rule.starts_with(rule)) && is_sound(*seed)
    };
    let found = std::iter::once(known)
        .chain(0..SEARCHED)
        .find(finds)
        .expect("no history finds the bug");
    if found != known {
        println!(
            "{} is found by seed {found}",
            std::thread::current().name().unwrap_or(rule)
        );
    }
}

/// Searches for a bug in the core.
fn is_found_as(rule: &str, known: u64, core: Core, prepare: fn(&mut World)) {
    search(rule, known, prepare, |world| world.core = core);
}

/// Searches for a bug at one of the agent's interfaces.
fn is_found_outside(rule: &str, known: u64, bug: Planted, prepare: fn(&mut World)) {
    search(rule, known, prepare, |world| world.planted = Some(bug));
}

#[test]
fn planted_endless_lease_is_found() {
    is_found_as("S1", 13, planted::endless_lease, |world| {
        world.core_alone = true
    });
}

#[test]
fn planted_asks_nobody_is_found() {
    is_found_as("election", 170, planted::asks_nobody, |world| {
        world.is_skipped = world.is_synchronous()
    });
}

#[test]
fn planted_compares_nothing_is_found() {
    is_found_as("S3", 0, planted::compares_nothing, |_| {});
}

#[test]
fn planted_promotion_without_the_key_is_found() {
    is_found_as("S1", 8, planted::promotes_without_the_key, |world| {
        world.core_alone = true
    });
}

#[test]
fn planted_old_data_are_found() {
    is_found_as(ANY_RULE, 161, planted::forgets_the_upgrade, among!(Upgrade));
}

#[test]
fn planted_early_release_is_found() {
    is_found_as("S1", 1, planted::releases_early, |_| {});
}

#[test]
fn planted_ignored_leader_is_found() {
    is_found_as(ANY_RULE, 0, planted::ignores_the_other_leader, |world| {
        world.core_alone = true
    });
}

#[test]
fn planted_restart_in_place_is_found() {
    is_found_as(ANY_RULE, 0, planted::restarts_in_place, |_| {});
}

#[test]
fn planted_unconditional_writes_are_found() {
    search("S5", 1, |_| {}, |world| world.store.unconditional = true);
}

#[test]
fn planted_relaxed_names_are_found() {
    is_found_as(
        "S2",
        131,
        planted::relaxes_without_the_store,
        among!(CutStore { .. }, Isolate { .. }),
    );
}

#[test]
fn planted_timeline_without_reservation_is_found() {
    is_found_as(
        "twin timelines",
        1398,
        planted::reserves_no_timeline,
        |world| world.is_skipped = !world.interrupts_jobs || world.allows_twins,
    );
}

#[test]
fn planted_election_beside_a_paused_primary_is_found() {
    is_found_as(
        "S1",
        101,
        planted::forgets_the_paused_primary,
        among!(Pause(false), CutStore { .. }),
    );
}

#[test]
fn planted_leader_without_votes_is_found() {
    is_found_as("S2", 21, planted::leads_without_votes, |_| {});
}

#[test]
fn planted_cancelled_commits_are_found() {
    is_found_outside("S2", 149, Planted::CancelsWaitingCommits, |_| {});
}

#[test]
fn planted_replacement_is_found() {
    is_found_as("S4", 97, planted::replaces_regardless, |world| {
        world.is_skipped = world.allowed.replace || world.allowed.rewind
    });
}

#[test]
fn planted_idleness_is_found() {
    is_found_as("S6", 100, planted::never_races, |_| {});
}

#[test]
fn planted_hand_over_to_anybody_is_found() {
    is_found_as(
        "planned",
        10,
        planted::hands_over_to_anybody,
        among!(Switchover { .. }),
    );
}

#[test]
fn planted_disregard_of_priorities_is_found() {
    is_found_as("preference", 161, planted::knows_no_priorities, |world| {
        world.is_skipped = world.is_synchronous()
            || world
                .nodes
                .iter()
                .all(|it| it.tags.failover_priority.is_none());
        among!(Switchover {
            candidate: None,
            ..
        })(world);
    });
}

#[test]
fn planted_want_of_room_is_found() {
    is_found_as("S6", 52, planted::makes_no_room, among!(Room { .. }));
}

#[test]
fn planted_ignorance_of_standby_clusters_is_found() {
    is_found_as("standby", 18, planted::knows_no_standby_cluster, |world| {
        world.is_skipped = !world.store.dynamic.standby_cluster
    });
}

#[test]
fn planted_disregard_of_pause_is_found() {
    is_found_as("pause", 64, planted::ignores_the_pause, among!(Pause(true)));
}

#[test]
fn planted_majority_in_failsafe_mode_is_found() {
    is_found_as("S1", 100, planted::asks_a_majority, |world| {
        world.is_skipped = !world.store.dynamic.failsafe
    });
}

#[test]
fn planted_commits_of_an_isolated_leader_are_found() {
    is_found_as("isolation", 4, planted::holds_nothing, |world| {
        world.is_skipped = world.is_synchronous();
        among!(CutStore { .. }, Isolate { .. })(world);
    });
}

#[test]
fn planted_release_of_held_commits_is_found() {
    is_found_as("isolation", 804, planted::lets_held_commits_go, |world| {
        world.is_skipped = world.is_synchronous();
        among!(CutStore { .. }, Isolate { .. })(world);
    });
}

#[test]
fn planted_neglect_of_absent_members_is_found() {
    search(
        "slots",
        0,
        |_| {},
        |world| world.slot_fault = Some(planted::forgets_the_absent),
    );
}

#[test]
fn planted_slots_that_keep_no_wal_are_found() {
    search(
        "slots",
        0,
        |_| {},
        |world| world.slot_fault = Some(planted::keeps_no_wal),
    );
}

#[test]
fn planted_standbys_without_logical_slots_are_found() {
    is_found_as("decoding", 300, planted::copies_no_slots, |world| {
        world.is_skipped = !world.decodes
    });
}

#[test]
fn planted_copies_ahead_of_the_consumer_are_found() {
    is_found_outside("decoding", 22, Planted::CopiesRunAhead, |world| {
        world.is_skipped = !world.decodes
    });
}

#[test]
fn planted_trust_in_a_new_init_is_found() {
    is_found_outside("S1", 552, Planted::TrustsANewInit, |world| {
        world.is_skipped = !world.on_hosts;
        among!(KillInit { .. }, CutStore { .. })(world);
    });
}

#[test]
fn planted_promise_for_the_wrong_ttl_is_found() {
    is_found_outside("S1", 3126, Planted::PromisesForItsOwnTtl, |world| {
        world.is_skipped = !world.store.dynamic.failsafe || world.nodes.len() > 2;
        among!(Ttl(_), CutStore { .. }, Freeze { .. })(world);
    });
}

#[test]
fn planted_comparison_by_numbers_is_found() {
    is_found_outside("S3", 87, Planted::ComparesNumbers, among!(Snapshot { .. }));
}

#[test]
fn planted_leader_from_a_snapshot_is_found() {
    is_found_as(
        "rows",
        87,
        planted::trusts_its_disk,
        among!(Snapshot { .. }),
    );
}

#[test]
fn planted_use_of_damaged_data_is_found() {
    is_found_as("rows", 2062, planted::overlooks_damage, |world| {
        world.is_skipped = !world.allowed.rewind || world.nodes.len() > 3
    });
}

#[test]
fn planted_exit_of_init_under_a_deadline_is_found() {
    is_found_outside("S1", 1497, Planted::ExitsUnderADeadline, |world| {
        world.is_skipped = !world.on_hosts;
        among!(KillAgent { .. }, Stop { .. })(world);
    });
}
