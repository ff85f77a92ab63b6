//! A cluster has one system identifier, and no member accepts writes on data with another one. This rules out upgraded data before the store records
//! the upgrade, and old data afterwards.

use howdah_core::cluster::Initialize;

use super::kept;
use crate::store::system_id;
use crate::world::World;

/// Called when a server starts. The first start on upgraded data discards the old data, so those must have had every acknowledged commit.
pub(crate) fn uses_data(world: &mut World, node: usize) {
    let Some(before) = world.nodes[node].pg.before.clone() else {
        return;
    };
    kept::carried_over(world, node, &before);
}

/// Checks that a server that accepts writes has the cluster's system identifier.
pub(super) fn writes(world: &mut World, node: usize) {
    let pg = &world.nodes[node].pg;
    let mine = Initialize::Done(system_id(pg.data_version));
    let theirs = &world.store.cluster.initialize;
    let is_known = matches!(theirs, Initialize::Done(_));
    if pg.accepts_writes() && is_known && *theirs != mine {
        let detail = format!("n{node} takes writes with {mine:?}, and the cluster has {theirs:?}");
        world.fail("one identifier", detail);
    }
}
