//! Which of the allowed servers a session goes to, and whether it may go there yet.

use super::*;
use crate::routing::is_loopback_name;

impl Forwarder {
    /// Returns the server for a session, or `None` if it has to wait.
    pub(super) fn choose(&self, key: Key, now: Moment) -> Option<Backend> {
        let session = self.sessions.peek(key)?;
        let can_be_tried = |backend: &&Backend| !session.unreachable.contains(&backend.name);
        match session.port {
            Port::Primary if self.routes.is_partitioned => None,
            Port::Primary => {
                let is_late_login = session.is_pooled()
                    && self.pooler_logs_in_until.is_some_and(|until| now < until);
                let stopping = (self.routes.stopping_primary.iter()).filter(|_| is_late_login);
                let mut allowed = self.routes.primary.iter().chain(stopping);
                allowed.find(can_be_tried).cloned()
            }
            Port::Replica => {
                let replicas = self.routes.replicas.iter().filter(can_be_tried);
                let order = |backend: &&Backend| {
                    let load = self.load.get(&backend.name).copied();
                    (std::cmp::Reverse(self.affinity(session, backend)), load)
                };
                replicas.min_by_key(order).cloned()
            }
        }
    }

    /// How strongly a new connection belongs to this replica: `None` if its host has no session there, and `Some(true)` if one awaits an answer.
    ///
    /// An encrypted cancel request looks like any other connection, and can go to only one server. It must be the one that runs the query.
    fn affinity(&self, new: &Session, replica: &Backend) -> Option<bool> {
        if !self.limits.replica_affinity || protocol::opening(&new.unanswered) == Opening::Startup {
            return None;
        }
        let host = new.peer?.ip();
        let there = self.sessions.iter().filter(|it| {
            it.port == Port::Replica
                && it.member.as_ref() == Some(&replica.name)
                && it.peer.is_some_and(|peer| peer.ip() == host)
        });
        there.map(|it| !it.is_clients_turn).max()
    }

    /// Whether the pooler has all the server connections that it may have.
    pub(super) fn is_pooler_at_its_limit(&self) -> bool {
        let open = self
            .sessions
            .iter()
            .filter(|it| it.pooled == Some(Pooled::Application) && it.server.is_some());
        self.counters.pooled.holds_up(open.count())
    }

    /// Where the client of a session with this server is.
    pub(super) fn origin(&self, key: Key, server: &Backend) -> Origin {
        let Some(session) = self.sessions.peek(key) else {
            return Origin::Pooler;
        };
        if self.counters.loopback.is_open(server.port) {
            return Origin::ThisHost;
        }
        if session.is_pooled() {
            // A server that is published on loopback is meant to be reached through the pooler, which checks every password itself.
            return match self.limits.is_pooler_public && !is_loopback_name(&server.host) {
                true => Origin::Pooler,
                false => Origin::ThisHost,
            };
        }
        match (session.peer, session.client.stream.local_addr()) {
            (Some(peer), _) if peer.ip().is_loopback() => Origin::ThisHost,
            (peer, Ok(reached)) => {
                let (reached, rules) = (
                    reached.ip().to_canonical(),
                    self.counters.client_rules.get(),
                );
                // A connection within this host comes from the address that it goes to.
                let own = server
                    .addresses
                    .iter()
                    .map(SocketAddr::ip)
                    .find(|it| !it.is_loopback());
                match (peer.zip(rules)).is_some_and(|(it, rules)| {
                    rules.needs_untrusted_source(it.ip(), own.unwrap_or(reached))
                }) {
                    true => Origin::Untrusted(reached),
                    false => Origin::Remote(reached),
                }
            }
            (_, Err(_)) => Origin::Pooler,
        }
    }
}
