//! The simulated world: a store, a network, clients, and nodes that run the real agent and init's real decisions.
//!
//! `scheduler` runs it and `process` starts an agent. `dcs`, `instance`, `peers`, `init` and `watchdog` implement the agent's interfaces.

mod clients;
mod custody;
mod dcs;
mod decisions;
mod disk;
mod forks;
mod init;
mod instance;
mod job;
mod listed;
mod log;
mod logical;
mod malfunction;
mod network;
mod node;
mod other_store;
mod peers;
mod process;
pub(crate) mod production;
mod replication;
mod room;
mod scheduler;
mod server;
mod service;
mod slots;
mod variety;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use howdah_core::cluster::{Initialize, Tags};
use howdah_core::ha::{Decision, Memory, Observation};
use howdah_core::types::{MemberName, Moment};
use howdah_member::dcs::{Document, Expect};

use crate::coverage::Coverage;
use crate::faults::{Fault, Plan};
use crate::invariants::{self, Promise, Violation};
use crate::postgres::Pg;
use crate::rng::Rng;
use crate::store::{Dynamic, Store};
use network::Network;
use room::Room;
use scheduler::{Program, Scheduler};
use variety::Backups;

pub(crate) use custody::{Archive, Condition, Spool};
pub(crate) use disk::Unreadable;
pub(crate) use instance::Command;
pub(crate) use listed::Disk;
pub(crate) use logical::Consumed;
pub(crate) use malfunction::Stall;
pub(crate) use node::Node;
pub(crate) use production::Port;
pub(crate) use slots::SlotFault;
pub(crate) use watchdog::Watchdog;

/// A core under test: the real one, or one with a planted fault.
pub(crate) type Core = fn(&Observation, &Memory) -> Decision;

pub(crate) const TTL: Duration = Duration::from_secs(10);
pub(crate) const LOOP_WAIT: Duration = Duration::from_secs(3);
pub(crate) const RETRY: Duration = Duration::from_secs(3);
/// How long a disk may hang before the agent reacts.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader may be silent when fast failover is on.
pub(crate) const SILENCE: Duration = Duration::from_millis(1200);
const TICK: u64 = 25;
/// The true time at which a run begins.
const EPOCH: Moment = Moment(Duration::from_secs(1000));
/// Multiples of this constant are combined with the seed to derive independent random streams.
const STREAM: u64 = 0x1000_0000_0000;

type Event = Box<dyn FnOnce(&mut World)>;

/// A bug that is planted at one of the agent's interfaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Planted {
    /// A stop cancels the waiting commits, which PostgreSQL then reports as successful.
    CancelsWaitingCommits,
    /// A standby treats a lost connection to the leader's container as that container's death.
    TakesLossForDeath,
    /// A standby advances its copy of the logical slot to its own replay position.
    CopiesRunAhead,
    /// An agent leaves a running primary to an init that knows no deadline for it.
    TrustsANewInit,
    /// When the agent has ended normally, init exits without regard to its deadline.
    ExitsUnderADeadline,
    /// A failsafe promise lasts for the member's `ttl`, and not for the leader's.
    PromisesForItsOwnTtl,
    /// A member agrees to failsafe mode without being bound by that.
    BreaksItsPromise,
    /// Histories are compared by timeline number and position, and not by content.
    ComparesNumbers,
    /// A member starts its node of the embedded store without a roll call.
    OpensAtOnce,
    /// The claim of a store that has continued alone is believed, whatever has become of its original.
    BelievesEveryClaim,
    /// A member promises whatever the leader says about its health.
    PromisesToABrokenLeader,
    /// A router knows no member that the store does not list.
    RouterKnowsOnlyTheStore,
    /// A member with the tag `nofailover` keeps no slots, although it confirms commits.
    NoFailoverKeepsNoSlots,
    /// No round trip is measured, and each request opens a new connection.
    IgnoresDistance,
    /// A new leader lists only the refused segments of which it has a copy.
    ForgetsRefusedSegments,
    /// A leader's heartbeats say nothing about its commits.
    HeartbeatIsATimer,
    /// The store's nodes follow a leader whose heartbeats arrive, although they cannot call it.
    FollowsAnUnreachableNode,
    /// The store's leader stays although a node that is alive cannot talk to it.
    StaysBehindABrokenLink,
    /// A slow write of the store's node starts no trial of the disk.
    WaitsForACommit,
}

