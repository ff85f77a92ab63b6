//! Ends sessions without cutting a client short: between transactions if their server or this router is about to stop, and after the last result on
//! a server that has lost its role. Nothing passes the router unseen, so no request can come between its decision and the end.

use howdah_postgres::upkeep::drain::HEALTH_CHECK_GRACE;

use super::*;
use crate::protocol::Use;

/// How long a dismissed client may take to read what its server has sent.
const SLOW_READER_TIMEOUT: Duration = Duration::from_secs(30);

/// PostgreSQL's own words for the end of a session in a planned stop, which drivers know.
const SHUTDOWN_MESSAGE: &str = "terminating connection due to administrator command";

impl Forwarder {
    /// Whether this is a connection that the pooler hands from client to client between transactions.
    pub(super) fn is_shared(&self, session: &Session) -> bool {
        match session.pooled {
            Some(Pooled::Application) => !self.counters.pooled.is_session_mode(),
            Some(Pooled::Lookup) => true,
            None => false,
        }
    }

    /// Whether the session is to end between two transactions, because its server or this router is about to stop.
    pub(super) fn is_draining(&self, session: &Session) -> bool {
        // The pooler closes these itself. One that it keeps is about to get a transaction.
        if self.is_shared(session) || session.is_dismissed {
            return false;
        }
        let member = session.member.as_ref();
        match member.and_then(|it| self.routes.draining.get(it)) {
            Some(spared) => session
                .address()
                .is_some_and(|it| !spared.contains(&it.port())),
            None => self.is_stopping,
        }
    }

    /// Accepts no more clients except the pooler, and begins to end the sessions.
    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
        for at in 0..self.listeners.len() {
            // Closing a listener resets the connections that it has not handed over.
            self.accept(at);
            self.listeners[at].take_if(|(_, it)| self.limits.pooled(it.local_addr()).is_none());
        }
        for key in self.sessions.keys() {
            self.dismiss_if_drained(key);
        }
    }

    /// Whether a client other than the pooler has yet to be sent the end of its session.
    pub(super) fn has_own_clients(&self) -> bool {
        (self.sessions.iter()).any(|it| !it.is_pooled() && !matches!(it.stage, Stage::Closing(_)))
    }

    /// Ends the session if it drains and its client would notice that before it relies on the connection.
    pub(super) fn dismiss_if_drained(&mut self, key: Key) {
        let session = self.sessions.peek(key);
        let Some(session) = session.filter(|it| it.stage == Stage::Open && self.is_draining(it))
        else {
            return;
        };
        let until = match session.protocol.last_use() {
            None | Some(Use::Prepared) => return,
            Some(Use::Work) => session.last_answer,
            Some(Use::MayBeCheck) => session.last_answer + HEALTH_CHECK_GRACE,
        };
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
