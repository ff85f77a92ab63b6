//! The faults that the simulator injects. The seed determines a plan of faults before the run starts.

mod alone;
mod bursts;
mod disk;
mod impairment;
mod lost_data;
mod malfunction;
pub(crate) mod production;
mod resume;
mod room;
mod upgrade;
mod watchdog;
mod without_store;

use std::time::Duration;

use howdah_core::ha::observation::Synchronous;
use howdah_core::types::WallTime;

use crate::rng::Rng;
use crate::store::Dynamic;
use crate::world::{Command, RETRY, Stall, TTL, Unreadable, World};

pub(crate) use bursts::interrupt;

/// When faults begin, in milliseconds. The cluster has normally been created by then.
const BEGIN: u64 = 8_000;
/// When the faults are healed, in milliseconds.
pub(crate) const HEAL: u64 = 45_000;
/// When the run ends, in milliseconds.
pub(crate) const END: u64 = 110_000;

/// The time in which a cluster replaces a lost leader, even if PostgreSQL starts slowly. In milliseconds.
pub(crate) const SETTLES: u64 = 30_000;

/// A store client notices a silent watch within this many milliseconds.
const STALE_MAX: u64 = 2_000;

#[derive(Debug, Clone)]
pub(crate) enum Fault {
    /// The container dies and restarts after `back` milliseconds.
    KillContainer { node: Pick, back: u64 },
    /// The agent dies and init restarts it. PostgreSQL keeps running.
    KillAgent { node: Pick },
    /// The agent freezes. PostgreSQL and init keep running.
    Freeze { node: Pick, millis: u64 },
    /// The postmaster dies.
    CrashPostgres { node: Pick },
    /// One backend dies, so the server goes through crash recovery. For `millis`, that happens again after each recovery.
    CrashBackend { node: Pick, millis: u64 },
    /// A part of the server stops working until the server is restarted.
    Stall { node: Pick, what: Stall },
    /// The container is stopped gracefully and started again after `back` milliseconds.
    Stop { node: Pick, back: u64 },
    /// Init and the agent die, and are started again at once. On a host, PostgreSQL keeps running.
    KillInit { node: Pick },
    /// The agent cannot read the data directory, or its control file.
    DenyAccess {
        node: Pick,
        what: Unreadable,
        millis: u64,
    },
    /// A snapshot is taken, to which the machine is reverted after `millis`. It boots after another `back`.
    Snapshot { node: Pick, millis: u64, back: u64 },
    /// Some requests to the store take seconds, until the faults are healed.
    Stragglers { per_mille: u64 },
    /// `ttl` is changed.
    Ttl(Duration),
    /// The node cannot reach the store.
    CutStore { node: Pick, millis: u64 },
    /// The store rejects the node's requests, as if its user, token or pod had been removed.
    RefuseStore { node: Pick, millis: u64 },
    /// The whole container freezes, including PostgreSQL and init.
    Halt { node: Pick, millis: u64 },
    /// Every container dies.
    Blackout { back: u64 },
    /// Two nodes cannot reach each other. With `one_way`, `b` can still open connections to `a`.
    Cut {
        a: Pick,
        b: Pick,
        one_way: bool,
        millis: u64,
    },
    /// The node is cut off from all other nodes, in both directions.
    Isolate { node: Pick, millis: u64 },
    /// The node's requests reach the store, but the answers are lost.
    Unanswered { node: Pick, millis: u64 },
    /// The node's watch is silently cancelled.
    WatchStall { node: Pick, millis: u64 },
    /// The node reads stale data from its watch's cache.
    Stale { node: Pick, millis: u64 },
    /// The member's session ends at once. The leader's session ends only if the store does not guarantee the full `ttl`.
    LoseSession { node: Pick },
    /// Store operations fail with errors that do not say whether they were applied.
    Errors { per_mille: u64, millis: u64 },
    /// Store messages are delayed by up to `most` milliseconds.
    Delay { most: u64, millis: u64 },
    /// The node keeps running but could not serve as leader, for example for lack of disk space.
    CannotServe { node: Pick, millis: u64 },
    /// The node's disk hangs.
    HangDisk { node: Pick, millis: u64 },
    /// The node's data directory is removed.
    LoseData { node: Pick },
    /// The node's watchdog device is missing.
    LoseDevice { node: Pick },
    /// The node's watchdog device rejects keepalives.
    BreakDevice { node: Pick, millis: u64 },
    /// A standby stays connected and receives nothing.
    Lag { node: Pick, millis: u64 },
    /// The primary writes WAL faster than its standbys can receive it.
    BulkLoad { millis: u64 },
    /// The host gets a fault that never heals.
    Lasting {
        node: Pick,
        what: production::Lasting,
    },
    /// The synchronous mode is changed.
    Mode(Synchronous),
    /// No node can reach the store. With `extends`, every session gets a fresh `ttl` afterwards.
    Outage { millis: u64, extends: bool },
    /// Store messages get lost.
    Loss { per_mille: u64, millis: u64 },
    /// Messages between agents get lost.
    PeerLoss { per_mille: u64, millis: u64 },
    /// Messages between agents are delayed by up to `most` milliseconds.
    PeerDelay { most: u64, millis: u64 },
    /// Failsafe mode is switched on or off.
    Failsafe(bool),
    /// A switchover or failover is requested.
    Switchover {
        candidate: Option<u64>,
        leader: bool,
        /// Schedules the switchover this many milliseconds ahead, by the wall clock.
        scheduled: Option<u64>,
    },
    /// A restart or reinitialization is requested through the REST API.
    Ask {
        node: Pick,
        reinitialize: bool,
        force: bool,
    },
    /// `max_connections` is changed. Each of the `restarts` is requested after its delay in milliseconds.
    Room {
        wanted: u32,
        restarts: Vec<(u64, Fault)>,
    },
    /// The leader is asked to upgrade to another major version.
    Upgrade,
    /// The cluster is paused or resumed.
    Pause(bool),
    /// The cluster becomes a standby cluster of a remote site that was its standby and lags by `behind` bytes. That site is already `promoted`, or
    /// will be promoted later.
    DemoteCluster { promoted: bool, behind: u64 },
    /// The remote site is promoted.
    PromoteRemote,
    /// The standby cluster becomes an independent cluster again.
    PromoteCluster,
    /// One earlier fault ends.
    Mend(Mend),
    /// The faults are healed (see `World::heal`).
    Heal,
}

