//! Periodic checks (rounds) for what no event reports: servers and clients whose host is gone, and read-only sessions that could move to a replica.

use std::cmp::Reverse;

use howdah_support::silent_peers::Keepalive;

use super::*;
use crate::tcp_health::TcpHealth;

/// The key in `due` that marks the timer of the next round instead of a session.
pub(super) const ROUND_TIMER_KEY: Key = Key {
    place: u32::MAX,
    number: LISTENER_KEY_NUMBER,
};
/// The number of rounds within the time after which a silent host counts as gone.
const ROUNDS_PER_TIMEOUT: u32 = 5;
/// Each round moves one in this many of the read-only sessions that could use a replica, because each of them has to reconnect.
const REBALANCE_DIVISOR: usize = 10;

impl Forwarder {
    /// Schedules the next round, unless one is scheduled. Rounds continue while there are open sessions.
    pub(super) fn schedule_round(&mut self) {
        if !self.is_round_scheduled {
            self.is_round_scheduled = true;
            let pause = self.limits.silence / ROUNDS_PER_TIMEOUT;
            self.due.insert((clock::now() + pause, ROUND_TIMER_KEY));
        }
    }

    pub(super) fn make_round(&mut self) {
        self.is_round_scheduled = false;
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
                self.close_lost_session(key);
                continue;
            }
            let of_client = TcpHealth::of(&session.client.stream);
            if of_client.is_ok_and(|it| it.is_lost(Keepalive::OF_CLIENTS.limit())) {
                self.end(key, CloseReason::Broken);
                continue;
            }
            let member = session.member.as_ref();
            let is_misplaced =
                member.is_some_and(|member| self.routes.has_better(session.port, member));
            if is_misplaced {
                let is_busy = session.protocol.is_in_clear() && !session.protocol.is_idle();
                session.idle_rounds = if is_busy { 0 } else { session.idle_rounds + 1 };
                misplaced.push((session.turns, Reverse(session.idle_rounds), key));
            } else {
                (session.is_leaving, session.turns) = (false, 0);
            }
            self.schedule_round();
        }
        // Sessions with the fewest turns come first, and among them those that have been idle the longest.
        misplaced.sort_unstable();
        let mut encrypted = Vec::new();
        for (.., key) in &misplaced[..misplaced.len().div_ceil(REBALANCE_DIVISOR)] {
            let Some(session) = self.sessions.get(*key) else {
                continue;
            };
            session.turns += 1;
            if session.protocol.is_in_clear() {
                session.is_leaving = true;
                // First forward any request that the client has just sent.
                self.carry(*key, Side::Client);
            } else {
                encrypted.extend(session.address());
            }
        }
        if let Some(primary) = &self.routes.primary
            && !encrypted.is_empty()
        {
            // Only the server knows whether an encrypted session is idle.
            let request = ForwarderRequest::EndIdle(primary.name.clone(), encrypted);
            let _ = self.requests.send(request);
        }
    }

    /// Ends an idle read-only session on the primary, so that its client reconnects to a replica.
    pub(super) fn release(&mut self, key: Key) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        session.is_leaving = false;
        let member = session.member.as_ref().map_or("", MemberName::as_str);
        let text =
            format!("terminating connection: {member} is the primary, and there is a replica");
        self.close_with_reason(key, Refusal::Deposed, &text, CloseReason::Deposed);
    }

    /// Ends a session whose server's host is gone.
    fn close_lost_session(&mut self, key: Key) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let member = session.member.as_ref();
        let member = member.map_or("the server", MemberName::as_str);
        let text = format!("terminating connection: the host of {member} does not answer any more");
        self.close_with_reason(key, Refusal::Lost, &text, CloseReason::Broken);
    }
}
