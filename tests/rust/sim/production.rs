//! The production mode: its settings, what distance costs it, and the planted bugs whose outages and needless failovers its random histories must find.

use howdah_core::ha::{Decision, Memory, Observation, decide};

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

fn among_sole(world: &mut World, fault: Lasting) {
    among_lasting(world, fault);
    world.is_skipped |= world.faults.len() > 1;
}

fn among_hidden(world: &mut World, fault: Lasting) {
    among_lasting(world, fault);
    world.production.as_mut().unwrap().hides_failures = true;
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
        format!("{:#?}", howdah_core::ha::observation::HaSettings::default()),
    );
    let changed = all
        .split_inclusive('\n')
        .filter(|it| !defaults.contains(it));
    assert_eq!(
        changed.collect::<String>(),
        include_str!("production/settings.txt")
    );
}

/// The mean time in milliseconds from the death of a leader until another member is the primary.
fn failover_time(round_trip: u64) -> u64 {
    let time = |seed| {
        let mut world = World::apart(seed, 3, round_trip);
        world.after(60_000);
        let (leader, died) = (world.writer().expect("a leader"), world.now);
        world.break_host(leader, Lasting::Killed);
        world.next_writer(leader, 10_000);
        u64::try_from(world.now.since(died).as_millis()).unwrap()
    };
    (0..45).map(time).sum::<u64>() / 45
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
        10,
        |world| among_hidden(world, Lasting::HungDisk),
        |world| world.planted = Some(Planted::PromisesToABrokenLeader),
    );
}

#[test]
fn planted_promises_to_a_leader_with_a_full_disk_are_found() {
    search(
        "outage",
        8,
        |world| among_hidden(world, Lasting::FullDisk),
        |world| world.planted = Some(Planted::PromisesToABrokenLeader),
    );
}

#[test]
fn planted_promises_to_a_leader_that_sends_no_wal_are_found() {
    search(
        "outage",
        5,
        |world| among_lasting(world, Lasting::SmallPackets),
        |world| world.planted = Some(Planted::PromisesToABrokenLeader),
    );
}

#[test]
fn planted_router_that_loses_a_leader_without_keys_is_found() {
    search(
        "outage",
        13,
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
        175,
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
        10977,
        |world| {
            world.is_skipped = world
                .production
                .as_ref()
                .is_none_or(|it| it.round_trip != 140 || !it.is_idle)
        },
        |world| world.planted = Some(Planted::IgnoresDistance),
    );
}

#[test]
fn planted_heartbeats_that_hide_a_hung_disk_are_found() {
    search(
        "outage",
        22,
        |world| among_sole(world, Lasting::HungDisk),
        |world| world.planted = Some(Planted::HeartbeatIsATimer),
    );
}

#[test]
fn planted_loyalty_to_a_node_behind_a_firewall_is_found() {
    search(
        "outage",
        430,
        |world| among_lasting(world, Lasting::Firewall),
        |world| world.planted = Some(Planted::FollowsAnUnreachableNode),
    );
}

/// Takes the standbys that cut it off for dead, and goes on without them.
fn empties_sync(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if obs.failure_reports.own.take().is_none() {
        return decide(&obs, memory);
    }
    let decision = crate::planted::asks_nobody(&obs, memory);
    Decision {
        wake_at: Some(obs.now + std::time::Duration::from_millis(100)),
        ..decision
    }
}

#[test]
fn planted_leader_that_empties_sync_while_it_is_cut_off_is_found() {
    search(
        "outage",
        30843,
        |world| among_sole(world, Lasting::HungWal),
        |world| world.core = empties_sync,
    );
}

#[test]
fn five_members_survive_the_loss_of_the_leader_and_one_more() {
    for seed in 0..5 {
        let mut world = World::apart(seed, 5, 0);
        world.after(60_000);
        let leader = world.writer().expect("a leader");
        world.break_host(leader, Lasting::PowerCut);
        world.break_host((leader + 1) % 5, Lasting::PowerCut);
        world.after(10_000);
        assert!(
            world.writer().is_some() && world.violation.is_none(),
            "seed {seed}"
        );
    }
}

#[test]
fn a_successor_whose_disk_hangs_in_its_promotion_gives_the_key_back() {
    for seed in [559, 2065] {
        assert!(
            crate::history(seed, true).violation.is_none(),
            "seed {seed}"
        );
    }
}

#[test]
fn commits_do_not_wait_for_the_replaced_leader_if_its_successor_was_the_only_voter() {
    for seed in 0..5 {
        let mut world = World::apart(seed, 3, 0);
        world.nodes[2].tags.nofailover = Some(true);
        world.after(60_000);
        let leader = world.writer().expect("a leader");
        world.break_host(leader, Lasting::PowerCut);
        world.after(7000);
        assert!(
            world.writes(1 - leader) && world.violation.is_none(),
            "seed {seed}"
        );
        assert!(
            world
                .store
                .cluster
                .sync
                .standbys
                .contains(&world.nodes[2].name),
            "seed {seed}"
        );
    }
}

/// In these, the only candidate has diverged from the lost leader, or was away when that listed the members of failsafe mode.
#[test]
fn an_outage_is_excused_if_every_candidate_needs_an_operator() {
    for seed in [7559, 7741, 9107] {
        let world = crate::history(seed, true);
        assert!(world.violation.is_none(), "seed {seed}");
    }
}

#[test]
fn the_last_candidate_replaces_a_leader_that_can_send_no_wal() {
    for seed in [1095, 4621, 4715] {
        assert!(
            crate::history(seed, true).violation.is_none(),
            "seed {seed}"
        );
    }
}

/// The longest time in milliseconds for which a disk that hangs in a quiet hour leaves the cluster without a primary.
fn quiet_hour(planted: Option<Planted>) -> u128 {
    let time = |seed| {
        let mut world = World::apart(seed, 3, 0);
        world.after(60_000 + seed * 700);
        world.planted = planted;
        world.production.as_mut().unwrap().is_quiet_hour = true;
        let (leader, hung) = (world.writer().expect("a leader"), world.now);
        world.break_host(leader, Lasting::HungDisk);
        world.next_writer(leader, 120_000);
        world.now.since(hung).as_millis()
    };
    (0..12).map(time).max().unwrap()
}

#[test]
fn a_disk_that_hangs_in_a_quiet_hour_is_found_by_the_next_write_to_the_store() {
    let (sound, planted) = (quiet_hour(None), quiet_hour(Some(Planted::WaitsForACommit)));
    assert!(
        sound < 15_000 && planted > 25_000,
        "{sound} ms and {planted} ms"
    );
}

/// Whether the leader goes on writing after its link to the store's leader has broken.
fn outlasts_broken_link(seed: u64, planted: Option<Planted>) -> bool {
    let mut world = World::apart(seed, 3, 0);
    world.after(60_000 + seed * 700);
    let leader = world.writer().expect("a leader");
    let other = (leader + 1) % 3;
    world.planted = planted;
    world.production.as_mut().unwrap().store_leader = Some(other);
    world.network.cut.extend([(leader, other), (other, leader)]);
    (0..90).all(|_| {
        world.after(1000);
        world.writer() == Some(leader)
    })
}

#[test]
fn one_broken_link_to_the_stores_leader_replaces_no_leader() {
    for seed in 0..12 {
        assert!(outlasts_broken_link(seed, None), "seed {seed}");
        assert!(
            !outlasts_broken_link(seed, Some(Planted::StaysBehindABrokenLink)),
            "seed {seed}"
        );
    }
}