/// Selects a node: by index, or the leader at the time of the fault.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Pick {
    Number(usize),
    Leader,
}

#[derive(Debug, Clone)]
pub(crate) enum Mend {
    Store(usize),
    Credentials(usize),
    Answers(usize),
    Watch(usize),
    Link(usize, usize),
    Isolation(usize),
    Outage { extends: bool },
    Loss,
    Errors,
    Delay,
    PeerLoss,
    PeerDelay,
}

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) faults: Vec<(u64, Fault)>,
    /// The initial dynamic settings.
    pub(crate) dynamic: Dynamic,
}

impl Plan {
    pub(crate) fn new(rng: &mut Rng, nodes: usize) -> Self {
        let calm = rng.per_mille(150);
        let paused = !calm && rng.per_mille(120);
        let standby_cluster = rng.per_mille(40);
        let synchronous = if !standby_cluster && rng.per_mille(550) {
            mode(rng)
        } else {
            Synchronous::Off
        };
        let mut faults = Vec::new();
        let mut at = BEGIN + rng.below(4000);
        while at < HEAL - 2000 {
            let fault = if calm {
                Self::request(rng, nodes)
            } else if paused {
                Self::gentle(rng, nodes)
            } else {
                Self::any(rng, nodes, synchronous)
            };
            faults.push((at, fault));
            at += if calm || rng.per_mille(600) {
                rng.between(2000, 9000)
            } else {
                rng.between(20, 900)
            };
        }
        if paused {
            faults.push((rng.between(BEGIN, BEGIN + 15_000), Fault::Pause(true)));
        }
        if synchronous == Synchronous::Off && !standby_cluster && !paused {
            Self::convert(rng, &mut faults);
        }
        faults.push((HEAL, Fault::Heal));
        Plan {
            faults,
            dynamic: Dynamic {
                synchronous,
                standby_cluster,
                ..Dynamic::default()
            },
        }
    }

