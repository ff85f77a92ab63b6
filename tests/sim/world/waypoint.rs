//! The waypoint that a simulated leader publishes. The branch of a timeline stands for the content of its WAL.

use howdah::cluster::Waypoint;

use super::World;
use super::agent::Agent;
use crate::postgres::Pg;
use crate::store::system_id;

fn digest(pg: &Pg) -> Option<u32> {
    u32::try_from(pg.history.last()?.branch).ok()
}

impl World {
    pub(super) fn waypoint(&self, node: usize) -> Option<Waypoint> {
        let agent = self.nodes[node].agent.as_ref()?;
        let obs = agent.obs.as_ref()?;
        let next = howdah::ha::next_waypoint(obs, &agent.memory);
        let next = next.zip(digest(&self.nodes[node].pg));
        next.map(|(next, digest)| Waypoint { digest, ..next })
            .or_else(|| howdah::ha::valid_waypoint(obs, &agent.memory).cloned())
    }

    pub(super) fn lacked_waypoint(&self, node: usize, agent: &Agent) -> Option<Waypoint> {
        let (waypoint, pg) = (
            agent.last.as_ref()?.status.waypoint.as_ref()?,
            &self.nodes[node].pg,
        );
        let applies = pg.present
            && system_id(pg.edition) == waypoint.system_id
            && pg.timeline() <= waypoint.timeline.0;
        let has = pg.timeline() == waypoint.timeline.0
            && digest(pg) == Some(waypoint.digest)
            && pg.end >= waypoint.lsn.0;
        (applies && !has).then(|| waypoint.clone())
    }
}
