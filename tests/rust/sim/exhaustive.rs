//! An exhaustive search of all orders of events on three nodes, up to a fixed depth. It covers elections while the synchronous set changes.
//!
//! The search has no randomness and only a coarse model of time. It starts from a settled cluster, and tries every possible event in every state that
//! it reaches. One kind of event runs a node's turn (with the real core) up to the next step that others can observe, with every possible outcome of
//! a write. The other events are external: a commit, a standby receiving WAL, a lost or new connection, the leader's death, an agent restart, or a
//! change of mode.
//!
//! The invariant is S2. A promoted member has every commit that was acknowledged before, and the leader has every commit that is acknowledged later.

mod death;
mod steps;
mod takeover;

use std::collections::HashSet;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::{Cluster, ConfigDocument, Initialize, Leader, SyncState};
use howdah_core::ha::decision::Job;
use howdah_core::ha::observation::{
    Acknowledged, Connection, Death, Divergence, JobEnd, JobView, LeaseView, Observation,
    ReceiveStop, Replication, SenderSyncState, Silence, StandbyNames, StoreView, Synchronous,
    Upstream,
};
use howdah_core::ha::{Memory, decide};
use howdah_core::types::{Lsn, MemberName, Moment, PgState, Revision, Role};

use crate::observation;
use crate::postgres::{Pg, Server};
use crate::store::{Dynamic, system_id};
use crate::synchronous::Rule;
use crate::world::{Allowed, Core, START, Watchdog};

const NODES: usize = 3;
/// The default search depth, in events. `HOWDAH_SIM_DEPTH` overrides it.
const DEPTH: usize = 5;
/// Longer than PostgreSQL's processes need to apply a changed setting.
const MOMENT: Duration = Duration::from_millis(150);
/// Longer than a silent leader is tolerated.
const SILENT_FOR: Duration = Duration::from_secs(3);

/// How many more events of each kind may happen.
#[derive(Debug, Clone, Copy)]
struct Budget {
    commits: u8,
    doubts: u8,
    losses: u8,
    connections: u8,
    restarts: u8,
    modes: u8,
    moments: u8,
    /// How often the standbys may stop or resume hearing the leader.
    silences: u8,
}

#[derive(Debug, Clone)]
struct Node {
    alive: bool,
    /// The agent is frozen, and so is every guard that would stop PostgreSQL in its place.
    frozen: bool,
    pg: Pg,
    /// The node receives no WAL until `sync` has a revision other than this one.
    receive_stop: Option<Revision>,
    connected: bool,
    set: Option<StandbyNames>,
    divergence: Divergence,
    lease: Option<Moment>,
    memory: Memory,
    finished: Option<(Job, JobEnd)>,
    turn: Option<Box<Observation>>,
}

#[derive(Debug, Clone)]
struct Model {
    now: Moment,
    allowed: Allowed,
    /// No standby has heard from the leader for a long time, although it may be healthy.
    silent: bool,
    /// The exit of the leader's container, as the standbys have observed it.
    death: Option<Death>,
    mode: Synchronous,
    cluster: Cluster,
    revision: u64,
    /// An unanswered write that may still reach the store.
    late: Option<SyncState>,
    nodes: Vec<Node>,
    /// The acknowledged commits: a snapshot of the server, and the position up to which it acknowledged them.
    told: Vec<(Pg, u64)>,
    budget: Budget,
    broken: Option<String>,
    /// The last step changed something that other nodes can observe.
    noticed: bool,
}

/// What happens to a write to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Answered,
    /// The write is applied, but the answer is lost.
    AnswerLost,
    /// The write is not answered and may be applied later.
    Late,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Step(usize, Fate),
    Commit(usize),
    Receive(usize),
    Disconnect(usize),
    Connect(usize),
    /// The leader's node dies, and its lease ends.
    LoseLeader,
    /// The leader's container exits, but its key stays in the store.
    EndContainer,
    /// The leader's agent and guards freeze while its PostgreSQL keeps running, and its lease ends.
    Abandon,
    /// A dead node comes back with PostgreSQL stopped.
    Revive(usize),
    RestartAgent(usize),
    Arrive,
    Mode(Synchronous),
    Moment,
    /// The standbys stop hearing the leader, or hear it again.
    Silence,
}

