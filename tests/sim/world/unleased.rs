//! How a simulated agent reaches a primary that runs without the leader key after a pause.

use howdah::ha::observation::{ControlState, Knock, Outcome};
use howdah::types::MemberName;

use super::World;
use crate::postgres::Server;

impl World {
    pub(crate) fn knows_itself_unleased(&self, node: usize) -> bool {
        let n = &self.nodes[node];
        let last = n.agent.as_ref().and_then(|agent| agent.last.as_ref());
        last.is_some_and(|it| it.primaries.unleased.contains_key(&n.name))
    }

    pub(super) fn ask_to_step_down(&mut self, node: usize, name: &MemberName) {
        let asked = self
            .index(name)
            .filter(|other| self.reaches(node, *other) && !self.frozen(*other));
        let mut outcome = Outcome::Unknown;
        if let Some(other) = asked
            && let Some(agent) = self.nodes[other].agent.as_mut()
        {
            (agent.asked_to_step_down, outcome) = (true, Outcome::Done);
            self.wake(other);
        }
        if let Some(obs) = self.nodes[node]
            .agent
            .as_mut()
            .and_then(|it| it.obs.as_mut())
        {
            obs.tried.step_down = Some(outcome);
        }
    }

    pub(super) fn knock(&mut self, node: usize, conn_url: &str) {
        let is_it = |other: &usize| conn_url.contains(&format!("//{}:", self.nodes[*other].name));
        let other = (0..self.nodes.len())
            .find(is_it)
            .filter(|other| self.reaches(node, *other));
        let knock = other.map_or_else(Knock::default, |other| {
            let (mine, theirs) = (&self.nodes[node].pg, &self.nodes[other].pg);
            Knock {
                is_refused: matches!(theirs.server, Server::Down { .. }),
                is_on_this_host: false,
                has_shut_down: theirs.control == ControlState::ShutDown
                    && theirs.is_prefix_of(mine),
            }
        });
        if let Some(obs) = self.nodes[node]
            .agent
            .as_mut()
            .and_then(|it| it.obs.as_mut())
        {
            obs.tried.knock = Some(knock);
        }
    }
}
