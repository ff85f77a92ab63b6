//! Faults for clusters that use watchdog devices: some devices are missing or fail.
//!
//! They use a separate random stream, so that they do not change the runs that have none of them.

use super::{BEGIN, Fault, HEAL, Pick, Plan};
use crate::rng::Rng;
use crate::world::{TTL, Watchdog};

impl Plan {
    /// In some runs, enables the watchdog and adds faults for it. Returns the watchdog mode.
    pub(crate) fn watchdogs(&mut self, rng: &mut Rng, nodes: usize) -> Watchdog {
        if !rng.per_mille(150) || self.is_paused() {
            return Watchdog::Off;
        }
        let ttl = u64::try_from(TTL.as_millis()).unwrap_or(0);
        for node in 0..nodes {
            if rng.per_mille(100) {
                let node = Pick::Number(node);
                self.faults.push((0, Fault::LoseDevice { node }));
            }
        }
        for _ in 0..rng.below(3) {
            let node = Pick::Leader;
            let millis = rng.between(1000, 2 * ttl);
            let at = rng.between(BEGIN, HEAL);
            let fault = if rng.per_mille(700) {
                Fault::BreakDevice { node, millis }
            } else {
                // The agent and init freeze, but the device keeps counting.
                Fault::Halt {
                    node,
                    millis: 2 * ttl,
                }
            };
            self.faults.push((at, fault));
        }
        if rng.per_mille(700) {
            Watchdog::Required
        } else {
            Watchdog::Automatic
        }
    }
}