fn name(node: usize) -> MemberName {
    MemberName::new(format!("n{node}")).expect("not empty")
}

fn index(name: &MemberName) -> Option<usize> {
    (0..NODES).find(|node| self::name(*node) == *name)
}

fn upstream(node: usize) -> Upstream {
    Upstream::Member {
        name: name(node),
        conn_url: format!("postgres://{}:5432/postgres", name(node)),
    }
}

const ALLOWED: Allowed = Allowed {
    production: false,
    silence_failover_timeout: None,
    rewind: true,
    replace: true,
    hand_over: true,
    lag: None,
    hold: false,
    watchdog: Watchdog::Off,
    start: START,
    answer: Duration::from_secs(120),
    reloads: true,
    restore: false,
    fast: false,
};
const QUORUM: Synchronous = Synchronous::Quorum {
    strict: false,
    count: 1,
};
const PRIORITY: Synchronous = Synchronous::Priority {
    strict: false,
    count: 1,
};

impl Model {
    /// A cluster in which n0 leads and the others stream from it. The published synchronous state matches the primary's setting.
    fn settled(
        mode: Synchronous,
        voters: &[usize],
        quorum: u32,
        names: &str,
        allowed: Allowed,
    ) -> Self {
        let mut primary = Pg::empty();
        primary.initdb(1);
        primary.never_led = false;
        primary.names = names.to_owned();
        let names = (!names.is_empty()).then(|| names.to_owned());
        let nodes = (0..NODES)
            .map(|node| {
                let mut pg = primary.clone();
                if node != 0 {
                    pg.copy_of(&primary, upstream(0));
                    (pg.server, pg.recovery, pg.streaming) = (Server::Up, true, true);
                }
                Node {
                    alive: true,
                    frozen: false,
                    pg,
                    receive_stop: None,
                    connected: node != 0,
                    set: (node == 0).then(|| StandbyNames::Managed(names.clone())),
                    divergence: Divergence::Unchecked,
                    lease: None,
                    memory: Memory::default(),
                    finished: None,
                    turn: None,
                }
            })
            .collect();
        let cluster = Cluster {
            initialize: Initialize::Done(system_id(0)),
            config: Some(ConfigDocument {
                data: serde_json::Map::new(),
                revision: Revision(1),
            }),
            leader: Some(Leader {
                name: name(0),
                revision: Revision(2),
                session: None,
            }),
            sync: SyncState {
                revision: Some(Revision(3)),
                leader: Some(name(0)),
                quorum,
                standbys: voters.iter().map(|node| name(*node)).collect(),
                generation: 0,
            },
            ..Cluster::default()
        };
        let now = Moment(Duration::from_secs(1000));
        let mut model = Model {
            now,
            allowed,
            silent: false,
            death: None,
            mode,
            cluster,
            revision: 10,
            late: None,
            nodes,
            told: Vec::new(),
            budget: Budget {
                commits: 2,
                doubts: 1,
                losses: 2,
                connections: 2,
                restarts: 1,
                modes: 1,
                moments: 2,
                silences: 0,
            },
            broken: None,
            noticed: false,
        };
        model.nodes[0].lease = Some(now);
        // Run two rounds of turns, so that every node has observed the cluster and the leader's server does not count as newly started.
        for _ in 0..2 {
            for node in 0..NODES {
                while model.step(node, Fate::Answered, decide) {}
            }
            model.now = model.now + Duration::from_secs(4);
            for node in 0..NODES {
                model.nodes[node].lease = model.nodes[node].lease.map(|_| model.now);
            }
        }
        model
    }

