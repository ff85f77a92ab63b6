//! Scenarios and planted faults for members that could not serve as leader.

use howdah_core::ha::observation::Synchronous;

use crate::catalogue::{history, number, other, ttl};
use crate::faults::Fault;
use crate::store::Dynamic;
use crate::world::{Core, World};
use crate::{is_found_as, planted};

#[test]
fn an_ailing_leader_hands_over_to_one_that_can_serve() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::CannotServe {
            node: number(leader),
            millis: 20 * ttl(),
        });
        let new = world.next_writer(leader, 2 * ttl());
        world.inject(Fault::KillContainer {
            node: number(new),
            back: 5 * ttl(),
        });
        let third = world.next_writer(new, 2 * ttl());
        assert_ne!(third, leader, "the one that ails leads, and another could");
    });
}

#[test]
fn somebody_leads_although_everybody_ails() {
    history(3, Synchronous::Off, |world, leader| {
        for node in 0..3 {
            world.inject(Fault::CannotServe {
                node: number(node),
                millis: 20 * ttl(),
            });
        }
        world.after(3 * ttl());
        assert_eq!(world.writer(), Some(leader), "it stepped down for nobody");
        world.inject(Fault::KillContainer {
            node: number(leader),
            back: 5 * ttl(),
        });
        world.next_writer(leader, 2 * ttl() + 5000);
    });
}

#[test]
fn planted_hidden_failure_is_found() {
    let broken_rule = |seed: u64, core: Core| {
        let mut world = World::calm(seed, 3, Dynamic::PLAIN);
        world.after(15_000);
        let leader = world.writer().expect("a leader after the beginning");
        // With its higher priority, this member wins the election unless it reports its problem.
        let impaired = other(leader, 3);
        world.nodes[impaired].tags.failover_priority = Some(2);
        world.core = core;
        world.inject(Fault::CannotServe {
            node: number(impaired),
            millis: 20 * ttl(),
        });
        world.after(2 * ttl());
        world.inject(Fault::KillContainer {
            node: number(leader),
            back: 5 * ttl(),
        });
        world.after_regardless(2 * ttl());
        let rule = world.violation.as_ref().map(|violation| violation.rule);
        assert!(rule.is_some() || world.writer().is_some());
        rule
    };
    // The bug shows only if that member happens to have all WAL.
    assert!((0..10).any(|seed| broken_rule(seed, planted::hides_its_failure) == Some("serving")));
    for seed in 0..3 {
        assert_eq!(
            broken_rule(seed, howdah_core::ha::decide),
            None,
            "seed {seed}"
        );
    }
}

#[test]
fn planted_leader_that_steps_down_again_and_again_is_found() {
    is_found_as(
        "serving",
        124,
        planted::steps_down_again,
        among!(CannotServe { .. }),
    );
}
