//! The outgoing connection to one address. It is opened on demand, shared by all requests, and reopened with backoff after a failure.
//!
//! A request is never sent twice. The caller limits how long it waits.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_core::backoff::Backoff;
use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_support::dial;
use tokio::sync::{mpsc, oneshot};

use super::disk::NodeId;
use super::messages::{Numbered, Reply, Request};
use super::transport::{Connection, Credentials, Introduction};

/// The pauses between connection attempts. The longest limits how late a returning peer is noticed.
const BACKOFF: Backoff = Backoff::millis(50, 800);
/// How often a recurring problem with one address is logged.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// An unused connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Why there is no reply.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum CallError {
    /// The request has not left this node.
    #[error("{0}")]
    NotSent(String),
    /// The request may have arrived.
    #[error("{0}")]
    Lost(String),
}

struct Call {
    /// The request's JSON.
    body: String,
    reply: oneshot::Sender<Result<Reply, CallError>>,
}

/// A handle on the connection to one address. The connection ends with the last handle.
#[derive(Clone)]
pub(crate) struct Peer {
    calls: mpsc::Sender<Call>,
}

/// The settings of the connection to one address.
#[derive(Clone)]
pub(crate) struct PeerSettings {
    /// `host:port`.
    pub address: String,
    /// The address that is dialled. It differs from `address` only in tests.
    pub(crate) dialled: String,
    /// The node that must answer at the address, or `None` for any node.
    pub wanted: Option<NodeId>,
    /// Returns this side's credentials. It is called for each connection attempt.
    pub credentials: Arc<dyn Fn() -> Credentials + Send + Sync>,
    /// Is told what the other side has said about itself.
    pub greeted: Arc<dyn Fn(&Introduction) + Send + Sync>,
    /// Limit for connecting, and for silence while requests wait.
    pub timeout: Duration,
    pub clock: fn() -> Moment,
    /// The problems that have been logged, by address.
    pub(crate) troubles: Arc<ProblemLog>,
}

impl Peer {
    /// Starts the connection's task, which does not connect before the first request.
    pub(crate) fn spawn(settings: PeerSettings) -> Peer {
        let (calls, queue) = mpsc::channel(256);
        tokio::spawn(run(settings, queue));
        Peer { calls }
    }

    /// Sends one request and waits for its reply. The caller adds the time limit.
    pub(crate) async fn call(&self, request: &Request) -> Result<Reply, CallError> {
        let not_sent = |error: &dyn std::fmt::Display| CallError::NotSent(error.to_string());
        let body = serde_json::to_string(request).map_err(|e| not_sent(&e))?;
        let (reply, answer) = oneshot::channel();
        self.calls
            .try_send(Call { body, reply })
            .map_err(|_| not_sent(&"too many requests are waiting"))?;
        answer
            .await
            .unwrap_or_else(|_| Err(CallError::Lost("the connection has ended".to_owned())))
    }
}

/// Remembers what was logged about each address, so that a problem is logged once and then repeated at most once a minute.
#[derive(Default)]
pub(crate) struct ProblemLog {
    logged: Mutex<HashMap<String, (String, Moment)>>,
    /// Since when each node has been waited for.
    awaited: Mutex<HashMap<String, Moment>>,
    /// The peers whose last connection ended in a refusal, as it does if the secrets differ.
    refusing: Mutex<HashSet<String>>,
}

impl ProblemLog {
    /// Logs `text` about `subject`, unless the same text was logged recently.
    pub(crate) fn say(&self, subject: &str, text: &str, now: Moment) {
        if self.is_news(subject, text, now) {
            tracing::warn!("raft: {subject}: {text}");
        }
    }

    /// Like [`ProblemLog::say`], for a wait that every start or restart of a node causes. It becomes a warning if it lasts.
    pub(crate) fn say_waiting(&self, subject: &str, text: &str, now: Moment) {
        let since = *lock(&self.awaited).entry(subject.to_owned()).or_insert(now);
        if now.since(since) >= LOG_REPEAT_INTERVAL {
            self.say(subject, text, now);
        } else if self.is_news(subject, text, now) {
            tracing::info!("raft: {subject}: {text}");
        }
    }

    fn is_news(&self, subject: &str, text: &str, now: Moment) -> bool {
        let mut logged = lock(&self.logged);
        let fresh = match logged.get(subject) {
            Some((before, at)) => before != text || now.since(*at) >= LOG_REPEAT_INTERVAL,
            None => true,
        };
        if fresh {
            if logged.len() >= 256 {
                logged.clear();
            }
            logged.insert(subject.to_owned(), (text.to_owned(), now));
        }
        fresh
    }

    fn note_attempt(&self, address: &str, failure: Option<&io::Error>) {
        let mut refusing = lock(&self.refusing);
        match failure.map(io::Error::kind) {
            Some(io::ErrorKind::PermissionDenied) => refusing.insert(address.to_owned()),
            Some(_) | None => refusing.remove(address),
        };
    }

    pub(crate) fn is_refused(&self) -> bool {
        !lock(&self.refusing).is_empty()
    }

    /// Clears the problem with `subject`, and logs that if there was one.
    pub(crate) fn over(&self, subject: &str) {
        lock(&self.awaited).remove(subject);
        if lock(&self.logged).remove(subject).is_some() {
            tracing::info!("raft: {subject}: connected");
        }
    }
}

