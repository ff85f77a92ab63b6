//! One connection to one ZooKeeper server, on one session. It sends and receives frames.
//!
//! It never pings by itself, because the caller decides what keeps a session alive.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_core::mutex::lock;
use howdah_core::secret::Secret;
use howdah_core::types::Moment;
use howdah_support::{clock, dial};
use howdah_tls::client::Tls;
use rand::seq::SliceRandom as _;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;

use super::proto::{Code, NOTIFICATION_XID, Reply, Request, Session, header};

/// The maximum length of a frame. A longer one cannot come from ZooKeeper, whose own limit is one megabyte.
const MAX_FRAME_BYTES: usize = 8 << 20;

trait Stream: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> Stream for T {}

/// Where the servers are and how to talk to them.
pub(super) struct Servers {
    addresses: Mutex<Vec<String>>,
    tls: Option<Arc<Tls>>,
    auth: BTreeMap<String, Secret>,
    /// Why the last connection attempt failed. Empty after a successful one.
    trouble: Mutex<String>,
}

/// Why a connection could not be established.
#[derive(Debug)]
pub(super) enum NotConnected {
    /// The servers say that the session is over.
    Expired,
    /// No server answered; the text names the last one.
    Unreachable(String),
}

/// The answer to a request: the zxid of the change that it saw or made, and its result.
pub(super) type Response = (i64, Result<Reply, Code>);

impl Servers {
    pub(super) fn new(
        mut addresses: Vec<String>,
        tls: Option<Arc<Tls>>,
        auth: BTreeMap<String, Secret>,
    ) -> Self {
        // Shuffle, so that not all clients use the first server.
        addresses.shuffle(&mut rand::rng());
        Servers {
            addresses: Mutex::new(addresses),
            tls,
            auth,
            trouble: Mutex::default(),
        }
    }

    /// Why the last connection attempt failed, or `None` after a successful one.
    pub(super) fn trouble(&self) -> Option<String> {
        let trouble = lock(&self.trouble);
        (!trouble.is_empty()).then(|| trouble.clone())
    }

    fn note(&self, trouble: &str) {
        trouble.clone_into(&mut lock(&self.trouble));
    }

    /// The servers' addresses, for messages.
    pub(super) fn describe(&self) -> String {
        let mut addresses = self.addresses();
        addresses.sort();
        addresses.join(",")
    }

    fn addresses(&self) -> Vec<String> {
        lock(&self.addresses).clone()
    }

    /// Replaces the list of servers. Open connections are not affected.
    pub(super) fn replace(&self, addresses: Vec<String>) {
        *lock(&self.addresses) = addresses;
    }

    /// Makes the next attempt start with another server, if `failed` is still the first.
    fn rotate(&self, failed: &str) {
        let mut addresses = lock(&self.addresses);
        if addresses.first().is_some_and(|first| first == failed) {
            addresses.rotate_left(1);
        }
    }

