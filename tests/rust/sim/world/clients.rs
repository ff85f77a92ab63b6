//! One client on each host, which commits through that host's router. The router's choice is the real one.

use std::collections::BTreeSet;

use howdah_core::ha::Observation;
use howdah_core::ha::observation::Position;
use howdah_core::types::{MemberName, Moment};
use howdah_member::agent::Agent;
use howdah_member::routing::{
    Availability, ClusterSnapshot, ListedMember, Report, RoutingState, Rules,
};

use super::peers::node_at;
use super::production::Port;
use super::{Planted, World};

const RULES: Rules = Rules {
    maximum_lag: None,
    read_from_primary: true,
};

#[derive(Default)]
pub(crate) struct Client {
    router: Option<Router>,
    /// The commit that waits: its node, that server's `Pg::generation`, and its position.
    commit: Option<(usize, u64, u64)>,
    pub(crate) served: Option<Moment>,
}

struct Router {
    /// The `Node::life` in which it was started.
    life: u32,
    state: RoutingState,
    /// For each member that it follows, the `Published::number` of the last report and whether that was still a primary's.
    heard: Vec<Option<(u64, bool)>>,
}

/// What a member's API streams to routers.
#[derive(Debug)]
pub(super) struct Published {
    number: u64,
    report: Report,
    /// By the member's clock.
    leader_until: Option<Moment>,
}

fn address_of(conn_url: &str) -> Option<(String, u16)> {
    Some((format!("n{}", node_at(conn_url)), 5432))
}

pub(super) fn api_url(node: usize) -> String {
    format!("http://n{node}:8008/patroni")
}

impl Published {
    pub(super) fn of(number: u64, agent: &Agent, obs: &Observation) -> Published {
        let now = howdah_support::clock::now();
        let listed = |name: &MemberName, api_url: &str, address| ListedMember {
            name: name.clone(),
            address,
            api_url: Some(api_url.to_owned()),
            cascades_from: None,
            availability: Availability::default(),
        };
        let failsafe = match agent.failsafe.promise_lock.given(now).map(|it| it.promise) {
            Some(it) => vec![listed(&it.leader, &it.api_url, address_of(&it.conn_url))],
            None if agent.failsafe_until(now) > Some(now) => {
                let topology = agent
                    .last_cluster
                    .iter()
                    .flat_map(|it| it.failsafe.iter().flatten());
                topology
                    .map(|(name, url)| listed(name, url, None))
                    .collect()
            }
            None => Vec::new(),
        };
        let runs = obs.postgres.position.is_some() && agent.memory.fails_clients().is_none();
        let is_primary = matches!(obs.postgres.position, Some(Position::Primary { .. }));
        let report = Report {
            scope: "simulated".to_owned(),
            member: agent.me.clone(),
            system_id: None,
            itself: Availability {
                primary: runs && is_primary && !agent.memory.waits_for_standbys(),
                runs,
                ..Availability::default()
            },
            spared_ports: None,
            cluster: obs.cluster().map(|it| ClusterSnapshot::of(it, address_of)),
            failsafe,
        };
        Published {
            number,
            report,
            leader_until: agent.leader_until(obs),
        }
    }
}

impl World {
    /// The milliseconds between two commits of a client.
    pub(crate) fn client_interval(&self) -> u64 {
        match self.production.as_ref().is_some_and(|it| it.is_idle) {
            true => 4000,
            false => 1000,
        }
    }

    pub(super) fn serve_clients(&mut self) {
        self.soon(self.client_interval(), World::serve_clients);
        let Some(mut clients) = self
            .production
            .as_mut()
            .filter(|it| !it.is_quiet_hour)
            .map(|it| std::mem::take(&mut it.clients))
        else {
            return;
        };
        for (host, client) in clients.iter_mut().enumerate() {
            if self.nodes[host].up && self.is_healthy(host) {
                self.serve(host, client);
            }
        }
        if let Some(production) = &mut self.production {
            production.clients = clients;
        }
    }

    fn serve(&mut self, host: usize, client: &mut Client) {
        let primary = self.route(host, &mut client.router);
        if let Some((node, generation, lsn)) = client.commit.take() {
            let pg = &self.nodes[node].pg;
            if pg.generation == generation && pg.told >= lsn {
                client.served = Some(self.now);
            } else if pg.generation == generation && primary == Some(node) {
                client.commit = Some((node, generation, lsn));
                return;
            }
        }
        if let Some(node) =
            primary.filter(|it| self.reaches_port(host, *it, Port::Postgres) && self.writes(*it))
        {
            let pg = &mut self.nodes[node].pg;
            pg.end += 104;
            client.commit = Some((node, pg.generation, pg.end));
        }
    }

    /// Gives the host's router the reports that have reached it, and returns where it sends a writer.
    fn route(&self, host: usize, router: &mut Option<Router>) -> Option<usize> {
        let (life, own) = (self.nodes[host].life, api_url(host));
        let forgets = self.planted == Some(Planted::RouterKnowsOnlyTheStore);
        router.take_if(|it| it.life != life || forgets);
        let router = router.get_or_insert_with(|| Router {
            life,
            state: RoutingState::new(
                "simulated",
                Some(own.clone()),
                &BTreeSet::from([own.clone()]),
            ),
            heard: vec![None; self.nodes.len()],
        });
        // The router's own member tells it of the others.
        self.listen(host, host, router);
        let followed: Vec<usize> = router.state.api_urls().map(node_at).collect();
        for node in (0..self.nodes.len()).filter(|it| *it != host) {
            if followed.contains(&node) {
                self.listen(host, node, router);
            } else if router.heard[node].take().is_some() {
                router.state.forget(&api_url(node));
            }
        }
        self.index(&router.state.routes(RULES).primary?.name)
    }

    fn listen(&self, host: usize, node: usize, router: &mut Router) {
        let agent = self.nodes[node].agent.as_ref();
        let agent =
            agent.filter(|_| self.reaches_port(host, node, Port::Api) && !self.frozen(node));
        let Some(published) = agent.and_then(|it| it.view.published.as_ref()) else {
            if router.heard[node].take().is_some() {
                router.state.lose(&api_url(node));
            }
            return;
        };
        let leads = published.leader_until > Some(self.local(node));
        let state = Some((published.number, leads));
        if std::mem::replace(&mut router.heard[node], state) != state {
            let mut report = published.report.clone();
            report.itself.primary &= leads;
            if self.planted == Some(Planted::RouterKnowsOnlyTheStore) {
                report.failsafe.clear();
            }
            router.state.hear(&api_url(node), report);
        }
    }
}
