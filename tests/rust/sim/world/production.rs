//! Hosts in the production mode. Each runs a member, its node of the store and its router, which share its disk, its power and its network.

use std::collections::BTreeMap;
use std::time::Duration;

use howdah_core::ha::observation::Synchronous;
use howdah_core::types::Moment;

use super::clients::Client;
use super::{Allowed, Node, Planted, Watchdog, World};
use crate::faults::production::{Lasting, Story};
use crate::rng::Rng;
use crate::store::Dynamic;

/// `wal_keep_size`.
const KEPT_WAL_BYTES: u64 = 128 << 20;
/// A fault that lasts this many milliseconds outlasts every history.
const FOR_EVER: u64 = 10_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Port {
    Api,
    Postgres,
    Store,
}

#[derive(Default)]
pub(crate) struct Production {
    /// The round trip between two sites, in milliseconds.
    pub(crate) round_trip: u64,
    /// The bytes of WAL that a standby can receive in a millisecond.
    bandwidth: u64,
    /// Nothing is written but the clients' few commits.
    pub(crate) is_idle: bool,
    /// No client commits, so no process of PostgreSQL waits for a hung disk.
    pub(crate) is_quiet_hour: bool,
    /// The store's nodes that wait for a write to their log, and since when.
    stalled_logs: BTreeMap<usize, Moment>,
    /// Since when a node that is alive has been unable to talk to the store's leader.
    link_broken_since: Option<Moment>,
    /// When the store's leader last changed for that reason.
    moved_for_link: Option<Moment>,
    /// The postmaster that runs a bulk load, and until when.
    bulk_load: Option<(u64, Moment)>,
    /// The hosts with a fault that does not heal, and since when they have it.
    pub(crate) broken: BTreeMap<(usize, Lasting), Moment>,
    /// No leader finds out quickly that it does not serve, as on a file system without counters.
    pub(crate) hides_failures: bool,
    /// Since when the other nodes have been unable to call the store's leader.
    store_unreachable_since: Option<Moment>,
    pub(crate) store_leader: Option<usize>,
    /// When the store's nodes will have elected a leader, if a majority of them can.
    store_election: Option<Moment>,
    /// One for each host.
    pub(crate) clients: Vec<Client>,
    /// When the last fault began or ended, in milliseconds.
    pub(crate) last_change: u64,
    /// When a promotion last failed by chance, which is one more fault.
    pub(crate) failed_promotion: Option<Moment>,
    /// The hosts are repaired in the end.
    pub(crate) is_repaired: bool,
}

pub(crate) const DYNAMIC: Dynamic = Dynamic {
    synchronous: Synchronous::Quorum {
        strict: false,
        count: 1,
    },
    failsafe: true,
    ttl: howdah_core::lease::DEFAULT_TTL,
    ..Dynamic::PLAIN
};

pub(crate) const ALLOWED: Allowed = Allowed {
    production: true,
    rewind: true,
    replace: false,
    hand_over: true,
    lag: None,
    hold: true,
    watchdog: Watchdog::Off,
    start: Duration::from_secs(300),
    answer: Duration::from_secs(120),
    reloads: true,
    restore: false,
    fast: true,
    silence_failover_timeout: None,
};

impl World {
    pub(super) fn note_failed_promotion(&mut self) {
        if let Some(production) = &mut self.production {
            production.failed_promotion = Some(self.now);
        }
    }

    pub(crate) fn in_production(seed: u64) -> World {
        let mut rng = Rng::new(seed);
        let count = rng.one_of(&[3, 3, 3, 3, 3, 5]);
        let mut nodes: Vec<Node> = (0..count).map(|i| Node::new(i, &mut rng)).collect();
        let sites = rng.one_of(&[0, 0, 2, count]);
        for (index, node) in nodes.iter_mut().enumerate() {
            (node.site, node.tags.nosync) = (index.checked_rem(sites), None);
        }
        nodes[count - 1].tags.nofailover = rng.per_mille(250).then_some(true);
        let story = Story::new(&mut rng, count);
        let production = Production {
            round_trip: rng.one_of(&[2, 20, 80, 140, 200, 300]) * u64::from(sites > 0),
            bandwidth: rng.one_of(&[2_500, 12_500, 125_000]),
            is_idle: rng.per_mille(300),
            clients: (0..count).map(|_| Client::default()).collect(),
            last_change: story.last_change,
            failed_promotion: None,
            hides_failures: rng.per_mille(200),
            is_repaired: rng.per_mille(300),
            ..Production::default()
        };
        let mut world = World::of(rng, nodes, ALLOWED, DYNAMIC);
        (world.production, world.is_listed, world.has_mishaps) = (Some(production), true, true);
        for (millis, fault) in story.faults {
            world.faults.push(fault.clone());
            world.later(millis, fault);
        }
        world.soon(1000, World::serve_clients);
        world
    }

