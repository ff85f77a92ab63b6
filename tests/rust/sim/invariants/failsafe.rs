//! S1 in failsafe mode. A leader without the store has a lease only if it is in the published topology and every member of that topology agrees. A
//! commit that is acknowledged with less agreement violates "S1 lease".

use std::collections::BTreeSet;

use howdah_core::types::{MemberName, Moment};

use crate::world::World;

/// Extends the leader's lease to `until`, if the members in `said` (which includes the leader) cover the whole topology.
pub(crate) fn agreed(world: &mut World, node: usize, said: &BTreeSet<MemberName>, until: Moment) {
    let topology = world.store.cluster.failsafe.as_ref();
    let all = topology.is_some_and(|topology| {
        topology.contains_key(&world.nodes[node].name)
            && topology.keys().all(|name| said.contains(name))
    });
    let n = &mut world.nodes[node];
    if all {
        n.leads_until = n.leads_until.max(Some(until));
    }
}