    /// Whether the plan pauses the cluster. A paused cluster enforces neither leases nor the guarantees that depend on them.
    pub(crate) fn is_paused(&self) -> bool {
        let pauses = |(_, fault): &(u64, Fault)| matches!(fault, Fault::Pause(_));
        self.faults.iter().any(pauses)
    }

    pub(crate) fn is_asynchronous(&self) -> bool {
        self.dynamic.synchronous == Synchronous::Off
            && !self
                .faults
                .iter()
                .any(|(_, it)| matches!(it, Fault::Mode(_)))
    }

    /// Makes some asynchronous clusters swap roles with a remote site. Some of those become independent again later.
    fn convert(rng: &mut Rng, faults: &mut Vec<(u64, Fault)>) {
        if !rng.per_mille(300) {
            return;
        }
        let at = rng.between(BEGIN + 4000, HEAL - 4000);
        let promoted = rng.per_mille(500);
        let behind = if promoted && rng.per_mille(500) {
            rng.between(1, 4000)
        } else {
            0
        };
        faults.push((at, Fault::DemoteCluster { promoted, behind }));
        faults.push((at + rng.between(500, 12_000), Fault::PromoteRemote));
        if rng.per_mille(400) {
            faults.push((at + rng.between(3000, 30_000), Fault::PromoteCluster));
        }
    }

    fn pick(rng: &mut Rng, nodes: usize) -> Pick {
        if rng.per_mille(500) {
            Pick::Leader
        } else {
            Pick::Number(usize::try_from(rng.below(nodes as u64)).unwrap_or(0))
        }
    }

    fn request(rng: &mut Rng, nodes: usize) -> Fault {
        let candidate = rng.per_mille(600).then(|| rng.below(nodes as u64));
        Fault::Switchover {
            candidate,
            leader: candidate.is_none() || rng.per_mille(700),
            scheduled: rng.per_mille(200).then(|| rng.between(500, 8000)),
        }
    }

    /// Picks a fault for a paused cluster. None of these faults causes a lost lease.
    fn gentle(rng: &mut Rng, nodes: usize) -> Fault {
        let node = Self::pick(rng, nodes);
        match rng.below(5) {
            0 => Fault::KillAgent { node },
            1 => Fault::CrashPostgres { node },
            2 => Fault::Ask {
                node,
                reinitialize: false,
                force: false,
            },
            _ => Self::request(rng, nodes),
        }
    }

    fn any(rng: &mut Rng, nodes: usize, synchronous: Synchronous) -> Fault {
        let node = Self::pick(rng, nodes);
        let ttl = u64::try_from(TTL.as_millis()).unwrap_or(0);
        match rng.below(31) {
            29 | 30 => Fault::Lag {
                node,
                millis: rng.between(200, ttl),
            },
            16 | 17 => Fault::Isolate {
                node,
                millis: rng.between(500, 2 * ttl),
            },
            18 => Fault::Halt {
                node,
                millis: rng.between(100, 2 * ttl),
            },
            19 if rng.per_mille(300) => Fault::Blackout {
                back: rng.between(300, ttl),
            },
            20 => Fault::Unanswered {
                node,
                millis: rng.between(300, ttl),
            },
            21 => Fault::WatchStall {
                node,
                millis: rng.between(1000, 2 * ttl),
            },
            22 => Fault::Stale {
                node,
                millis: rng.between(100, STALE_MAX),
            },
            23 => Fault::LoseSession { node },
            24 => Fault::Errors {
                per_mille: rng.between(50, 600),
                millis: rng.between(1000, ttl),
            },
            25 => Fault::Delay {
                most: rng.between(20, 2500),
                millis: rng.between(1000, 15_000),
            },
            26 if synchronous != Synchronous::Off && rng.per_mille(500) => {
                Fault::Mode(if rng.per_mille(200) {
                    Synchronous::Off
                } else {
                    mode(rng)
                })
            }
            0 | 1 => Fault::KillContainer {
                node,
                back: rng.between(300, 2 * ttl),
            },
            2 => Fault::KillAgent { node },
            3 | 4 => Fault::Freeze {
                node,
                millis: rng.between(100, 2 * ttl),
            },
            5 | 6 => Fault::CrashPostgres { node },
            7 => Fault::Stop {
                node,
                back: rng.between(500, 4000),
            },
            8 | 9 => Fault::CutStore {
                node,
                millis: rng.between(500, 2 * ttl),
            },
            10 => Fault::Cut {
                a: node,
                b: Self::pick(rng, nodes),
                one_way: rng.per_mille(300),
                millis: rng.between(500, 2 * ttl),
            },
            11 => Fault::Outage {
                millis: rng.between(500, 2 * ttl),
                extends: rng.per_mille(500),
            },
            12 => Fault::Loss {
                per_mille: rng.between(20, 300),
                millis: rng.between(1000, 15_000),
            },
            13 => Fault::Ask {
                node,
                reinitialize: rng.per_mille(500),
                force: rng.per_mille(500),
            },
            _ => Self::request(rng, nodes),
        }
    }
}

