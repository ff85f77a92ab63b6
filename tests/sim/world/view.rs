//! Builds a simulated agent's observation.

use howdah::ha::observation::{Local, Observation, StoreView};
use howdah::types::{PgVersion, Role};

use super::World;
use super::agent::Agent;
use crate::observation;
use crate::postgres::Server;

impl World {
    pub(super) fn observe(&self, node: usize, store: StoreView) -> Observation {
        let n = &self.nodes[node];
        let Some(agent) = n.agent.as_ref() else {
            unreachable!("an agent observes")
        };
        Observation {
            wall: n.clock.wall(self.now),
            tags: n.tags.clone(),
            store,
            lease: agent.lease(),
            postgres: self.server_of(node, agent),
            job: agent.job_view(),
            requests: agent.requests.clone(),
            stopping: agent.stopping,
            asked_to_step_down: agent.asked_to_step_down,
            failsafe: self.failsafe_view(node),
            heard: agent.peer_heartbeat.heard(),
            silence: agent.leader_monitor.silence(),
            watchdog: self.watchdog_view(node),
            agent_since: agent.since,
            job_stalled_since: self.job_stalled_since(node, agent),
            disk_hangs_since: n.disk_hangs_since(self.now),
            serving_problem: n
                .ails
                .filter(|(_, until)| self.now < *until)
                .map(|_| "no space".to_owned()),
            ..observation::plain(
                n.name.clone(),
                self.local(node),
                agent.dynamic,
                self.allowed,
            )
        }
    }

    /// Derives the node's role from its files and its server. A former primary that is down counts as demoted, even during a restart.
    pub(super) fn role(&self, node: usize, agent: &Agent) -> Role {
        let pg = &self.nodes[node].pg;
        match pg.server {
            _ if !pg.present => Role::Uninitialized,
            Server::Up if !pg.recovery => Role::Primary,
            Server::Up if pg.promoting => Role::Promoted,
            Server::Up if agent.dynamic.standby_cluster && agent.held.is_some() => {
                Role::StandbyLeader
            }
            Server::Up => Role::Replica,
            Server::Starting { .. } | Server::Down { .. } if pg.standby_signal => Role::Replica,
            Server::Starting { .. } | Server::Down { .. } => Role::Demoted,
        }
    }

    /// Returns the agent's current view of the local server.
    pub(super) fn server_of(&self, node: usize, agent: &Agent) -> Local {
        Local {
            role: self.role(node, agent),
            position: self.nodes[node]
                .pg
                .position()
                .filter(|_| !self.is_server_frozen(node)),
            divergence: agent.divergence.clone(),
            standby_names: agent.names.clone(),
            replication: self.replication(node),
            missing_slots: agent.missing_slots.clone(),
            missing_wal: None,
            malfunction: self.malfunction(node, agent),
            crashed_at: self.nodes[node].crashed_at.filter(|at| *at >= agent.since),
            // The simulated WAL is too short to matter, so every other position stands for a long recovery.
            wal_to_recover: Some((self.nodes[node].pg.end / 8 % 2) << 30)
                .filter(|_| self.nodes[node].pg.server == Server::Down { crashed: true }),
            lacks: self.lacked_waypoint(node, agent),
            cut: self.cut_of(node),
            received_at: Some(self.nodes[node].clock.read(self.nodes[node].moved)),
            version: Some(if self.allowed.reloads {
                PgVersion(170_000)
            } else {
                PgVersion(120_000)
            }),
            ..observation::server(&self.nodes[node].pg)
        }
    }
}
