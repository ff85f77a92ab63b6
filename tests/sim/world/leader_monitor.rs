//! Models the agent's task with which a standby monitors its leader. The leader counts as alive while its agent sends heartbeats or its PostgreSQL
//! answers.

use howdah::ha::observation::{Cut, Outcome, Silence};
use howdah::types::{MemberName, Moment, Revision};

use super::World;
use crate::postgres::Server;

/// The leader counts as silent after this many ticks without a sign of life.
const MISSED: u32 = 4;

/// What an agent has heard from its leader. Times are by the agent's own clock.
#[derive(Debug, Default)]
pub(super) struct LeaderMonitor {
    of: Option<MemberName>,
    heard: Option<Moment>,
    missed: u32,
    gone: bool,
}

impl LeaderMonitor {
    pub(super) fn silence(&self) -> Option<Silence> {
        (self.missed >= MISSED).then_some(())?;
        Some(Silence {
            of: self.of.clone()?,
            since: self.heard?,
            gone: self.gone,
        })
    }
}

impl World {
    /// Sets the leader that this agent monitors.
    pub(super) fn watch_leader(&mut self, node: usize, of: Option<MemberName>) {
        let now = self.local(node);
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        if agent.leader_monitor.of != of {
            let heard = of.is_some().then_some(now);
            agent.leader_monitor = LeaderMonitor {
                of,
                heard,
                ..LeaderMonitor::default()
            };
        }
    }

    pub(super) fn tend_leader_monitors(&mut self) {
        for node in 0..self.nodes.len() {
            let now = self.local(node);
            let agent = self.nodes[node].agent.as_ref();
            let of = agent.and_then(|agent| agent.leader_monitor.of.as_ref());
            let Some(leader) = of.and_then(|of| self.index(of)) else {
                continue;
            };
            if self.frozen(node) || self.now < self.nodes[node].halted_until {
                continue;
            }
            let l = &self.nodes[leader];
            let agent_runs = l.agent.is_some() && !self.frozen(leader);
            let there = self.reaches(node, leader) && (agent_runs || l.pg.server == Server::Up);
            let ended = matches!(l.pg.server, Server::Down { .. }) && l.agent.is_none();
            let gone = !l.up || ended;
            let Some(agent) = self.nodes[node].agent.as_mut() else {
                continue;
            };
            let leader_monitor = &mut agent.leader_monitor;
            let before = (leader_monitor.missed >= MISSED, leader_monitor.gone);
            if there {
                (
                    leader_monitor.heard,
                    leader_monitor.missed,
                    leader_monitor.gone,
                ) = (Some(now), 0, false);
            } else {
                leader_monitor.missed += 1;
                leader_monitor.gone = gone;
            }
            if (leader_monitor.missed >= MISSED, leader_monitor.gone) != before {
                self.wake(node);
            }
        }
    }

    pub(super) fn cut_of(&self, node: usize) -> Option<Cut> {
        let n = &self.nodes[node];
        let receives = !matches!(n.pg.follows, None | Some(super::Upstream::Nobody));
        Some(Cut {
            from: n.cut?,
            done: n.pg.server == Server::Up && n.pg.recovery && !receives,
        })
    }

    /// Cuts the standby off from its leader. The marker is written first, and the server occasionally does not stop receiving in time.
    pub(super) fn cut_off(&mut self, node: usize, from: Revision) {
        let slow = self.rng.per_mille(30);
        let n = &mut self.nodes[node];
        n.cut = Some(from);
        if !slow {
            n.pg.follows = Some(super::Upstream::Nobody);
            n.pg.streaming = false;
            n.turned_away = Some(from);
        }
        let outcome = if slow {
            Outcome::Unknown
        } else {
            Outcome::Done
        };
        self.look_at_server(node);
        let agent = self.nodes[node].agent.as_mut();
        if let Some(obs) = agent.and_then(|agent| agent.obs.as_mut()) {
            obs.tried.cut_off = Some(outcome);
            obs.peers = None;
        }
    }

    pub(super) fn end_cut(&mut self, node: usize) {
        self.nodes[node].cut = None;
        self.look_at_server(node);
    }

    /// Refreshes the local server's state in the current observation, after a step has changed it.
    pub(super) fn look_at_server(&mut self, node: usize) {
        let agent = self.nodes[node].agent.as_ref();
        let server = agent.map(|agent| self.server_of(node, agent));
        let agent = self.nodes[node].agent.as_mut();
        if let (Some(obs), Some(server)) = (agent.and_then(|agent| agent.obs.as_mut()), server) {
            obs.postgres = server;
        }
    }

    /// Returns the leader key as the core saw it when it decided to take over.
    pub(super) fn taken_from(&self, node: usize) -> Option<howdah::cluster::Leader> {
        let agent = self.nodes[node].agent.as_ref()?;
        agent.obs.as_ref()?.cluster()?.leader.clone()
    }

    /// Marks the previous leader as superseded when its key is taken before its lease ends. An asynchronous cluster gets no such exemption from S1:
    /// there the old leader must already be unable to write.
    pub(super) fn supersede(&mut self, before: Option<MemberName>) {
        if self.store.cluster.sync.leader.is_none() {
            return;
        }
        if let Some(old) = before.and_then(|name| self.index(&name)) {
            self.nodes[old].superseded = self.nodes[old].may_write(self.now);
        }
    }
}