async fn run(settings: PeerSettings, mut queue: mpsc::Receiver<Call>) {
    let mut backoff = BACKOFF;
    let mut resume = Moment(Duration::ZERO);
    let mut trouble = String::new();
    // Callers log this when it changes, so it must read the same during the backoff.
    let not_sent = |trouble: &str| {
        Err(CallError::NotSent(format!(
            "{}: {trouble}",
            settings.address
        )))
    };
    while let Some(call) = queue.recv().await {
        if call.reply.is_closed() {
            continue;
        }
        if (settings.clock)() < resume {
            let _ = call.reply.send(not_sent(&trouble));
            continue;
        }
        let connected = connect(&settings).await;
        (settings.troubles).note_attempt(&settings.address, connected.as_ref().err());
        match connected {
            Ok(connection) => {
                backoff.reset();
                (settings.greeted)(&connection.peer);
                settings.troubles.over(&settings.address);
                let error = serve(&settings, connection, call, &mut queue).await;
                if let Some(error) = error {
                    trouble = format!("the connection broke: {error}");
                    tracing::debug!("raft: {}: {trouble}", settings.address);
                }
            }
            Err(error) => {
                trouble = match error.kind() {
                    io::ErrorKind::PermissionDenied => format!("wrong peer: {error}"),
                    io::ErrorKind::TimedOut => "cannot connect: no answer in time".to_owned(),
                    _ => format!("cannot connect: {error}"),
                };
                let now = (settings.clock)();
                match error.kind() {
                    io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData => {
                        settings.troubles.say(&settings.address, &trouble, now)
                    }
                    _ => settings
                        .troubles
                        .say_waiting(&settings.address, &trouble, now),
                }
                let _ = call.reply.send(not_sent(&trouble));
                // Add jitter, so that the nodes do not retry in step.
                resume = now + backoff.step().mul_f64(rand::random_range(0.7..1.3));
            }
        }
    }
}

async fn connect(settings: &PeerSettings) -> io::Result<Connection> {
    let credentials = (settings.credentials)();
    connect_to(
        &settings.dialled,
        settings.wanted,
        settings.timeout,
        &credentials,
    )
    .await
}

/// Opens one connection, with the other secret if the first is refused.
pub(super) async fn connect_to(
    address: &str,
    wanted: Option<NodeId>,
    limit: Duration,
    credentials: &Credentials,
) -> io::Result<Connection> {
    match connect_with(address, wanted, limit, credentials).await {
        Err(error) => match credentials.fallback(&error) {
            Some(other) => connect_with(address, wanted, limit, &other).await,
            None => Err(error),
        },
        connected => connected,
    }
}

async fn connect_with(
    address: &str,
    wanted: Option<NodeId>,
    limit: Duration,
    credentials: &Credentials,
) -> io::Result<Connection> {
    let (host, port) = dial::parts(address)?;
    let stream = dial::dial_as_local(host, port, limit).await?;
    tokio::time::timeout(limit, credentials.connect(stream, wanted))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// Sends requests until the connection breaks (`Some`) or is no longer needed (`None`). Then fails the requests that are still waiting.
async fn serve(
    settings: &PeerSettings,
    connection: Connection,
    first: Call,
    queue: &mut mpsc::Receiver<Call>,
) -> Option<io::Error> {
    let Connection {
        mut reader,
        mut writer,
        ..
    } = connection;
    let mut waiting: HashMap<u64, oneshot::Sender<Result<Reply, CallError>>> = HashMap::new();
    let mut number = 0u64;
    let mut next = Some(first);
    // The start of the current silence: the last frame received, or the first request after an idle period.
    let mut heard = (settings.clock)();
    let error = loop {
        if let Some(call) = next.take()
            && !call.reply.is_closed()
        {
            number += 1;
            if waiting.is_empty() {
                heard = (settings.clock)();
            }
            // Build the frame by hand, because the body is already JSON.
            let frame = format!("{{\"number\":{number},\"body\":{}}}", call.body);
            waiting.insert(number, call.reply);
            match tokio::time::timeout(settings.timeout, writer.send(frame.as_bytes())).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => break Some(error),
                Err(_) => break Some(io::ErrorKind::TimedOut.into()),
            }
        }
        if waiting.len() > 64 {
            waiting.retain(|_, reply| !reply.is_closed());
        }
        let silence = if waiting.is_empty() {
            IDLE_TIMEOUT
        } else {
            (settings.clock)().until(heard + settings.timeout)
        };
        tokio::select! {
            call = queue.recv() => match call {
                Some(call) => next = Some(call),
                None => break None,
            },
            frame = reader.next() => match frame {
                Ok(Some(frame)) => {
                  heard = (settings.clock)();
                  match serde_json::from_slice::<Numbered<Reply>>(&frame) {
                    Ok(reply) => {
                        if let Some(sender) = waiting.remove(&reply.number) {
                            let _ = sender.send(Ok(reply.body));
                        }
                    }
                    Err(error) => break Some(error.into()),
                }},
                Ok(None) => break Some(io::ErrorKind::UnexpectedEof.into()),
                Err(error) => break Some(error),
            },
            () = tokio::time::sleep(silence) => {
                if waiting.is_empty() {
                    break None;
                }
                break Some(io::ErrorKind::TimedOut.into());
            }
        }
    };
    for (_, reply) in waiting {
        let text = format!("{}: the connection broke", settings.address);
        let _ = reply.send(Err(CallError::Lost(text)));
    }
    error
}
