//! What an agent finds when it examines its own server and disk.

use async_trait::async_trait;
use howdah::verdict::Ailment;
use member::agent::leadership::service::{Finding, Probe};

use super::process::Host;
use super::scheduler::{pause, with};
use super::{Planted, World};
use crate::faults::production::Lasting;

impl World {
    fn ailment(&self, node: usize) -> Option<Ailment> {
        let hangs = self.nodes[node].disk_hangs(self.now) || self.has(node, Lasting::HungWal);
        hangs
            .then_some(Ailment::DiskHangs)
            .or(self.is_disk_full(node).then_some(Ailment::VolumeFull))
    }
}

#[async_trait(?Send)]
impl Probe for Host {
    async fn look(&self) -> Finding {
        with(|world| {
            let is_blind = world.planted == Some(Planted::HeartbeatIsATimer)
                || world
                    .production
                    .as_ref()
                    .is_some_and(|it| it.hides_ailments);
            world
                .ailment(self.0)
                .filter(|_| !is_blind)
                .map_or(Finding::Idle, Finding::Ails)
        })
    }

    fn rest(&self) {}

    async fn is_spared(&self, _: Ailment) -> bool {
        pause(1, 20).await;
        self.disk().await;
        with(|world| world.ailment(self.0).is_none())
    }
}
