//! Ends sessions without cutting a client short: between transactions on a server that is about to stop, and after the last result on one that has
//! lost its role. Nothing passes the router unseen, so no request can come between its decision and the end.

use super::*;
use crate::postgres::drain::HEALTH_CHECK_GRACE;
use crate::router::protocol::Use;

/// How long a dismissed client may take to read what its server has sent.
const SLOW_READER_TIMEOUT: Duration = Duration::from_secs(30);

/// PostgreSQL's own words for the end of a session in a planned stop, which drivers know.
const SHUTDOWN_MESSAGE: &str = "terminating connection due to administrator command";

impl Forwarder {
    /// Ends the session if its server drains and its client would notice that before it relies on the connection.
    pub(super) fn dismiss_if_drained(&mut self, key: Key) {
        let Some(session) = self.sessions.get(key).filter(|it| !it.is_dismissed) else {
            return;
        };
        let Some(spared) = session
            .member
            .as_ref()
            .and_then(|it| self.routes.draining.get(it))
        else {
            return;
        };
        let until = match session.protocol.last_use() {
            None | Some(Use::Prepared) => return,
            Some(Use::Work) => session.last_answer,
            Some(Use::MayBeCheck) => session.last_answer + HEALTH_CHECK_GRACE,
        };
        let local = session
            .server
            .as_ref()
            .and_then(|it| it.stream.local_addr().ok());
        // The pooler closes its own connections. One that it keeps is about to get a transaction.
        let is_pooled = self.limits.pooler.is_some()
            && session.client.stream.local_addr().ok() == self.limits.pooler;
        if is_pooled || local.is_none_or(|it| spared.contains(&it.port())) {
            return;
        }
        match clock::now() < until {
            true => self.set_due(key, Some(until)),
            false => self.dismiss(key, SHUTDOWN_MESSAGE.to_owned(), CloseReason::Server),
        }
    }

    /// Forwards no more requests, and ends the session with `text` once the client has what the server has sent.
    pub(super) fn dismiss(&mut self, key: Key, text: String, ending: CloseReason) {
        let Some(session) = self.sessions.get(key).filter(|it| !it.is_dismissed) else {
            return;
        };
        (session.is_dismissed, session.farewell) = (true, Some((text, ending)));
        self.set_due(key, Some(clock::now() + SLOW_READER_TIMEOUT));
        self.carry(key, Side::Server);
    }

    /// Ends a dismissed session now.
    pub(super) fn say_farewell(&mut self, key: Key) {
        if let Some((text, ending)) = self.sessions.get(key).and_then(|it| it.farewell.take()) {
            self.close_with_reason(key, Refusal::Deposed, &text, ending);
        }
    }
}
