//! A simulated node: a container with an agent, PostgreSQL and init's guard.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

use howdah_core::cluster::Tags;
use howdah_core::ha::observation::Process;
use howdah_core::types::{MemberName, Moment, Revision};

use super::decisions::Knowledge;
use super::init::Init;
use super::network::Copy;
use super::replication::Sender;
use super::watchdog::Device;
use super::{Command, Unreadable, World, process};
use crate::clock::Clock;
use crate::postgres::{Pg, Server};
use crate::rng::Rng;
use crate::store::Dynamic;

/// How long init needs to act after its container resumes from a halt.
pub(super) const INIT_WAKES: Duration = Duration::from_millis(50);

pub(crate) struct Node {
    pub(crate) name: MemberName,
    pub(crate) pg: Pg,
    pub(crate) tags: Tags,
    pub(crate) site: Option<usize>,
    /// The container runs.
    pub(crate) up: bool,
    /// The machine went down without closing its connections.
    pub(super) was_reset: bool,
    pub(super) init: Option<Init>,
    /// A postmaster that has outlived its init, and of which the new init has not been told.
    pub(super) orphan: Option<u64>,
    pub(crate) knows: Knowledge,
    /// The tasks that wait for a change on this node.
    pub(super) waiting: Vec<Waker>,
    /// How many times the container has exited.
    pub(super) life: u32,
    pub(super) agent: Option<Box<process::Process>>,
    pub(crate) clock: Clock,
    /// The agent is frozen until then.
    pub(crate) frozen_until: Moment,
    /// The whole container is frozen until then.
    pub(crate) halted_until: Moment,
    /// The stale cache of the node's watch, while the watch has stopped unnoticed.
    pub(super) copy: Option<Box<Copy>>,
    /// The server's connections to its standbys, by node index.
    pub(super) senders: BTreeMap<usize, Sender>,
    /// When the node's last confirmed lease ends, in true time. The invariants use it, so it survives a restart of the agent.
    pub(crate) leads_until: Option<Moment>,
    pub(crate) slow: bool,
    /// The settings that an agent of this node has last read from the store.
    pub(crate) settings: Dynamic,
    /// When those settings last changed.
    pub(crate) configured_at: Moment,
    /// The standby stays connected but receives no WAL until then.
    pub(crate) lags_until: Moment,
    /// The server may be brought back even in a paused cluster. A switchover stopped it or an operator asked for it, and it has not run since.
    pub(crate) comes_back: bool,
    /// When the standby last received new WAL.
    pub(crate) moved: Moment,
    /// When the node's server, agent or network last changed.
    pub(crate) stable_since: Moment,
    /// Since when the node has been listed in the store and has given its current answer about being able to serve. A member that asked earlier may
    /// have outdated information.
    pub(crate) known_since: Moment,
    pub(crate) device: Device,
    /// The start and end of the period in which the node could not serve as leader.
    pub(crate) fails_since: Option<(Moment, Moment)>,
    /// When the current agent last gave up the leader key because it could not serve.
    pub(crate) stepped_down: Option<Moment>,
    /// The start and end of the period in which the disk hangs.
    pub(super) disk: Option<(Moment, Moment)>,
    /// The files that the agent reads are in memory, so only writes wait for a hung disk.
    pub(super) reads_are_cached: bool,
    pub(crate) unreadable: Option<Unreadable>,
    /// Since when the node has been a primary that is cut off from the store and from every member.
    pub(crate) alone_since: Option<Moment>,
    /// The receive stop marker beside the data directory. The node must receive no WAL until `sync` has a revision other than this one.
    pub(crate) receive_stop: Option<Revision>,
    /// Like `receive_stop`, but set only once the server has stopped receiving.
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
            site: None,
            up: false,
            was_reset: false,
            init: None,
            orphan: None,
            knows: Knowledge::default(),
            waiting: Vec::new(),
            life: 0,
            agent: None,
            clock: Clock::new(rng),
            frozen_until: Moment(Duration::ZERO),
            halted_until: Moment(Duration::ZERO),
            copy: None,
            senders: BTreeMap::new(),
            leads_until: None,
            slow: rng.per_mille(200),
            settings: Dynamic::default(),
            configured_at: Moment(Duration::ZERO),
            comes_back: false,
            lags_until: Moment(Duration::ZERO),
            moved: Moment(Duration::ZERO),
            stable_since: Moment(Duration::ZERO),
            known_since: Moment(Duration::ZERO),
            device: Device::new(),
            fails_since: None,
            disk: None,
            reads_are_cached: true,
            unreadable: None,
            stepped_down: None,
            alone_since: None,
            receive_stop: None,
            turned_away: None,
            superseded: false,
        }
    }

    pub(crate) fn wake(&mut self) {
        self.waiting.drain(..).for_each(Waker::wake);
    }

    /// Whether the agent with this process ID runs.
    pub(super) fn runs(&self, pid: u64) -> bool {
        self.agent.as_ref().is_some_and(|it| it.pid == pid)
    }

    pub(super) fn is_signalled(&self) -> bool {
        self.agent.as_ref().is_some_and(|it| it.is_signalled)
    }

    /// Whether the API tells other members the server's position, and that no watchdog keeps it from leading.
    pub(crate) fn is_candidate(&self) -> bool {
        self.pg.answers()
            && self
                .agent
                .as_ref()
                .is_some_and(|it| it.view.answers && !it.view.watchdog_failed)
    }

    /// Whether PostgreSQL has outlived its init, so that only the new agent can stop it.
    pub(crate) fn is_unguarded(&self) -> bool {
        self.orphan.is_some() && self.orphan == self.pg.postmaster()
    }

    /// Records a change to the node at `now`. For a node that is frozen or blocked, callers pass the time at which it resumes.
    pub(crate) fn changed(&mut self, now: Moment) {
        self.stable_since = self.stable_since.max(now);
    }

    /// Whether the agent knows a reason to let other members lead first: a serving problem, or a history that has diverged from theirs.
    pub(crate) fn cannot_serve(&self) -> bool {
        self.knows.cannot_serve
    }

    /// The reason for the agent's last decision.
    pub(crate) fn reason(&self) -> String {
        self.knows
            .why
            .as_ref()
            .map_or_else(|| "no agent".to_owned(), ToString::to_string)
    }

    /// Whether the failover or switchover request that this agent has seen names `name` as the candidate.
    pub(crate) fn is_named(&self, name: &MemberName) -> bool {
        self.knows
            .request()
            .is_some_and(|request| request.candidate.as_ref() == Some(name))
    }

    pub(crate) fn is_up(&self) -> bool {
        self.pg.process() == Process::Up
    }
}

