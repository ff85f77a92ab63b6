//! A pause that ends while the leader is cut off and cannot learn of it.

use super::{BEGIN, Fault, HEAL, Pick, Plan};
use crate::rng::Rng;

impl Plan {
    /// Replaces the faults of some runs that have a pause. No failover is requested, because an operator may overrule a silent primary.
    pub(crate) fn resume(&mut self, rng: &mut Rng) {
        if !self.is_paused() || self.dynamic.standby_cluster || !rng.per_mille(300) {
            return;
        }
        let paused = rng.between(BEGIN, BEGIN + 4000);
        let cut = paused + rng.below(3000);
        let (node, millis) = (Pick::Leader, rng.between(5000, HEAL - cut));
        self.faults = vec![
            (paused, Fault::Pause(true)),
            (cut, Fault::CutStore { node, millis }),
            (cut + rng.below(15_000), Fault::Pause(false)),
            (HEAL, Fault::Heal),
        ];
        if rng.per_mille(500) {
            self.faults.push((cut, Fault::Isolate { node, millis }));
        }
    }
}
