//! Scenarios in which something stops working without dying.

use howdah_core::ha::observation::Synchronous;

use crate::catalogue::{history, number, other, ttl};
use crate::faults::Fault;
use crate::world::{Stall, World};

const MODES: [Synchronous; 3] = [
    Synchronous::Off,
    Synchronous::Quorum {
        strict: false,
        count: 1,
    },
    Synchronous::Priority {
        strict: false,
        count: 1,
    },
];

fn kill(world: &mut World, node: usize) {
    world.inject(Fault::KillContainer {
        node: number(node),
        back: 10 * ttl(),
    });
}

#[test]
fn a_leader_that_refuses_logins_hands_over() {
    for mode in MODES {
        history(3, mode, |world, leader| {
            world.stall(leader, Stall::Logins);
            world.after(4 * ttl());
            assert!(world.did("handing over to another member: new connections fail"));
            let writer = world.writer().expect("a member takes writes");
            assert_eq!(world.nodes[writer].pg.stall, None);
        });
    }
}

#[test]
fn a_leader_that_keeps_crashing_hands_over() {
    for mode in MODES {
        history(3, mode, |world, leader| {
            world.crash_backend(leader, 10 * ttl());
            world.next_writer(leader, 3 * ttl());
        });
    }
}

#[test]
fn single_crashes_cost_no_leader_its_place() {
    history(3, Synchronous::Off, |world, leader| {
        for _ in 0..4 {
            world.crash_backend(leader, 0);
            world.after(2 * ttl());
            assert_eq!(world.writer(), Some(leader));
        }
    });
}

#[test]
fn a_leader_is_replaced_although_the_replay_of_every_standby_hangs() {
    for (mode, what) in MODES
        .into_iter()
        .flat_map(|mode| [(mode, Stall::Replay), (mode, Stall::Promotion)])
    {
        history(3, mode, |world, leader| {
            (0..3).for_each(|node| world.stall(node, what));
            kill(world, leader);
            world.next_writer(leader, 6 * ttl());
        });
    }
}

#[test]
fn the_wal_of_a_standby_that_cannot_reach_the_store_is_fetched() {
    for mode in [MODES[0], MODES[1]] {
        history(3, mode, |world, leader| {
            let behind = other(leader, 3);
            let ahead = 3 - leader - behind;
            world.inject(Fault::Lag {
                node: number(behind),
                millis: 2000,
            });
            world.after(1500);
            world.inject(Fault::CutStore {
                node: number(ahead),
                millis: 10 * ttl(),
            });
            kill(world, leader);
            let had = world.nodes[ahead].pg.clone();
            assert!(had.end > world.nodes[behind].pg.end);
            assert_eq!(world.next_writer(leader, 2 * ttl()), behind);
            assert!(
                had.is_prefix_of(&world.nodes[behind].pg),
                "commits were lost"
            );
        });
    }
}

#[test]
fn a_synchronous_standby_that_confirms_nothing_is_replaced_within_seconds() {
    history(3, MODES[2], |world, leader| {
        let names = world.store.cluster.sync.standbys.clone();
        let stalled = world
            .index(names.first().expect("a synchronous standby"))
            .expect("a member");
        world.inject(Fault::Lag {
            node: number(stalled),
            millis: 6 * ttl(),
        });
        world.after(100);
        let written = world.nodes[leader].pg.end;
        world.after(ttl());
        assert!(world.nodes[leader].pg.told > written, "commits still wait");
    });
}
