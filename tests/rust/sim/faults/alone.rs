//! Faults that cut a leader off from the store and from every member at about the same time.
//!
//! They use a separate random stream, so that they do not change the runs that have none of them.

use super::{BEGIN, Fault, HEAL, Pick, Plan};
use crate::rng::Rng;
use crate::world::TTL;

impl Plan {
    /// In some runs, isolates the leader once or twice.
    pub(crate) fn leader_alone(&mut self, rng: &mut Rng) {
        if !rng.per_mille(150) || self.is_paused() {
            return;
        }
        let ttl = u64::try_from(TTL.as_millis()).unwrap_or(0);
        for _ in 0..rng.between(1, 2) {
            let at = rng.between(BEGIN, HEAL - ttl);
            let node = Pick::Leader;
            // Some of these partitions heal before the lease ends.
            let millis = rng.between(1500, 2 * ttl);
            let other = millis.saturating_sub(rng.below(1000));
            let store = Fault::CutStore { node, millis };
            let members = Fault::Isolate {
                node,
                millis: other,
            };
            self.faults.push((at, store));
            self.faults.push((at + rng.below(400), members));
        }
    }
}