/// Picks a random synchronous mode other than `Off`.
fn mode(rng: &mut Rng) -> Synchronous {
    let strict = rng.per_mille(250);
    let count = u32::from(rng.per_mille(300)) + 1;
    if rng.per_mille(500) {
        Synchronous::Quorum { strict, count }
    } else {
        Synchronous::Priority { strict, count }
    }
}

impl Pick {
    pub(crate) fn of(self, world: &World) -> usize {
        match self {
            Pick::Number(node) => node,
            Pick::Leader => world.leader().unwrap_or(0),
        }
    }
}

impl Fault {
    /// Whether this fault could leave a primary with neither an agent nor init to stop it in time. docs/guarantees.md excludes that.
    fn defeats_every_guard(&self, world: &World) -> bool {
        match *self {
            Fault::KillInit { node } if world.on_hosts => {
                let n = &world.nodes[node.of(world)];
                // A new agent waits for the store once, and then stops the server.
                let is_late = n
                    .leads_until
                    .is_none_or(|until| until < world.now + RETRY + n.settings.ttl / 4);
                let has_short_lease =
                    world.allowed.fast && world.allowed.silence_failover_timeout.is_some();
                let may_write = n.pg.postmaster().is_some() && (!n.pg.recovery || n.pg.promoting);
                may_write && (is_late || has_short_lease || !n.has_files())
            }
            Fault::KillAgent { node }
            | Fault::Freeze { node, .. }
            | Fault::Stop { node, .. }
            | Fault::DenyAccess { node, .. } => world.nodes[node.of(world)].is_unguarded(),
            _ => false,
        }
    }

    /// Whether the end of this fault would start a host again that is down for good.
    fn would_revive(&self, world: &World) -> bool {
        matches!(*self, Fault::KillContainer { node, .. } | Fault::Stop { node, .. } if !world.is_healthy(node.of(world)))
    }

