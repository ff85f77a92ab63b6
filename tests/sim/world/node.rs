//! A simulated node: a container with an agent, PostgreSQL and init's guard.

use std::collections::BTreeMap;
use std::time::Duration;

use howdah::cluster::Tags;
use howdah::ha::Memory;
use howdah::ha::decision::Job;
use howdah::ha::observation::{PeerAnswer, Process, Request, Synchronous};
use howdah::types::{Lsn, MemberName, Moment, PgState, Revision};

use super::agent::{Agent, AgentEvent};
use super::network::Copy;
use super::replication::Sender;
use super::watchdog::Device;
use super::{Event, World};
use crate::clock::Clock;
use crate::postgres::{Pg, Server};
use crate::rng::Rng;
use crate::store::{Dynamic, system_id};

/// How long init needs to act after its container resumes from a halt.
const INIT_WAKES: Duration = Duration::from_millis(50);

pub(crate) struct Node {
    pub(crate) name: MemberName,
    pub(crate) pg: Pg,
    pub(crate) tags: Tags,
    /// The container runs.
    pub(crate) up: bool,
    pub(super) incarnation: u32,
    /// How many times the container has exited.
    pub(super) life: u32,
    pub(super) agent: Option<Box<Agent>>,
    pub(crate) clock: Clock,
    /// The agent is frozen until then.
    pub(crate) frozen_until: Moment,
    /// The whole container is frozen until then.
    pub(crate) halted_until: Moment,
    /// The stale cache of the node's watch, while the watch has stopped unnoticed.
    pub(super) copy: Option<Box<Copy>>,
    /// When the node's last write to the store was answered.
    pub(super) wrote: Moment,
    /// The server's connections to its standbys, by node index.
    pub(super) senders: BTreeMap<usize, Sender>,
    pub(super) promise: Option<(Moment, u64)>,
    /// When init freezes PostgreSQL, in true time.
    pub(super) freeze_at: Option<Moment>,
    /// When the node's last confirmed lease ends, in true time. The invariants use it, so it survives a restart of the agent.
    pub(crate) leads_until: Option<Moment>,
    pub(crate) slow: bool,
    /// The dynamic settings that are cached in the data directory.
    pub(crate) cached: Dynamic,
    /// The standby stays connected but receives no WAL until then.
    pub(crate) lags_until: Moment,
    /// The server may be brought back even in a paused cluster. A switchover stopped it or an operator asked for it, and it has not run since.
    pub(crate) comes_back: bool,
    /// When the server last crashed, by the node's clock.
    pub(crate) crashed_at: Option<Moment>,
    /// When the standby last received new WAL.
    pub(crate) moved: Moment,
    /// When the node's server, agent or network last changed.
    pub(crate) stable_since: Moment,
    /// Since when the node has been listed in the store and has given its current answer about being able to serve. A member that asked earlier may
    /// have outdated information.
    pub(crate) known_since: Moment,
    pub(crate) device: Device,
    /// The start and end of the period in which the node could not serve as leader.
    pub(crate) ails: Option<(Moment, Moment)>,
    /// When the current agent last gave up the leader key because it could not serve.
    pub(crate) stepped_down: Option<Moment>,
    /// The start and end of the period in which the disk hangs.
    pub(super) disk: Option<(Moment, Moment)>,
    /// Since when the node has been a primary that is cut off from the store and from every member.
    pub(crate) alone_since: Option<Moment>,
    /// The cut-off marker beside the data directory. The node must receive no WAL until `sync` has a revision other than this one.
    pub(crate) cut: Option<Revision>,
    /// Like `cut`, but set only once the server has stopped receiving.
    pub(crate) turned_away: Option<Revision>,
    /// The node's leader key was taken before its lease had ended. Its primary may keep running, and may be restarted until the lease ends.
    pub(crate) superseded: bool,
}

impl Node {
    /// Whether the node's lease is still running, or its server accepts writes.
    pub(super) fn may_write(&self, now: Moment) -> bool {
        self.pg.accepts_writes() || self.leads_until.is_some_and(|until| now < until)
    }

