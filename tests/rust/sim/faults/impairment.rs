//! Faults in which members run but could not serve as leader, for example with a full disk or an unreachable API.
//!
//! They use a separate random stream, so that they do not change the runs that have none of them.

use super::{BEGIN, Fault, HEAL, Pick, Plan};
use crate::rng::Rng;
use crate::world::TTL;

impl Plan {
    /// In some runs, makes one or more members unable to serve. Some of these faults last beyond the end of the run.
    pub(crate) fn impairment(&mut self, rng: &mut Rng, nodes: usize) {
        if !rng.per_mille(150) {
            return;
        }
        let ttl = u64::try_from(TTL.as_millis()).unwrap_or(0);
        for _ in 0..rng.between(1, 4) {
            let node = if rng.per_mille(400) {
                Pick::Leader
            } else {
                Pick::Number(usize::try_from(rng.below(nodes as u64)).unwrap_or(0))
            };
            let millis = if rng.per_mille(200) {
                20 * ttl
            } else {
                rng.between(500, 4 * ttl)
            };
            let at = rng.between(BEGIN, HEAL);
            self.faults.push((at, Fault::CannotServe { node, millis }));
        }
    }
}
