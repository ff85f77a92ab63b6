//! Messages between agents, and between an agent and the store. A message can be delayed or lost, and its answer can be missing, an error, or stale.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use howdah::cluster::{Cluster, Member};
use howdah::ha::decision::PeerTarget;
use howdah::ha::observation::{Outcome, Peer};
use howdah::types::Moment;

use super::agent::{AgentEvent, Phase};
use super::peer_heartbeat::ISOLATED_CALL_TIMEOUT;
use super::{Event, RETRY, TTL, World};
use crate::store::{Dynamic, Op, Reply};

/// What is wrong with the network and with the store's answers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Network {
    /// Nobody reaches the store.
    pub(crate) store_down: bool,
    /// The nodes that cannot reach the store.
    pub(crate) cut_from_store: BTreeSet<usize>,
    /// The nodes whose reads and writes the store rejects.
    pub(crate) refused: BTreeSet<usize>,
    /// The nodes whose requests reach the store, but whose answers are lost.
    pub(crate) unanswered: BTreeSet<usize>,
    /// The nodes whose watch delivers no notifications.
    pub(crate) watch_stalled: BTreeSet<usize>,
    /// Pairs `(from, to)` where `from` cannot open a connection to `to`.
    pub(crate) cut: BTreeSet<(usize, usize)>,
    /// Per mille of store messages lost.
    pub(crate) loss: u64,
    /// Per mille of store operations that fail with an error that does not say whether they were applied.
    pub(crate) errors: u64,
    /// The maximum delay of a store message, in milliseconds. Zero means the usual delays.
    pub(crate) delay: u64,
    /// Per mille of messages between agents lost.
    pub(crate) peer_loss: u64,
    /// The maximum delay of a message between agents, in milliseconds. Zero means the usual delays.
    pub(crate) peer_delay: u64,
}

/// The stale cache of a watch that has stopped.
#[derive(Debug, Clone)]
pub(crate) struct Copy {
    cluster: Arc<Cluster>,
    dynamic: Dynamic,
    since: Moment,
    /// When the store client notices that the watch has stopped.
    until: Moment,
}

impl World {
    /// Whether this node can use the store and gets its answers.
    pub(crate) fn hears_store(&self, node: usize) -> bool {
        let network = &self.network;
        !network.store_down
            && !network.cut_from_store.contains(&node)
            && !network.unanswered.contains(&node)
            && !network.refused.contains(&node)
    }

    /// Whether the store answers this node but rejects all its requests.
    pub(crate) fn is_refused(&self, node: usize) -> bool {
        let network = &self.network;
        let hears = !network.store_down
            && !network.cut_from_store.contains(&node)
            && !network.unanswered.contains(&node);
        hears && network.refused.contains(&node)
    }

    /// Whether `from` can open a connection to `to`.
    pub(crate) fn reaches(&self, from: usize, to: usize) -> bool {
        self.nodes[from].up
            && self.nodes[to].up
            && !self.network.cut.contains(&(from, to))
            && self.now >= self.nodes[from].halted_until
            && self.now >= self.nodes[to].halted_until
    }

    pub(crate) fn notify_all(&mut self) {
        for node in 0..self.nodes.len() {
            let hears = self.nodes[node].up
                && self.nodes[node].copy.is_none()
                && !self.network.store_down
                && !self.network.cut_from_store.contains(&node)
                && !self.network.unanswered.contains(&node)
                && !self.network.refused.contains(&node)
                && !self.network.watch_stalled.contains(&node);
            if hears {
                let delay = self.rng.between(1, 20.max(self.network.delay));
                self.agent_at(node, delay, AgentEvent::Notified);
            }
        }
    }

    pub(super) fn agent_at(&mut self, node: usize, millis: u64, what: AgentEvent) {
        let incarnation = self.nodes[node].incarnation;
        self.at(
            millis,
            Event::Agent {
                node,
                incarnation,
                what,
            },
        );
    }

    /// Stops a node's watch. Its cache stays stale until the store client notices, after `millis` milliseconds.
    pub(crate) fn stop_watch(&mut self, node: usize, millis: u64) {
        self.nodes[node].copy = Some(Box::new(Copy {
            cluster: self.store.cluster.clone(),
            dynamic: self.store.dynamic,
            since: self.now,
            until: self.now + Duration::from_millis(millis),
        }));
    }

    /// Returns the stale cache of a stopped watch, if there is one. The cache is discarded if it is older than this node's last write.
    fn recent(&mut self, node: usize) -> Option<Reply> {
        let n = &mut self.nodes[node];
        n.copy
            .take_if(|copy| self.now >= copy.until || n.wrote >= copy.since);
        let copy = n.copy.as_ref()?;
        let session = n.agent.as_ref().map_or(0, |agent| agent.session);
        Some(Reply {
            outcome: Outcome::Done,
            session,
            cluster: copy.cluster.clone(),
            dynamic: copy.dynamic,
        })
    }

    /// Returns the timeout for an operation: `wanted`, or less if PostgreSQL must be stopped sooner.
    pub(super) fn budget(&self, node: usize, wanted: Duration) -> Duration {
        let now = self.local(node);
        self.act_by(node).map_or(wanted, |act_by| {
            if act_by > now {
                wanted.min(act_by.since(now))
            } else {
                wanted.min(Duration::from_millis(200))
            }
        })
    }

    /// Like `budget`, but for a store request. A leader that may have to ask the members instead keeps two thirds of its time for that.
    fn store_budget(&self, node: usize) -> Duration {
        match self.act_by(node) {
            Some(act_by) if self.may_need_failsafe(node) => {
                let third = act_by.since(self.local(node)) / 3;
                self.budget(node, RETRY.min(third.max(Duration::from_millis(200))))
            }
            Some(_) | None => self.budget(node, RETRY),
        }
    }