    /// The nodes that accept writes. There can be several while a leader does not yet know that it has been replaced.
    fn primaries(&self) -> impl Iterator<Item = usize> + '_ {
        (0..NODES).filter(|node| self.nodes[*node].alive && self.nodes[*node].pg.accepts_writes())
    }

    /// Returns the primary that `node` streams from.
    fn streams(&self, node: usize) -> Option<usize> {
        let n = &self.nodes[node];
        let Some(Upstream::Member { name, .. }) = &n.pg.follows else {
            return None;
        };
        let runs = n.alive && n.connected && n.pg.server == Server::Up && n.pg.recovery;
        let source = index(name).filter(|_| runs)?;
        let fits = n.pg.is_prefix_of(&self.nodes[source].pg);
        self.primaries()
            .find(|primary| *primary == source && fits && *primary != node)
    }

    fn snapshot(&self) -> Cluster {
        let mut cluster = self.cluster.clone();
        for node in (0..NODES).filter(|node| self.nodes[*node].alive) {
            let n = &self.nodes[node];
            let (role, state) = match (n.pg.server, n.pg.recovery) {
                (Server::Up, false) => (Role::Primary, PgState::Running),
                (Server::Up, true) => (Role::Replica, PgState::Running),
                (Server::Down { .. } | Server::Starting { .. }, _) => {
                    (Role::Replica, PgState::Stopped)
                }
            };
            let mut member = observation::member(
                &name(node),
                role,
                state,
                n.pg.position().and_then(|position| position.timeline()),
                howdah_core::cluster::Tags::default(),
                Lsn(n.pg.end),
            );
            member.wal_link = n.memory.published_wal_link();
            cluster.members.insert(name(node), member);
        }
        cluster
    }

    fn replication(&self, node: usize) -> Option<Replication> {
        let pg = &self.nodes[node].pg;
        if pg.server != Server::Up {
            return None;
        }
        let names: Vec<(String, u64)> = (0..NODES)
            .filter(|other| self.streams(*other) == Some(node))
            .map(|other| (name(other).to_string(), self.nodes[other].pg.end))
            .collect();
        let flushed = names.iter().map(|(n, end)| (n.as_str(), *end)).collect();
        let rule = Rule::read(&pg.names);
        let standbys = names
            .iter()
            .map(|(name, end)| Connection {
                name: name.clone(),
                streaming: true,
                standing: rule
                    .as_ref()
                    .map_or(SenderSyncState::Async, |rule| rule.standing(name, &flushed)),
                written: Some(Lsn(*end)),
                flushed: Some(Lsn(*end)),
                replayed: Some(Lsn(*end)),
            })
            .collect();
        Some(Replication {
            at: self.now,
            names: pg.names.clone(),
            acknowledged: Acknowledged::Flushed,
            standbys,
            checkpointing: false,
        })
    }

    fn observe(&self, node: usize) -> Observation {
        let n = &self.nodes[node];
        let dynamic = Dynamic {
            synchronous: self.mode,
            ..Dynamic::default()
        };
        let mut obs = observation::plain(name(node), self.now, dynamic, self.allowed);
        obs.store = StoreView::Fresh(Arc::new(self.snapshot()));
        obs.lease = self.lease(node);
        obs.job = match &n.finished {
            Some((job, end)) => JobView::Finished {
                job: job.clone(),
                end: end.clone(),
            },
            None => JobView::Idle,
        };
        let heard = Moment(self.now.0.saturating_sub(SILENT_FOR));
        let leader = self.cluster.leader.as_ref().filter(|_| self.silent);
        obs.silence = leader.map(|leader| Silence {
            of: leader.name.clone(),
            since: heard,
            gone: false,
        });
        obs.death = self.death.clone().filter(|death| death.of != obs.me);
        self.look_at_server(node, &mut obs);
        obs
    }

    fn lease(&self, node: usize) -> Option<LeaseView> {
        self.nodes[node].lease.map(|sent| LeaseView {
            sent,
            expires: sent + Duration::from_secs(10),
        })
    }

    fn look_at_server(&self, node: usize, obs: &mut Observation) {
        let n = &self.nodes[node];
        let mut pg = n.pg.clone();
        pg.streaming = self.streams(node).is_some();
        obs.postgres = observation::server(&pg);
        obs.postgres.role = match (pg.server, pg.recovery) {
            (Server::Up, false) => Role::Primary,
            (Server::Up | Server::Starting { .. }, true) => Role::Replica,
            (Server::Down { .. } | Server::Starting { .. }, _) => Role::Demoted,
        };
        obs.postgres.divergence = n.divergence.clone();
        obs.postgres.standby_names = n.set.clone();
        obs.postgres.replication = self.replication(node);
        let receives = !matches!(pg.follows, None | Some(Upstream::Nobody));
        obs.postgres.receive_stop = n.receive_stop.map(|from| ReceiveStop {
            from,
            done: pg.server == Server::Up && pg.recovery && !receives,
        });
    }

    /// Acknowledges to clients the commits that the synchronous standbys have confirmed.
    fn acknowledge(&mut self) {
        if self.mode == Synchronous::Off {
            // Nothing holds a commit back, so a second primary is a second writer.
            if self.primaries().count() > 1 {
                self.broken = Some("two members accept writes".to_owned());
            }
            return;
        }
        for primary in self.primaries().collect::<Vec<_>>() {
            self.acknowledge_of(primary);
        }
    }

    fn acknowledge_of(&mut self, primary: usize) {
        let names: Vec<(String, u64)> = (0..NODES)
            .filter(|other| self.streams(*other) == Some(primary))
            .map(|other| (name(other).to_string(), self.nodes[other].pg.end))
            .collect();
        let flushed = names.iter().map(|(n, end)| (n.as_str(), *end)).collect();
        let pg = &self.nodes[primary].pg;
        let confirmed = match Rule::read(&pg.names) {
            None => Some(pg.end),
            Some(rule) => rule.confirmed(&flushed),
        };
        let Some(upto) = confirmed.map(|upto| upto.min(pg.end)) else {
            return;
        };
        let leads = |other: &usize| self.cluster.is_led_by(&name(*other));
        let successor = self
            .primaries()
            .find(|other| *other != primary && leads(other));
        if let Some(other) = successor
            && !self.nodes[other].pg.has(&pg.history, upto)
        {
            self.broken = Some(format!(
                "n{primary} acknowledged up to {upto} what n{other} does not have, which leads"
            ));
        }
        let pg = pg.clone();
        let includes = |(of, told): &(Pg, u64)| *told <= upto && pg.has(&of.history, *told);
        self.told.retain(|told| !includes(told));
        let known = |(of, told): &(Pg, u64)| of.history == pg.history && *told >= upto;
        if !self.told.iter().any(known) {
            self.told.push((pg, upto));
        }
    }

    fn promoted(&mut self, node: usize) {
        let pg = &self.nodes[node].pg;
        let lacks = |(of, upto): &&(Pg, u64)| !pg.has(&of.history, *upto);
        if let Some((_, upto)) = self.told.iter().find(lacks) {
            self.broken = Some(format!(
                "n{node} was promoted at {} without what was acknowledged up to {upto}",
                pg.end
            ));
        }
    }

    fn next_revision(&mut self) -> Revision {
        self.revision += 1;
        Revision(self.revision)
    }

    fn store_sync(&mut self, sync: SyncState) -> bool {
        let same = sync.revision == self.cluster.sync.revision;
        if same {
            let revision = Some(self.next_revision());
            self.cluster.sync = SyncState { revision, ..sync };
        }
        same
    }

    /// Returns all events that can happen next.
    fn events(&self) -> Vec<Event> {
        let (mut events, budget) = (Vec::new(), self.budget);
        for node in 0..NODES {
            let n = &self.nodes[node];
            if !n.alive {
                if budget.losses > 0 {
                    events.push(Event::Revive(node));
                }
                continue;
            }
            if !n.frozen {
                events.push(Event::Step(node, Fate::Answered));
                if budget.doubts > 0 {
                    events.push(Event::Step(node, Fate::AnswerLost));
                    events.push(Event::Step(node, Fate::Late));
                }
                if budget.restarts > 0 && n.turn.is_some() {
                    events.push(Event::RestartAgent(node));
                }
            }
            if let Some(primary) = self.streams(node)
                && n.pg.end < self.nodes[primary].pg.end
            {
                events.push(Event::Receive(node));
            }
            if budget.connections > 0 && n.pg.recovery {
                events.push(if n.connected {
                    Event::Disconnect(node)
                } else {
                    Event::Connect(node)
                });
            }
        }
        if budget.commits > 0 {
            events.extend(self.primaries().map(Event::Commit));
        }
        if budget.losses > 0 && self.cluster.leader.is_some() {
            events.push(Event::LoseLeader);
        }
        if budget.modes > 0 {
            events.push(Event::Mode(if self.mode == QUORUM {
                PRIORITY
            } else {
                QUORUM
            }));
        }
        if self.late.is_some() {
            events.push(Event::Arrive);
        }
        if budget.moments > 0 {
            events.push(Event::Moment);
        }
        if budget.silences > 0 {
            events.push(Event::Silence);
        }
        events
    }

    /// Applies an event. Returns `false` if it is equivalent to another possible event, so that the search can skip it.
    fn happen(&mut self, event: Event, core: Core) -> bool {
        match event {
            Event::Step(node, fate) => {
                let (before, late) = (self.cluster.sync.revision, self.late.clone());
                self.advance(node, fate, core);
                if fate != Fate::Answered {
                    if before == self.cluster.sync.revision && late == self.late {
                        return false;
                    }
                    self.budget.doubts -= 1;
                }
            }
            Event::Commit(primary) => {
                self.budget.commits -= 1;
                self.nodes[primary].pg.end += 10;
            }
            Event::Receive(node) => {
                if let Some(primary) = self.streams(node) {
                    let from = self.nodes[primary].pg.clone();
                    self.nodes[node].pg.receive(&from, from.end);
                    self.nodes[node].pg.was_primary = false;
                }
            }
            Event::Disconnect(node) => {
                self.budget.connections -= 1;
                self.nodes[node].connected = false;
            }
            Event::Connect(node) => {
                self.budget.connections -= 1;
                self.nodes[node].connected = true;
            }
            Event::LoseLeader => {
                self.budget.losses -= 1;
                let leader = self.cluster.leader.take();
                if let Some(node) = leader.and_then(|leader| index(&leader.name)) {
                    let n = &mut self.nodes[node];
                    n.pg.kill(false);
                    (n.alive, n.lease, n.turn) = (false, None, None);
                }
            }
            Event::EndContainer => {
                let leader = self.cluster.leader.clone().expect("somebody leads");
                let n = &mut self.nodes[index(&leader.name).expect("a member")];
                n.pg.kill(false);
                (n.alive, n.lease, n.turn) = (false, None, None);
                self.death = leader.session.map(|session| Death {
                    of: leader.name,
                    session,
                    at: self.now,
                });
            }
            Event::Abandon => {
                let leader = self.cluster.leader.take();
                if let Some(node) = leader.and_then(|leader| index(&leader.name)) {
                    let n = &mut self.nodes[node];
                    (n.frozen, n.lease, n.turn) = (true, None, None);
                }
            }
            Event::Revive(node) => {
                self.budget.losses -= 1;
                let n = &mut self.nodes[node];
                (n.alive, n.connected) = (true, true);
                (n.memory, n.set, n.finished) = (Memory::default(), None, None);
                n.divergence = Divergence::Unchecked;
            }
            Event::RestartAgent(node) => {
                self.budget.restarts -= 1;
                let n = &mut self.nodes[node];
                (n.memory, n.turn, n.lease, n.finished) = (Memory::default(), None, None, None);
                let running = (!n.pg.names.is_empty()).then(|| n.pg.names.clone());
                n.set = Some(StandbyNames::Managed(running));
            }
            Event::Arrive => {
                if let Some(sync) = self.late.take() {
                    self.store_sync(sync);
                }
            }
            Event::Mode(mode) => {
                self.budget.modes -= 1;
                self.mode = mode;
            }
            Event::Moment => {
                self.budget.moments -= 1;
                self.now = self.now + MOMENT;
            }
            Event::Silence => {
                self.budget.silences -= 1;
                self.silent = !self.silent;
            }
        }
        self.acknowledge();
        true
    }

    fn fingerprint(&self) -> u64 {
        struct Text(DefaultHasher);
        impl std::fmt::Write for Text {
            fn write_str(&mut self, text: &str) -> std::fmt::Result {
                self.0.write(text.as_bytes());
                Ok(())
            }
        }
        let mut text = Text(DefaultHasher::new());
        write!(text, "{self:?}").expect("a hasher takes everything");
        text.0.finish()
    }
}