    /// Connects on `session`, trying the servers in turn until `deadline`.
    pub(super) async fn connect(
        &self,
        session: &Session,
        seen: i64,
        deadline: Moment,
    ) -> Result<Connection, NotConnected> {
        let mut last = "no server is configured".to_owned();
        loop {
            let addresses = self.addresses();
            for address in &addresses {
                let left = clock::now().until(deadline);
                if left.is_zero() {
                    return Err(NotConnected::Unreachable(last));
                }
                let share = left / u32::try_from(addresses.len()).unwrap_or(1).max(1);
                let time_limit = share.max(Duration::from_secs(1)).min(left);
                let attempt = self.open(address, time_limit, session, seen);
                match tokio::time::timeout(time_limit, attempt).await {
                    Ok(Ok(connection)) => {
                        self.note("");
                        return Ok(connection);
                    }
                    Ok(Err(NotConnected::Expired)) => return Err(NotConnected::Expired),
                    Ok(Err(NotConnected::Unreachable(detail))) => {
                        last = format!("{address}: {detail}");
                    }
                    Err(_) => last = format!("{address}: no answer in time"),
                }
                self.note(&last);
                self.rotate(address);
            }
            if clock::now().until(deadline) < Duration::from_millis(100) {
                return Err(NotConnected::Unreachable(last));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn open(
        &self,
        address: &str,
        time_limit: Duration,
        session: &Session,
        seen: i64,
    ) -> Result<Connection, NotConnected> {
        let wire = self
            .wire(address, time_limit)
            .await
            .map_err(|error| NotConnected::Unreachable(error.to_string()))?;
        let mut connection = Connection {
            wire,
            address: address.to_owned(),
            session: session.clone(),
            next: 1,
            read: Vec::new(),
            fired: false,
        };
        let lost = |lost: ConnectionLost| NotConnected::Unreachable(lost.0);
        connection
            .write(&session.connect(seen))
            .await
            .map_err(lost)?;
        let answer = connection.frame().await.map_err(lost)?;
        connection.session = match Session::connected(&answer) {
            Some(Some(session)) => session,
            Some(None) => return Err(NotConnected::Expired),
            None => {
                return Err(NotConnected::Unreachable(
                    "not the answer of a ZooKeeper server".to_owned(),
                ));
            }
        };
        for (scheme, credential) in &self.auth {
            let auth = Request::Auth {
                scheme: scheme.clone(),
                credential: credential.clone(),
            };
            let answers = connection.exchange(&[auth]).await.map_err(lost)?;
            if let Some((_, Err(code))) = answers.first() {
                return Err(NotConnected::Unreachable(format!(
                    "the credential for scheme {scheme:?} is not accepted ({code:?})"
                )));
            }
        }
        Ok(connection)
    }

    async fn wire(&self, address: &str, time_limit: Duration) -> io::Result<Pin<Box<dyn Stream>>> {
        let (host, port) = dial::parts(address)?;
        let tcp = dial::dial(host, port, time_limit).await?;
        tcp.set_nodelay(true)?;
        let Some(tls) = &self.tls else {
            return Ok(Box::pin(tcp));
        };
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let tls = TlsConnector::from(tls.config()).connect(name, tcp).await?;
        Ok(Box::pin(tls))
    }
}

/// The connection broke. The requests may have been carried out.
#[derive(Debug)]
pub(super) struct ConnectionLost(pub(super) String);

pub(super) struct Connection {
    wire: Pin<Box<dyn Stream>>,
    address: String,
    session: Session,
    next: i32,
    /// Received bytes that do not form a whole frame yet. They are kept if a read is cancelled.
    read: Vec<u8>,
    fired: bool,
}

impl Connection {
    pub(super) fn session(&self) -> &Session {
        &self.session
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Whether a watch has fired since this was last asked.
    pub(super) fn take_fired(&mut self) -> bool {
        std::mem::take(&mut self.fired)
    }

    /// Sends all requests at once and waits for their answers, which come in order.
    pub(super) async fn exchange(
        &mut self,
        requests: &[Request],
    ) -> Result<Vec<Response>, ConnectionLost> {
        let mut numbers = Vec::with_capacity(requests.len());
        let mut bytes = Vec::new();
        for request in requests {
            let number = request.number(self.next);
            self.next = self.next.checked_add(1).unwrap_or(1);
            bytes.extend(request.frame(number));
            numbers.push(number);
        }
        self.write(&bytes).await?;
        let mut answers = Vec::with_capacity(requests.len());
        while let (Some(request), Some(number)) =
            (requests.get(answers.len()), numbers.get(answers.len()))
        {
            let frame = self.frame().await?;
            let truncated = || ConnectionLost("a truncated answer".to_owned());
            let (head, body) = header(&frame).ok_or_else(truncated)?;
            if head.number == NOTIFICATION_XID {
                self.fired = true;
                continue;
            }
            if head.number != *number {
                return Err(ConnectionLost("answers out of order".to_owned()));
            }
            let answer = match head.failure {
                Some(code) => Err(code),
                None => request.answer(body).ok_or_else(truncated)?,
            };
            answers.push((head.zxid, answer));
        }
        Ok(answers)
    }

    /// Waits for a watch notification. It is safe to cancel at any time.
    pub(super) async fn listen(&mut self) -> Result<(), ConnectionLost> {
        let frame = self.frame().await?;
        match header(&frame) {
            Some((head, _)) if head.number == NOTIFICATION_XID => {
                self.fired = true;
                Ok(())
            }
            _ => Err(ConnectionLost("a response without a request".to_owned())),
        }
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), ConnectionLost> {
        let written = self.wire.write_all(bytes).await;
        written.map_err(|error| ConnectionLost(error.to_string()))?;
        self.wire
            .flush()
            .await
            .map_err(|error| ConnectionLost(error.to_string()))
    }

    /// The next whole frame, without its length.
    async fn frame(&mut self) -> Result<Vec<u8>, ConnectionLost> {
        loop {
            if let Some((length, rest)) = self.read.split_first_chunk::<4>() {
                let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
                if length > MAX_FRAME_BYTES {
                    return Err(ConnectionLost(
                        "not the answer of a ZooKeeper server".to_owned(),
                    ));
                }
                if let Some(frame) = rest.get(..length) {
                    let frame = frame.to_vec();
                    self.read.drain(..length + 4);
                    return Ok(frame);
                }
            }
            let mut buffer = [0; 4096];
            match self.wire.read(&mut buffer).await {
                Ok(0) => {
                    return Err(ConnectionLost(
                        "the server has closed the connection".to_owned(),
                    ));
                }
                Ok(count) => self.read.extend_from_slice(&buffer[..count]),
                Err(error) => return Err(ConnectionLost(error.to_string())),
            }
        }
    }
}