impl World {
    pub(crate) fn kill_container(&mut self, node: usize, back: u64) {
        let n = &mut self.nodes[node];
        (n.up, n.init, n.halted_until) = (false, None, self.now);
        n.life += 1;
        n.senders.clear();
        n.wake();
        self.kill_agent(node);
        self.kill_postgres(node);
        self.boot(node, back);
    }

    pub(crate) fn freeze(&mut self, node: usize, millis: u64) {
        let until = self.now + Duration::from_millis(millis);
        self.nodes[node].frozen_until = self.nodes[node].frozen_until.max(until);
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
        let before = self.nodes[node]
            .fails_since
            .filter(|(_, until)| now < *until);
        let (since, end) = before.unwrap_or((now, until));
        self.nodes[node].fails_since = Some((since, end.max(until)));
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
            self.tell_init(node, |_| {});
        }
    }

    /// Returns the current time by the node's clock.
    pub(crate) fn local(&self, node: usize) -> Moment {
        self.nodes[node].clock.read(self.now)
    }

    /// Requests an upgrade, as an operator would. Its checks pass only while every member streams from the leader.
    pub(crate) fn ask_for_upgrade(&mut self) {
        let Some(leader) = self.leader() else { return };
        let follows = |node: usize| node == leader || self.sends_to(leader, node);
        if self.nodes[leader].pg.accepts_writes() && (0..self.nodes.len()).all(follows) {
            self.command(leader, Command::Upgrade);
        }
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
            self.postgres_changed(node);
        }
    }

    /// Whether any node runs a job, or its server, agent or network has changed in the last `millis` milliseconds or is about to.
    pub(crate) fn changed_within(&self, millis: u64) -> bool {
        let since = Duration::from_millis(millis);
        let changes = |node: &Node| node.knows.has_job || self.now < node.stable_since + since;
        (0..self.nodes.len()).any(|it| self.is_healthy(it) && changes(&self.nodes[it]))
    }

    pub(crate) fn frozen(&self, node: usize) -> bool {
        self.now < self.nodes[node].frozen_until
    }

    pub(crate) fn index(&self, name: &MemberName) -> Option<usize> {
        name.as_str().strip_prefix('n')?.parse().ok()
    }

    /// The name in the leader key, as an index.
    pub(crate) fn leader(&self) -> Option<usize> {
        self.store
            .cluster
            .leader
            .as_ref()
            .and_then(|leader| self.index(&leader.name))
    }
}
