//! Faults in which the operator changes `max_connections` and restarts servers in any order.
//!
//! They use a separate random stream, so that they do not change the runs that have none of them.

use super::{BEGIN, Fault, HEAL, Plan};
use crate::rng::Rng;

impl Plan {
    /// In some runs, raises or lowers `max_connections`, one or more times.
    pub(crate) fn room(&mut self, rng: &mut Rng, nodes: usize) {
        if !rng.per_mille(200) {
            return;
        }
        for _ in 0..rng.between(1, 4) {
            let wanted = u32::try_from(rng.between(50, 200)).unwrap_or(100);
            let mut restarts = Vec::new();
            for _ in 0..rng.between(1, nodes as u64) {
                let restart = Fault::Ask {
                    node: Self::pick(rng, nodes),
                    reinitialize: false,
                    force: false,
                };
                restarts.push((rng.between(10, 4000), restart));
            }
            let at = rng.between(BEGIN, HEAL - 2000);
            self.faults.push((at, Fault::Room { wanted, restarts }));
        }
    }
}