/// A violation, and the events that lead to it.
struct Found {
    what: String,
    path: Vec<Event>,
}

/// Searches breadth-first through all orders of up to `depth` events. Returns the number of states, or the shortest path to a violation.
fn search(start: Model, depth: usize, core: Core) -> Result<usize, Found> {
    let mut known = HashSet::from([start.fingerprint()]);
    let mut layer = vec![(start, Vec::new())];
    for _ in 0..depth {
        let mut next = Vec::new();
        for (model, path) in layer {
            for event in model.events() {
                let mut after = model.clone();
                if !after.happen(event, core) {
                    continue;
                }
                let mut path = path.clone();
                path.push(event);
                if let Some(what) = after.broken {
                    return Err(Found { what, path });
                }
                if known.insert(after.fingerprint()) {
                    next.push((after, path));
                }
            }
        }
        layer = next;
    }
    Ok(known.len())
}

/// Asserts that the search found a lost commit or two writers. A turn that never rests is also a violation, but not the one that was planted.
#[track_caller]
fn assert_unsafe(found: Result<usize, Found>) {
    let Err(Found { what, .. }) = found else {
        panic!("not found");
    };
    assert!(!what.contains("does not come to rest"), "{what}");
}

/// A short run searches one event less deep, which leaves a fraction of the states.
fn scaled(depth: usize) -> usize {
    depth - usize::from(crate::seeds() < crate::MANY_SEEDS)
}

