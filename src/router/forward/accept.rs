//! Accepts connections. A connection counts against the client limit only after its first packet, so silent connections lock no client out.

use super::*;

/// How long a client has to send its first packet.
const FIRST_PACKET_TIMEOUT: Duration = Duration::from_secs(15);
/// The connections allowed beyond the client limit, for those that have not sent their first packet or are being closed.
const MAX_EXTRA_CONNECTIONS: usize = 64;

impl Forwarder {
    pub(super) fn accept(&mut self, at: usize) {
        loop {
            let Some((port, listener)) = &self.listeners[at] else {
                return;
            };
            let port = *port;
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            let client = match net::accept_with(listener, flags) {
                Ok(client) => TcpStream::from(client),
                // A port that is closed for a while refuses the call itself.
                Err(Errno::AGAIN | Errno::INVAL) => return,
                Err(Errno::INTR | Errno::CONNABORTED) => continue,
                Err(error) => {
                    tracing::warn!("cannot accept a connection: {error}");
                    let (place, number) = (at as u32, LISTENER_KEY_NUMBER);
                    self.due
                        .insert((clock::now() + RETRY_DELAY, Key { place, number }));
                    return;
                }
            };
            self.make_room();
            let counts = self.counters.of(port);
            add(&counts.accepted, 1);
            add(&counts.open, 1);
            let mut session = Session::new(port, client);
            session.pooled = self.limits.pooled(session.client.stream.local_addr());
            let key = self.sessions.insert(session);
            if self.watch(key, Side::Client).is_err() {
                self.end(key, CloseReason::Broken);
                continue;
            }
            self.set_due(key, Some(clock::now() + FIRST_PACKET_TIMEOUT));
        }
    }

    /// Makes room for one more connection. Of those that do not count as clients, the one with the earliest deadline is closed.
    fn make_room(&mut self) {
        while self.sessions.len() >= self.limits.connections + MAX_EXTRA_CONNECTIONS {
            let (mut due, sessions) = (self.due.iter(), &mut self.sessions);
            let visitor = due.find_map(|(_, key)| {
                let session = sessions.get(*key)?;
                (!session.is_client).then_some((*key, session.stage))
            });
            let Some((key, stage)) = visitor else {
                return;
            };
            if stage == Stage::Greeting {
                // Its first packet may have arrived by now.
                self.listen(key);
            }
            if (self.sessions.get(key)).is_some_and(|session| !session.is_client) {
                self.give_up(key);
            }
        }
    }

    /// Reads the first packet of a client that has no server yet, and acts on it.
    pub(super) fn listen(&mut self, key: Key) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        loop {
            match (&session.client.stream).read(&mut self.buffer) {
                Ok(0) => return self.end(key, CloseReason::Client),
                Ok(count) => {
                    (session.unanswered).extend_from_slice(&self.buffer[..count]);
                    if protocol::opening(&session.unanswered) != Opening::Unfinished {
                        break;
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return self.end(key, CloseReason::Broken),
            }
        }
        if protocol::opening(&session.unanswered) == Opening::Cancel {
            return self.cancel(key);
        }
        if let Stage::Refused(refusal) = session.stage {
            return self.refuse(key, refusal);
        }
        if !self.passes_rules(key) {
            return;
        }
        if self.clients >= self.limits.connections && !self.evict_stalled_client() {
            return self.refuse(key, Refusal::TooMany);
        }
        if let Some(session) = self.sessions.get(key) {
            session.is_client = true;
            session.since = Some(clock::now());
            self.clients += 1;
        }
        self.find_server(key);
    }

    /// Frees a client slot by ending the client that has left its server's first answer without a reply for the longest time. Returns `false` if
    /// every client has replied or still has time to.
    fn evict_stalled_client(&mut self) -> bool {
        let keys = self.sessions.keys().into_iter();
        let stalled = keys.filter_map(|key| {
            let session = (self.sessions.get(key)).filter(|session| session.is_client)?;
            Some((session.silent_since()?, key))
        });
        let Some((since, longest)) = stalled.min() else {
            return false;
        };
        let is_over = clock::now().since(since) >= self.limits.silence;
        if is_over {
            self.end(longest, CloseReason::Broken);
        }
        is_over
    }

    /// Stops counting the session against the client limit, because it is ending.
    pub(super) fn release_client_slot(&mut self, key: Key) {
        if let Some(session) = self.sessions.get(key)
            && std::mem::take(&mut session.is_client)
        {
            self.clients -= 1;
        }
    }
}
