//! Simulates whole clusters: the real decision core runs against a simulated store, network, clock and PostgreSQL.
//!
//! The seed determines the cluster, the faults and every delay. Faults are injected in the first part of a run only. The checks in `invariants` must
//! hold throughout, and at the end every member must follow one leader. `HOWDAH_SIM_SEEDS` sets the number of seeds. `HOWDAH_SIM_SEED` runs one seed
//! and prints its trace.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "tests"
)]

mod availability;
mod catalogue;
mod clock;
mod death;
mod disk;
mod early_end;
mod exhaustive;
mod failsafe;
mod faults;
mod invariants;
mod members_lease;
mod observation;
mod planted;
mod postgres;
mod reads;
mod rng;
mod serving;
mod store;
mod synchronous;
mod takeover;
mod watchdog;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use invariants::Violation;
use world::{Core, SlotFault, World};

/// The number of seeds if `HOWDAH_SIM_SEEDS` is not set. `make test` runs more, in the optimised build.
const SEEDS: u64 = 300;

/// A worker stops after this many failing seeds.
const BROKEN_MAX: usize = 40;

fn run(seed: u64, core: Core, prepare: impl FnOnce(&mut World)) -> World {
    let mut world = World::new(seed, core);
    prepare(&mut world);
    world.run_until(faults::END);
    // Messages and starts are occasionally slow even without a fault. If that has just disturbed the cluster, give it time to recover.
    if world.changed_within(faults::SETTLES) {
        world.run_until(faults::END + faults::SETTLES);
    }
    if world.violation.is_none() {
        invariants::at_the_end(&mut world);
    }
    world
}

/// Runs a seed without recording a trace, and returns its violation, if any.
fn broken(seed: u64, core: Core, prepare: impl FnOnce(&mut World)) -> Option<Violation> {
    let quietly = |world: &mut World| {
        world.no_trace = true;
        prepare(world);
    };
    run(seed, core, quietly).violation
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

fn explain(seed: u64, world: &World) -> String {
    let violation = world
        .violation
        .as_ref()
        .map_or_else(String::new, |v| format!("{}: {}", v.rule, v.detail));
    let tail = world.trace.len().saturating_sub(160);
    format!(
        "seed {seed} broke a rule\n{}\n\n{violation}\nagain: HOWDAH_SIM_SEED={seed} cargo test --package howdah-sim one_seed -- --nocapture",
        world.trace[tail..].join("\n")
    )
}

/// What a worker saw over its seeds.
#[derive(Default)]
struct Seen {
    reasons: BTreeSet<String>,
    broken: BTreeMap<u64, String>,
}

/// Runs the seeds in parallel on all cores.
#[test]
fn all_seeds_keep_the_rules() {
    let seeds = number("HOWDAH_SIM_SEEDS").unwrap_or(SEEDS);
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
                all.reasons.extend(one.reasons);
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
            explain(*seed, &run(*seed, howdah::ha::decide, |_| {})),
            list.len(),
            list.join("\n")
        );
    }
    // A simulator that no longer reaches the interesting branches proves nothing.
    for needed in [
        "RestartingInPlace",
        "AskingNextLeader",
        "HandingOver",
        "Rewinding",
        "Recloning",
        "PeerAhead",
        "LeaseEnds",
        "Comparing",
        "PublishingSync",
        "SettlingSync",
        "TooFewVotes",
        "NotSynchronous",
        "CommitsWait",
        "PromotionPostponed",
        "RequestRefused",
        "BecameStandbyCluster",
        "LeadingStandbyCluster",
        "FailsafeLeading",
        "FailsafeRefused",
        "BoundByFailsafe",
        "StoreRefuses",
        "RenewalRejected",
        "ReleasingPromises",
        "FailsafeTakesKeyBack",
        "FailsafeUncertain",
        "NotInFailsafe",
        "HoldingCommits",
        "ReleasingCommits",
        "CannotServe",
        "SteppingDown",
        "ArmingWatchdog",
        "WatchdogFailed",
        "WatchdogUnusable",
        "(host reset)",
        "DataGone",
        "CopyingSlots",
        "RestartingWithPrimaryLimits",
        "TakingOver",
        "LeaderDied",
        "LastWalArrives",
        "RevokingTenure",
        "Frozen",
        "ReplacedForSilence",
        "AwaitingReadmission",
        "ReadmittingStandbys",
        "CutEnds",
        "LeaderHeard",
        "HearingNobody",
        "AwaitingPreviousLease",
        "KilledForDisk",
        "DiskHangs",
        "UpgradeTakesEffect",
        "AwaitingUpgradedLeader",
        "NotServing",
        "CannotKeepLeading",
        "RestartingToRecover",
        "JobStalled",
        "FetchingWal",
        "StandbyStalls",
    ] {
        assert!(
            seeds < 1000 || seen.reasons.contains(needed),
            "no seed reached {needed}; reached: {:?}",
            seen.reasons
        );
    }
}

