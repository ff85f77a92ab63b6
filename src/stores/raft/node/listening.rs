//! Accepts the connections of other nodes and of clients, and carries their requests and replies.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::super::member_records::Admitted;
use super::super::messages::{Numbered, Request};
use super::super::transport::Connection;
use super::{Node, RETRY_DELAY};

/// The limit on connections in the handshake. One more replaces the oldest.
const MAX_HANDSHAKES: usize = 32;
/// The limit on connections that have completed the handshake.
const MAX_CONNECTIONS: usize = 128;
/// The limit on concurrent requests per connection.
const MAX_REQUESTS_PER_CONNECTION: usize = 64;
/// An incoming connection is closed after this long without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

impl Node {
    /// Accepts connections for ever.
    pub(super) async fn listen(self: Arc<Self>, listener: TcpListener) {
        let mut greeting: VecDeque<(u64, tokio::task::AbortHandle)> = VecDeque::new();
        let mut connections = JoinSet::new();
        let (greeted, mut arrivals) = mpsc::channel::<u64>(MAX_HANDSHAKES);
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let mut number = 0;
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, from)) => {
                        // Silent connections must not lock others out, so drop the oldest one that is still in the handshake.
                        if greeting.len() >= MAX_HANDSHAKES
                            && let Some((_, oldest)) = greeting.pop_front()
                        {
                            oldest.abort();
                        }
                        number += 1;
                        let work = Arc::clone(&self).receive(stream, from, number, greeted.clone(), Arc::clone(&slots));
                        greeting.push_back((number, connections.spawn(work)));
                    }
                    Err(error) => {
                        tracing::warn!("raft: cannot accept a connection: {error}");
                        sleep(RETRY_DELAY).await;
                    }
                },
                Some(done) = arrivals.recv() => greeting.retain(|(number, _)| *number != done),
                Some(_) = connections.join_next() => {}
            }
        }
    }

    async fn receive(
        self: Arc<Self>,
        stream: TcpStream,
        from: SocketAddr,
        number: u64,
        greeted: mpsc::Sender<u64>,
        slots: Arc<Semaphore>,
    ) {
        let limit = self.settings().connection_timeout;
        let connection = timeout(limit, self.greet(stream, from.ip())).await;
        let _ = greeted.send(number).await;
        let subject = format!("connection from {}", from.ip());
        match connection {
            Ok(Ok(Some((connection, admitted)))) => {
                let Ok(slot) = slots.try_acquire() else {
                    let text = "refused: too many connections";
                    self.troubles.say(&subject, text, (self.clock)());
                    return;
                };
                let peer = connection.peer.clone();
                let locating = async {
                    if admitted == Admitted::Stranger {
                        self.locate(from.ip().to_canonical(), &peer).await;
                    }
                    std::future::pending::<!>().await
                };
                let served = tokio::select! {
                    served = self.serve(connection, admitted) => served,
                    never = locating => match never {},
                };
                if let Err(error) = served {
                    tracing::debug!("raft: {subject} ended: {error}");
                }
                drop(slot);
                self.succeed(&peer).await;
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
                let text = format!("refused a wrong peer: {error}");
                self.troubles.say(&subject, &text, (self.clock)());
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                let text = format!("refused: {error}");
                self.troubles.say(&subject, &text, (self.clock)());
            }
            Ok(Ok(None) | Err(_)) | Err(_) => {}
        }
    }

    async fn serve(self: &Arc<Self>, connection: Connection, admitted: Admitted) -> io::Result<()> {
        let Connection {
            mut reader,
            mut writer,
            peer,
        } = connection;
        tracing::debug!("raft: {:?} has connected", peer.address);
        let _presence = super::last_to_stop::Presence::of(self, peer.node);
        let mut work = JoinSet::new();
        loop {
            tokio::select! {
                frame = reader.next(), if work.len() < MAX_REQUESTS_PER_CONNECTION => {
                    let Some(frame) = frame? else { return Ok(()) };
                    // The store has closed meanwhile. A member calls again, and is recognised.
                    if admitted == Admitted::Stranger && self.why_open().is_none() {
                        return Ok(());
                    }
                    let mut request: Numbered<Request> = serde_json::from_slice(&frame)?;
                    if let Request::Propose { command, forwarded: false, .. } = &mut request.body {
                        self.record_member(&mut command.action, admitted);
                    }
                    let node = Arc::clone(self);
                    work.spawn(async move {
                        let body = node.answer(request.body).await;
                        serde_json::to_vec(&Numbered { number: request.number, body })
                    });
                }
                Some(done) = work.join_next() => {
                    let reply = done.map_err(io::Error::other)??;
                    timeout(self.settings().connection_timeout, writer.send(&reply)).await??;
                }
                () = self.password_needed(&peer) => return Ok(()),
                () = sleep(IDLE_TIMEOUT), if work.is_empty() => return Ok(()),
            }
        }
    }
}
