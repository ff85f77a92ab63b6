//! Tests with a store that may end a lease long before its `ttl`. Consul does so when a session's health check fails or its Consul agent leaves.
//!
//! The new leader may then start before the old one can know. Two guarantees remain: the old leader stops as early as Patroni's would, and commits
//! that were acknowledged in the synchronous modes are kept.

use howdah_core::ha::observation::Synchronous;

use crate::catalogue::{history, number, ttl};
use crate::faults::{Fault, Pick};
use crate::world::World;
use crate::{is_found_as, planted};

fn may_end_early(world: &mut World) {
    world.guarantees_full_ttl = false;
    for node in &mut world.nodes {
        node.tags.nostream = false;
    }
    for at in [12_000, 24_000, 36_000] {
        world.later(
            at,
            Fault::CutStore {
                node: Pick::Leader,
                millis: ttl(),
            },
        );
        world.later(at + 500, Fault::LoseSession { node: Pick::Leader });
    }
}

#[test]
fn a_leader_that_the_store_has_dropped_ends_soon() {
    let quorum = Synchronous::Quorum {
        strict: false,
        count: 1,
    };
    for synchronous in [Synchronous::Off, quorum] {
        history(3, synchronous, |world, leader| {
            world.guarantees_full_ttl = false;
            // The shorter lease applies from the next renewal.
            world.after(4_000);
            world.inject(Fault::CutStore {
                node: number(leader),
                millis: 3 * ttl(),
            });
            world.inject(Fault::LoseSession {
                node: number(leader),
            });
            world.after(ttl());
            let next = world.writer().expect("another leader");
            assert_ne!(next, leader, "{}", world.trace.join("\n"));
        });
    }
}

#[test]
fn planted_trust_in_the_store_is_found() {
    is_found_as("S1 lease", 4, planted::trusts_the_store, |world| {
        may_end_early(world);
        world.core_alone = true;
    });
}