/// What the settings of a run allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Allowed {
    /// The times and the repairs are the production mode's defaults.
    pub(crate) production: bool,
    pub(crate) rewind: bool,
    pub(crate) replace: bool,
    pub(crate) hand_over: bool,
    /// `maximum_lag_on_syncnode`, in bytes.
    pub(crate) lag: Option<u64>,
    /// A leader that is cut off from the store and from all members holds back its commits.
    pub(crate) hold: bool,
    pub(crate) watchdog: Watchdog,
    /// `primary_start_timeout`.
    pub(crate) start: Duration,
    /// `primary_answer_timeout`.
    pub(crate) answer: Duration,
    /// A running standby can change its upstream without a restart (PostgreSQL 13 and later).
    pub(crate) reloads: bool,
    /// A member can be restored from a backup while the cluster has no leader.
    pub(crate) restore: bool,
    /// A silent leader is replaced before its lease ends.
    pub(crate) fast: bool,
    /// `silence_failover_timeout`.
    pub(crate) silence_failover_timeout: Option<Duration>,
}

/// The default `primary_start_timeout` of a run.
pub(crate) const START: Duration = Duration::from_secs(6);

/// The `primary_answer_timeout` of a run.
pub(crate) const ANSWER: Duration = Duration::from_secs(8);

