//! Requests to upgrade the cluster to another major version of PostgreSQL.
//!
//! They use a separate random stream, so that they do not change the runs that have none of them.

use super::{BEGIN, Fault, HEAL, Plan};
use crate::rng::Rng;

impl Plan {
    /// In some runs, requests an upgrade, and returns whether it did. Runs with a pause, a standby cluster or a lost data directory are exempt.
    pub(crate) fn upgrade(&mut self, rng: &mut Rng) -> bool {
        let is_plain = |(_, fault): &(u64, Fault)| {
            !matches!(
                fault,
                Fault::Pause(_) | Fault::DemoteCluster { .. } | Fault::LoseData { .. }
            )
        };
        let plain = !self.dynamic.standby_cluster && self.faults.iter().all(is_plain);
        if !plain || !rng.per_mille(150) {
            return false;
        }
        // The request is repeated, because the cluster may not be ready for an upgrade at first.
        for _ in 0..rng.between(4, 12) {
            let at = rng.between(BEGIN, HEAL - 1000);
            self.faults.push((at, Fault::Upgrade));
        }
        true
    }
}
