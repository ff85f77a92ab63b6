//! A session between one client and its server: forwarding in both directions, and the backlog of a slow reader.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};

use howdah_core::types::{MemberName, Moment};
use howdah_support::clock;
use howdah_view::routers::counters::CloseReason;

use super::protocol::{self, Opening, ProtocolState, Refusal};
use super::routing::Port;
use super::source::Origin;

/// The most reads from one side before other sessions get their turn. Each read takes up to one buffer.
const MAX_READS_PER_TURN: usize = 8;

/// One side's socket.
#[derive(Debug)]
pub(super) struct End {
    pub(super) stream: TcpStream,
    /// Data that this socket has not accepted yet. Nothing is read from the other side meanwhile, so it never exceeds one buffer.
    backlog: Vec<u8>,
    /// Whether this side has been read to its end.
    pub(super) has_finished: bool,
    /// Whether epoll has reported a hang-up. Reading must then continue after a short read, to reach the end.
    pub(super) has_hung_up: bool,
}

/// The result of an attempt to forward all available data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ForwardOutcome {
    /// Nothing is left, or the other side accepts no more. An event will report when to continue.
    All,
    /// More data is available.
    Some,
    /// The sender has closed its side, and all its data has been read.
    Finished,
}

impl End {
    pub(super) fn new(stream: TcpStream) -> End {
        End {
            stream,
            backlog: Vec::new(),
            has_finished: false,
            has_hung_up: false,
        }
    }

    pub(super) fn is_behind(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Writes as much as the socket accepts, and keeps the rest in the backlog.
    pub(super) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let count = if self.is_behind() {
            0
        } else {
            taken((&self.stream).write(bytes))?
        };
        self.backlog.extend_from_slice(&bytes[count..]);
        Ok(())
    }

    fn catch_up(&mut self) -> io::Result<()> {
        while self.is_behind() {
            match taken((&self.stream).write(&self.backlog))? {
                0 => break,
                count if count == self.backlog.len() => self.backlog = Vec::new(),
                count => drop(self.backlog.drain(..count)),
            }
        }
        Ok(())
    }

    /// Forwards data from this side to `other`, and calls `watch` with each chunk.
    pub(super) fn forward_to(
        &mut self,
        other: &mut End,
        buffer: &mut [u8],
        mut watch: impl FnMut(&[u8]),
    ) -> io::Result<ForwardOutcome> {
        other.catch_up()?;
        for _ in 0..MAX_READS_PER_TURN {
            if other.is_behind() || self.has_finished {
                return Ok(ForwardOutcome::All);
            }
            match (&self.stream).read(buffer) {
                Ok(0) => {
                    self.has_finished = true;
                    let _ = other.stream.shutdown(Shutdown::Write);
                    return Ok(ForwardOutcome::Finished);
                }
                Ok(count) => {
                    watch(&buffer[..count]);
                    other.send(&buffer[..count])?;
                    if count < buffer.len() && !self.has_hung_up {
                        return Ok(ForwardOutcome::All);
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return Ok(ForwardOutcome::All);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(ForwardOutcome::Some)
    }
}

fn taken(written: io::Result<usize>) -> io::Result<usize> {
    match written {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
            Ok(0)
        }
        other => other,
    }
}

/// The stage of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The client has not sent its first packet yet.
    Greeting,
    /// No server is available.
    Waiting,
    /// A connection to a server is being established.
    Connecting,
    /// Both directions are open.
    Open,
    /// The session is refused. The client gets the error as soon as the protocol allows it.
    Refused(Refusal),
    /// The client has been sent the reason why the session ends.
    Closing(CloseReason),
}

/// A client, and its server as soon as there is one.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) port: Port,
    pub(super) stage: Stage,
    /// Whether the session counts against the client limit.
    pub(super) is_client: bool,
    /// The client's address, unless it left before the router could ask.
    pub(super) peer: Option<SocketAddr>,
    /// Where the client is, as far as that matters for its current server.
    pub(super) origin: Origin,
    /// Set if the client is this router's pooler.
    pub(super) pooled: Option<Pooled>,
    /// Whether the server has sent something since the client last did.
    pub(super) is_clients_turn: bool,
    /// How often that has become so, not counting the answer to the first packet.
    pub(super) answers: u8,
    pub(super) client: End,
    pub(super) server: Option<End>,
    /// The member that runs the session's server.
    pub(super) member: Option<MemberName>,
    /// The addresses of the current server that have not been tried yet.
    pub(super) untried: Vec<SocketAddr>,
    /// Members that could not be reached.
    pub(super) unreachable: Vec<MemberName>,
    /// The client's opening packet, kept until a server answers it because it may have to be sent to another server.
    pub(super) unanswered: Vec<u8>,
    /// The number of server connections that closed without an answer.
    pub(super) lost: u8,
    /// When the server gave its first answer. Cleared when the client sends more.
    pub(super) answered: Option<Moment>,
    pub(super) protocol: ProtocolState,
    /// When the session began to need a server.
    pub(super) since: Option<Moment>,
    /// Whether the session counts as waiting, because no server was available at first.
    pub(super) has_to_wait: bool,
    /// The number of consecutive rounds that found the session idle.
    pub(super) idle_rounds: u32,
    /// How often the session has been picked to move to a replica.
    pub(super) turns: u32,
    /// Whether the session ends as soon as it is idle.
    pub(super) is_leaving: bool,
    /// When the server last sent something.
    pub(super) last_answer: Moment,
    /// The session is being ended, so no more requests are forwarded.
    pub(super) is_dismissed: bool,
    /// The reason that a dismissed client gets once it has read what its server had sent.
    pub(super) farewell: Option<(String, CloseReason)>,
    /// When the session's timer fires.
    pub(super) due: Option<Moment>,
}

/// What a connection of the pooler is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pooled {
    Application,
    Lookup,
}

