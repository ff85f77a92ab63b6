//! S6: once the faults are over, the cluster has a leader, every member follows it, and commits are acknowledged.

use howdah_core::ha::Why;
use howdah_core::ha::observation::{Synchronous, Upstream};

use crate::postgres::Server;
use crate::world::{Node, Stall, World};

/// How many bytes of recent WAL may still be in flight. A larger backlog means that something is stuck.
const IN_FLIGHT: u64 = 50_000;

/// Checks that the cluster has recovered by the end of the run.
pub(super) fn at_the_end(world: &mut World) {
    let leader = if world.store.dynamic.standby_cluster {
        standby_leader(world)
    } else {
        only_writer(world)
    };
    let Some(leader) = leader else {
        // After the change to a standby cluster, the members may have diverged from the remote site. If the settings allow no repair, it is enough
        // that a member holds the leader key.
        let converted = world.store.dynamic.standby_cluster && world.converted.is_some();
        let cannot_mend = |leader: usize| {
            // `pg_rewind` treats two timelines with the same number as identical.
            let twins = world.nodes[leader].pg.has_twin_timeline(&world.remote);
            !world.allowed.replace
                && (!world.allowed.rewind || twins || world.nodes[leader].pg.damage.is_some())
        };
        if converted && world.leader().is_some_and(cannot_mend) {
            return;
        }
        // Every rewind from the remote site has failed halfway, and the settings allow no new clone. Only an operator may let a member lead that
        // had diverged from those.
        let is_damaged = |node: &Node| node.pg.damage.is_some();
        let is_out = |node: &Node| {
            is_damaged(node) || matches!(node.knows.why, Some(Why::KnownDiverged { .. }))
        };
        if world.converted.is_some()
            && !world.allowed.replace
            && world.nodes.iter().any(is_damaged)
            && world.nodes.iter().all(is_out)
        {
            return;
        }
        // One data directory was removed and an operator reinitialized the others. Only the operator can create a new cluster then.
        if world.data_was_lost && !world.nodes.iter().any(|node| node.pg.present) {
            return;
        }

        // A disk that alone had synchronous commits has come back from a snapshot. Only an operator may give them up.
        let sync = &world.store.cluster.sync;
        let has_lost_them = |it: &Node| {
            it.pg.is_reverted
                && sync.leader.as_ref() == Some(&it.name)
                && matches!(it.knows.why, Some(Why::LacksPublishedWal { .. }))
        };
        if sync.standbys.is_empty() && world.nodes.iter().any(has_lost_them) {
            return;
        }
        let reasons: Vec<String> = world
            .nodes
            .iter()
            .map(|node| format!("{}: {}", node.name, node.reason()))
            .collect();
        world.fail(
            "S6 progress",
            format!("no leader at the end; {}", reasons.join("; ")),
        );
        return;
    };
    everybody_follows(world, leader);
    commits_are_done(world, leader);
}

fn only_writer(world: &World) -> Option<usize> {
    let mut writers = (0..world.nodes.len()).filter(|node| world.nodes[*node].pg.accepts_writes());
    writers.next().filter(|_| writers.next().is_none())
}

/// Returns the holder of the leader key, if it streams from the remote cluster.
fn standby_leader(world: &World) -> Option<usize> {
    let follows =
        |node: &usize| matches!(world.nodes[*node].pg.follows, Some(Upstream::Remote { .. }));
    world
        .leader()
        .filter(follows)
        .filter(|node| world.nodes[*node].pg.streaming)
}

fn everybody_follows(world: &mut World, leader: usize) {
    for node in 0..world.nodes.len() {
        if world.nodes[node].pg.replay_paused {
            let detail = format!("n{node} replays nothing at the end, for want of room");
            world.fail("S6 progress", detail);
            return;
        }
        if let Some((what @ (Stall::Logins | Stall::Replay), _)) = world.nodes[node].pg.stall {
            world.fail(
                "S6 progress",
                format!("n{node} is still stalled at the end: {what:?}"),
            );
            return;
        }
        if node == leader || streams(world, node) || restores(world, node, leader) {
            continue;
        }
        // The upstream in its `replicatefrom` tag cannot rejoin, but is still a member (spec/ha.md §5.10).
        let by_tag = world.nodes[node].tags.replicatefrom.as_ref();
        let above = by_tag.and_then(|name| world.index(name));
        if above.is_some_and(|above| above != leader && !streams(world, above)) {
            continue;
        }
        let pg = &world.nodes[node].pg;
        let diverged = pg.present && !pg.is_prefix_of(&world.nodes[leader].pg);
        // A failed rewind is retried, but no rewind can distinguish two timelines with the same number.
        let twins = pg.has_twin_timeline(&world.nodes[leader].pg);
        let is_older = pg.data_version != world.nodes[leader].pg.data_version;
        let replaces = world.allowed.replace || world.allowed.production;
        let may = replaces || (world.allowed.rewind && !twins) || is_older;
        if (diverged && !may) || (pg.damage.is_some() && !replaces) {
            // The settings allow no way to bring this member back. It must report that and stay down.
            continue;
        }
        let down = matches!(pg.server, Server::Down { .. });
        let reason = world.nodes[node].reason();
        let (end, own, leaders) = (pg.end, &pg.history, &world.nodes[leader].pg.history);
        world.fail("S6 progress", format!("n{node} does not follow n{leader} at the end (down: {down}, diverged: {diverged}): {reason}; it has {end} of {own:?}, and the leader {leaders:?}"));
        return;
    }
}

fn streams(world: &World, node: usize) -> bool {
    let pg = &world.nodes[node].pg;
    pg.server == Server::Up && pg.streaming
}

/// Whether `node` keeps up with the leader by restoring WAL from the archive.
fn restores(world: &World, node: usize, leader: usize) -> bool {
    let (n, pg) = (&world.nodes[node], &world.nodes[leader].pg);
    n.tags.nostream && n.is_up() && n.pg.is_prefix_of(pg) && n.pg.end + IN_FLIGHT > pg.end
}

fn commits_are_done(world: &mut World, leader: usize) {
    let strict = match world.store.dynamic.synchronous {
        Synchronous::Off => return,
        Synchronous::Priority { strict, .. } | Synchronous::Quorum { strict, .. } => strict,
    };
    let sync = &world.store.cluster.sync;
    let name = &world.nodes[leader].name;
    if sync.leader.as_ref() != Some(name) {
        world.fail(
            "S6 progress",
            format!("n{leader} leads at the end and has not published it: {sync:?}"),
        );
        return;
    }
    let may_confirm = |node: &usize| {
        let n = &world.nodes[*node];
        world.sends_to(leader, *node) && !n.tags.never_sync()
    };
    let partners = (0..world.nodes.len()).filter(may_confirm).count();
    let pg = &world.nodes[leader].pg;
    if partners > 0 && sync.standbys.is_empty() && world.allowed.lag.is_none() {
        let detail = format!("nobody is synchronous with n{leader} at the end, of {partners}");
        world.fail("S6 progress", detail);
    } else if pg.end > pg.told + IN_FLIGHT && (partners > 0 || !strict) {
        let detail = format!(
            "commits wait at n{leader} at the end: {} of {} with {:?}, partners {partners}",
            pg.told, pg.end, pg.names
        );
        world.fail("S6 progress", detail);
    }
}
