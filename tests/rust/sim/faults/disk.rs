//! Faults in which a member's disk hangs for a while.
//!
//! They use a separate random stream, so that they do not change the runs that have none of them.

use super::{BEGIN, Fault, HEAL, Pick, Plan};
use crate::rng::Rng;
use crate::world::TTL;

impl Plan {
    /// In some runs, hangs the disk of the leader or of a random node, one or more times.
    pub(crate) fn hung_disks(&mut self, rng: &mut Rng, nodes: usize) {
        if !rng.per_mille(150) {
            return;
        }
        let ttl = u64::try_from(TTL.as_millis()).unwrap_or(0);
        for _ in 0..rng.between(1, 4) {
            let node = if rng.per_mille(600) {
                Pick::Leader
            } else {
                Pick::Number(usize::try_from(rng.below(nodes as u64)).unwrap_or(0))
            };
            let millis = rng.between(500, 3 * ttl);
            let at = rng.between(BEGIN, HEAL);
            self.faults.push((at, Fault::HangDisk { node, millis }));
        }
    }
}