    /// Sends one operation to the store; the answer, or its timeout, comes as an event.
    pub(super) fn send(&mut self, node: usize, op: Op) {
        self.order += 1;
        let id = self.order;
        let timeout = u64::try_from(self.store_budget(node).as_millis())
            .unwrap_or(0)
            .max(1);
        let (now, local) = (self.now, self.local(node));
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        agent.waiting = id;
        agent.sent = (now, local);
        agent.recent = op == (Op::Load { latest: false });
        let timeout = if agent.peer_heartbeat.silent {
            timeout.min(ISOLATED_CALL_TIMEOUT)
        } else {
            timeout
        };
        if op == (Op::Load { latest: false })
            && let Some(reply) = self.recent(node)
        {
            let reply = Box::new(reply);
            self.agent_at(node, 1, AgentEvent::Reply { id, reply });
            return;
        }
        if self.is_refused(node) {
            // The request fails at once and has no effect.
            self.agent_at(node, 3, AgentEvent::Timeout { id });
            return;
        }
        let failed = self.rng.per_mille(self.network.errors);
        let timeout = if failed {
            self.rng.between(1, 10)
        } else {
            timeout
        };
        self.agent_at(node, timeout, AgentEvent::Timeout { id });
        self.post(node, id, op, failed);
    }

    /// Schedules the arrival of a request at the store, unless it is lost. With `failed`, the sender gets an error whether or not it arrives.
    pub(super) fn post(&mut self, node: usize, id: u64, op: Op, failed: bool) {
        let network = &self.network;
        let cut = network.cut_from_store.contains(&node)
            || network.store_down
            || network.refused.contains(&node);
        let loss = network.loss;
        if cut || self.rng.per_mille(loss) || (failed && self.rng.per_mille(500)) {
            return;
        }
        let delay = match self.network.delay {
            0 if self.rng.per_mille(3) => self.rng.between(100, 4000),
            0 => self.rng.between(1, 4),
            most => self.rng.between(1, most),
        };
        let answered = !failed && !self.rng.per_mille(loss);
        let incarnation = self.nodes[node].incarnation;
        self.at(
            delay,
            Event::Arrive {
                node,
                incarnation,
                id,
                op,
                answered,
            },
        );
    }

    pub(super) fn arrive(
        &mut self,
        node: usize,
        incarnation: u32,
        id: u64,
        op: Op,
        answered: bool,
    ) {
        if self.network.store_down {
            return;
        }
        let known = self.nodes[node]
            .agent
            .as_ref()
            .map_or(0, |agent| agent.session);
        let name = self.nodes[node].name.clone();
        // Changes of position and lease renewals do not trigger the watches.
        let told = |m: &Member| (m.state, m.role, m.timeline, m.tags.clone(), m.wal_link);
        let watched = match &op {
            Op::Load { .. } | Op::Renew { .. } => false,
            Op::PutMember { member, .. } => {
                self.store.cluster.members.get(&name).map(told) != Some(told(member))
            }
            Op::Acquire
            | Op::Adopt
            | Op::Take
            | Op::TakeOver { .. }
            | Op::Release { .. }
            | Op::HandOver { .. }
            | Op::Write { .. } => true,
        };
        let reads = matches!(op, Op::Load { .. });
        let taken_from = match &op {
            Op::TakeOver { from } => from.as_ref().map(|from| from.name.clone()),
            _ => None,
        };
        let reply = self.store.apply(&name, known, op, self.now, TTL);
        if reply.outcome == Outcome::Done {
            self.supersede(taken_from);
        }
        if let Some(detail) = self.store.overwrote.take() {
            self.fail("S5 compare and set", detail);
        }
        if watched && reply.outcome == Outcome::Done {
            self.notify_all();
        }
        let heard = !self.network.cut_from_store.contains(&node)
            && !self.network.unanswered.contains(&node);
        if answered && heard {
            if !reads {
                self.nodes[node].wrote = self.now;
            }
            let delay = self.rng.between(1, 4.max(self.network.delay / 4));
            let what = AgentEvent::Reply {
                id,
                reply: Box::new(reply),
            };
            let late = Event::Agent {
                node,
                incarnation,
                what,
            };
            self.at(delay, late);
        }
    }

    pub(super) fn ask(&mut self, node: usize, targets: Vec<PeerTarget>) {
        self.order += 1;
        let id = self.order;
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.phase = Phase::Asking;
            agent.waiting = id;
            agent.asked = targets.iter().map(|asked| asked.name.clone()).collect();
        }
        self.expect_silence(node);
        let took = self.rng.between(1, 8);
        self.agent_at(node, took, AgentEvent::PeersAt { id, targets, took });
    }

    /// Collects the peers' answers at the moment the requests reach them.
    pub(super) fn poll(&mut self, node: usize, id: u64, targets: &[PeerTarget], took: u64) {
        let mut peers = Vec::new();
        let mut wait = took;
        for asked in targets {
            let index = self.index(&asked.name);
            let talks = index.filter(|i| {
                self.reaches(node, *i) && !self.frozen(*i) && self.nodes[*i].agent.is_some()
            });
            let answer = talks.and_then(|i| self.nodes[i].answer(self.now));
            if talks.is_none() {
                wait = wait.max(u64::try_from(asked.time_limit.as_millis()).unwrap_or(0));
            }
            peers.push(Peer {
                name: asked.name.clone(),
                answer,
                state: talks.map(|i| self.nodes[i].state()),
                error: None,
            });
        }
        self.agent_at(node, wait, AgentEvent::Peers { id, peers });
    }
}