    pub(super) fn new(index: usize, rng: &mut Rng) -> Self {
        let mut tags = Tags::default();
        if rng.per_mille(60) && index > 1 {
            tags.nofailover = Some(true);
        }
        if rng.per_mille(100) {
            tags.failover_priority = Some(2);
        }
        if rng.per_mille(60) && index > 1 {
            tags.nosync = Some(true);
        }
        Node {
            name: MemberName::new(format!("n{index}")).expect("not empty"),
            pg: Pg::empty(),
            tags,
            up: false,
            incarnation: 0,
            life: 0,
            agent: None,
            clock: Clock::new(rng),
            frozen_until: Moment(Duration::ZERO),
            halted_until: Moment(Duration::ZERO),
            copy: None,
            wrote: Moment(Duration::ZERO),
            senders: BTreeMap::new(),
            promise: None,
            freeze_at: None,
            leads_until: None,
            slow: rng.per_mille(200),
            cached: Dynamic::default(),
            comes_back: false,
            crashed_at: None,
            lags_until: Moment(Duration::ZERO),
            moved: Moment(Duration::ZERO),
            stable_since: Moment(Duration::ZERO),
            known_since: Moment(Duration::ZERO),
            device: Device::new(),
            ails: None,
            disk: None,
            stepped_down: None,
            alone_since: None,
            cut: None,
            turned_away: None,
            superseded: false,
        }
    }

    pub(super) fn answer(&self, now: Moment) -> Option<PeerAnswer> {
        let runs = self.freeze_at.is_none_or(|at| now < at);
        let position = self.pg.position().filter(|_| runs)?;
        let grantor = self.agent.as_ref().map(|it| it.members_lease.grantor);
        let memory = self.agent.as_ref().map(|agent| &agent.memory);
        Some(PeerAnswer {
            in_recovery: self.pg.recovery,
            lsn: position.lsn(),
            timeline: position.timeline(),
            system_id: Some(system_id(self.pg.edition)),
            tags: self.tags.clone(),
            watchdog_failed: false,
            // A slow node is behind with its replay, which its own position does not show.
            unreplayed: if self.slow { 64 << 20 } else { 0 },
            cannot_serve: self.cannot_serve(),
            replaying: false,
            streaming: self.pg.streaming,
            wal_link: memory.map(Memory::wal_link).unwrap_or_default(),
            suspects: memory.and_then(Memory::suspects).cloned(),
            received: memory.and_then(Memory::received).cloned(),
            grant: grantor.and_then(|it| it.report(self.clock.read(now))),
        })
    }

    /// Records a change to the node at `now`. For a node that is frozen or blocked, callers pass the time at which it resumes.
    pub(crate) fn changed(&mut self, now: Moment) {
        self.stable_since = self.stable_since.max(now);
    }

    /// Whether the agent knows a reason to let other members lead first: a serving problem, or a history that has diverged from theirs.
    pub(crate) fn cannot_serve(&self) -> bool {
        let agent = self.agent.as_ref();
        agent.is_some_and(|agent| agent.memory.cannot_serve().is_some())
    }

    /// When the agent last sent a request to the store, in true time.
    pub(crate) fn last_request(&self) -> Option<Moment> {
        self.agent.as_ref().map(|agent| agent.sent.0)
    }

    /// The reason for the agent's last decision.
    pub(crate) fn reason(&self) -> String {
        self.agent
            .as_ref()
            .map_or_else(|| "no agent".to_owned(), |agent| agent.why.to_string())
    }

    /// Whether the failover or switchover request that this agent has seen names `name` as the candidate.
    pub(crate) fn is_named(&self, name: &MemberName) -> bool {
        let cluster = self
            .agent
            .as_ref()
            .and_then(|agent| agent.obs.as_ref())
            .and_then(|obs| obs.cluster());
        let request = cluster.and_then(|cluster| cluster.failover.as_ref());
        request.is_some_and(|request| request.candidate.as_ref() == Some(name))
    }

    /// Returns a member with a higher priority than `to` that has reported all WAL up to `at`, on the same timeline as `to`.
    pub(crate) fn preferred_to(&self, to: &MemberName, at: Lsn) -> Option<MemberName> {
        let obs = self.agent.as_ref()?.obs.as_ref()?;
        let sync = obs.cluster()?.sync.leader.is_some();
        // In the synchronous modes, priority is not the only criterion. In a standby cluster, the timeline is not this leader's.
        if sync
            || obs.settings.synchronous != Synchronous::Off
            || obs.settings.standby_cluster.is_some()
        {
            return None;
        }
        let answers = || {
            let peers = obs.peers.iter().flatten();
            peers.filter_map(|peer| Some((&peer.name, peer.answer.as_ref()?)))
        };
        let (_, chosen) = answers().find(|(name, _)| *name == to)?;
        let is_better = |answer: &PeerAnswer| {
            answer.in_recovery
                && !answer.cannot_serve
                && !answer.watchdog_failed
                && answer.lsn >= at
                && answer.timeline.is_some()
                && answer.timeline == chosen.timeline
                && answer.tags.leader_priority() > chosen.tags.leader_priority()
        };
        let (better, _) = answers().find(|(_, answer)| is_better(answer))?;
        Some(better.clone())
    }