fn work(next: &AtomicU64, end: u64) -> Seen {
    let mut seen = Seen::default();
    loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= end || seen.broken.len() >= BROKEN_MAX {
            return seen;
        }
        // No trace is recorded here. The first failing seed is run again with one.
        let world = run(seed, howdah::ha::decide, |world| world.no_trace = true);
        if let Some(violation) = &world.violation {
            let what = format!("{}: {}", violation.rule, violation.detail);
            seen.broken.insert(seed, what.chars().take(220).collect());
        }
        seen.reasons.extend(world.reasons);
    }
}

/// Runs the seed in `HOWDAH_SIM_SEED` and prints its trace, for debugging.
#[test]
fn one_seed() {
    let seed = number("HOWDAH_SIM_SEED").unwrap_or(1);
    let world = run(seed, howdah::ha::decide, |_| {});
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
        let (one, two) = (
            run(seed, howdah::ha::decide, |_| {}),
            run(seed, howdah::ha::decide, |_| {}),
        );
        assert_eq!(one.trace, two.trace, "seed {seed}");
    }
}

/// Asserts that one of the first `within` seeds violates an invariant with `core`, but none with the real core under the same conditions.
fn is_found(name: &str, within: u64, core: Core, prepare: fn(&mut World)) {
    let breaks = |seed, core| broken(seed, core, prepare).is_some();
    let found = (0..within).find(|seed| breaks(*seed, core) && !breaks(*seed, howdah::ha::decide));
    assert!(found.is_some(), "{name}: not found within {within} seeds");
}

#[test]
fn planted_endless_lease_is_found() {
    is_found("endless lease", 300, planted::endless_lease, |world| {
        world.core_alone = true
    });
}

#[test]
fn planted_asks_nobody_is_found() {
    is_found("asks nobody", 500, planted::asks_nobody, |_| {});
}

#[test]
fn planted_compares_nothing_is_found() {
    is_found("compares nothing", 300, planted::compares_nothing, |_| {});
}

#[test]
fn planted_promotion_without_the_key_is_found() {
    is_found(
        "promotes without the key",
        500,
        planted::promotes_without_the_key,
        |world| world.core_alone = true,
    );
}

#[test]
fn planted_old_data_are_found() {
    is_found(
        "leads with old data",
        3000,
        planted::forgets_the_upgrade,
        |_| {},
    );
}

#[test]
fn planted_early_release_is_found() {
    is_found("releases early", 100, planted::releases_early, |_| {});
}

#[test]
fn planted_ignored_leader_is_found() {
    is_found(
        "ignores the other leader",
        300,
        planted::ignores_the_other_leader,
        |_| {},
    );
}

#[test]
fn planted_restart_in_place_is_found() {
    is_found("restarts in place", 300, planted::restarts_in_place, |_| {});
}

#[test]
fn planted_unconditional_writes_are_found() {
    let found = (0..300).find(|seed| {
        let violation = broken(*seed, howdah::ha::decide, |world| {
            world.store.unconditional = true
        });
        violation.is_some_and(|violation| violation.rule == "S5 compare and set")
    });
    assert!(found.is_some(), "not found");
}

