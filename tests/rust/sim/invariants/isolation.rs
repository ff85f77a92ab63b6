//! A leader that has heard from neither the store nor any member for three seconds acknowledges no commits. This holds while it waits and while it is
//! demoted.

use std::time::Duration;

use crate::world::World;

const SOON: Duration = Duration::from_secs(3);
/// Grace time for a server that becomes a primary in the middle of a turn, which the agent sees only in the next turn.
const TURN: Duration = Duration::from_millis(500);

/// Records since when each primary has been cut off from the store and from all members.
pub(crate) fn track_isolation(world: &mut World) {
    for node in 0..world.nodes.len() {
        let linked = |other| world.reaches(node, other) || world.reaches(other, node);
        let alone = world.nodes[node].pg.accepts_writes()
            && !world.hears_store(node)
            && !(0..world.nodes.len()).any(|other| other != node && linked(other));
        let now = world.now;
        let n = &mut world.nodes[node];
        n.alone_since = alone.then(|| n.alone_since.unwrap_or(now));
    }
}

/// Checks that a primary that has acknowledged commits has not been isolated for too long.
pub(super) fn committed(world: &mut World, node: usize) {
    let n = &world.nodes[node];
    let since = n.alone_since.map(|since| since.max(n.stable_since + TURN));
    let distance =
        Duration::from_millis(world.production.as_ref().map_or(0, |it| 8 * it.round_trip));
    let late = since.is_some_and(|since| world.now > since + SOON + distance);
    if late && is_to_hold(world, node) {
        let detail = format!("n{node} acknowledged a commit although it hears nobody");
        world.fail("isolation", detail);
    }
}

/// Whether this leader must hold back its commits once it is isolated, judging by what its agent can know.
fn is_to_hold(world: &World, node: usize) -> bool {
    let n = &world.nodes[node];
    let mut others = n.knows.cluster.iter().flat_map(|it| it.members.values());
    world.allowed.hold
        && others.any(|it| it.name != n.name && !it.tags.never_leads())
        && !n.knows.has_job
        && !n.pg.stopping
        && n.knows.agreed_until.is_none_or(|until| until <= world.local(node))
        && !n.settings.pause
        && !n.settings.standby_cluster
        // If the setting is already on disk, the agent has done its part and the server is only slow to apply it.
        && !n.pg.names_on_disk.contains("isolated")
}
