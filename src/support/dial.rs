//! Opens TCP connections by host name, to stores and members (spec/dcs.md §5.2, "DNS cache").
//!
//! The name is resolved each time, because a restarted container has a new address. But a failover must not wait for a name server, so the last
//! known addresses are used if the lookup is slow. If there are several addresses, each gets a share of the time, and the one that answered last is
//! tried first.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::BoxFuture;
use howdah_core::mutex::lock;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::clock;

/// The DNS cache of this process.
static DNS_CACHE: DnsCache = DnsCache(Mutex::new(BTreeMap::new()));

/// How long a lookup may take if the name's addresses are known. A later answer is kept for the next connection.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(50);

/// How long a connection within this host may take.
const LOCAL_TIMEOUT: Duration = Duration::from_millis(200);

/// What a failed lookup means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unresolved {
    /// The name server is at fault, and must not make a healthy store unreachable.
    TryKnown,
    /// The container is gone. An attempt at its last address would only end in a timeout.
    Fail,
}

/// Connects to a store's name or address within `time_limit`.
///
/// # Errors
/// Returns the error of the last address tried, or the reason why the name has no address.
pub async fn dial(host: &str, port: u16, time_limit: Duration) -> io::Result<TcpStream> {
    connect(host, port, time_limit, Unresolved::TryKnown).await
}

/// Connects to a name or an address within `time_limit`.
///
/// # Errors
/// Returns the error of the last address tried, or the reason why the name has no address.
pub fn connect(
    host: &str,
    port: u16,
    time_limit: Duration,
    unresolved: Unresolved,
) -> BoxFuture<'_, io::Result<TcpStream>> {
    Box::pin(async move {
        if let Ok(address) = host.parse::<IpAddr>() {
            return any(&[SocketAddr::new(address, port)], time_limit).await;
        }
        DNS_CACHE
            .dial(
                &format!("{host}:{port}"),
                time_limit,
                unresolved,
                look_up(host.to_owned(), port),
            )
            .await
    })
}

/// Like [`dial`], but a server on this host sees the connection come from loopback, whichever of the host's addresses it listens on.
pub async fn dial_as_local(host: &str, port: u16, time_limit: Duration) -> io::Result<TcpStream> {
    let stream = dial(host, port, time_limit).await?;
    let server = stream.peer_addr()?;
    if server.ip().is_loopback() || server.ip() != stream.local_addr()?.ip() {
        return Ok(stream);
    }
    let (socket, loopback) = match server {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, IpAddr::from(Ipv4Addr::LOCALHOST)),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, IpAddr::from(Ipv6Addr::LOCALHOST)),
    };
    let again = async {
        socket.bind(SocketAddr::new(loopback, 0))?;
        timeout(LOCAL_TIMEOUT, socket.connect(server)).await?
    };
    // The kernel routes nothing from loopback to a port that it forwards to a container.
    Ok(again.await.unwrap_or(stream))
}

/// Resolves a name, and keeps its addresses for a time when the name server is slow.
///
/// # Errors
/// The name has no address.
pub async fn learn(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let found = look_up(host.to_owned(), port).await?;
    Ok(DNS_CACHE.learn(format!("{host}:{port}"), found))
}

/// Splits `host:port` into host and port.
///
/// # Errors
/// Fails if `address` does not have that form.
pub fn parts(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.rsplit_once(':');
    parts
        .and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)))
        .ok_or_else(|| {
            let what = format!("{address:?} is not host:port");
            io::Error::new(io::ErrorKind::InvalidInput, what)
        })
}

async fn look_up(host: String, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok(tokio::net::lookup_host((host, port)).await?.collect())
}

/// The last known addresses of each name and port, the one that answered last at the front.
struct DnsCache(Mutex<BTreeMap<String, Vec<SocketAddr>>>);

