//! Faults in which a server keeps running, or keeps coming back, and does not serve.
//!
//! They use a separate random stream, so that they do not change the runs that have none of them.

use super::{BEGIN, Fault, HEAL, Plan};
use crate::rng::Rng;
use crate::world::{Stall, TTL};

impl Plan {
    /// In some runs, stalls servers or makes them crash again and again. Returns whether it does.
    pub(crate) fn malfunctions(&mut self, rng: &mut Rng, nodes: usize) -> bool {
        if !rng.per_mille(200) {
            return false;
        }
        let ttl = u64::try_from(TTL.as_millis()).unwrap_or(0);
        for _ in 0..rng.between(1, 4) {
            let node = Self::pick(rng, nodes);
            let fault = match rng.below(6) {
                0 => Fault::Stall {
                    node,
                    what: Stall::Logins,
                },
                1 => Fault::Stall {
                    node,
                    what: Stall::Replay,
                },
                2 => Fault::Stall {
                    node,
                    what: Stall::Promotion,
                },
                3 => Fault::CrashBackend { node, millis: 0 },
                4 => Fault::CrashBackend {
                    node,
                    millis: rng.between(1000, 2 * ttl),
                },
                _ => Fault::CutStore {
                    node,
                    millis: 4 * ttl,
                },
            };
            self.faults.push((rng.between(BEGIN, HEAL), fault));
        }
        true
    }
}
