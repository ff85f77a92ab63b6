//! One client and its server: what goes from one to the other, and what a slow one has not taken yet.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};

use crate::clock;
use crate::types::{MemberName, Moment};

use super::figures::Ending;
use super::protocol::{self, Dialogue, Opening, Refusal};
use super::routing::Port;

/// Read from one side before others have their turn; each read takes as much as the buffer holds.
const READS: usize = 8;

/// One side's socket.
#[derive(Debug)]
pub(super) struct End {
    pub(super) stream: TcpStream,
    /// What it has not taken. Nothing more is read for it meanwhile, so this is never more than the buffer.
    backlog: Vec<u8>,
    /// It says no more.
    pub(super) has_finished: bool,
    /// The end of what it says has arrived: a read that does not fill the buffer is not the last one.
    pub(super) has_hung_up: bool,
}

/// What became of an attempt to carry everything that is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Carried {
    /// Nothing is left, or the other side takes no more: an event will tell.
    All,
    /// There is more.
    Some,
    /// That was the last of it.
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

    /// Sends what it takes, and keeps the rest for later.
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

    /// Carries what this side says to the other, past `watch`.
    pub(super) fn carry_to(
        &mut self,
        other: &mut End,
        buffer: &mut [u8],
        mut watch: impl FnMut(&[u8]),
    ) -> io::Result<Carried> {
        other.catch_up()?;
        for _ in 0..READS {
            if other.is_behind() || self.has_finished {
                return Ok(Carried::All);
            }
            match (&self.stream).read(buffer) {
                Ok(0) => {
                    self.has_finished = true;
                    let _ = other.stream.shutdown(Shutdown::Write);
                    return Ok(Carried::Finished);
                }
                Ok(count) => {
                    watch(&buffer[..count]);
                    other.send(&buffer[..count])?;
                    if count < buffer.len() && !self.has_hung_up {
                        return Ok(Carried::All);
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(Carried::All),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Carried::Some)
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

/// Where a session is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The client has not said what it wants.
    Greeting,
    /// No server is there for it.
    Waiting,
    /// One is being connected.
    Connecting,
    /// Both directions are open.
    Open,
    /// It is told so, as soon as it can understand it.
    Refused(Refusal),
    /// It has been told why this ends.
    Parting(Ending),
}

/// A client, and its server as soon as there is one.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) port: Port,
    pub(super) stage: Stage,
    /// It counts as one of the clients that there may be.
    pub(super) is_client: bool,
    pub(super) client: End,
    pub(super) server: Option<End>,
    /// Whose server it is.
    pub(super) member: Option<MemberName>,
    /// Other addresses of the same server.
    pub(super) untried: Vec<SocketAddr>,
    /// Members that could not be reached.
    pub(super) unreachable: Vec<MemberName>,
    /// What the client said last, until a server has answered it: another server may have to.
    pub(super) unanswered: Vec<u8>,
    /// Servers that ended without an answer.
    pub(super) lost: u8,
    /// When the server gave its first answer, until the client has said something to it.
    pub(super) answered: Option<Moment>,
    pub(super) dialogue: Dialogue,
    /// Since when it needs a server.
    pub(super) since: Option<Moment>,
    /// There was none at first.
    pub(super) has_to_wait: bool,
    /// Rounds in a row that found its server without anything to do.
    pub(super) rounds_at_rest: u32,
    /// How often it was its turn to leave for a better server.
    pub(super) turns: u32,
    /// It ends as soon as its server has nothing to do.
    pub(super) is_leaving: bool,
    /// When something has to happen even if nobody says anything.
    pub(super) due: Option<Moment>,
}

impl Session {
    pub(super) fn new(port: Port, client: TcpStream) -> Session {
        Session {
            port,
            stage: Stage::Greeting,
            is_client: false,
            client: End::new(client),
            server: None,
            member: None,
            untried: Vec::new(),
            unreachable: Vec::new(),
            unanswered: Vec::new(),
            lost: 0,
            answered: None,
            dialogue: Dialogue::Opening,
            since: None,
            has_to_wait: false,
            rounds_at_rest: 0,
            turns: 0,
            is_leaving: false,
            due: None,
        }
    }

    /// Its server has accepted it and answered nothing: that time was none without a server.
    pub(super) fn begin_anew(&mut self) {
        if self.stage == Stage::Open {
            self.since = Some(clock::now());
        }
    }

    /// Since when the client has left its server waiting before it could do anything.
    pub(super) fn hesitates_since(&self) -> Option<Moment> {
        self.answered.filter(|_| !self.dialogue.has_begun())
    }

    /// Carries what the client says to its server.
    pub(super) fn ask(&mut self, buffer: &mut [u8]) -> io::Result<Carried> {
        let Some(server) = &mut self.server else {
            return Ok(Carried::All);
        };
        let (dialogue, unanswered) = (&mut self.dialogue, &mut self.unanswered);
        let answered = &mut self.answered;
        self.rounds_at_rest = 0;
        self.client.carry_to(server, buffer, |said| {
            *answered = None;
            let begins = *dialogue == Dialogue::Opening;
            dialogue.client_says(said);
            if begins {
                let is_for_any = protocol::opening(said) == Opening::Cancel;
                if is_for_any || *dialogue != Dialogue::Opaque {
                    *unanswered = said.to_vec();
                }
            } else if !unanswered.is_empty() {
                // It goes on without an answer, and could not be repeated.
                *unanswered = Vec::new();
            }
        })
    }

    /// Carries what the server says to its client.
    pub(super) fn answer(&mut self, buffer: &mut [u8]) -> io::Result<Carried> {
        let Some(server) = &mut self.server else {
            return Ok(Carried::All);
        };
        let dialogue = &mut self.dialogue;
        server.carry_to(&mut self.client, buffer, |said| dialogue.server_says(said))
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
        // Nobody reads until no more is taken.
        while !was_behind {
            from.carry_to(&mut to, &mut buffer, |_| {}).unwrap();
            was_behind = to.is_behind();
            assert!(to.backlog.len() <= buffer.len());
        }
        let reading = std::thread::spawn(move || {
            let mut heard = Vec::new();
            reader.read_to_end(&mut heard).unwrap();
            heard
        });
        while from.carry_to(&mut to, &mut buffer, |_| {}).unwrap() != Carried::Finished {
            std::thread::yield_now();
        }
        speaking.join().unwrap();
        assert!(reading.join().unwrap() == all);
    }
}
