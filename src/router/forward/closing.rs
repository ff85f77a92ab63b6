//! How the router ends or refuses a session. The client is sent the reason where the protocol allows it.

use super::*;

/// How long a client has to disconnect after it is refused or sent the reason why its session ends.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

impl Forwarder {
    /// Ends a session whose port no longer leads to its server.
    pub(super) fn close_unrouted(&mut self, key: Key, member: &MemberName) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let text = match session.port {
            Port::Primary => {
                format!("terminating connection: {member} is not the primary any more")
            }
            Port::Replica if self.routes.stale.contains(member) => {
                format!("terminating connection: {member} does not stream the leader's WAL")
            }
            Port::Replica => format!("terminating connection: {member} has left the cluster"),
        };
        self.dismiss(key, text, CloseReason::Deposed);
    }

    /// Ends a session, and sends the client the reason if possible.
    pub(super) fn close_with_reason(
        &mut self,
        key: Key,
        refusal: Refusal,
        text: &str,
        ending: CloseReason,
    ) {
        // Forward PostgreSQL's own last messages first.
        self.carry(key, Side::Server);
        self.leave_server(key);
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let client = &mut session.client;
        if !session.protocol.can_insert_message() || client.is_behind() {
            return self.end(key, ending);
        }
        let _ = client.send(&refusal.message(text));
        // Closing at once would cause a reset if the client sends more. The reset can overtake this message and an answer before it.
        let _ = client.stream.shutdown(Shutdown::Write);
        session.stage = Stage::Closing(ending);
        self.release_client_slot(key);
        self.set_due(key, Some(clock::now() + DISCONNECT_TIMEOUT));
        self.discard_input(key, ending);
    }

    /// Discards the input of a client that was sent the reason for the end, until it disconnects.
    pub(super) fn discard_input(&mut self, key: Key, ending: CloseReason) {
        while let Some(session) = self.sessions.get(key) {
            match (&session.client.stream).read(&mut self.buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(1..) => {}
                Ok(0) | Err(_) => self.end(key, ending),
            }
        }
    }

    /// Refuses a session. The error is sent once the client has sent a packet that can be answered with one.
    pub(super) fn refuse(&mut self, key: Key, refusal: Refusal) {
        self.release_client_slot(key);

        let connections = self.limits.connections;
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let wait = self.limits.wait_of(session).as_secs_f64();
        session.stage = Stage::Refused(refusal);
        let text = match (refusal, session.port) {
            (Refusal::Rejected, _) => "pg_hba.conf rejects this login from this address".to_owned(),
            (Refusal::TooMany, _) => {
                format!("sorry, too many clients already: this router takes {connections}")
            }
            (_, Port::Primary) if self.routes.is_partitioned => {
                "this member is cut off from the cluster; connect to another".to_owned()
            }
            (_, Port::Primary) => {
                format!("there is no primary to connect to after waiting {wait} s")
            }
            (_, Port::Replica) => {
                format!("there is no replica to connect to after waiting {wait} s")
            }
        };
        match protocol::opening(&session.unanswered) {
            // The router can send errors only unencrypted, because only the servers have the certificate. It must not claim that there is no TLS if
            // the servers may support it.
            Opening::AsksTls if self.speaks_tls != Some(false) => self.give_up(key),
            Opening::AsksTls | Opening::AsksGssapi => {
                session.unanswered = Vec::new();
                if session.client.send(b"N").is_err() {
                    return self.give_up(key);
                }
                self.set_due(key, Some(clock::now() + DISCONNECT_TIMEOUT));
            }
            Opening::Startup => {
                let _ = session.client.send(&refusal.message(&text));
                self.give_up(key);
            }
            Opening::Unfinished => {}
            Opening::Cancel | Opening::Other => self.give_up(key),
        }
    }

    /// Closes a session that is already ending or has not begun.
    pub(super) fn give_up(&mut self, key: Key) {
        let ending = match self.sessions.get(key).map(|session| session.stage) {
            Some(Stage::Closing(ending)) => ending,
            Some(Stage::Refused(Refusal::TooMany)) => CloseReason::TooMany,
            Some(Stage::Refused(Refusal::Rejected)) => CloseReason::Client,
            Some(Stage::Refused(_)) => CloseReason::NoServer,
            _ => CloseReason::Broken,
        };
        self.end(key, ending);
    }
}
