//! The network between the members: a TCP proxy in front of each of their ports, which can hold back or delay what a member sends and receives.
//!
//! A firewall would need privileges that CI services do not have. A cut connection stays open and silent, and goes on where it was when the cut
//! ends, as it does when a cable is plugged in again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_init::ProcessId;
use howdah_support::clock;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};

use super::directory::{Layout, Service};
use super::fault::Member;
use super::ports::{self, Endpoints};
use super::process;

/// The address from which members see all clients come. PostgreSQL may trust 127.0.0.1, and clients of the router must give their password.
const CLIENT_SOURCE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// How long a listener waits after it has run out of descriptors.
pub(super) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
const CHUNK_BYTES: usize = 64 << 10;
/// How many chunks may be in flight in one direction before the sender has to wait.
const CHUNKS_IN_FLIGHT: usize = 32;

/// What is wrong with a member's link. The variants are ordered from the mildest to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Link {
    Slow(Duration),
    Cut,
}

#[derive(Clone, Default)]
struct State {
    /// The members with an impaired link, each with its root process.
    impaired: BTreeMap<Member, (Link, ProcessId)>,
    /// The members that were killed. Their ports refuse connections, which is how the others distinguish a dead member from a silent one.
    dead: BTreeSet<Member>,
    connections: BTreeMap<Endpoints, Caller>,
}

/// The origin of a connection. It is looked up only while a link is impaired, because the lookup takes milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Caller {
    /// The origin is not known yet. No data passes until `find_callers` has looked it up.
    Pending,
    Member(Member),
    /// The router, a client, or a member that had a good link.
    Other,
}

impl State {
    /// The worse of the links at the two ends of a connection. A member always reaches itself.
    fn link(&self, ends: Endpoints, callee: Member) -> Option<Link> {
        let caller = match self.connections.get(&ends)? {
            Caller::Pending => return Some(Link::Cut),
            Caller::Member(member) => Some(*member),
            Caller::Other => None,
        };
        let of = |member| self.impaired.get(&member).map(|(link, _)| *link);
        let worse = of(callee).max(caller.and_then(of));
        worse.filter(|_| caller != Some(callee))
    }
}

#[derive(Clone)]
pub(super) struct Network(Arc<watch::Sender<State>>);

impl Network {
    /// Listens on every advertised port.
    pub(super) fn start(layout: &Layout) -> io::Result<Network> {
        let network = Network(Arc::default());
        for (member, ports) in layout.each() {
            for service in [ports.postgres, ports.api, ports.store] {
                tokio::spawn(network.clone().serve(listen(service)?, member, service));
            }
        }
        tokio::spawn(network.clone().find_callers());
        Ok(network)
    }

    /// Impairs the link of the member whose processes descend from `root`.
    pub(super) fn impair(&self, member: Member, root: ProcessId, link: Link) {
        self.0.send_modify(|state| {
            state.impaired.insert(member, (link, root));
            for caller in state
                .connections
                .values_mut()
                .filter(|it| **it == Caller::Other)
            {
                *caller = Caller::Pending;
            }
        });
    }

    pub(super) fn close_ports(&self, member: Member) {
        self.0.send_if_modified(|state| state.dead.insert(member));
    }

    pub(super) fn repair(&self, member: Member) {
        self.0.send_if_modified(|state| {
            state.impaired.remove(&member).is_some() || state.dead.remove(&member)
        });
    }

    /// Looks up all pending connections at once and on another thread, so that a storm of retries does not hold up the others.
    async fn find_callers(self) {
        let mut changes = self.0.subscribe();
        let has_work = |state: &State| state.connections.values().any(|it| *it == Caller::Pending);
        while let Ok(before) = changes.wait_for(has_work).await.map(|state| state.clone()) {
            let impaired = before.impaired.clone();
            let look = move || -> BTreeMap<Endpoints, Caller> {
                let held = |(member, (_, root))| {
                    let ends = ports::held_by(&process::tree(root)).into_iter();
                    ends.map(move |ends| (ends, Caller::Member(member)))
                };
                impaired.into_iter().flat_map(held).collect()
            };
            let found = tokio::task::spawn_blocking(look).await.unwrap_or_default();
            self.0.send_modify(|state| {
                let is_current = state.impaired == before.impaired;
                for (ends, caller) in &mut state.connections {
                    let was_pending = before.connections.get(ends) == Some(&Caller::Pending);
                    let other = (is_current && was_pending).then_some(Caller::Other);
                    *caller = found.get(ends).copied().or(other).unwrap_or(*caller);
                }
            });
        }
    }