    pub(crate) fn apply(self, world: &mut World) {
        if self.defeats_every_guard(world) || self.would_revive(world) {
            return;
        }
        world.say(|| format!("---- {self:?}"));
        match self {
            Fault::KillContainer { node, back } => {
                let node = node.of(world);
                world.planned = None;
                world.kill_container(node, back);
            }
            Fault::KillAgent { node } => world.kill_agent(node.of(world)),
            Fault::KillInit { node } if world.on_hosts => world.kill_init(node.of(world)),
            Fault::KillInit { node } => Fault::KillContainer { node, back: 100 }.apply(world),
            Fault::DenyAccess { node, what, millis } => {
                world.deny_access(node.of(world), what, millis)
            }
            Fault::Snapshot { node, millis, back } => world.snapshot(node.of(world), millis, back),
            Fault::Stragglers { per_mille } => world.network.stragglers = per_mille,
            Fault::Ttl(ttl) => world.store.dynamic.ttl = ttl,
            Fault::Freeze { node, millis } => {
                let node = node.of(world);
                world.freeze(node, millis);
            }
            Fault::CrashPostgres { node } => {
                let node = node.of(world);
                world.planned = None;
                world.crash_postgres(node);
            }
            Fault::CrashBackend { node, millis } => world.crash_backend(node.of(world), millis),
            Fault::Stall { node, what } => world.stall(node.of(world), what),
            Fault::Stop { node, back } => world.ask_to_stop(node.of(world), back),
            Fault::CutStore { node, millis } => {
                let node = node.of(world);
                world.network.cut_from_store.insert(node);
                world.later(millis, Fault::Mend(Mend::Store(node)));
            }
            Fault::RefuseStore { node, millis } => {
                let node = node.of(world);
                world.network.refused.insert(node);
                world.later(millis, Fault::Mend(Mend::Credentials(node)));
            }
            Fault::Halt { node, millis } => {
                let node = node.of(world);
                world.halt(node, millis);
            }
            Fault::Blackout { back } => {
                world.planned = None;
                for node in 0..world.nodes.len() {
                    let back = back + world.rng.below(3000);
                    world.kill_container(node, back);
                }
            }
            Fault::Cut {
                a,
                b,
                one_way,
                millis,
            } => {
                let (a, b) = (a.of(world), b.of(world));
                world.network.cut.insert((a, b));
                if !one_way {
                    world.network.cut.insert((b, a));
                }
                world.later(millis, Fault::Mend(Mend::Link(a, b)));
            }
            Fault::Isolate { node, millis } => {
                let node = node.of(world);
                for other in 0..world.nodes.len() {
                    world.network.cut.insert((node, other));
                    world.network.cut.insert((other, node));
                }
                world.later(millis, Fault::Mend(Mend::Isolation(node)));
            }
            Fault::Unanswered { node, millis } => {
                let node = node.of(world);
                world.network.unanswered.insert(node);
                world.later(millis, Fault::Mend(Mend::Answers(node)));
            }
            Fault::WatchStall { node, millis } => {
                let node = node.of(world);
                world.network.watch_stalled.insert(node);
                world.later(millis, Fault::Mend(Mend::Watch(node)));
            }
            Fault::Stale { node, millis } => {
                let node = node.of(world);
                world.stop_watch(node, millis);
            }
            Fault::LoseSession { node } => {
                let node = node.of(world);
                if world.leader() != Some(node) || !world.guarantees_full_ttl {
                    let name = world.nodes[node].name.clone();
                    world.store.end_session(&name);
                    world.notify_all();
                }
            }
            Fault::Errors { per_mille, millis } => {
                world.network.errors = per_mille;
                world.later(millis, Fault::Mend(Mend::Errors));
            }
            Fault::Delay { most, millis } => {
                world.network.delay = most;
                world.later(millis, Fault::Mend(Mend::Delay));
            }
            Fault::Lag { node, millis } => {
                let node = node.of(world);
                world.nodes[node].lags_until = world.now + Duration::from_millis(millis);
            }
            Fault::CannotServe { node, millis } => {
                let node = node.of(world);
                world.ail(node, millis);
            }
            Fault::HangDisk { node, millis } => {
                let node = node.of(world);
                world.hang_disk(node, millis);
            }
            Fault::LoseData { node } => {
                let node = node.of(world);
                world.lose_data(node);
            }
            Fault::LoseDevice { node } => {
                let node = node.of(world);
                world.nodes[node].device.missing = true;
            }
            Fault::BreakDevice { node, millis } => {
                let node = node.of(world);
                let until = world.now + Duration::from_millis(millis);
                world.nodes[node].device.broken_until = until;
            }
            Fault::BulkLoad { millis } => world.begin_bulk_load(millis),
            Fault::Lasting { node, what } => world.break_host(node.of(world), what),
            Fault::Mode(mode) => {
                world.store.dynamic.synchronous = mode;
                world.notify_all();
            }
            Fault::Outage { millis, extends } => {
                world.network.store_down = true;
                world.later(millis, Fault::Mend(Mend::Outage { extends }));
            }
            Fault::Loss { per_mille, millis } => {
                world.network.loss = per_mille;
                world.later(millis, Fault::Mend(Mend::Loss));
            }
            Fault::PeerLoss { per_mille, millis } => {
                world.network.peer_loss = per_mille;
                world.later(millis, Fault::Mend(Mend::PeerLoss));
            }
            Fault::PeerDelay { most, millis } => {
                world.network.peer_delay = most;
                world.later(millis, Fault::Mend(Mend::PeerDelay));
            }
            Fault::Failsafe(on) => {
                world.store.dynamic.failsafe = on;
                world.notify_all();
            }
            Fault::Switchover {
                candidate,
                leader,
                scheduled,
            } => {
                let leads = world
                    .leader()
                    .map(|leader| world.nodes[leader].name.clone());
                let candidate = candidate.and_then(|node| {
                    Some(world.nodes.get(usize::try_from(node).ok()?)?.name.clone())
                });
                if leads.is_some() && (leader || candidate.is_some()) {
                    let leads = leads.filter(|_| leader);
                    let now = i64::try_from(world.now.0.as_millis()).unwrap_or(0);
                    let at = scheduled
                        .filter(|_| leader)
                        .and_then(|after| Some(WallTime(now + i64::try_from(after).ok()?)));
                    world.store.request(leads, candidate, at);
                    world.notify_all();
                }
            }
            Fault::Ask {
                node,
                reinitialize,
                force,
            } => {
                let node = node.of(world);
                world.command(
                    node,
                    if reinitialize {
                        Command::Reinitialize { force }
                    } else {
                        Command::Restart
                    },
                );
            }
            Fault::Room { wanted, restarts } => world.change_max_connections(wanted, &restarts),
            Fault::Upgrade => world.ask_for_upgrade(),
            Fault::Pause(on) => {
                world.store.dynamic.pause = on;
                world.notify_all();
            }
            Fault::DemoteCluster { promoted, behind } => world.demote_cluster(promoted, behind),
            Fault::PromoteRemote => world.promote_remote(),
            Fault::PromoteCluster => world.promote_cluster(),
            Fault::Mend(mend) => mend.apply(world),
            Fault::Heal => world.heal(),
        }
        world.nodes.iter_mut().for_each(|node| node.wake());
        world.publish_settings();
    }
}

