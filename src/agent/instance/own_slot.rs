//! Names that are long, or differ in a dot or in upper case only, make the same name of a replication slot, which one member alone can use
//! at a time. Whoever comes later takes another one and says so in its document.

use crate::cluster::Cluster;
use crate::slots;

use crate::agent::Agent;

impl Agent {
    /// Sees to it that this member's slot is its own. It keeps another one for as long as it is known to the cluster.
    pub(in crate::agent) fn choose_slot(&mut self, cluster: &Cluster) {
        let has_just_come = self.last_cluster.is_none();
        let present = self.instance.plan().slot.clone();
        if present != self.me.slot_name() {
            return;
        }
        let Some(other) = slots::other_slot(&self.me, has_just_come, &cluster.members) else {
            return;
        };
        tracing::warn!(
            "another member's replication slot is {present}, as this one's would be by its name: this member uses {other}"
        );
        self.instance.set_slot(other);
    }
}
