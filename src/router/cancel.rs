//! Requests to cancel a query. Each comes on a connection of its own and names no server, only a secret that one of them knows: all that may
//! be meant get it, and those that do not know the secret do nothing.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// Requests on their way to one server at once; more are dropped, as on a network.
const AT_ONCE: usize = 32;
/// Time for one server to accept, and to do what is asked.
const PATIENCE: Duration = Duration::from_secs(3);
/// Of a thread, which has little to do.
const STACK: usize = 128 << 10;

/// Carry requests, each on a short-lived thread: a server that hangs holds up none that is for another.
#[derive(Default)]
pub(super) struct CancelRequests {
    /// By a server's first address; each request on its way has a share.
    busy: BTreeMap<SocketAddr, Arc<()>>,
}

impl CancelRequests {
    /// `servers`: the addresses of each. Whoever asked waits until the connection ends; by then the request has arrived.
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
            if Arc::strong_count(&place) > AT_ONCE + 1 {
                tracing::debug!("a request to cancel is dropped: {first} has too many already");
                continue;
            }
            let (client, request) = (client.clone(), request.to_vec());
            let delivery = move || {
                if let Err(error) = deliver(&addresses, &request) {
                    tracing::debug!("a request to cancel did not reach {first}: {error}");
                }
                drop((client, place));
            };
            let started = std::thread::Builder::new()
                .name("cancel".to_owned())
                .stack_size(STACK)
                .spawn(delivery);
            if let Err(error) = started {
                tracing::warn!("a request to cancel is dropped: {error}");
            }
        }
    }
}

/// To the first of the server's addresses that answers.
fn deliver(addresses: &[SocketAddr], request: &[u8]) -> io::Result<()> {
    let mut failure = io::Error::from(ErrorKind::AddrNotAvailable);
    for address in addresses {
        match TcpStream::connect_timeout(address, PATIENCE) {
            Ok(mut server) => {
                server.set_read_timeout(Some(PATIENCE))?;
                server.write_all(request)?;
                // It closes the connection when it has done what was asked.
                return server.read(&mut [0]).map(drop);
            }
            Err(error) => failure = error,
        }
    }
    Err(failure)
}
