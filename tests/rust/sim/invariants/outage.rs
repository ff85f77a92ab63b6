//! While a majority of the hosts is healthy and connected, a client of each of their routers commits within [`LIMIT`], although the others never
//! recover. [`Exception`] lists when that does not hold, as docs/guarantees.md does. And distance alone is never a reason to replace a leader.

use std::time::Duration;

use crate::faults::production::Lasting;
use crate::world::{Port, World};

/// The longest time without a commit, from the last fault's beginning or end.
const LIMIT: Duration = Duration::from_secs(90);
/// A history lasts at least this many milliseconds beyond its last fault, so that every key and promise from before has expired.
const OBSERVED: u64 = 50_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exception {
    /// Too few synchronous standbys are on healthy hosts to prove that they have every acknowledged commit.
    CommitsMayBeElsewhere,
    /// No healthy member may lead with those commits: each has the tag `nofailover`, has no usable data, or cannot get them from another.
    NobodyMayLead,
    /// Each member that could lead needs an operator's word: it knows that it has diverged from the last leader, or failsafe mode does not list it
    /// and lists a host that cannot answer.
    CandidatesNeedAnOperator,
    /// The primary works and keeps its lease, and only its PostgreSQL port is closed to the other hosts.
    PrimaryIsWalledIn,
}

fn healthy(world: &World) -> impl Iterator<Item = usize> {
    (0..world.nodes.len()).filter(|it| world.is_healthy(*it))
}

fn exception(world: &World) -> Option<Exception> {
    let broken = &world.production.as_ref()?.broken;
    if world
        .leader()
        .is_some_and(|it| broken.contains_key(&(it, Lasting::Blocked(Port::Postgres))))
    {
        return Some(Exception::PrimaryIsWalledIn);
    }
    let sync = &world.store.cluster.sync;
    let has_data =
        |node: &usize| world.nodes[*node].pg.present && world.nodes[*node].pg.damage.is_none();
    let is_there = |name: &&howdah_core::types::MemberName| {
        healthy(world)
            .filter(has_data)
            .any(|it| world.nodes[it].name == **name)
    };
    let voters = sync.standbys.iter().filter(is_there).count();
    if !sync.leader.iter().any(|it| is_there(&it)) && voters <= sync.quorum as usize {
        return Some(Exception::CommitsMayBeElsewhere);
    }
    let best = healthy(world)
        .filter(has_data)
        .map(|it| &world.nodes[it].pg)
        .max_by_key(|it| (it.timeline(), it.end))?;
    let may_lead = |node: usize| {
        let n = &world.nodes[node];
        // A former primary can be compared only with a primary, so it fetches nothing.
        let can_fetch = !n.pg.was_primary && n.pg.is_prefix_of(best) && n.pg.end >= best.oldest_wal;
        !n.tags.never_leads() && (best.is_prefix_of(&n.pg) || can_fetch)
    };
    let mut candidates = (healthy(world).filter(has_data))
        .filter(|it| may_lead(*it))
        .peekable();
    if candidates.peek().is_none() {
        return Some(Exception::NobodyMayLead);
    }
    (candidates.all(|it| has_diverged(world, it) || is_unlisted(world, it)))
        .then_some(Exception::CandidatesNeedAnOperator)
}

/// Whether the member reports a divergence, and really has WAL that the last leader lacks.
fn has_diverged(world: &World, node: usize) -> bool {
    let (cluster, n) = (&world.store.cluster, &world.nodes[node]);
    let reported = (cluster.members.get(&n.name)).and_then(|it| it.cannot_serve.as_ref());
    let last_leader =
        (world.nodes.iter()).find(|it| cluster.sync.leader.as_ref() == Some(&it.name));
    reported.is_some_and(|it| it.contains("has diverged"))
        && last_leader.is_some_and(|it| !n.pg.is_prefix_of(&it.pg))
}

fn is_unlisted(world: &World, node: usize) -> bool {
    let is_listed = |node: usize| {
        (world.store.cluster.failsafe.iter()).any(|it| it.contains_key(&world.nodes[node].name))
    };
    !is_listed(node) && (0..world.nodes.len()).any(|it| is_listed(it) && !world.is_healthy(it))
}

/// Runs a history of the production mode until the clients are served after its last fault, or until it is clear that they are not.
pub(crate) fn run_until_served(world: &mut World) -> u64 {
    let last_change = world.production.as_ref().map_or(0, |it| it.last_change);
    let mut millis = last_change;
    world.run_until(millis);
    let since = world.now;
    while world.violation.is_none() {
        millis += 5000;
        world.run_until(millis);
        let Some(production) = &world.production else {
            break;
        };
        let since = since.max(production.failed_promotion.unwrap_or(since));
        let outage = |host: usize| {
            world
                .now
                .since(production.clients[host].served.unwrap_or(since).max(since))
        };
        let (longest, host) = healthy(world)
            .map(|it| (outage(it), it))
            .max()
            .unwrap_or_default();
        let is_served = healthy(world).all(|it| production.clients[it].served > Some(since));
        if is_served
            && longest <= Duration::from_millis(2 * world.client_interval())
            && millis >= last_change + OBSERVED
        {
            break;
        }
        if longest > LIMIT {
            if let Some(exception) = exception(world) {
                world.say(|| format!("no client is served: {exception:?}"));
                world.coverage.exceptions += 1;
                break;
            }
            let reasons: Vec<String> = world
                .nodes
                .iter()
                .map(|it| format!("{}: {}", it.name, it.reason()))
                .collect();
            let detail = format!(
                "no commit through n{host} with {:?}; {}",
                production.broken,
                reasons.join("; ")
            );
            world.fail("outage", detail);
        }
    }
    millis
}

/// Checks that the leader whose key is taken has had some fault.
pub(crate) fn deposed(world: &mut World, leader: usize) {
    let n = &world.nodes[leader];
    let is_sound = world.production.is_some()
        && world.is_healthy(leader)
        && world.network.cut.is_empty()
        && n.pg.accepts_writes()
        && world.now > n.stable_since + Duration::from_secs(10);
    if is_sound {
        world.fail(
            "distance",
            format!("n{leader} is deposed although nothing has happened to it"),
        );
    }
}

/// Checks that a leader whose disk is the only thing to fail is replaced before `disk_timeout` or its lease would end.
pub(crate) fn expect_quick_successor(world: &mut World, node: usize, fault: Lasting) {
    let is_due = matches!(
        fault,
        Lasting::HungDisk | Lasting::HungWal | Lasting::FullDisk
    ) && world.faults.len() == 1
        && world.leader() == Some(node)
        && world.store.cluster.sync.standbys.len() + 1 == world.nodes.len()
        && world
            .production
            .as_ref()
            .is_some_and(|it| !it.hides_failures);
    if is_due {
        world.soon(14_000, move |world| {
            let has_failed = world
                .production
                .as_ref()
                .is_some_and(|it| it.failed_promotion.is_some());
            if !has_failed && !(0..world.nodes.len()).any(|it| world.writes(it)) {
                world.fail(
                    "outage of seconds",
                    format!("nobody has replaced n{node} with {fault:?}"),
                );
            }
        });
    }
}
