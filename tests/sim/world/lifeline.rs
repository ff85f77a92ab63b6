//! A standby's connection to the leader's container. It belongs to one session of the leader key, and closes when every process in the container has
//! exited.

use howdah::cluster::Leader;
use howdah::ha::observation::Death;
use howdah::types::MemberName;

use super::World;

/// The leader and session that an agent watches, and the death that it has observed.
#[derive(Debug, Default)]
pub(super) struct Lifeline {
    of: Option<(MemberName, String)>,
    /// The `Node::life` of the leader's container when the connection was opened, or `None` if it is not open.
    life: Option<u32>,
    pub(super) death: Option<Death>,
}

impl World {
    /// Sets the leader whose container this agent watches.
    pub(super) fn watch_container(&mut self, node: usize, leader: Option<Leader>) {
        let of = leader.and_then(|leader| Some((leader.name, leader.session?)));
        if let Some(agent) = self.nodes[node].agent.as_mut()
            && agent.lifeline.of != of
        {
            (agent.lifeline.of, agent.lifeline.life) = (of, None);
        }
    }

    pub(super) fn tend_lifelines(&mut self) {
        for node in 0..self.nodes.len() {
            if self.frozen(node) || self.now < self.nodes[node].halted_until {
                continue;
            }
            let agent = self.nodes[node].agent.as_ref();
            let Some((of, session)) = agent.and_then(|agent| agent.lifeline.of.clone()) else {
                continue;
            };
            let Some(leader) = self.index(&of) else {
                continue;
            };
            let life = agent.and_then(|agent| agent.lifeline.life);
            let is_cut = [(node, leader), (leader, node)]
                .iter()
                .any(|way| self.network.cut.contains(way));
            let l = &self.nodes[leader];
            // A lost connection proves nothing. Only the planted fault treats it like one that was closed.
            let ended = life.is_some_and(|life| life != l.life) && !is_cut;
            let ended = ended || (life.is_some() && is_cut && self.takes_loss_for_death);
            let holds = |held: &super::agent::Held| held.session.to_string() == session;
            let offers = l.agent.as_ref().and_then(|agent| agent.held.as_ref());
            let offers = offers.is_some_and(holds) && !self.frozen(leader);
            let offered = (offers && self.reaches(node, leader)).then_some(l.life);
            let now = self.local(node);
            let Some(agent) = self.nodes[node].agent.as_mut() else {
                continue;
            };
            if ended {
                (agent.lifeline.of, agent.lifeline.life) = (None, None);
                let at = now;
                agent.lifeline.death = Some(Death { of, session, at });
                self.wake(node);
            } else if is_cut {
                agent.lifeline.life = None;
            } else if life.is_none() {
                agent.lifeline.life = offered;
            }
        }
    }

    /// Drops the connections to `leader` without reporting a death. A host that is reset does not close its connections.
    pub(super) fn lose_lifelines_to(&mut self, leader: usize) {
        let name = self.nodes[leader].name.clone();
        let agents = self.nodes.iter_mut().filter_map(|node| node.agent.as_mut());
        for agent in agents {
            let watched = agent.lifeline.of.as_ref().map(|(of, _)| of);
            if watched == Some(&name) {
                agent.lifeline.life = None;
            }
        }
    }
}