pub(crate) struct World {
    pub(crate) now: Moment,
    pub(crate) rng: Rng,
    /// The event queue, ordered by time and then by the order of scheduling.
    events: BTreeMap<(Moment, u64), Event>,
    order: u64,
    scheduler: Option<Scheduler>,
    /// The agents that have been started and not polled yet, each with its node and process ID.
    spawned: Vec<(usize, u64, Program)>,
    /// Every version of the settings, the initial one first.
    settings: Vec<(Dynamic, Allowed)>,
    /// The members run as services on hosts, where PostgreSQL can outlive init.
    pub(crate) on_hosts: bool,
    /// The configuration lists the members, as in the production mode.
    pub(crate) is_listed: bool,
    pub(crate) production: Option<production::Production>,
    /// Set once the store has been started from the members' disks.
    embedded: Option<listed::EmbeddedStore>,
    /// The faults that the seed has planned.
    pub(crate) faults: Vec<Fault>,
    /// A search for a planted bug leaves this run out, because it lacks what the bug needs.
    pub(crate) is_skipped: bool,
    /// The run has none of the planned faults, and ends after so many milliseconds. Such runs are cheap enough to search for a narrow race.
    pub(crate) ends_early: Option<u64>,
    /// Jobs, starts and messages occasionally fail or are slow, even without a fault.
    pub(crate) has_mishaps: bool,
    /// Agents and containers are killed within jobs.
    pub(crate) interrupts_jobs: bool,
    /// Two timelines may have one number, because promotions ignore the reserved one, as Patroni's do.
    pub(crate) allows_twins: bool,
    pub(crate) nodes: Vec<Node>,
    pub(crate) store: Store,
    other_store: other_store::OtherStore,
    /// The primary of another cluster, which a standby cluster follows.
    pub(crate) remote: Pg,
    /// Backups and archived WAL.
    pub(crate) elsewhere: Backups,
    /// The archive of a run that checks the custody of WAL.
    pub(crate) wal_archive: Option<Archive>,
    /// When the cluster last became a standby cluster or stopped being one.
    pub(crate) converted: Option<Moment>,
    pub(crate) network: Network,
    pub(crate) allowed: Allowed,
    pub(crate) trace: Vec<String>,
    /// No trace is recorded.
    pub(crate) no_trace: bool,
    pub(crate) violation: Option<Violation>,
    /// For a switchover in progress: the old leader's server, whose WAL the new leader must have, and the member that was handed the key.
    pub(crate) planned: Option<(Pg, MemberName)>,
    /// The latest acknowledged commit, which every later primary must have (S2).
    pub(crate) promise: Option<Promise>,
    /// A data directory was removed while another member had a copy.
    pub(crate) data_was_lost: bool,
    pub(crate) healed: Option<Moment>,
    /// Since when the leader key has been free.
    pub(crate) key_free_since: Option<Moment>,
    /// How long the leader key was free before its latest holder took it.
    pub(crate) key_was_free: Duration,
    pub(crate) planted: Option<Planted>,
    /// Disables init's guard, and the lease checks of the start and promotion jobs. These safeguards would hide some faults that are planted in the
    /// core.
    pub(crate) core_alone: bool,
    /// Planted fault: changes the set of slots that a node should have.
    pub(crate) slot_fault: Option<SlotFault>,
    /// The store keeps the leader key for a full `ttl` after each renewal.
    pub(crate) guarantees_full_ttl: bool,
    /// There is a permanent logical slot.
    pub(crate) decodes: bool,
    /// What the logical slot's consumer has received from each history, the latest last.
    pub(crate) consumed: Vec<Consumed>,
    room: Room,
    pub(crate) coverage: Coverage,
    /// The version and number of every timeline opened so far.
    opened: BTreeSet<(u64, u32)>,
    pub(crate) core: Core,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let count = usize::try_from(rng.between(2, 7)).unwrap_or(3);
        let mut allowed = Allowed {
            production: false,
            rewind: rng.per_mille(700),
            replace: rng.per_mille(700),
            hand_over: rng.per_mille(700),
            lag: rng.per_mille(300).then(|| rng.between(400, 6000)),
            hold: true,
            watchdog: Watchdog::Off,
            start: START,
            answer: ANSWER,
            reloads: true,
            restore: false,
            fast: false,
            silence_failover_timeout: None,
        };
        let mut nodes: Vec<Node> = (0..count).map(|i| Node::new(i, &mut rng)).collect();
        let mut plan = Plan::new(&mut rng, count);
        plan.resume(&mut Rng::new(seed ^ (17 * STREAM)));
        plan.without_store(&mut Rng::new(seed ^ STREAM), count);
        plan.leader_alone(&mut Rng::new(seed ^ (2 * STREAM)));
        plan.impairment(&mut Rng::new(seed ^ (3 * STREAM)), count);
        allowed.watchdog = plan.watchdogs(&mut Rng::new(seed ^ (4 * STREAM)), count);
        plan.lost_data(&mut Rng::new(seed ^ (5 * STREAM)), count);
        plan.hung_disks(&mut Rng::new(seed ^ (11 * STREAM)), count);
        plan.room(&mut Rng::new(seed ^ (9 * STREAM)), count);
        if !plan.malfunctions(&mut Rng::new(seed ^ (21 * STREAM)), count) {
            // The default, which is longer than a run.
            allowed.answer = Duration::from_secs(120);
        }
        let upgrades = plan.upgrade(&mut Rng::new(seed ^ (12 * STREAM)));
        allowed.fast = Rng::new(seed ^ (10 * STREAM)).per_mille(800);
        let has_lease = Rng::new(seed ^ (13 * STREAM)).per_mille(500);
        allowed.silence_failover_timeout =
            has_lease.then_some(howdah_core::lease::MIN_SILENCE_FAILOVER_TIMEOUT);
        let mut chance = Rng::new(seed ^ (6 * STREAM));
        if chance.per_mille(300) {
            // With a timeout of zero, a crashed primary gives up the leader key at once.
            allowed.start = Duration::from_secs(5 * chance.below(4));
        }
        let mut chance = Rng::new(seed ^ (7 * STREAM));
        if count > 2 && chance.per_mille(200) {
            // The last node streams from a random other node, which is usually a standby.
            let from = chance.below(count as u64 - 1);
            nodes[count - 1].tags.replicatefrom = MemberName::new(format!("n{from}")).ok();
        }
        let mut chance = Rng::new(seed ^ (22 * STREAM));
        let mut on_hosts = false;
        match chance.below(20) {
            0..6 => {
                plan.bursts(&mut chance, count);
                on_hosts = chance.per_mille(500);
            }
            6 => plan.snapshot(&mut chance, count),
            7 => plan.rolling_outage(&mut chance, count),
            _ => {}
        }
        let mut world = World::of(rng, nodes, allowed, plan.dynamic);
        (world.on_hosts, world.has_mishaps) = (on_hosts, true);
        world.allows_twins = chance.per_mille(200) && plan.is_asynchronous();
        world.interrupts_jobs = chance.per_mille(150) && !plan.is_paused();
        world.vary(Rng::new(seed ^ (8 * STREAM)));
        if upgrades {
            // Backups and logical slots from before an upgrade are useless after it.
            (world.allowed.restore, world.decodes) = (false, false);
        }
        for (millis, fault) in &plan.faults {
            let planned = fault.clone();
            world.soon(*millis, |world| {
                if world.ends_early.is_none() {
                    planned.apply(world);
                }
            });
            world.faults.push(fault.clone());
        }
        world
    }

    /// Lists the members in some runs. The searches for planted bugs do without, because the roll call hides some of those.
    pub(crate) fn list_members_by_chance(&mut self, seed: u64) {
        self.is_listed |= Rng::new(seed ^ (23 * STREAM)).per_mille(150);
    }

    /// Creates a world without tags, slow standbys, mishaps or planned faults.
    pub(crate) fn calm(seed: u64, count: usize, dynamic: Dynamic) -> Self {
        let mut rng = Rng::new(seed);
        let allowed = Allowed {
            production: false,
            rewind: true,
            replace: true,
            hand_over: true,
            lag: None,
            hold: true,
            watchdog: Watchdog::Off,
            start: START,
            answer: ANSWER,
            reloads: true,
            restore: false,
            fast: false,
            silence_failover_timeout: None,
        };
        let mut nodes: Vec<Node> = (0..count).map(|i| Node::new(i, &mut rng)).collect();
        for node in &mut nodes {
            (node.tags, node.slow) = (Tags::default(), false);
        }
        World::of(rng, nodes, allowed, dynamic)
    }

    fn of(rng: Rng, nodes: Vec<Node>, allowed: Allowed, dynamic: Dynamic) -> Self {
        let count = nodes.len();
        let mut remote = Pg::empty();
        remote.initdb(0);
        let mut world = World {
            now: EPOCH,
            rng,
            events: BTreeMap::new(),
            order: 0,
            scheduler: None,
            spawned: Vec::new(),
            settings: Vec::new(),
            on_hosts: false,
            is_listed: false,
            production: None,
            embedded: None,
            faults: Vec::new(),
            is_skipped: false,
            ends_early: None,
            has_mishaps: false,
            interrupts_jobs: false,
            allows_twins: false,
            nodes,
            store: Store::default(),
            other_store: Default::default(),
            remote,
            elsewhere: Backups::default(),
            wal_archive: None,
            converted: None,
            network: Network::default(),
            allowed,
            trace: Vec::new(),
            no_trace: false,
            violation: None,
            planned: None,
            promise: None,
            data_was_lost: false,
            healed: None,
            key_free_since: None,
            key_was_free: Duration::ZERO,
            planted: None,
            core_alone: false,
            slot_fault: None,
            guarantees_full_ttl: true,
            decodes: false,
            consumed: Vec::new(),
            room: Room::default(),
            coverage: Coverage::default(),
            opened: BTreeSet::new(),
            core: howdah_core::ha::decide,
        };
        world.store.dynamic = dynamic;
        world.soon(TICK, World::tick);
        for node in 0..count {
            world.boot(node, node as u64 * 40);
        }
        world
    }

    fn mishap(&mut self, per_mille: u64) -> bool {
        self.has_mishaps && self.rng.per_mille(per_mille)
    }

    /// Returns a number that no other call returns.
    fn unique(&mut self) -> u64 {
        self.order += 1;
        self.order
    }

    fn at(&mut self, when: Moment, event: impl FnOnce(&mut World) + 'static) {
        let order = self.unique();
        self.events
            .insert((when.max(self.now), order), Box::new(event));
    }

    pub(crate) fn soon(&mut self, millis: u64, event: impl FnOnce(&mut World) + 'static) {
        self.at(self.now + Duration::from_millis(millis), event);
    }

    fn next_event(&self) -> Option<Moment> {
        self.events.first_key_value().map(|((at, _), _)| *at)
    }

    pub(crate) fn say(&mut self, text: impl FnOnce() -> String) {
        if self.no_trace {
            return;
        }
        let at = self.now.since(EPOCH).as_millis();
        self.trace
            .push(format!("{:>7}.{:03} {}", at / 1000, at % 1000, text()));
    }

    pub(crate) fn fail(&mut self, rule: &'static str, detail: String) {
        if self.violation.is_none() {
            self.say(|| format!("VIOLATION {rule}: {detail}"));
            self.violation = Some(Violation { rule, detail });
        }
    }

    /// Sets the time and handles the events that are due, up to the first violation.
    fn advance_to(&mut self, now: Moment) {
        self.now = now;
        while self.violation.is_none()
            && let Some(next) = self.events.first_entry().filter(|it| it.key().0 <= now)
        {
            next.remove()(self);
            invariants::after_every_step(self);
        }
    }

    pub(crate) fn later(&mut self, millis: u64, fault: Fault) {
        self.soon(millis, |world| fault.apply(world));
    }

    /// Ends the faults, except for `Fault::CannotServe`. The cluster must recover from their effects by itself.
    pub(crate) fn heal(&mut self) {
        self.healed = Some(self.now);
        if !self.network.cut.is_empty() {
            // An election in progress may have missed a member that was unreachable until now.
            for node in &mut self.nodes {
                node.changed(self.now);
            }
        }
        self.network = Network::default();
        self.repair_hosts();
        if self.production.is_none() {
            (self.store.dynamic.pause, self.store.dynamic.ttl) = (false, TTL);
        }
        // A member that died while creating the cluster leaves its claim on `initialize`. Only an operator can know that it will not come back, so do
        // the operator's part here.
        if self.store.cluster.initialize == Initialize::InProgress
            && self.store.cluster.leader.is_none()
        {
            self.store
                .write(Document::Initialize, None, Expect::Anything);
        }
        for node in 0..self.nodes.len() {
            self.thaw(node);
            self.nodes[node].disk = None;
            self.nodes[node].unreadable = None;
            self.repair_device(node);
            self.boot(node, 10);
        }
        self.notify_all();
    }
}