    /// Idle hosts without faults, with this round trip between any two.
    pub(crate) fn apart(seed: u64, hosts: usize, round_trip: u64) -> World {
        let mut rng = Rng::new(seed);
        let host = |index| Node {
            site: Some(index),
            tags: Default::default(),
            ..Node::new(index, &mut rng)
        };
        let nodes: Vec<Node> = (0..hosts).map(host).collect();
        let production = Production {
            round_trip,
            bandwidth: 125_000,
            is_idle: true,
            clients: nodes.iter().map(|_| Client::default()).collect(),
            ..Production::default()
        };
        let mut world = World::of(rng, nodes, ALLOWED, DYNAMIC);
        (world.production, world.is_listed) = (Some(production), true);
        world.soon(1000, World::serve_clients);
        world
    }

    pub(crate) fn has(&self, node: usize, fault: Lasting) -> bool {
        self.production
            .as_ref()
            .is_some_and(|it| it.broken.contains_key(&(node, fault)))
    }

    pub(crate) fn is_healthy(&self, node: usize) -> bool {
        self.production
            .iter()
            .flat_map(|it| it.broken.keys())
            .all(|(host, _)| *host != node)
    }

    pub(super) fn is_disk_full(&self, node: usize) -> bool {
        self.has(node, Lasting::FullDisk)
    }

    /// The round trip between two hosts, in milliseconds.
    pub(super) fn round_trip(&self, a: usize, b: usize) -> u64 {
        let production = self
            .production
            .as_ref()
            .filter(|_| self.nodes[a].site != self.nodes[b].site);
        production.map_or(0, |it| it.round_trip)
    }

    /// Whether `from` can connect to this port of `to`, and exchange short messages.
    pub(crate) fn reaches_port(&self, from: usize, to: usize, port: Port) -> bool {
        match from == to {
            true => self.nodes[to].up && self.now >= self.nodes[to].halted_until,
            false => self.reaches(from, to) && !self.is_closed(to, port),
        }
    }

    fn is_closed(&self, node: usize, port: Port) -> bool {
        self.has(node, Lasting::Blocked(port)) || self.has(node, Lasting::Firewall)
    }

    /// By the node's clock.
    pub(super) fn wal_hangs_since(&self, node: usize) -> Option<Moment> {
        let since = self
            .production
            .as_ref()?
            .broken
            .get(&(node, Lasting::HungWal))?;
        Some(self.nodes[node].clock.read(*since))
    }

    /// Whether `from` can read WAL or a base backup from the PostgreSQL of `to`.
    pub(super) fn can_copy(&self, from: usize, to: usize) -> bool {
        self.reaches_port(from, to, Port::Postgres)
            && [from, to]
                .iter()
                .all(|it| !self.has(*it, Lasting::SmallPackets))
    }

    pub(crate) fn break_host(&mut self, node: usize, fault: Lasting) {
        let hosts = self.nodes.len();
        let Some(production) = &mut self.production else {
            return;
        };
        production.broken.entry((node, fault)).or_insert(self.now);
        crate::invariants::expect_quick_successor(self, node, fault);
        self.planned = None;
        match fault {
            Lasting::Killed => self.kill_container(node, FOR_EVER),
            Lasting::PowerCut => {
                self.nodes[node].was_reset = true;
                self.kill_container(node, FOR_EVER);
            }
            Lasting::Halted => self.halt(node, FOR_EVER),
            Lasting::Unplugged => self
                .network
                .cut
                .extend((0..hosts).flat_map(|other| [(node, other), (other, node)])),
            Lasting::HungDisk => self.hang_disk(node, FOR_EVER),
            Lasting::FullDisk => self.ail(node, FOR_EVER),
            Lasting::Blocked(_) | Lasting::Firewall | Lasting::HungWal | Lasting::SmallPackets => {}
        }
    }

