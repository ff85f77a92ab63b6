//! Tests the watchdog device, which guards the lease when both the agent and init fail.

use crate::catalogue::{number, ttl};
use crate::faults::Fault;
use crate::store::Dynamic;
use crate::world::{Watchdog, World};
use crate::{is_found_as, planted};

#[test]
fn the_device_resets_a_host_that_neither_agent_nor_init_looks_after() {
    for (watchdog, expected) in [
        (Watchdog::Off, Some("S1 lease")),
        (Watchdog::Required, None),
    ] {
        let mut world = World::calm(1, 3, Dynamic::PLAIN);
        (world.allowed.watchdog, world.core_alone) = (watchdog, true);
        world.after(15_000);
        let leader = world.writer().expect("a leader after the beginning");
        world.core = planted::endless_lease;
        world.inject(Fault::CutStore {
            node: number(leader),
            millis: 5 * ttl(),
        });
        world.after_regardless(3 * ttl());
        let rule = world.violation.as_ref().map(|violation| violation.rule);
        assert_eq!(rule, expected, "{}", world.trace.join("\n"));
        assert_eq!(world.did("resets the host"), expected.is_none());
    }
}

#[test]
fn planted_disregard_of_the_watchdog_is_found() {
    is_found_as("watchdog", 300, planted::ignores_the_watchdog, |world| {
        world.allowed.watchdog = Watchdog::Required;
        for node in &mut world.nodes {
            node.device.missing = true;
        }
    });
}