fn depth() -> usize {
    crate::number("HOWDAH_SIM_DEPTH")
        .and_then(|depth| usize::try_from(depth).ok())
        .unwrap_or_else(|| scaled(DEPTH))
}

fn quorum() -> Model {
    Model::settled(QUORUM, &[1, 2], 1, "ANY 1 (n1,n2)", ALLOWED)
}

/// A commit was acknowledged with n1's confirmation, and then n1 disconnected. n2 lags, and the leader has begun to remove n1 from the synchronous
/// set.
fn after_a_commit_on_one() -> Model {
    let mut model = quorum();
    for event in [
        Event::Commit(0),
        Event::Receive(1),
        Event::Disconnect(1),
        Event::Step(0, Fate::Answered),
    ] {
        model.happen(event, decide);
    }
    model
}

fn priority() -> Model {
    Model::settled(PRIORITY, &[1], 0, "n1", ALLOWED)
}

/// Asserts that the real core violates nothing, and that the search reaches more than `least` states.
fn holds(start: Model, least: usize) {
    holds_to(start, depth(), least);
}

fn holds_to(start: Model, depth: usize, least: usize) {
    match search(start, depth, decide) {
        Ok(states) => assert!(states > least, "only {states} states"),
        Err(Found { what, path }) => panic!("{what}: {path:#?}"),
    }
}

#[test]
fn every_order_of_events_in_quorum_mode_keeps_what_was_acknowledged() {
    holds(quorum(), 300);
    holds(after_a_commit_on_one(), 300);
}

#[test]
fn every_order_of_events_in_priority_mode_keeps_what_was_acknowledged() {
    holds(priority(), 300);
}

#[test]
fn the_search_finds_a_leader_without_votes() {
    let mut start = after_a_commit_on_one();
    start.nodes[1].alive = false;
    let found = search(start, DEPTH, crate::planted::leads_without_votes);
    assert_unsafe(found);
}

#[test]
fn the_search_finds_an_early_quorum() {
    let found = search(
        after_a_commit_on_one(),
        DEPTH,
        crate::planted::lowers_the_quorum_early,
    );
    assert_unsafe(found);
}
