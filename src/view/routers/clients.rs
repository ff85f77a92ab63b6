//! Which client is behind which of the router's connections. PostgreSQL sees only the router's address and port.
//!
//! The router keeps its open sessions and the last closed ones. Its agent reads them through an abstract Unix socket, for `patronictl clients`.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_core::mutex::lock;
use howdah_core::types::MemberName;
use howdah_support::clock;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

/// How many closed sessions are remembered.
const MAX_CLOSED: usize = 2000;
/// The time for sending or reading the list.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// One session, in the answer to `POST /clients`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutedClient {
    pub client: SocketAddr,
    /// The member whose server has the session.
    pub server: String,
    /// The address and port that this server sees.
    pub seen_as: SocketAddr,
    /// In milliseconds since 1970.
    pub opened: i64,
    pub closed: Option<i64>,
}

/// The sessions. The forwarding thread writes them, and the main thread reads them.
#[derive(Debug, Clone, Default)]
pub struct Clients(Arc<Mutex<Sessions>>);

#[derive(Debug, Default)]
struct Sessions {
    /// By their place in the forwarder's table.
    open: BTreeMap<u32, RoutedClient>,
    closed: VecDeque<RoutedClient>,
}

impl Clients {
    pub fn open(&self, place: u32, client: SocketAddr, server: &MemberName, seen_as: SocketAddr) {
        tracing::debug!("the client {client} reaches {server} as {seen_as}");
        let session = RoutedClient {
            client,
            server: server.to_string(),
            seen_as,
            opened: clock::wall().0,
            closed: None,
        };
        lock(&self.0).open.insert(place, session);
    }

    pub fn close(&self, place: u32) {
        let mut sessions = lock(&self.0);
        let Some(mut session) = sessions.open.remove(&place) else {
            return;
        };
        session.closed = Some(clock::wall().0);
        if sessions.closed.len() == MAX_CLOSED {
            sessions.closed.pop_front();
        }
        sessions.closed.push_back(session);
    }

    fn all(&self) -> Vec<RoutedClient> {
        let sessions = lock(&self.0);
        let all = sessions.closed.iter().chain(sessions.open.values());
        all.cloned().collect()
    }

    /// Answers the agent whose REST API is configured to listen on `api`. Returns only if the socket fails.
    pub async fn serve(&self, api: &str) -> io::Result<()> {
        let listener = UnixListener::bind(socket(api))?;
        loop {
            let (mut agent, _) = listener.accept().await?;
            if is_same_user(&agent) {
                let text = serde_json::to_vec(&self.all())?;
                // The agent reports an answer that is cut short.
                let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, agent.write_all(&text)).await;
            }
        }
    }
}

/// Asks the router of the member whose REST API is configured to listen on `api`. Returns `None` if no router runs.
pub async fn ask(api: &str) -> io::Result<Option<Vec<RoutedClient>>> {
    let mut router = match UnixStream::connect(socket(api)).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Ok(None),
        connected => connected?,
    };
    if !is_same_user(&router) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let mut text = Vec::new();
    tokio::time::timeout(EXCHANGE_TIMEOUT, router.read_to_end(&mut text)).await??;
    Ok(Some(serde_json::from_slice(&text)?))
}

/// The socket's name. Like the REST API's address, it is unique within a network namespace.
fn socket(api: &str) -> String {
    format!("\0howdah-router-{:08x}", crc32c::crc32c(api.as_bytes()))
}

/// An abstract socket has no permissions of its own.
fn is_same_user(stream: &UnixStream) -> bool {
    let own = rustix::process::geteuid().as_raw();
    stream.peer_cred().is_ok_and(|peer| peer.uid() == own)
}
