//! The accept loop: no caller, however slow or silent, keeps a health check waiting (spec/rest-api.md §1, D3).
//!
//! A connection waits in `pending` until data arrives on it. Only then does it get a task and buffers. It then carries one request after another
//! for as long as its client wants, within the deadlines and the limit of `connections`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::body::Body;
use axum::http::Response;
use howdah_support::clock;
use howdah_support::socket_owner::LocalConnection;
use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::access::Caller;
use super::connections::{ClientTimeouts, ConnectionState, Connections};
use super::hangups::Hangups;
use super::listen_socket::ListenSocket;
use super::pending::PendingConnections;
use super::tls::{Acceptor, Tls};
use super::{Api, ApiSettings, MAX_CONNECTIONS};

/// The limit on connections that have sent nothing yet. They cost this process little, and the kernel a few kilobytes each.
const MAX_PENDING_CONNECTIONS: usize = 12_000;
/// The limit on routers' streams, as a multiple of that on other connections. Each application may have a router.
const ROUTERS_PER_CONNECTION: usize = 4;
/// The interval for checking whether certificates have changed, and for retrying settings that could not be applied.
const RECHECK_INTERVAL: Duration = clock::BEAT.saturating_mul(10);

/// An open port with its certificate.
pub(super) struct Listener {
    listen_socket: ListenSocket,
    tls: Tls,
    pending: PendingConnections,
    connections: Arc<Connections>,
    hangups: Hangups,
}

impl Listener {
    /// Loads the certificate and opens the port, which finds every error in their settings.
    pub(super) fn open(settings: &ApiSettings) -> anyhow::Result<Listener> {
        Ok(Listener {
            tls: Tls::load(settings.tls.as_ref()).context(super::LOAD_SERVER_CERTIFICATES)?,
            listen_socket: ListenSocket::open(settings)?,
            pending: PendingConnections::open()?,
            connections: Arc::default(),
            hangups: Hangups::open()?,
        })
    }

    pub(super) fn address(&self) -> watch::Receiver<SocketAddr> {
        self.listen_socket.address()
    }

    fn follow(&mut self, settings: &ApiSettings) {
        self.listen_socket.follow(settings);
        self.tls.follow(settings.tls.as_ref());
    }

