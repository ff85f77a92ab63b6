//! Tests the members' lease in whole clusters: which leaders are replaced, how soon, and which are not.

mod protocol;

use howdah_core::ha::{Decision, Memory, Observation, decide};
use howdah_core::lease::MIN_SILENCE_FAILOVER_TIMEOUT;

use crate::faults::{Fault, Pick};
use crate::is_found_as;
use crate::store::Dynamic;
use crate::world::World;

const BEGIN: u64 = 30_000;
const SEEDS: u64 = 20;

fn switch_on(world: &mut World) {
    world.allowed.fast = true;
    world.allowed.silence_failover_timeout = Some(MIN_SILENCE_FAILOVER_TIMEOUT);
    world.store.dynamic = Dynamic::PLAIN;
}

/// Returns clusters of three whose leader has listed both standbys in its `tenure`, each with the leader's index.
fn clusters() -> Vec<(World, usize)> {
    let start = |seed| {
        let mut world = World::calm(seed, 3, Dynamic::PLAIN);
        switch_on(&mut world);
        world.run_until(BEGIN);
        let leader = world.leader()?;
        let listed = world.store.cluster.tenure.as_ref()?.heard_by.len();
        (listed == 2).then_some((world, leader))
    };
    let all: Vec<_> = (0..SEEDS).filter_map(start).collect();
    assert!(all.len() > 15, "{} of {SEEDS}", all.len());
    all
}

#[test]
fn a_silent_leader_is_replaced_after_the_timeout() {
    for (mut world, leader) in clusters() {
        let (node, millis) = (Pick::Number(leader), 20_000);
        world.later(0, Fault::CutStore { node, millis });
        world.later(0, Fault::Isolate { node, millis });
        world.run_until(BEGIN + 4_000);
        assert!(world.is_server_frozen(leader));
        assert_eq!(world.leader(), Some(leader));
        world.wait_for(1_500, |world| {
            world.leader().is_some_and(|next| next != leader)
        });
        world.run_until(BEGIN + 40_000);
        assert_eq!(world.violation, None);
    }
}

#[test]
fn a_leader_that_reaches_the_store_or_a_member_is_neither_frozen_nor_replaced() {
    let (node, millis) = (Pick::Leader, 4_000);
    let from_members = Fault::Isolate {
        node,
        millis: 20_000,
    };
    for fault in [from_members, Fault::CutStore { node, millis }] {
        for (mut world, leader) in clusters() {
            world.later(0, fault.clone());
            for until in (BEGIN..BEGIN + 4_000).step_by(50) {
                world.run_until(until);
                assert!(!world.is_server_frozen(leader), "{fault:?}");
            }
            world.run_until(BEGIN + 30_000);
            assert!(
                !world.coverage.reasons.contains("RevokingTenure"),
                "{fault:?}"
            );
        }
    }
}

#[test]
fn a_leader_that_stands_still_for_less_than_the_timeout_stays() {
    for (mut world, leader) in clusters() {
        world.halt(leader, 4_000);
        world.run_until(BEGIN + 10_000);
        assert!(world.writes(leader));
    }
}

/// Planted fault: the leader overwrites a revoked `tenure` with its next generation.
fn disregards_the_revocation(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if let howdah_core::ha::observation::StoreView::Fresh(cluster) = &mut obs.store
        && obs.lease.is_some()
        && let Some(tenure) = &mut std::sync::Arc::make_mut(cluster).tenure
    {
        tenure.revoked = None;
    }
    decide(&obs, memory)
}

#[test]
fn planted_disregard_of_a_revocation_is_found() {
    is_found_as("S1", 1608, disregards_the_revocation, |world| {
        switch_on(world);
        (world.is_skipped, world.ends_early) = (world.nodes.len() > 3, Some(21_000));
        // The leader resumes while the members' writes are in flight.
        let (most, millis) = (600, 8_000);
        world.later(12_000, Fault::Delay { most, millis });
        let (node, millis) = (Pick::Leader, world.rng.between(5000, 6500));
        world.later(12_000, Fault::Halt { node, millis });
    });
}
