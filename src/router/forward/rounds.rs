//! What is looked at now and then, because no event tells it: servers whose host is gone, and readers who could have a replica.

use std::cmp::Reverse;

use super::*;
use crate::router::tcp_health::TcpHealth;

/// In the place of a session's key: a round is due.
pub(super) const ROUND: Key = Key {
    place: u32::MAX,
    number: LISTENER,
};
/// Rounds in the time after which a silent host counts as gone.
const ROUNDS: u32 = 5;
/// Of the readers who could have a replica, one in so many is sent there in each round: they all connect again.
const SHARE: usize = 10;

impl Forwarder {
    /// Rounds are made while there are sessions.
    pub(super) fn expect_round(&mut self) {
        if !self.makes_rounds {
            self.makes_rounds = true;
            let pause = self.limits.silence / ROUNDS;
            self.due.insert((clock::now() + pause, ROUND));
        }
    }

    pub(super) fn make_round(&mut self) {
        self.makes_rounds = false;
        let mut misplaced = Vec::new();
        for key in self.sessions.keys() {
            let Some(session) = self.sessions.get(key) else {
                continue;
            };
            if session.stage != Stage::Open {
                continue;
            }
            let tcp_health = session.server.as_ref();
            let tcp_health = tcp_health.and_then(|server| TcpHealth::of(&server.stream).ok());
            if tcp_health.is_some_and(|tcp_health| tcp_health.is_lost(self.limits.silence)) {
                self.lose(key);
                continue;
            }
            let member = session.member.as_ref();
            let is_misplaced =
                member.is_some_and(|member| self.routes.has_better(session.port, member));
            if is_misplaced {
                let is_busy = session.dialogue.is_in_clear() && !session.dialogue.is_at_rest();
                session.rounds_at_rest = if is_busy {
                    0
                } else {
                    session.rounds_at_rest + 1
                };
                misplaced.push((session.turns, Reverse(session.rounds_at_rest), key));
            } else {
                (session.is_leaving, session.turns) = (false, 0);
            }
            self.expect_round();
        }
        // All have their turn; those first who have had nothing to do for the longest time.
        misplaced.sort_unstable();
        let mut encrypted = Vec::new();
        for (.., key) in &misplaced[..misplaced.len().div_ceil(SHARE)] {
            let Some(session) = self.sessions.get(*key) else {
                continue;
            };
            session.turns += 1;
            if session.dialogue.is_in_clear() {
                session.is_leaving = true;
                // What its client has just asked comes first.
                self.carry(*key, Side::Client);
            } else {
                let server = session.server.as_ref();
                encrypted.extend(server.and_then(|server| server.stream.local_addr().ok()));
            }
        }
        if let Some(primary) = &self.routes.primary
            && !encrypted.is_empty()
        {
            // The server alone knows whether it has anything to do for them.
            let request = ForwarderRequest::EndIdle(primary.name.clone(), encrypted);
            let _ = self.requests.send(request);
        }
    }

    /// Ends a session whose server has nothing to do, so that its client finds a replica.
    pub(super) fn release(&mut self, key: Key) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        session.is_leaving = false;
        let member = session.member.as_ref().map_or("", MemberName::as_str);
        let text =
            format!("terminating connection: {member} is the primary, and there is a replica");
        self.dismiss(key, Refusal::Deposed, &text, Ending::Deposed);
    }

    /// Ends a session whose server's host is gone.
    fn lose(&mut self, key: Key) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let member = session.member.as_ref();
        let member = member.map_or("the server", MemberName::as_str);
        let text = format!("terminating connection: the host of {member} does not answer any more");
        self.dismiss(key, Refusal::Lost, &text, Ending::Broken);
    }
}
