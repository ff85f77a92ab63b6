//! A major-version upgrade of the leader's data, which also gives them a new system identifier.

use std::time::Duration;

use howdah::cluster::Initialize;
use howdah::ha::decision::Data;
use howdah::ha::observation::{JobEnd, Request, StoreView};

use super::World;
use crate::postgres::Server;
use crate::store::system_id;

impl World {
    /// Requests an upgrade, as an operator would. Like the real agent, it accepts the request only while every member streams from the leader.
    pub(crate) fn ask_for_upgrade(&mut self) {
        let Some(leader) = self.leader() else { return };
        let follows = |node: usize| node == leader || self.sends_to(leader, node);
        let writes = self.nodes[leader].pg.accepts_writes();
        if writes && (0..self.nodes.len()).all(follows) {
            let request = Request::Restart {
                timeout: Some(Duration::from_secs(60)),
                data: Data::Upgraded,
            };
            self.request(leader, request);
        }
    }

    /// Upgrades the stopped server's data directory. The server is started later, once the store records the upgrade.
    pub(super) fn upgrade(&mut self, node: usize) {
        let over = self
            .act_by(node)
            .is_none_or(|until| self.local(node) >= until);
        let is_down = matches!(self.nodes[node].pg.server, Server::Down { .. });
        if over || !is_down || self.rng.per_mille(100) {
            // The upgrade has failed, so start the server on its old data.
            self.start_under_lease(node);
            return;
        }
        self.order += 1;
        let edition = self.order;
        self.nodes[node].pg.upgraded(edition);
        self.say(|| format!("n{node}: has upgraded its data"));
        self.finish(node, JobEnd::Done);
    }

    /// Undoes an upgrade that the store never recorded, before the core observes the data directory.
    pub(super) fn undo_upgrade(&mut self, node: usize, store: &StoreView) {
        let n = &mut self.nodes[node];
        let (Some(agent), StoreView::Fresh(cluster), Some(before)) =
            (&n.agent, store, &n.pg.before)
        else {
            return;
        };
        let is_old = cluster.initialize == Initialize::Done(system_id(before.edition));
        if is_old && agent.held.is_none() && agent.job.is_none() && !cluster.is_led_by(&n.name) {
            let generation = n.pg.generation + 1;
            n.pg = (**before).clone();
            n.pg.generation = generation;
            self.say(|| format!("n{node}: has its old data again"));
        }
    }
}
