//! Query cancellation. A cancel request arrives on its own connection and names no server, only a secret key that one server knows. It is sent to
//! every server that could be meant, and those that do not know the key ignore it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// The limit on requests in flight to one server. Further requests are dropped, as a network might drop them.
const MAX_IN_FLIGHT: usize = 32;
/// The timeout for a server to accept the connection, and again for it to handle the request.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);
/// The stack size of a delivery thread, which needs little.
const THREAD_STACK_SIZE: usize = 128 << 10;

/// Delivers cancel requests, each on a short-lived thread, so that a hung server does not delay the requests for another.
#[derive(Default)]
pub(super) struct CancelRequests {
    /// The requests in flight, by a server's first address. Each request holds a clone of the `Arc`.
    busy: BTreeMap<SocketAddr, Arc<()>>,
}

impl CancelRequests {
    /// Sends `request` to `servers`, each given as a list of its addresses. The client waits for its connection to close, which happens once all
    /// deliveries have ended.
    pub(super) fn send(
        &mut self,
        client: TcpStream,
        request: &[u8],
        servers: Vec<Vec<SocketAddr>>,
    ) {
        self.busy.retain(|_, place| Arc::strong_count(place) > 1);
        let client = Arc::new(client);
        for addresses in servers {
            let Some(first) = addresses.first().copied() else {
                continue;
            };
            let place = self.busy.entry(first).or_default().clone();
            if Arc::strong_count(&place) > MAX_IN_FLIGHT + 1 {
                tracing::debug!("dropped a cancel request: {first} has too many already");
                continue;
            }
            let (client, request) = (client.clone(), request.to_vec());
            let delivery = move || {
                if let Err(error) = deliver(&addresses, &request) {
                    tracing::debug!("a cancel request did not reach {first}: {error}");
                }
                drop((client, place));
            };
            let started = std::thread::Builder::new()
                .name("cancel".to_owned())
                .stack_size(THREAD_STACK_SIZE)
                .spawn(delivery);
            if let Err(error) = started {
                tracing::warn!("dropped a cancel request: {error}");
            }
        }
    }
}

/// Sends the request to the first of the server's addresses that accepts a connection.
fn deliver(addresses: &[SocketAddr], request: &[u8]) -> io::Result<()> {
    let mut failure = io::Error::from(ErrorKind::AddrNotAvailable);
    for address in addresses {
        match TcpStream::connect_timeout(address, CANCEL_TIMEOUT) {
            Ok(mut server) => {
                server.set_read_timeout(Some(CANCEL_TIMEOUT))?;
                server.write_all(request)?;
                // The server closes the connection when it has handled the request.
                return server.read(&mut [0]).map(drop);
            }
            Err(error) => failure = error,
        }
    }
    Err(failure)
}
