//! Scenarios for failsafe mode, including those from the bug catalogue, and the planted faults that need a specific order of events.

use crate::catalogue::{history_of, number, other, ttl};
use crate::faults::Fault;
use crate::planted;
use crate::postgres::Pg;
use crate::store::Dynamic;
use crate::world::{Core, Planted, World};

const FAILSAFE: Dynamic = Dynamic {
    failsafe: true,
    ..Dynamic::PLAIN
};

impl World {
    /// Asserts that `leader` remains the writer for `millis` milliseconds.
    fn goes_on(&mut self, leader: usize, millis: u64) {
        for _ in 0..millis / 100 {
            self.after(100);
            assert_eq!(
                self.writer(),
                Some(leader),
                "{}",
                self.trace[self.trace.len().saturating_sub(40)..].join("\n")
            );
        }
    }
}

#[test]
fn b06_failsafe_mode_begins_with_any_error_of_the_store() {
    history_of(3, FAILSAFE, |world, leader| {
        world.inject(Fault::Errors {
            per_mille: 1000,
            millis: 3 * ttl(),
        });
        world.goes_on(leader, 3 * ttl() + 5000);
    });
}

#[test]
fn b07_the_primary_alone_loses_the_store_and_its_member_key() {
    history_of(3, FAILSAFE, |world, leader| {
        world.inject(Fault::CutStore {
            node: number(leader),
            millis: 3 * ttl(),
        });
        world.goes_on(leader, 3 * ttl() + 5000);
        assert!(
            world.did("which leads in failsafe mode"),
            "no word was given"
        );
    });
}

#[test]
fn b08_a_promotion_shortly_after_failsafe_mode_lasts() {
    history_of(3, FAILSAFE, |world, leader| {
        world.inject(Fault::CutStore {
            node: number(leader),
            millis: 4 * ttl(),
        });
        world.goes_on(leader, 2 * ttl());
        world.inject(Fault::KillContainer {
            node: number(leader),
            back: 5000,
        });
        let new = world.next_writer(leader, 2 * ttl() + 6000);
        world.goes_on(new, 2 * ttl());
    });
}

#[test]
fn a_store_that_is_away_for_everybody_stops_nobody() {
    history_of(5, FAILSAFE, |world, leader| {
        world.inject(Fault::Outage {
            millis: 4 * ttl(),
            extends: false,
        });
        world.goes_on(leader, 4 * ttl() + 5000);
        let standbys = world.nodes.iter().filter(|node| node.pg.streaming).count();
        assert_eq!(standbys, 4, "a standby was left without its upstream");
    });
}

fn refuse(world: &mut World, node: usize, millis: u64) {
    let node = number(node);
    world.inject(Fault::RefuseStore { node, millis });
}

#[test]
fn a_leader_that_the_store_refuses_is_replaced_when_its_lease_ends() {
    history_of(3, FAILSAFE, |world, leader| {
        refuse(world, leader, 4 * ttl());
        world.next_writer(leader, ttl() + 4000);
        assert!(
            world.did("does not agree to failsafe mode: status 500: Refused"),
            "nobody objected"
        );
    });
}

#[test]
fn one_that_shares_its_credentials_with_all_members_goes_on() {
    history_of(3, FAILSAFE, |world, leader| {
        for node in 0..3 {
            refuse(world, node, 4 * ttl());
        }
        world.goes_on(leader, 4 * ttl() + 5000);
    });
}

#[test]
fn a_leader_that_is_stopped_without_the_store_binds_nobody_any_more() {
    history_of(3, FAILSAFE, |world, leader| {
        world.inject(Fault::CutStore {
            node: number(leader),
            millis: 4 * ttl(),
        });
        world.goes_on(leader, 2 * ttl());
        world.inject(Fault::Stop {
            node: number(leader),
            back: 2000,
        });
        // The loop sees the signal only after it has waited for the store.
        world.wait_for(ttl(), |world| !world.writes(leader));
        world.next_writer(leader, 5000);
        assert!(world.did("no longer needs this member's promise"));
    });
}