impl Mend {
    fn apply(self, world: &mut World) {
        match self {
            Mend::Store(node) => {
                world.network.cut_from_store.remove(&node);
            }
            Mend::Credentials(node) => {
                world.network.refused.remove(&node);
            }
            Mend::Link(a, b) => {
                for node in [a, b] {
                    world.nodes[node].changed(world.now);
                }
                world.network.cut.remove(&(a, b));
                world.network.cut.remove(&(b, a));
            }
            Mend::Isolation(node) => {
                for other in &mut world.nodes {
                    other.changed(world.now);
                }
                let stays: Vec<bool> = (0..world.nodes.len())
                    .map(|it| world.has(it, production::Lasting::Unplugged))
                    .collect();
                world
                    .network
                    .cut
                    .retain(|(a, b)| (*a != node && *b != node) || stays[*a] || stays[*b]);
            }
            Mend::Answers(node) => {
                world.network.unanswered.remove(&node);
            }
            Mend::Watch(node) => {
                world.network.watch_stalled.remove(&node);
            }
            Mend::Errors => world.network.errors = 0,
            Mend::Delay => world.network.delay = 0,
            Mend::PeerLoss => world.network.peer_loss = 0,
            Mend::PeerDelay => world.network.peer_delay = 0,
            Mend::Outage { extends } => {
                world.network.store_down = false;
                if extends {
                    let now = world.now;
                    world.store.extend(now);
                }
            }
            Mend::Loss => world.network.loss = 0,
        }
        world.notify_all();
    }
}
