//! How a session ends that could have gone on: its client is told why, where it can be.

use super::*;

/// Time for a client that is refused, or has been told why its session ends, to leave.
const FAREWELL: Duration = Duration::from_secs(2);

impl Forwarder {
    /// Ends a session whose server is not the right one any more.
    pub(super) fn depose(&mut self, key: Key, member: &MemberName) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let text = match session.port {
            Port::Primary => {
                format!("terminating connection: {member} is not the primary any more")
            }
            Port::Replica => format!("terminating connection: {member} has left the cluster"),
        };
        self.dismiss(key, Refusal::Deposed, &text, Ending::Deposed);
    }

    /// Ends a session; the client is told why where it can be.
    pub(super) fn dismiss(&mut self, key: Key, refusal: Refusal, text: &str, ending: Ending) {
        // PostgreSQL's own last words come first.
        self.carry(key, Side::Server);
        self.leave_server(key);
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let client = &mut session.client;
        if !session.dialogue.takes_a_message() || client.is_behind() {
            return self.end(key, ending);
        }
        let _ = client.send(&refusal.message(text));
        // What the client says meanwhile would turn an end at once into a reset, which can overtake these words and an answer before them.
        let _ = client.stream.shutdown(Shutdown::Write);
        session.stage = Stage::Parting(ending);
        self.is_no_client(key);
        self.set_due(key, Some(clock::now() + FAREWELL));
        self.hear_out(key, ending);
    }

    /// The client has been told why. What it still says goes nowhere, until it hangs up.
    pub(super) fn hear_out(&mut self, key: Key, ending: Ending) {
        while let Some(session) = self.sessions.get(key) {
            match (&session.client.stream).read(&mut self.buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(1..) => {}
                Ok(0) | Err(_) => self.end(key, ending),
            }
        }
    }

    /// Says no as soon as the client has said something that can be answered.
    pub(super) fn refuse(&mut self, key: Key, refusal: Refusal) {
        self.is_no_client(key);
        let wait = self.limits.wait.as_secs_f64();
        let connections = self.limits.connections;
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        session.stage = Stage::Refused(refusal);
        let text = match (refusal, session.port) {
            (Refusal::TooMany, _) => {
                format!("sorry, too many clients already: this router takes {connections}")
            }
            (_, Port::Primary) => format!("there is no primary to connect to, since {wait} s"),
            (_, Port::Replica) => format!("there is no replica to connect to, since {wait} s"),
        };
        match protocol::opening(&session.unanswered) {
            // Errors are only understood in the clear, and nobody is told that there is no encryption where the servers have it: they alone
            // have the certificate.
            Opening::AsksTls if self.speaks_tls != Some(false) => self.give_up(key),
            Opening::AsksTls | Opening::AsksGssapi => {
                session.unanswered = Vec::new();
                if session.client.send(b"N").is_err() {
                    return self.give_up(key);
                }
                self.set_due(key, Some(clock::now() + FAREWELL));
            }
            Opening::Startup => {
                let _ = session.client.send(&refusal.message(&text));
                self.give_up(key);
            }
            Opening::Unfinished => {}
            Opening::Cancel | Opening::Other => self.give_up(key),
        }
    }

    /// Ends a session that was to end anyway, or has not begun.
    pub(super) fn give_up(&mut self, key: Key) {
        let ending = match self.sessions.get(key).map(|session| session.stage) {
            Some(Stage::Parting(ending)) => ending,
            Some(Stage::Refused(Refusal::TooMany)) => Ending::TooMany,
            Some(Stage::Refused(_)) => Ending::NoServer,
            _ => Ending::Broken,
        };
        self.end(key, ending);
    }
}