    async fn serve(self, mut listener: TcpListener, callee: Member, service: Service) {
        let mut changes = self.0.subscribe();
        loop {
            tokio::select! {
                biased;
                _ = changes.wait_for(|state| state.dead.contains(&callee)) => {}
                () = self.accept(listener, callee, service) => {}
            }
            drop(
                changes
                    .wait_for(|state| !state.dead.contains(&callee))
                    .await,
            );
            listener = match listen(service) {
                Ok(listener) => listener,
                Err(error) => {
                    return super::say(&format!(
                        "{callee} stays cut off: cannot listen on port {}: {error}",
                        service.advertised
                    ));
                }
            };
        }
    }

    async fn accept(&self, listener: TcpListener, callee: Member, service: Service) {
        loop {
            let Ok((client, address)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let ends = Endpoints {
                from: address.port(),
                to: service.advertised,
            };
            self.0.send_if_modified(|state| {
                let matters = !state.impaired.is_empty();
                state.connections.insert(
                    ends,
                    if matters {
                        Caller::Pending
                    } else {
                        Caller::Other
                    },
                );
                matters
            });
            let network = self.clone();
            let connection = Connection {
                network,
                ends,
                callee,
            };
            tokio::spawn(connection.carry(client, service.own));
        }
    }
}

/// Listens without the timeouts of `listen::bind`, which would end connections that a fault holds up.
fn listen(service: Service) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, service.advertised).into())?;
    socket.listen(1024)
}

struct Connection {
    network: Network,
    ends: Endpoints,
    callee: Member,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.network.0.send_if_modified(|state| {
            state.connections.remove(&self.ends);
            false
        });
    }
}

impl Connection {
    async fn carry(self, mut client: TcpStream, port: u16) -> io::Result<()> {
        tokio::select! {
            biased;
            _ = self.await_passage() => {}
            // A real network would not have established this connection, so none of its data may arrive later.
            () = abandoned(&client) => return Ok(()),
        }
        let socket = TcpSocket::new_v4()?;
        socket.bind((CLIENT_SOURCE_ADDRESS, 0).into())?;
        let mut server = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
        tokio::join!(
            self.pump(from_client, to_server),
            self.pump(from_server, to_client)
        );
        Ok(())
    }

    /// Waits while the connection is cut, and returns its delay.
    async fn await_passage(&self) -> Duration {
        let mut state = self.network.0.subscribe();
        loop {
            let link = state.borrow_and_update().link(self.ends, self.callee);
            match link {
                None => return Duration::ZERO,
                Some(Link::Slow(delay)) => return delay,
                // The sender lives as long as this connection, so the wait cannot fail.
                Some(Link::Cut) => drop(state.changed().await),
            }
        }
    }

    /// Waits until what was sent at `sent` arrives. A delay ends early when the link is repaired.
    async fn arrival(&self, sent: Moment) {
        let mut state = self.network.0.subscribe();
        loop {
            let delay = self.await_passage().await;
            let left = delay.saturating_sub(clock::now().since(sent));
            if left.is_zero() || tokio::time::timeout(left, state.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Forwards one direction until it ends. Reading continues while earlier chunks are delayed, so that their delays do not add up.
    async fn pump(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) {
        let (queue, mut queued) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let read = async move {
            let mut buffer = Vec::with_capacity(CHUNK_BYTES);
            while from
                .read_buf(&mut buffer)
                .await
                .is_ok_and(|count| count > 0)
                && queue.send((clock::now(), buffer.clone())).await.is_ok()
            {
                buffer.clear();
            }
        };
        let write = async move {
            while let Some((sent, chunk)) = queued.recv().await {
                self.arrival(sent).await;
                to.write_all(&chunk).await?;
            }
            self.await_passage().await;
            to.shutdown().await
        };
        // A side that cannot be written to has gone, which the other direction notices and passes on.
        let _ = tokio::join!(read, write);
    }
}

/// Resolves when the client has closed its end, without reading what it has sent.
async fn abandoned(client: &TcpStream) {
    let is_open = |ready: tokio::io::Ready| !ready.is_read_closed();
    while client.ready(Interest::READABLE).await.is_ok_and(is_open) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_counts_in_both_directions_and_for_nobody_else() {
        let ends = Endpoints { from: 1, to: 2 };
        let root = ProcessId { pid: 1, start: 0 };
        let slow = Link::Slow(Duration::from_secs(1));
        let link = |caller: Option<usize>, callee| {
            let state = State {
                dead: BTreeSet::new(),
                impaired: [(Member(0), (Link::Cut, root)), (Member(1), (slow, root))].into(),
                connections: [(
                    ends,
                    caller.map(Member).map_or(Caller::Other, Caller::Member),
                )]
                .into(),
            };
            state.link(ends, Member(callee))
        };
        assert_eq!(link(None, 0), Some(Link::Cut));
        assert_eq!(link(Some(0), 1), Some(Link::Cut));
        assert_eq!(link(Some(1), 2), Some(slow));
        assert_eq!(link(Some(0), 0), None);
        assert_eq!(link(None, 2), None);
    }
}
