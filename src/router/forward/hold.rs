//! Drains the sessions whose messages the router cannot judge. It holds them still, asks their server what state they are in, and lets them take
//! another step. Because nothing moves while the server is asked, its answer is still true when it is acted on.
//!
//! - An encrypted session is held before its next request. The server ends it if its client has just finished some work, so that the client's next
//!   health check fails and it connects elsewhere.
//! - A shared session of a stopping pooler is held before its answer. It is cut if that answers a health check, and PgBouncer then disconnects the client
//!   that sent the check. PgBouncer itself cannot tell a check from the work that follows it.

use super::*;

/// The key in `due` that marks the timer of held sessions.
pub(super) const HOLD_TIMER_KEY: Key = Key {
    place: u32::MAX - 1,
    number: LISTENER_KEY_NUMBER,
};
/// The time between a step and the next question, in which the server can answer that step.
const STEP_TIME: Duration = Duration::from_millis(5);
/// The longest wait for the members' answers. It is shorter than [`howdah_postgres::upkeep::drain::HELD_CHECK_GRACE`].
const ANSWER_TIMEOUT: Duration = Duration::from_millis(800);
/// In this many rounds, encrypted sessions take one step each, which finds the end of a short transaction for certain. Afterwards they run freely
/// between rounds, so that a transaction of many statements can finish in time.
const STEPPED_ROUNDS: u32 = 8;

/// The fewest answers that an encrypted login takes: one in the TLS handshake, and one to the startup packet.
const MIN_LOGIN_ANSWERS: u8 = 2;

/// The state of the rounds in which sessions are held still.
#[derive(Debug, Default)]
pub(super) struct Holding {
    /// Dropped once a stopping router has no clients of its own left.
    pub(super) drained: Option<tokio::sync::oneshot::Sender<()>>,
    /// Until when the pooler's sessions are held.
    pub(super) pooled_until: Option<Moment>,
    /// When the timer fires, or `None` if nothing drains.
    due: Option<Moment>,
    /// Until when encrypted sessions run freely.
    free_until: Option<Moment>,
    /// The number of the last round.
    round: u64,
    /// The rounds of this drain that had encrypted sessions.
    steps: u32,
    /// When the members were asked, and about which sessions, while their answer is awaited.
    asked: Option<(Moment, Vec<(Key, Side)>)>,
}

impl Forwarder {
    fn drains(&self) -> bool {
        self.is_stopping || !self.routes.draining.is_empty()
    }

    /// Starts the rounds, if something drains and they are not running yet.
    pub(super) fn begin_holding(&mut self) {
        if self.drains() && self.holding.due.is_none() {
            (self.holding.steps, self.holding.free_until) = (0, None);
            self.tend_held_after(Duration::ZERO);
        }
    }

    /// The side of this session that must not be read at present, if any.
    pub(super) fn held_side(&self, key: Key) -> Option<Side> {
        self.holding.due?;
        let session = self.sessions.peek(key)?;
        let server = session.server.as_ref()?;
        // Holding would keep a backlog from being sent, or the end of a connection from being noticed.
        let must_move = |end: &End| end.is_behind() || end.has_hung_up;
        if session.stage != Stage::Open
            || session.is_dismissed
            || must_move(server)
            || must_move(&session.client)
        {
            return None;
        }
        if self.is_shared(session) {
            // Each cut costs the pooler a login, for which other clients' transactions may be waiting. So logins are held as little as possible.
            let may_be_logged_in = match session.protocol {
                ProtocolState::Opaque => session.answers >= MIN_LOGIN_ANSWERS,
                protocol => protocol.has_begun(),
            };
            let is_held = may_be_logged_in && self.holding.pooled_until.is_some();
            return is_held.then_some(Side::Server);
        }
        let is_held = session.protocol == ProtocolState::Opaque
            && session.is_clients_turn
            && session.answers >= MIN_LOGIN_ANSWERS
            && self.holding.free_until.is_none()
            && self.is_draining(session);
        is_held.then_some(Side::Client)
    }

    fn tend_held_after(&mut self, pause: Duration) {
        let at = clock::now() + pause;
        if let Some(before) = self.holding.due.replace(at) {
            self.due.remove(&(before, HOLD_TIMER_KEY));
        }
        self.due.insert((at, HOLD_TIMER_KEY));
    }

    /// Handles the timer: asks about the held sessions, or releases them because no answer came.
    pub(super) fn tend_held(&mut self) {
        if self.holding.asked.is_some() {
            return self.release_held(self.holding.round, &[]);
        }
        let now = clock::now();
        if !self.has_own_clients() {
            self.holding.drained = None;
        }
        if !self.drains() {
            self.holding.due = None;
            return self.carry_all();
        }
        self.holding.pooled_until.take_if(|until| now >= *until);
        self.tend_held_after(STEP_TIME);
        if self
            .holding
            .free_until
            .take_if(|until| now >= *until)
            .is_some()
        {
            return;
        }
        // Events do not repeat for the data of a session that was held and no longer is.
        self.carry_all();
        let (mut named, mut by_member) = (Vec::new(), BTreeMap::<_, HeldSessions>::new());
        for key in self.sessions.keys() {
            let (Some(side), Some(session)) = (self.held_side(key), self.sessions.peek(key)) else {
                continue;
            };
            let (Some(member), Some(server), Some(address)) =
                (&session.member, &session.server, session.address())
            else {
                continue;
            };
            if side == Side::Server && server.stream.peek(&mut [0]).is_err() {
                continue;
            }
            let held = by_member.entry(member.clone()).or_default();
            match side {
                Side::Client => held.direct.push(address),
                Side::Server => held.pooled.push(address),
            }
            named.push((key, side));
        }
        if !named.is_empty() {
            self.holding.round += 1;
            self.holding.asked = Some((now, named));
            let _ = self
                .requests
                .send(ForwarderRequest::SortHeld(self.holding.round, by_member));
            self.tend_held_after(ANSWER_TIMEOUT);
        }
    }

    /// Ends a round: cuts the pooler's sessions in `checks`, and lets the others go on.
    pub(super) fn release_held(&mut self, round: u64, checks: &[SocketAddr]) {
        let is_awaited = round == self.holding.round;
        let Some((asked_at, named)) = self.holding.asked.take_if(|_| is_awaited) else {
            return;
        };
        let now = clock::now();
        let took = now.since(asked_at);
        if named.iter().any(|(_, side)| *side == Side::Client) {
            self.holding.steps += 1;
            if self.holding.steps > STEPPED_ROUNDS || took >= ANSWER_TIMEOUT {
                self.holding.free_until = Some(now + took.max(STEP_TIME) * 2);
            }
        }
        for (key, side) in named {
            let address = self.sessions.peek(key).and_then(Session::address);
            if address.is_some_and(|address| checks.contains(&address)) {
                self.end(key, CloseReason::Server);
            } else {
                self.carry_anyway(key, side);
            }
        }
        self.tend_held_after(STEP_TIME);
    }

    /// Forwards what is waiting in each session that may have been held, unless it still is.
    fn carry_all(&mut self) {
        for key in self.sessions.keys() {
            match self.sessions.peek(key) {
                Some(session) if self.is_shared(session) => self.carry(key, Side::Server),
                Some(session) if session.protocol == ProtocolState::Opaque => {
                    self.carry(key, Side::Client)
                }
                _ => {}
            }
        }
    }
}
