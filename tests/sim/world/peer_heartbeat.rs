//! Models the agent's task with which a leader checks that it is not isolated. It sends one heartbeat per second, and an answer from any member is
//! enough.

use std::collections::BTreeMap;

use howdah::ha::observation::{Heard, Peer};
use howdah::types::{MemberName, Moment};

use super::World;
use super::agent::{AgentEvent, Phase};

/// The interval between heartbeats, in milliseconds.
const BEAT: u64 = 1024;
/// The members count as silent if none answers within this many milliseconds.
const ANSWER: u64 = 800;
/// The timeout for requests to the store and to members while the members are silent, in milliseconds.
pub(super) const ISOLATED_CALL_TIMEOUT: u64 = 500;

/// When an agent last heard from the store, the members and its standbys, by its own clock.
#[derive(Debug, Default)]
pub(super) struct PeerHeartbeat {
    targets: Vec<MemberName>,
    round: u64,
    members: Option<Moment>,
    pub(super) silent: bool,
    /// When the last request that the store itself answered was sent. Reads from the watch's cache do not count.
    pub(super) store: Option<Moment>,
    standbys: Option<Moment>,
    /// When the standbys' connections were last checked, and each standby's flushed position at that time.
    looked: Option<(Moment, BTreeMap<usize, u64>)>,
}

impl PeerHeartbeat {
    pub(super) fn heard(&self) -> Heard {
        Heard {
            store: self.store,
            members: self.members,
            standbys: self.standbys,
        }
    }
}

impl World {
    /// Sets the members to which this agent sends heartbeats.
    pub(super) fn listen_to(&mut self, node: usize, targets: Vec<MemberName>) {
        self.order += 1;
        let round = self.order;
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        let peer_heartbeat = &mut agent.peer_heartbeat;
        if peer_heartbeat.targets == targets {
            return;
        }
        peer_heartbeat.silent &= !targets.is_empty();
        (peer_heartbeat.targets, peer_heartbeat.round) = (targets, round);
        self.agent_at(node, 1, AgentEvent::Listen { round });
    }

    /// Sends the next heartbeat.
    pub(super) fn listen(&mut self, node: usize, round: u64) {
        let now = self.local(node);
        let answers = |targets: &[MemberName]| {
            let mut others = targets.iter().filter_map(|name| self.index(name));
            others.any(|other| {
                let runs = self.nodes[other].agent.is_some() && !self.frozen(other);
                runs && self.reaches(node, other)
            })
        };
        let peer_heartbeat = self.nodes[node]
            .agent
            .as_ref()
            .map(|agent| &agent.peer_heartbeat);
        let Some(peer_heartbeat) =
            peer_heartbeat.filter(|peer_heartbeat| peer_heartbeat.round == round)
        else {
            return;
        };
        if peer_heartbeat.targets.is_empty() {
            return;
        }
        if answers(&peer_heartbeat.targets) {
            if let Some(agent) = self.nodes[node].agent.as_mut() {
                agent.peer_heartbeat.members = Some(now);
                agent.peer_heartbeat.silent = false;
            }
            self.agent_at(node, BEAT, AgentEvent::Listen { round });
        } else {
            self.agent_at(node, ANSWER, AgentEvent::Silence { round });
        }
    }

    /// Handles an unanswered heartbeat. When the silence begins, a request in flight gets only `ISOLATED_CALL_TIMEOUT` more milliseconds.
    pub(super) fn silence(&mut self, node: usize, round: u64) {
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        if agent.peer_heartbeat.round != round {
            return;
        }
        let first = !std::mem::replace(&mut agent.peer_heartbeat.silent, true);
        let id = agent.waiting;
        let calls = match agent.phase {
            Phase::Loading | Phase::Acting(_) | Phase::LookingAgain | Phase::Publishing => {
                Some(AgentEvent::Timeout { id })
            }
            Phase::Asking | Phase::Agreeing => Some(AgentEvent::Alone { id }),
            Phase::Asleep | Phase::SettingNames | Phase::Deciding => None,
        };
        self.agent_at(node, BEAT - ANSWER, AgentEvent::Listen { round });
        if let (true, Some(end)) = (first, calls) {
            self.agent_at(node, ISOLATED_CALL_TIMEOUT, end);
        }
        if first {
            self.wake(node);
        }
    }

    /// Shortens the timeout of a new request to the members, if they are already silent.
    pub(super) fn expect_silence(&mut self, node: usize) {
        let agent = self.nodes[node].agent.as_ref();
        if let Some(agent) = agent.filter(|agent| agent.peer_heartbeat.silent) {
            let id = agent.waiting;
            self.agent_at(node, ISOLATED_CALL_TIMEOUT, AgentEvent::Alone { id });
        }
    }

    /// Stops waiting for the members that were asked, and treats them all as silent.
    pub(super) fn alone(&mut self, node: usize) {
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        if matches!(agent.phase, Phase::Agreeing) {
            self.nobody_agrees(node);
            return;
        }
        agent.phase = Phase::Deciding;
        let silent = |name: &MemberName| Peer::silent(name.clone());
        if let Some(obs) = agent.obs.as_mut() {
            obs.peers = Some(agent.asked.iter().map(silent).collect());
        }
        self.decide(node);
    }

    /// Updates when a standby was last heard. A standby whose flushed position has advanced since the last check was alive after that check.
    pub(super) fn hear_standbys(&mut self, node: usize) {
        let now = self.local(node);
        let n = &mut self.nodes[node];
        let flushed: BTreeMap<usize, u64> = n
            .senders
            .iter()
            .map(|(standby, sender)| (*standby, sender.flushed))
            .collect();
        let Some(agent) = n.agent.as_mut() else {
            return;
        };
        let before = agent.peer_heartbeat.looked.take();
        if let Some((at, before)) = before {
            let spoke = |(standby, flushed): (&usize, &u64)| {
                before.get(standby).is_some_and(|before| before < flushed)
            };
            if flushed.iter().any(spoke) {
                agent.peer_heartbeat.standbys = agent.peer_heartbeat.standbys.max(Some(at));
            }
        }
        agent.peer_heartbeat.looked = Some((now, flushed));
    }

    /// Whether this leader must hold back its commits once it is isolated, judging by what its agent can know.
    pub(crate) fn is_to_hold(&self, node: usize) -> bool {
        let n = &self.nodes[node];
        let Some(agent) = n.agent.as_ref() else {
            return false;
        };
        let others = agent.last.iter().flat_map(|last| last.members.values());
        let mut successors = others.filter(|it| it.name != n.name && !it.tags.never_leads());
        let agreed = agent
            .agreement
            .until
            .is_some_and(|until| self.local(node) < until);
        self.allowed.hold
            && successors.next().is_some()
            && agent.job.is_none()
            && !agreed
            && !agent.dynamic.pause
            && !agent.dynamic.standby_cluster
            // If the setting is already on disk, the agent has done its part and the server is only slow to apply it.
            && !n.pg.names_on_disk.contains("isolated")
    }
}