impl DnsCache {
    fn known(&self) -> MutexGuard<'_, BTreeMap<String, Vec<SocketAddr>>> {
        // Every change is one assignment, so the map stays valid after a panic elsewhere.
        lock(&self.0)
    }

    async fn dial(
        &'static self,
        host: &str,
        time_limit: Duration,
        unresolved: Unresolved,
        look_up: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<TcpStream> {
        let deadline = clock::now() + time_limit;
        let known = self.known().get(host).cloned();
        let name = host.to_owned();
        // The lookup runs in its own task, so that an answer that is too late for this connection is cached for the next one.
        let looking = tokio::spawn(async move {
            let found = look_up.await?;
            Ok::<_, io::Error>(self.learn(name, found))
        });
        let limit = known
            .as_ref()
            .map_or(time_limit, |_| LOOKUP_TIMEOUT.min(time_limit / 4));
        let found = match timeout(limit, looking).await {
            Ok(Ok(Err(error))) if unresolved == Unresolved::Fail => return Err(error),
            Ok(Ok(found)) => found,
            Ok(Err(panic)) => Err(io::Error::other(panic)),
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("resolving {host} timed out"),
            )),
        };
        let addresses = match (found, known) {
            (Ok(found), _) => found,
            (Err(error), Some(known)) => {
                tracing::debug!(%error, host, "using its last known addresses");
                known
            }
            (Err(error), None) => return Err(error),
        };
        let stream = any(&addresses, clock::now().until(deadline)).await?;
        if let (Ok(good), Some(known)) = (stream.peer_addr(), self.known().get_mut(host)) {
            known.sort_by_key(|address| address.ip() != good.ip());
        }
        Ok(stream)
    }

    /// Caches the addresses of `name` and returns them in the order in which to try them.
    fn learn(&self, name: String, mut found: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let mut names = self.known();
        let good = names.get(&name).and_then(|known| known.first()).copied();
        found.sort_by_key(|address| Some(address.ip()) != good.map(|good| good.ip()));
        if !found.is_empty() {
            names.insert(name, found.clone());
        }
        found
    }
}

/// Connects to the first address that answers. Each address gets an equal share of the remaining time.
async fn any(addresses: &[SocketAddr], time_limit: Duration) -> io::Result<TcpStream> {
    let deadline = clock::now() + time_limit;
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for (tried, address) in addresses.iter().enumerate() {
        let left = u32::try_from(addresses.len() - tried).unwrap_or(u32::MAX);
        let share = clock::now().until(deadline) / left;
        last = match timeout(share, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error,
            Err(_) => io::Error::new(
                io::ErrorKind::TimedOut,
                format!("{address} does not answer"),
            ),
        };
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    const TIME_LIMIT: Duration = Duration::from_secs(2);

    fn names() -> &'static DnsCache {
        Box::leak(Box::new(DnsCache(Mutex::default())))
    }

    #[tokio::test]
    async fn a_name_that_cannot_be_looked_up_is_reached_where_it_was() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let there = vec![listener.local_addr().unwrap()];
        let names = names();
        let failed = || ready(Err(io::Error::other("no name server")));
        assert!(
            names
                .dial("store", TIME_LIMIT, Unresolved::TryKnown, failed())
                .await
                .is_err()
        );
        let found = ready(Ok(there));
        assert!(
            names
                .dial("store", TIME_LIMIT, Unresolved::TryKnown, found)
                .await
                .is_ok()
        );
        assert!(
            names
                .dial("store", TIME_LIMIT, Unresolved::TryKnown, failed())
                .await
                .is_ok()
        );
        assert!(
            names
                .dial("store", TIME_LIMIT, Unresolved::TryKnown, pending())
                .await
                .is_ok()
        );
        assert!(
            names
                .dial("other", TIME_LIMIT, Unresolved::TryKnown, failed())
                .await
                .is_err()
        );
    }

    #[tokio::test]
    async fn a_member_is_reached_without_a_slow_name_server_and_not_tried_once_its_name_is_gone() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let names = names();
        names.learn("b".to_owned(), vec![listener.local_addr().unwrap()]);
        let dialling = names.dial("b", TIME_LIMIT * 60, Unresolved::Fail, pending());
        assert!(timeout(TIME_LIMIT, dialling).await.unwrap().is_ok());
        let gone = ready(Err(io::Error::other("no such name")));
        assert!(
            names
                .dial("b", TIME_LIMIT, Unresolved::Fail, gone)
                .await
                .is_err()
        );
    }

    #[tokio::test]
    async fn an_address_that_swallows_everything_leaves_time_for_the_next_one() {
        // This listener never accepts connections, and its queue is full.
        let silent = TcpSocket::new_v4().unwrap();
        silent.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        let silent = silent.listen(1).unwrap();
        let hole = silent.local_addr().unwrap();
        let mut queue = Vec::new();
        while let Ok(stream) = timeout(TIME_LIMIT / 8, TcpStream::connect(hole)).await {
            queue.push(stream.unwrap());
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let good = listener.local_addr().unwrap();
        let names = names();
        for share in [TIME_LIMIT, TIME_LIMIT / 4] {
            let started = clock::now();
            let found = ready(Ok(vec![hole, good]));
            let stream = names
                .dial("store", TIME_LIMIT, Unresolved::TryKnown, found)
                .await
                .unwrap();
            assert_eq!(stream.peer_addr().unwrap(), good);
            assert!(clock::now().since(started) < share);
        }
        let alone = names.dial(
            "store",
            TIME_LIMIT / 8,
            Unresolved::TryKnown,
            ready(Ok(vec![hole])),
        );
        assert!(alone.await.is_err());
    }
}
