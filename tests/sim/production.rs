//! The production mode: its settings, what distance costs it, and the planted bugs whose outages and needless failovers its random histories must find.

use howdah::ha::{Decision, Memory, Observation, decide};

use crate::faults::Fault;
use crate::faults::production::Lasting;
use crate::world::{Planted, Port, World};

fn search(rule: &str, known: u64, prepare: fn(&mut World), plant: fn(&mut World)) {
    crate::search_among(World::in_production, rule, known, prepare, plant);
}

fn among_lasting(world: &mut World, fault: Lasting) {
    world.is_skipped |= !world
        .faults
        .iter()
        .any(|it| matches!(it, Fault::Lasting { what, .. } if *what == fault));
}

/// `src/host/settings.rs` compares the same file with what the production mode really sets.
#[test]
fn the_settings_are_those_of_the_production_mode() {
    let settings = crate::observation::settings(
        crate::world::production::DYNAMIC,
        crate::world::production::ALLOWED,
    );
    let (all, defaults) = (
        format!("{settings:#?}"),
        format!("{:#?}", howdah::ha::observation::Settings::default()),
    );
    let changed = all
        .split_inclusive('\n')
        .filter(|it| !defaults.contains(it));
    assert_eq!(
        changed.collect::<String>(),
        include_str!("production/settings.txt")
    );
}

/// The median time in milliseconds from the death of a leader until another member is the primary.
fn failover_time(round_trip: u64) -> u64 {
    let time = |seed| {
        let mut world = World::apart(seed, round_trip);
        world.after(60_000);
        let (leader, died) = (world.writer().expect("a leader"), world.now);
        world.break_host(leader, Lasting::Killed);
        world.next_writer(leader, 10_000);
        u64::try_from(world.now.since(died).as_millis()).unwrap()
    };
    let mut times: Vec<u64> = (0..15).map(time).collect();
    times.sort_unstable();
    times[times.len() / 2]
}

#[test]
fn distance_delays_a_promotion_by_at_most_15_round_trips() {
    let (near, far) = (failover_time(0), failover_time(80));
    assert!(far <= near + 15 * 80, "{far} ms against {near}");
}

#[test]
fn planted_promises_to_a_leader_with_a_hung_disk_are_found() {
    search(
        "outage",
        0,
        |world| among_lasting(world, Lasting::HungDisk),
        |world| world.planted = Some(Planted::PromisesToABrokenLeader),
    );
}

#[test]
fn planted_promises_to_a_leader_with_a_full_disk_are_found() {
    search(
        "outage",
        13,
        |world| among_lasting(world, Lasting::FullDisk),
        |world| world.planted = Some(Planted::PromisesToABrokenLeader),
    );
}

#[test]
fn planted_promises_to_a_leader_that_sends_no_wal_are_found() {
    search(
        "outage",
        11,
        |world| among_lasting(world, Lasting::SmallPackets),
        |world| world.planted = Some(Planted::PromisesToABrokenLeader),
    );
}

#[test]
fn planted_router_that_loses_a_leader_without_keys_is_found() {
    search(
        "outage",
        8,
        |world| among_lasting(world, Lasting::Blocked(Port::Store)),
        |world| world.planted = Some(Planted::RouterKnowsOnlyTheStore),
    );
}

/// Applies `maximum_lag_on_failover` to synchronous standbys, as the core does if commits do not wait for them.
fn fears_any_lag(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.settings.synchronous_commit &= obs.lease.is_some();
    decide(&obs, memory)
}

#[test]
fn planted_fear_of_lag_after_a_bulk_load_is_found() {
    search("outage", 35, among!(BulkLoad { .. }), |world| {
        world.core = fears_any_lag
    });
}

#[test]
fn planted_voter_without_slots_is_found() {
    search(
        "outage",
        640,
        |world| {
            world.is_skipped = world.nodes.iter().all(|it| !it.tags.never_leads());
            among!(Stop { .. })(world);
        },
        |world| world.planted = Some(Planted::NoFailoverKeepsNoSlots),
    );
}

#[test]
fn planted_fixed_timeouts_at_140_ms_are_found() {
    search(
        "distance",
        507,
        |world| {
            world.is_skipped = world
                .production
                .as_ref()
                .is_none_or(|it| it.round_trip != 140 || !it.is_idle)
        },
        |world| world.planted = Some(Planted::IgnoresDistance),
    );
}
