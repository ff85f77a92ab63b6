//! What an agent finds when it examines its own server and disk.

use async_trait::async_trait;
use howdah_core::leader_failure::LeaderFailure;
use howdah_member::agent::leadership::stall_monitor::{Finding, Probe};
use howdah_member::dcs::DiskTrouble;

use super::process::Host;
use super::scheduler::{pause, with};
use super::{Planted, World};
use crate::faults::production::Lasting;

impl World {
    fn failure(&self, node: usize) -> Option<LeaderFailure> {
        let hangs = self.nodes[node].disk_hangs(self.now) || self.has(node, Lasting::HungWal);
        hangs
            .then_some(LeaderFailure::DiskHangs)
            .or(self.is_disk_full(node).then_some(LeaderFailure::VolumeFull))
    }
}

#[async_trait(?Send)]
impl Probe for Host {
    async fn look(&self, of_store: Option<DiskTrouble>) -> Finding {
        with(|world| {
            let is_blind = world.planted == Some(Planted::HeartbeatIsATimer)
                || world.production.as_ref().is_some_and(|it| {
                    it.hides_failures || (it.is_quiet_hour && of_store.is_none())
                });
            world
                .failure(self.0)
                .filter(|_| !is_blind)
                .map_or(Finding::Idle, Finding::Ails)
        })
    }

    fn rest(&self) {}

    async fn is_spared(&self, _: LeaderFailure) -> bool {
        pause(1, 20).await;
        self.disk().await;
        with(|world| world.failure(self.0).is_none())
    }
}
