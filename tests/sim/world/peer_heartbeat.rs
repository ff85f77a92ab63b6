//! A leader listens for the other members, as the agent's own task does: one question a second, to which anybody may answer.

use std::collections::BTreeMap;

use howdah::ha::observation::{Heard, Peer};
use howdah::types::{MemberName, Moment};

use super::World;
use super::agent::{AgentEvent, Phase};

/// Between two questions, in milliseconds.
const BEAT: u64 = 1024;
/// Nobody has answered within this time: silence.
const ANSWER: u64 = 800;
/// What the store is given to answer in once there is silence.
pub(super) const WHEN_ALONE: u64 = 500;

/// What an agent has heard, by its own clock.
#[derive(Debug, Default)]
pub(super) struct PeerHeartbeat {
    whom: Vec<MemberName>,
    round: u64,
    members: Option<Moment>,
    pub(super) silent: bool,
    /// The store itself, not a copy of it.
    pub(super) store: Option<Moment>,
    standbys: Option<Moment>,
    /// How far each standby was when its connection was looked at last, and when that was.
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
    /// Whom this agent listens to from now on.
    pub(super) fn listen_to(&mut self, node: usize, whom: Vec<MemberName>) {
        self.order += 1;
        let round = self.order;
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        let peer_heartbeat = &mut agent.peer_heartbeat;
        if peer_heartbeat.whom == whom {
            return;
        }
        peer_heartbeat.silent &= !whom.is_empty();
        (peer_heartbeat.whom, peer_heartbeat.round) = (whom, round);
        self.agent_at(node, 1, AgentEvent::Listen { round });
    }

    /// The next question.
    pub(super) fn listen(&mut self, node: usize, round: u64) {
        let now = self.local(node);
        let answers = |whom: &[MemberName]| {
            let mut others = whom.iter().filter_map(|name| self.index(name));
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
        if peer_heartbeat.whom.is_empty() {
            return;
        }
        if answers(&peer_heartbeat.whom) {
            if let Some(agent) = self.nodes[node].agent.as_mut() {
                agent.peer_heartbeat.members = Some(now);
                agent.peer_heartbeat.silent = false;
            }
            self.agent_at(node, BEAT, AgentEvent::Listen { round });
        } else {
            self.agent_at(node, ANSWER, AgentEvent::Silence { round });
        }
    }

    /// The last question was not answered. A call of the store that is under way gets a moment longer.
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
            self.agent_at(node, WHEN_ALONE, end);
        }
        if first {
            self.wake(node);
        }
    }

    /// Members are asked, and there may have been silence before.
    pub(super) fn expect_silence(&mut self, node: usize) {
        let agent = self.nodes[node].agent.as_ref();
        if let Some(agent) = agent.filter(|agent| agent.peer_heartbeat.silent) {
            let id = agent.waiting;
            self.agent_at(node, WHEN_ALONE, AgentEvent::Alone { id });
        }
    }

    /// Nobody has answered what this agent asked, nor will.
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

    /// A standby that has confirmed more since the last look was heard after that.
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

    /// It leads, and by all that its agent can know its commits are to be held once it hears nobody.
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
            // It has done what it can: the server is slow to take it up.
            && !n.pg.names_on_disk.contains("isolated")
    }
}