#[test]
fn without_one_members_word_the_leader_stops_and_another_follows() {
    history_of(4, FAILSAFE, |world, leader| {
        world.inject(Fault::Freeze {
            node: number(other(leader, 4)),
            millis: 4 * ttl(),
        });
        world.inject(Fault::CutStore {
            node: number(leader),
            millis: 4 * ttl(),
        });
        world.after(ttl());
        let goes_on = world.writer() == Some(leader);
        assert!(!goes_on, "it goes on without a member's word");
        world.next_writer(leader, ttl() + 6000);
    });
}

#[test]
fn one_that_the_topology_leaves_out_leads_when_it_alone_has_data() {
    history_of(3, FAILSAFE, |world, leader| {
        let absent = other(leader, 3);
        world.inject(Fault::KillContainer {
            node: number(absent),
            back: 2 * ttl(),
        });
        world.after(2 * ttl() - 500);
        let listed = world.store.cluster.failsafe.clone().unwrap_or_default();
        assert!(!listed.contains_key(&world.nodes[absent].name));
        for node in (0..3).filter(|node| *node != absent) {
            world.kill_container(node, 1000);
            world.nodes[node].pg = Pg::empty();
        }
        assert_eq!(world.next_writer(leader, 2 * ttl()), absent);
    });
}

/// Asserts that `story` leads to two writers with `core`, and to no violation with the real core.
fn only_breaks(core: Core, story: impl Fn(&mut World, usize)) {
    for (under_test, breaks) in [(howdah_core::ha::decide as Core, false), (core, true)] {
        let mut world = World::calm(1, 4, FAILSAFE);
        world.after(15_000);
        let leader = world.writer().expect("a leader after the beginning");
        (world.core, world.core_alone) = (under_test, true);
        story(&mut world, leader);
        world.run_until(100_000);
        let rule = world.violation.as_ref().map(|violation| violation.rule);
        let expected = breaks.then_some("S1 one writer");
        assert_eq!(rule, expected, "{}", world.trace.join("\n"));
    }
}

fn cut_from_store(world: &mut World, leader: usize) {
    world.inject(Fault::CutStore {
        node: number(leader),
        millis: 60_000,
    });
}

/// Cuts `member` off from all other members but not from the store, so that no member can object when it races for the key.
fn alone_with_the_store(world: &mut World, member: usize) {
    world.inject(Fault::Isolate {
        node: number(member),
        millis: 60_000,
    });
}

#[test]
fn planted_race_of_one_that_was_not_asked_is_found() {
    only_breaks(planted::races_unasked, |world, leader| {
        let absent = other(leader, 4);
        world.inject(Fault::KillContainer {
            node: number(absent),
            back: 2 * ttl(),
        });
        world.after_regardless(2 * ttl() - 500);
        cut_from_store(world, leader);
        alone_with_the_store(world, absent);
    });
}

#[test]
fn planted_belief_that_a_leader_without_the_store_has_heard_is_found() {
    only_breaks(planted::believes_that_all_have_heard, |world, leader| {
        let absent = other(leader, 4);
        world.inject(Fault::KillContainer {
            node: number(absent),
            back: 2 * ttl(),
        });
        world.after_regardless(2 * ttl() - 500);
        for node in (0..4).filter(|node| *node != absent) {
            cut_from_store(world, node);
        }
        alone_with_the_store(world, absent);
        world.inject(Fault::Failsafe(false));
    });
}

/// The agent checks its promise again, so a core that ignores the promise does no harm by itself.
#[test]
fn planted_broken_word_is_found() {
    for (bug, expected) in [
        (None, None),
        (Some(Planted::BreaksItsPromise), Some("S1 one writer")),
    ] {
        let mut world = World::calm(1, 4, FAILSAFE);
        world.after(15_000);
        let leader = world.writer().expect("a leader after the beginning");
        (world.core, world.planted) = (planted::breaks_its_word, bug);
        cut_from_store(&mut world, leader);
        world.after_regardless(ttl() + 2000);
        alone_with_the_store(&mut world, other(leader, 4));
        world.run_until(100_000);
        let rule = world.violation.as_ref().map(|violation| violation.rule);
        assert_eq!(rule, expected, "{}", world.trace.join("\n"));
    }
}

#[test]
fn planted_forgotten_word_is_found() {
    only_breaks(planted::forgets_its_word, |world, leader| {
        cut_from_store(world, leader);
        world.after_regardless(ttl() + 2000);
        let member = other(leader, 4);
        world.inject(Fault::KillAgent {
            node: number(member),
        });
        alone_with_the_store(world, member);
    });
}