    /// Accepts connections until dropped, following changes of the address and certificate in the settings.
    pub(super) async fn run(
        mut self,
        api: Arc<Api>,
        mut settings: watch::Receiver<Arc<ApiSettings>>,
    ) {
        let mut in_force = settings.borrow_and_update().clone();
        let mut room = ConnectionLimits::of(&in_force);
        let mut second_look =
            tokio::time::interval_at(clock::beat(RECHECK_INTERVAL), RECHECK_INTERVAL);
        let mut settings_open = true;
        loop {
            let timeouts = in_force.client_timeouts();
            let silence_ends = self
                .pending
                .longest_silence()
                .map(|it| timeouts.silence.saturating_sub(it));
            let failed = tokio::select! {
                accepted = self.listen_socket.accept() => accepted.and_then(|(stream, peer)| {
                    if self.pending.len() >= room.silent {
                        self.pending.close_first();
                    }
                    self.pending.admit(stream, peer.ip())
                }),
                active = self.pending.next_readable() => active.map(|active| {
                    for (stream, peer) in active {
                        self.receive(&api, stream, peer, room.active, timeouts);
                    }
                }),
                gone = self.hangups.next() => gone.map(|gone| {
                    for number in gone {
                        self.connections.hung_up(number);
                    }
                }),
                changed = settings.changed(), if settings_open => {
                    settings_open = changed.is_ok();
                    in_force = settings.borrow_and_update().clone();
                    room = ConnectionLimits::of(&in_force);
                    self.follow(&in_force);
                    Ok(())
                }
                () = tokio::time::sleep(silence_ends.unwrap_or_default()), if silence_ends.is_some() => {
                    self.pending.close_silent_for(timeouts.silence);
                    Ok(())
                }
                _ = second_look.tick() => {
                    self.follow(&in_force);
                    Ok(())
                }
            };
            if let Err(error) = failed {
                tracing::warn!("REST API can not accept a connection: {error}");
                // The process may be out of file descriptors, so close a waiting connection to make room.
                let _ = self.pending.close_first() || self.connections.close_one();
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }

    /// Starts serving a connection on which the first data has arrived.
    fn receive(
        &self,
        api: &Arc<Api>,
        stream: std::net::TcpStream,
        peer: IpAddr,
        cap: usize,
        timeouts: ClientTimeouts,
    ) {
        if !self.connections.make_room(cap + api.routers.held()) {
            tracing::warn!("{cap} requests in progress: connection of {peer} closed");
            return;
        }
        let acceptor = self.tls.acceptor.clone();
        let avoids_tls = acceptor.is_some() && self.tls.allows_plain && is_plain(&stream);
        let stream = match into_async_stream(stream) {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!("connection of {peer}: {error}");
                return;
            }
        };
        let (api, caller) = (
            api.clone(),
            Caller {
                address: peer,
                has_certificate: false,
                avoids_tls,
                local: local_connection(&stream, peer),
            },
        );
        let watch = |stream: &TcpStream, mark: &Arc<ConnectionState>| {
            if let Err(error) = self.hangups.watch(stream, mark.number()) {
                tracing::debug!("connection of {peer}: {error}; a disconnect will not be detected");
            }
        };
        match acceptor.filter(|_| !avoids_tls) {
            None => self.connections.run(timeouts, |mark| {
                watch(&stream, &mark);
                exchanges(api, stream, caller, mark)
            }),
            Some(tls) => self.connections.run(timeouts, |mark| {
                watch(&stream, &mark);
                encrypted(api, stream, tls, caller, mark)
            }),
        };
    }
}

fn local_connection(stream: &TcpStream, peer: IpAddr) -> Option<LocalConnection> {
    peer.to_canonical().is_loopback().then_some(())?;
    Some(LocalConnection {
        client: stream.peer_addr().ok()?,
        server: stream.local_addr().ok()?,
    })
}

/// Whether the first byte that has arrived is not that of a TLS handshake.
fn is_plain(stream: &std::net::TcpStream) -> bool {
    const HANDSHAKE_RECORD: u8 = 22;
    let mut first = [HANDSHAKE_RECORD];
    let peeked = stream
        .set_nonblocking(true)
        .and_then(|()| stream.peek(&mut first));
    peeked.is_ok() && first != [HANDSHAKE_RECORD]
}

fn into_async_stream(stream: std::net::TcpStream) -> io::Result<TcpStream> {
    stream.set_nonblocking(true)?;
    // Responses are written whole, so waiting for more data to send would only delay the next response.
    stream.set_nodelay(true)?;
    TcpStream::from_std(stream)
}

/// The limits on connections that have and have not sent data.
pub(super) struct ConnectionLimits {
    silent: usize,
    pub(super) active: usize,
    pub(super) routers: usize,
}

impl ConnectionLimits {
    /// Computes the limits. A quarter of the process's file descriptors is reserved for PostgreSQL, the store and files.
    pub(super) fn of(settings: &ApiSettings) -> ConnectionLimits {
        let share = usize::try_from(descriptors() / 4 * 3).unwrap_or(usize::MAX);
        let active = settings.max_connections.min(share / 2).max(1);
        let routers = (active * ROUTERS_PER_CONNECTION).min((share - active) / 2);
        let silent = MAX_PENDING_CONNECTIONS.min(share - active - routers).max(1);
        ConnectionLimits {
            silent,
            active,
            routers,
        }
    }
}

/// Raises the limit on file descriptors to what the API can use, and returns the limit. It is not raised further, because child processes
/// inherit it, and some programs close every descriptor up to the limit.
fn descriptors() -> u64 {
    let wanted =
        (MAX_PENDING_CONNECTIONS + MAX_CONNECTIONS * (1 + ROUTERS_PER_CONNECTION)) as u64 / 3 * 4
            + 4;
    let mut limit = getrlimit(Resource::Nofile);
    let (Some(now), most) = (limit.current, limit.maximum.unwrap_or(u64::MAX)) else {
        return u64::MAX;
    };
    if now < wanted.min(most) {
        limit.current = Some(wanted.min(most));
        if setrlimit(Resource::Nofile, limit).is_ok() {
            return wanted.min(most);
        }
    }
    now
}

async fn encrypted(
    api: Arc<Api>,
    stream: TcpStream,
    acceptor: Acceptor,
    caller: Caller,
    mark: Arc<ConnectionState>,
) {
    let peer = caller.address;
    let limit = mark.timeouts.handshake;
    match tokio::time::timeout(limit, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => {
            mark.shook_hands();
            let has_certificate = stream.get_ref().1.peer_certificates().is_some();
            let caller = Caller {
                has_certificate,
                ..caller
            };
            exchanges(api, stream, caller, mark).await;
        }
        Ok(Err(error)) => tracing::debug!("TLS handshake with {peer}: {error}"),
        Err(_) => tracing::debug!(
            "TLS handshake with {peer}: timed out after {} s",
            limit.as_secs()
        ),
    }
}

async fn exchanges<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    api: Arc<Api>,
    stream: S,
    caller: Caller,
    mark: Arc<ConnectionState>,
) {
    let service = {
        let mark = mark.clone();
        service_fn(move |request: Request<Incoming>| {
            let (api, mark) = (api.clone(), mark.clone());
            async move {
                let _answering = mark.answering().await;
                Ok::<Response<Body>, !>(api.answer(request, caller, mark.clone()).await)
            }
        })
    };
    // `ConnectionState` has the deadlines instead of hyper. Each connection has one timer, which is reset only when it fires.
    let served = hyper::server::conn::http1::Builder::new()
        .half_close(true)
        .header_read_timeout(None)
        .max_buf_size(64 * 1024)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let mut served = std::pin::pin!(served);
    loop {
        let left = mark.deadline().since(clock::now());
        if left.is_zero() {
            tracing::debug!("connection of {}: waited too long", caller.address);
            return;
        }
        match tokio::time::timeout(left, &mut served).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => {
                tracing::debug!("connection of {}: {error}", caller.address);
                return;
            }
            Err(_) => {}
        }
    }
}