impl Session {
    pub(super) fn is_pooled(&self) -> bool {
        self.pooled.is_some()
    }

    pub(super) fn new(port: Port, client: TcpStream) -> Session {
        Session {
            port,
            stage: Stage::Greeting,
            is_client: false,
            peer: (client.peer_addr().ok())
                .map(|it| SocketAddr::new(it.ip().to_canonical(), it.port())),
            origin: Origin::Pooler,
            pooled: None,
            is_clients_turn: false,
            answers: 0,
            client: End::new(client),
            server: None,
            member: None,
            untried: Vec::new(),
            unreachable: Vec::new(),
            unanswered: Vec::new(),
            lost: 0,
            answered: None,
            protocol: ProtocolState::Opening,
            since: None,
            has_to_wait: false,
            idle_rounds: 0,
            turns: 0,
            is_leaving: false,
            last_answer: clock::now(),
            is_dismissed: false,
            farewell: None,
            due: None,
        }
    }

    /// The router's address on the connection to the server, by which the server knows the session.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.server.as_ref()?.stream.local_addr().ok()
    }

    /// Restarts the waiting time if a server accepted the connection but did not answer. That time does not count as time without a server.
    pub(super) fn reset_for_retry(&mut self) {
        if self.stage == Stage::Open {
            self.since = Some(clock::now());
        }
    }

    /// Since when the server has waited for the client's reply to its first answer. Returns `None` if the client has replied or is logged in.
    pub(super) fn silent_since(&self) -> Option<Moment> {
        self.answered.filter(|_| !self.protocol.has_begun())
    }

    /// Forwards data from the client to its server.
    pub(super) fn ask(&mut self, buffer: &mut [u8]) -> io::Result<ForwardOutcome> {
        let Some(server) = &mut self.server else {
            return Ok(ForwardOutcome::All);
        };
        self.idle_rounds = 0;
        self.client.forward_to(server, buffer, |said| {
            (self.answered, self.is_clients_turn) = (None, false);
            let begins = self.protocol == ProtocolState::Opening;
            self.protocol.on_client_bytes(said);
            if begins {
                let is_for_any = protocol::opening(said) == Opening::Cancel;
                if is_for_any || self.protocol != ProtocolState::Opaque {
                    self.unanswered = said.to_vec();
                }
            } else if !self.unanswered.is_empty() {
                // The client sends more without waiting for an answer, so the opening can no longer be repeated to another server.
                self.unanswered = Vec::new();
            }
        })
    }

    /// Forwards data from the server to its client.
    pub(super) fn answer(&mut self, buffer: &mut [u8]) -> io::Result<ForwardOutcome> {
        let Some(server) = &mut self.server else {
            return Ok(ForwardOutcome::All);
        };
        self.last_answer = clock::now();
        server.forward_to(&mut self.client, buffer, |said| {
            if !std::mem::replace(&mut self.is_clients_turn, true) {
                self.answers = self.answers.saturating_add(1);
            }
            self.protocol.on_server_bytes(said);
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Both ends of a connection; the first does not block.
    fn pair() -> (End, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let outside = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (inside, _) = listener.accept().unwrap();
        inside.set_nonblocking(true).unwrap();
        (End::new(inside), outside)
    }

    #[test]
    fn everything_arrives_in_order_however_slow_its_reader_is() {
        let ((mut from, mut speaker), (mut to, mut reader)) = (pair(), pair());
        let all: Vec<u8> = (0..20_000_000_u32).map(|at| (at % 251) as u8).collect();
        let spoken = all.clone();
        let speaking = std::thread::spawn(move || speaker.write_all(&spoken).unwrap());
        let mut buffer = vec![0; 65_536];
        let mut was_behind = false;
        // The reader starts only once the socket is full.
        while !was_behind {
            from.forward_to(&mut to, &mut buffer, |_| {}).unwrap();
            was_behind = to.is_behind();
            assert!(to.backlog.len() <= buffer.len());
        }
        let reading = std::thread::spawn(move || {
            let mut heard = Vec::new();
            reader.read_to_end(&mut heard).unwrap();
            heard
        });
        while from.forward_to(&mut to, &mut buffer, |_| {}).unwrap() != ForwardOutcome::Finished {
            std::thread::yield_now();
        }
        speaking.join().unwrap();
        assert!(reading.join().unwrap() == all);
    }
}