/// Like `is_found`, but the name of the violated invariant must start with `rule`.
fn is_found_as(rule: &str, within: u64, core: Core, prepare: fn(&mut World)) {
    let found = (0..within).find(|seed| {
        broken(*seed, core, prepare).is_some_and(|violation| violation.rule.starts_with(rule))
            && broken(*seed, howdah::ha::decide, prepare).is_none()
    });
    assert!(found.is_some(), "{rule}: not found within {within} seeds");
}

#[test]
fn planted_relaxed_names_are_found() {
    is_found_as("S2", 1000, planted::relaxes_without_the_store, |_| {});
}

#[test]
fn planted_timeline_without_reservation_is_found() {
    is_found_as(
        "twin timelines",
        2000,
        planted::reserves_no_timeline,
        |_| {},
    );
}

#[test]
fn planted_election_beside_a_paused_primary_is_found() {
    is_found_as("S1", 1000, planted::forgets_the_paused_primary, |_| {});
}

#[test]
fn planted_leader_without_votes_is_found() {
    is_found_as("S2", 500, planted::leads_without_votes, |_| {});
}

#[test]
fn planted_cancelled_commits_are_found() {
    let found = (0..1000).find(|seed| {
        let violation = broken(*seed, howdah::ha::decide, |world| {
            world.cancels_waiting = true
        });
        violation.is_some_and(|violation| violation.rule.starts_with("S2"))
    });
    assert!(found.is_some(), "not found");
}

#[test]
fn planted_replacement_is_found() {
    is_found_as("S4", 300, planted::replaces_regardless, |_| {});
}

#[test]
fn planted_idleness_is_found() {
    is_found_as("S6", 100, planted::never_races, |_| {});
}

#[test]
fn planted_hand_over_to_anybody_is_found() {
    is_found_as("planned", 1000, planted::hands_over_to_anybody, |_| {});
}

#[test]
fn planted_disregard_of_priorities_is_found() {
    is_found_as("preference", 1000, planted::knows_no_priorities, |_| {});
}

#[test]
fn planted_want_of_room_is_found() {
    is_found_as("S6", 100, planted::makes_no_room, |_| {});
}

#[test]
fn planted_ignorance_of_standby_clusters_is_found() {
    is_found_as("standby", 1000, planted::knows_no_standby_cluster, |_| {});
}

#[test]
fn planted_disregard_of_pause_is_found() {
    is_found_as("pause", 300, planted::ignores_the_pause, |_| {});
}

#[test]
fn planted_majority_in_failsafe_mode_is_found() {
    is_found_as("S1", 100, planted::asks_a_majority, |_| {});
}

#[test]
fn planted_commits_of_an_isolated_leader_are_found() {
    is_found_as("isolation", 300, planted::holds_nothing, |_| {});
}

#[test]
fn planted_release_of_held_commits_is_found() {
    is_found_as("isolation", 300, planted::lets_held_commits_go, |_| {});
}

/// Asserts that the `slots` invariant detects a fault planted in slot maintenance. The core is the real one.
fn is_found_in_slots(slot_fault: SlotFault) {
    let found = (0..300).find(|seed| {
        let violation = broken(*seed, howdah::ha::decide, |world| {
            world.slot_fault = Some(slot_fault)
        });
        violation.is_some_and(|violation| violation.rule == "slots")
    });
    assert!(found.is_some(), "not found");
}

#[test]
fn planted_neglect_of_absent_members_is_found() {
    is_found_in_slots(planted::forgets_the_absent);
}

#[test]
fn planted_slots_that_keep_no_wal_are_found() {
    is_found_in_slots(planted::keeps_no_wal);
}

#[test]
fn planted_standbys_without_logical_slots_are_found() {
    is_found_as("decoding", 300, planted::copies_no_slots, |_| {});
}

#[test]
fn planted_copies_ahead_of_the_consumer_are_found() {
    let found = (0..300).find(|seed| {
        let violation = broken(*seed, howdah::ha::decide, |world| {
            world.copies_run_ahead = true
        });
        violation.is_some_and(|violation| violation.rule == "decoding")
    });
    assert!(found.is_some(), "not found");
}