    pub(super) fn repair_hosts(&mut self) {
        let broken = self
            .production
            .as_mut()
            .map(|it| std::mem::take(&mut it.broken));
        for ((node, _), _) in broken.into_iter().flatten() {
            self.nodes[node].fails_since = None;
        }
    }

    fn runs_store_node(&self, node: usize) -> bool {
        let n = &self.nodes[node];
        let faults = [Lasting::FullDisk, Lasting::SmallPackets];
        n.agent.is_some()
            && !self.frozen(node)
            && !n.disk_hangs(self.now)
            && !faults.iter().any(|it| self.has(node, *it))
    }

    /// Whether the store's node on `a` can call that on `b`.
    fn are_store_nodes_linked(&self, a: usize, b: usize) -> bool {
        self.runs_store_node(a)
            && self.runs_store_node(b)
            && (a == b || self.reaches_port(a, b, Port::Store))
    }

    fn could_lead_store(&self, node: usize) -> bool {
        let linked =
            (0..self.nodes.len()).filter(|other| self.are_store_nodes_linked(node, *other));
        linked.count() * 2 > self.nodes.len()
    }

    /// Whether this member's own node of the store can do nothing for it. That never applies to an external store.
    pub(super) fn lacks_store_node(&self, node: usize) -> bool {
        let works = |leader| {
            self.are_store_nodes_linked(node, leader)
                && self.are_store_nodes_linked(leader, node)
                && self.could_lead_store(leader)
        };
        self.production
            .as_ref()
            .is_some_and(|it| !it.store_leader.is_some_and(works))
    }

    /// The milliseconds that distance adds to a request's way to the store, and to its answer. The store's leader first needs a majority.
    pub(super) fn distance_to_store(&self, node: usize) -> (u64, u64) {
        let Some(leader) = self.production.as_ref().and_then(|it| it.store_leader) else {
            return (0, 0);
        };
        let hosts = self.nodes.len();
        let nearby =
            (0..hosts).filter(|it| self.round_trip(leader, *it) == 0 && self.runs_store_node(*it));
        let majority = if nearby.count() * 2 > hosts {
            0
        } else {
            self.production.as_ref().map_or(0, |it| it.round_trip)
        };
        let one_way = self.round_trip(node, leader) / 2;
        (one_way + majority, one_way)
    }

    /// Whether the nodes have found out that most of them cannot call their leader, and follow no such node until they have another.
    fn shuns_closed_nodes(&mut self) -> bool {
        let leader = self.production.as_ref().and_then(|it| it.store_leader);
        let is_open = |it: usize| !self.is_closed(it, Port::Store);
        let is_due = leader.map(|it| {
            !is_open(it) && (0..self.nodes.len()).any(|it| is_open(it) && self.could_lead_store(it))
        });
        let Some(production) = &mut self.production else {
            return false;
        };
        let since = &mut production.store_unreachable_since;
        if let Some(is_due) = is_due {
            *since = is_due.then(|| since.unwrap_or(self.now));
        }
        self.planted != Some(Planted::FollowsAnUnreachableNode)
            && since.is_some_and(|it| (7..14).contains(&self.now.since(it).as_secs()))
    }

    /// Each node writes every change to its own log.
    pub(super) fn append_to_logs(&mut self) {
        let Some(production) = &mut self.production else {
            return;
        };
        for (index, node) in self.nodes.iter().enumerate() {
            let since = production.stalled_logs.remove(&index).unwrap_or(self.now);
            if node.disk_hangs(self.now) {
                production.stalled_logs.insert(index, since);
            }
        }
    }

    pub(super) fn is_log_slow(&self, node: usize) -> bool {
        let since = self
            .production
            .as_ref()
            .and_then(|it| it.stalled_logs.get(&node));
        self.planted != Some(Planted::WaitsForACommit)
            && self.nodes[node].disk_hangs(self.now)
            && since.is_some_and(|it| self.now.since(*it).as_millis() > 200)
    }

    /// A node that talks to every node that the leader does, and to one more.
    fn better_linked(&self, leader: usize) -> Option<usize> {
        let talks = |a, b| self.are_store_nodes_linked(a, b) && self.are_store_nodes_linked(b, a);
        let all = || 0..self.nodes.len();
        let cut_off = all().find(|it| self.runs_store_node(*it) && !talks(leader, *it))?;
        all().find(|it| {
            talks(*it, cut_off)
                && talks(*it, leader)
                && all().all(|other| talks(*it, other) || !talks(leader, other))
        })
    }