    /// Whether an operator has requested a restart while the server is not up.
    pub(crate) fn is_asked_to_start(&self) -> bool {
        let asked = self.agent.as_ref().and_then(|agent| agent.requests.first());
        matches!(asked, Some(Request::Restart { .. })) && !self.is_up()
    }

    /// The server state that the agent reports.
    pub(super) fn state(&self) -> PgState {
        let job = self.agent.as_ref().and_then(|agent| agent.job.as_ref());
        match (self.pg.server, job.map(|running| &running.job)) {
            (Server::Up, _) => PgState::Running,
            (Server::Starting { .. }, _) => PgState::Starting,
            (Server::Down { .. }, Some(Job::Bootstrap)) => PgState::InitializingNewCluster,
            (Server::Down { .. }, Some(Job::Clone { .. })) => PgState::CreatingReplica,
            (Server::Down { .. }, Some(_) | None) => PgState::Stopped,
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.pg.process() == Process::Up
    }
}

impl World {
    /// Starts (or restarts) the agent of a node, and its container if that is down.
    pub(crate) fn boot(&mut self, node: usize, delay: u64) {
        let n = &mut self.nodes[node];
        n.up = true;
        n.incarnation += 1;
        n.frozen_until = self.now;
        n.stable_since = self.now;
        n.agent = None;
        n.device.leave();
        n.stepped_down = None;
        n.copy = None;
        let incarnation = n.incarnation;
        self.at(
            delay + 1,
            Event::Agent {
                node,
                incarnation,
                what: AgentEvent::Boot,
            },
        );
    }

    pub(crate) fn kill_container(&mut self, node: usize, back: u64) {
        let n = &mut self.nodes[node];
        n.up = false;
        n.life += 1;
        n.agent = None;
        n.device.leave();
        n.incarnation += 1;
        n.promise = None;
        n.freeze_at = None;
        n.pg.kill(false);
        n.senders.clear();
        n.halted_until = self.now;
        self.at(back, Event::Back { node });
    }

    pub(crate) fn freeze(&mut self, node: usize, millis: u64) {
        let until = self.now + Duration::from_millis(millis);
        self.nodes[node].frozen_until = until;
        self.nodes[node].changed(until);
    }

    /// Freezes the whole container. The server resumes `INIT_WAKES` after the agent, so that init can check its clock before the first client
    /// commits. Howdah guarantees nothing for a primary in that short window.
    pub(crate) fn halt(&mut self, node: usize, millis: u64) {
        let until = self.now + Duration::from_millis(millis);
        let n = &mut self.nodes[node];
        n.halted_until = n.halted_until.max(until + INIT_WAKES);
        n.frozen_until = n.frozen_until.max(until);
        n.changed(until);
    }

    /// Makes the node unable to serve for `millis` milliseconds. A problem that is still present is extended.
    pub(crate) fn ail(&mut self, node: usize, millis: u64) {
        let (now, until) = (self.now, self.now + Duration::from_millis(millis));
        let before = self.nodes[node].ails.filter(|(_, until)| now < *until);
        let (since, end) = before.unwrap_or((now, until));
        self.nodes[node].ails = Some((since, end.max(until)));
    }

    /// Ends any freeze, halt, replication lag or stale watch on the node.
    pub(super) fn thaw(&mut self, node: usize) {
        let now = self.now;
        let n = &mut self.nodes[node];
        n.copy = None;
        n.lags_until = now;
        n.stable_since = n.stable_since.min(now);
        n.frozen_until = n.frozen_until.min(now);
        if now < n.halted_until {
            n.halted_until = now + INIT_WAKES;
            let due = n
                .promise
                .filter(|(until, _)| *until <= n.clock.read(now))
                .map(|(_, token)| token);
            if let Some(token) = due {
                self.guard(node, token);
            }
        }
    }

    /// Returns the current time by the node's clock.
    pub(super) fn local(&self, node: usize) -> Moment {
        self.nodes[node].clock.read(self.now)
    }

