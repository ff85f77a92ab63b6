//! Resolves collisions of slot names. Member names that are long, or differ only in a dot or in case, map to the same replication slot, which only
//! one member can use at a time. The member that joins later takes another slot and publishes it in its document.

use howdah_core::cluster::Cluster;
use howdah_core::slots;

use crate::host::{Agent, Host};

impl Host {
    /// Makes sure that no other member uses this member's slot. It keeps an alternative slot for as long as the cluster knows the member.
    pub(in crate::host) fn choose_slot(&mut self, agent: &Agent, cluster: &Cluster) {
        let has_just_come = agent.last_cluster.is_none();
        let present = self.instance.plan().slot.clone();
        if present != agent.me.slot_name() {
            return;
        }
        let Some(other) = slots::other_slot(&agent.me, has_just_come, &cluster.members) else {
            return;
        };
        tracing::warn!(
            "the replication slot name {present} is taken by another member: this member uses {other}"
        );
        self.instance.set_slot(other);
    }
}
