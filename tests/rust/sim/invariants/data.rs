//! A member's data is what its position says, and is replaced only if the settings or an operator allow it (S4).

use howdah_core::ha::decision::{Job, ReplaceReason};
use howdah_core::ha::observation::Damage;

use crate::world::World;

/// Checks that the job may do what it does to the data directory.
pub(crate) fn begun(world: &mut World, node: usize, job: &Job) {
    let pg = &world.nodes[node].pg;
    let is_allowed = match job {
        Job::Clone { .. } => !pg.present && pg.postmaster().is_none(),
        Job::Replace { because, .. } => {
            let is_set_aside = world.allowed.production && *because == ReplaceReason::Irreparable;
            world.allowed.replace || because.on_request() || is_set_aside
        }
        Job::Rewind { .. } => world.allowed.rewind,
        _ => true,
    };
    if pg.damage.is_some() && matches!(job, Job::Rewind { .. } | Job::CrashRecovery) {
        world.fail(
            "rows",
            format!("n{node} begins {job:?} on files that do not belong together"),
        );
    }
    if !is_allowed {
        world.fail("S4", format!("n{node} may not begin {job:?}"));
    }
}

/// Checks that no server starts on files that do not belong together.
pub(super) fn starts(world: &mut World, node: usize) {
    if world.nodes[node].pg.damage == Some(Damage::HalfRewound) {
        world.fail(
            "rows",
            format!("n{node} starts on a half-rewound directory"),
        );
    }
}

/// Checks that a new primary has the rows of its WAL, and the WAL that it has published, unless no other member has that either.
pub(super) fn writes(world: &mut World, node: usize) {
    let n = &world.nodes[node];
    if !n.pg.accepts_writes() {
        return;
    }
    if !n.pg.has_rows_of_its_wal() {
        return world.fail(
            "rows",
            format!(
                "n{node} leads with the rows of {:?} and the WAL of {:?}",
                n.pg.rows, n.pg.history
            ),
        );
    }
    // An operator may name a member that has less.
    let Some(own) = (world.store.cluster.status.waypoint.as_ref())
        .filter(|it| it.by == n.name && n.pg.is_reverted && !n.is_named(&n.name))
    else {
        return;
    };
    let has =
        |other: usize| world.nodes[other].pg.digest(own.timeline, own.lsn) == Some(own.digest);
    let better =
        (0..world.nodes.len()).find(|other| has(*other) && !world.nodes[*other].tags.never_leads());
    if let Some(other) = better.filter(|_| !has(node)) {
        world.fail(
            "rows",
            format!(
                "n{node} leads without the WAL up to {} that it has published and n{other} has",
                own.lsn.0
            ),
        );
    }
}

/// Checks that every standby that streams from the leader has the leader's rows, as far as it has come.
pub(super) fn at_the_end(world: &mut World) {
    let Some(leader) = world.leader() else { return };
    let rows = |node: usize| &world.nodes[node].pg.rows;
    if let Some(node) = (0..world.nodes.len())
        .find(|node| world.sends_to(leader, *node) && !rows(leader).starts_with(rows(*node)))
    {
        world.fail(
            "rows",
            format!(
                "n{node} streams with the rows of {:?}, and n{leader} has those of {:?}",
                rows(node),
                rows(leader)
            ),
        );
    }
}