    /// Follows the rule and the longest times of `stores::raft::node::broken_link`.
    fn mend_link(&mut self) -> Option<()> {
        let better = self.better_linked(self.production.as_ref()?.store_leader?);
        let (production, now) = (self.production.as_mut()?, self.now);
        production.link_broken_since = better.map(|_| production.link_broken_since.unwrap_or(now));
        let is_due = now.since(production.link_broken_since?).as_secs() >= 7
            && production
                .moved_for_link
                .is_none_or(|it| now.since(it).as_secs() >= 60);
        if is_due && self.planted != Some(Planted::StaysBehindABrokenLink) {
            (production.store_leader, production.moved_for_link) = (better, Some(now));
            self.notify_all();
        }
        Some(())
    }

    /// Replaces a leader of the store that has lost its majority.
    pub(super) fn tend_store(&mut self) {
        self.mend_link();
        let shuns = self.shuns_closed_nodes();
        let may_lead =
            |it| self.could_lead_store(it) && !(shuns && self.is_closed(it, Port::Store));
        let Some(production) = &self.production else {
            return;
        };
        if production.store_leader.is_some_and(may_lead) {
            return;
        }
        let able: Vec<usize> = (0..self.nodes.len()).filter(|it| may_lead(*it)).collect();
        let has_ended = production
            .store_leader
            .is_some_and(|it| self.nodes[it].agent.is_none() && !self.nodes[it].was_reset);
        let silence = if has_ended {
            0
        } else {
            self.rng.between(900, 1400)
        };
        let due = (production.store_election)
            .unwrap_or(self.now + Duration::from_millis(silence + 3 * production.round_trip));
        let elected = (self.now >= due && !able.is_empty()).then(|| self.rng.one_of(&able));
        if let Some(production) = &mut self.production {
            (production.store_leader, production.store_election) =
                (elected, elected.is_none().then_some(due));
            production
                .store_unreachable_since
                .take_if(|_| elected.is_some());
        }
        if let Some(node) = elected {
            self.say(|| format!("n{node} leads the store"));
            self.notify_all();
        }
    }

    pub(crate) fn begin_bulk_load(&mut self, millis: u64) {
        let postmaster = self.leader().and_then(|it| self.nodes[it].pg.postmaster());
        if let Some(production) = &mut self.production {
            production.bulk_load =
                postmaster.map(|it| (it, self.now + Duration::from_millis(millis)));
        }
    }

    /// The bytes of WAL that this primary writes in so many milliseconds, if they are not the usual few. A bulk load outruns the standbys.
    pub(super) fn unusual_load(&self, node: usize, millis: u64) -> Option<u64> {
        let production = self.production.as_ref()?;
        match production.bulk_load {
            Some((pid, until)) if pid == self.nodes[node].pg.pid && self.now < until => {
                Some(2 * production.bandwidth * millis + 8)
            }
            Some(_) | None => production.is_idle.then_some(0),
        }
    }

    /// The bytes of WAL that a standby can receive in so many milliseconds.
    pub(super) fn capacity(&self, millis: u64) -> Option<u64> {
        self.production.as_ref().map(|it| it.bandwidth * millis)
    }

    /// Removes the WAL that neither a slot nor `wal_keep_size` retains.
    pub(super) fn recycle_wal(&mut self, node: usize) {
        let pg = &mut self.nodes[node].pg;
        let kept = pg
            .slots
            .values()
            .copied()
            .fold(pg.end.saturating_sub(KEPT_WAL_BYTES), u64::min);
        pg.oldest_wal = pg.oldest_wal.max(kept);
    }

    /// Whether `source` has removed the WAL that this standby needs next.
    pub(super) fn has_removed_wal(&self, source: usize, standby: usize) -> bool {
        self.production.is_some() && self.nodes[standby].pg.end < self.nodes[source].pg.oldest_wal
    }

    /// Whether `source` lacks the slot through which this standby streams.
    pub(super) fn lacks_slot(&self, source: usize, standby: usize) -> bool {
        self.production.is_some()
            && !self.nodes[source]
                .pg
                .slots
                .contains_key(self.nodes[standby].name.as_str())
    }
}
