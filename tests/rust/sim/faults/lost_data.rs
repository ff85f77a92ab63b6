//! Faults that remove a member's data directory while its server runs.
//!
//! They use a separate random stream, so that they do not change the runs that have none of them.

use howdah_core::ha::observation::Synchronous;

use super::{BEGIN, Fault, HEAL, Pick, Plan};
use crate::rng::Rng;

impl Plan {
    /// In some runs, removes one data directory. Paused and synchronous clusters are exempt, because they may need an operator to recover from the
    /// loss.
    pub(crate) fn lost_data(&mut self, rng: &mut Rng, nodes: usize) {
        let plain = self.dynamic.synchronous == Synchronous::Off && !self.is_paused();
        if !plain || !rng.per_mille(200) {
            return;
        }
        let node = if rng.per_mille(700) {
            Pick::Leader
        } else {
            Pick::Number(usize::try_from(rng.below(nodes as u64)).unwrap_or(0))
        };
        let at = rng.between(BEGIN, HEAL);
        self.faults.push((at, Fault::LoseData { node }));
    }
}