    /// Schedules `event` for when the node's clock reads `shown`.
    pub(super) fn local_moment(&mut self, node: usize, shown: Moment, event: Event) {
        let when = self.nodes[node].clock.when(shown);
        self.moment(when, event);
    }

    pub(crate) fn ask_to_stop(&mut self, node: usize) {
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.stopping = true;
        }
        self.wake(node);
    }

    pub(crate) fn request(&mut self, node: usize, request: Request) {
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.requests.push(request);
        }
        self.wake(node);
    }

    /// Removes the node's data directory, while a running server keeps running. Does nothing unless a connected member that may lead has a copy.
    pub(crate) fn lose_data(&mut self, node: usize) {
        let has_a_copy = |other: usize| {
            let member = &self.nodes[other];
            let connected = self.sends_to(node, other) || self.sends_to(other, node);
            member.pg.present && connected && !member.tags.never_leads()
        };
        if (0..self.nodes.len()).any(has_a_copy) {
            if let Server::Starting { .. } = self.nodes[node].pg.server {
                self.crash_postgres(node);
            }
            let pg = &mut self.nodes[node].pg;
            (pg.present, pg.standby_signal, pg.follows) = (false, false, None);
            self.planned = None;
            self.data_was_lost = true;
        }
    }

    /// The postmaster dies; the agent sees it at once.
    pub(crate) fn crash_postgres(&mut self, node: usize) {
        let n = &mut self.nodes[node];
        if n.pg.present && !matches!(n.pg.server, Server::Down { .. }) {
            n.pg.kill(true);
            n.crashed_at = Some(n.clock.read(self.now));
            self.postgres_changed(node);
        }
    }

    /// Whether any node runs a job, or its server, agent or network has changed in the last `millis` milliseconds or is about to.
    pub(crate) fn changed_within(&self, millis: u64) -> bool {
        let since = Duration::from_millis(millis);
        let changes = |node: &Node| {
            let works = node.agent.as_ref().is_some_and(|agent| agent.job.is_some());
            works || self.now < node.stable_since + since
        };
        self.nodes.iter().any(changes)
    }

    pub(crate) fn frozen(&self, node: usize) -> bool {
        self.now < self.nodes[node].frozen_until
    }

    pub(crate) fn index(&self, name: &MemberName) -> Option<usize> {
        self.nodes.iter().position(|node| node.name == *name)
    }

    /// The name in the leader key, as an index.
    pub(crate) fn leader(&self) -> Option<usize> {
        self.store
            .cluster
            .leader
            .as_ref()
            .and_then(|leader| self.index(&leader.name))
    }

    /// Tells init until when PostgreSQL may run as a primary.
    pub(super) fn promise(&mut self, node: usize) {
        let margin = self.guard_margin(node);
        let Some(agent) = self.nodes[node].agent.as_ref() else {
            return;
        };
        // A read-only server needs no guard, however little of the lease is left.
        let pg = &self.nodes[node].pg;
        let promotes = matches!(&agent.job, Some(job) if job.job == Job::Promote);
        let is_read = pg.standby_signal && !pg.promoting && !promotes;
        let until = agent
            .held
            .as_ref()
            .filter(|_| !agent.dynamic.pause && !is_read)
            .map(|held| Moment(held.expires.0.saturating_sub(margin)));
        let Some(until) = until else {
            // A restarted agent keeps the previous agent's deadline while a primary runs or a promotion is in progress.
            let pg = &self.nodes[node].pg;
            if agent.dynamic.pause || !(pg.accepts_writes() || pg.promoting) {
                self.nodes[node].promise = None;
            }
            return;
        };
        self.order += 1;
        let token = self.order;
        self.nodes[node].promise = Some((until, token));
        self.local_moment(node, until, Event::Guard { node, token });
    }

    pub(super) fn guard(&mut self, node: usize, token: u64) {
        let thaw = Moment(self.nodes[node].halted_until.0.saturating_sub(INIT_WAKES));
        if self.now < thaw {
            self.moment(thaw, Event::Guard { node, token });
            return;
        }
        let n = &mut self.nodes[node];
        let due = n.promise.is_some_and(|(_, current)| current == token);
        if due && n.up && !self.core_alone {
            n.promise = None;
            if !matches!(n.pg.server, Server::Down { .. }) {
                n.pg.kill(false);
                self.say(|| format!("n{node}: init stops PostgreSQL at the promised time"));
                self.postgres_changed(node);
                self.disarm_by_init(node);
            }
        }
    }
}
