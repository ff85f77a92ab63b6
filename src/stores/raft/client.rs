//! Access to the store for a process that is not a Raft node. It asks any of the given nodes, which forwards the request.
//!
//! The client caches nothing, so every read is linearizable.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use howdah_core::secret::Secret;
use howdah_core::types::Moment;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::messages::{Reply, Request};
use super::peer::{Peer, PeerSettings, ProblemLog};
use super::state::{Action, Command, Outcome, RequestId, StoredKey};
use super::transport::{ClientMember, Credentials, Introduction, Token};

/// How long to wait for one node's answer before asking the next node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two tries.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A node answers a watch after this time even if nothing has changed. It is shorter than the silence after which a connection counts as dead.
pub(crate) const WATCH_TIMEOUT: Duration = Duration::from_millis(1500);

/// What a client sends in the place of a node's address.
pub(super) const CLIENT: &str = "client";

/// A client of the nodes at some addresses.
pub(crate) struct Client {
    reach: Arc<NodePool>,
    origin: u64,
    requests: AtomicU64,
    watching: OnceLock<(watch::Sender<u64>, AbortHandle)>,
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Some((_, task)) = self.watching.get() {
            task.abort();
        }
    }
}

/// The nodes, and which one answered last.
struct NodePool {
    addresses: Vec<String>,
    peers: Vec<OnceLock<Peer>>,
    credentials: Arc<dyn Fn() -> Credentials + Send + Sync>,
    troubles: Arc<ProblemLog>,
    current: AtomicUsize,
}

impl Client {
    pub(crate) fn is_refused(&self) -> bool {
        self.reach.troubles.is_refused()
    }

    /// The digest of the token with which a member introduces itself.
    pub(crate) fn token_digest(&self) -> Option<String> {
        let token = (self.reach.credentials)().introduction.token;
        token.map(|it| it.digest())
    }

    /// Creates a client without connecting yet. `member` is the member that uses it, if one does.
    pub(crate) fn new(
        addresses: Vec<String>,
        [secret, other_secret]: [Option<Secret>; 2],
        cluster: String,
        member: Option<ClientMember>,
    ) -> Client {
        let credentials = Credentials {
            introduction: Introduction {
                cluster,
                address: CLIENT.to_owned(),
                token: member.as_ref().map(|_| Token::random()),
                member,
                ..Introduction::default()
            },
            secret,
            other_secret,
            may_omit_secret: false,
        };
        Client::with(addresses, credentials)
    }

    pub(crate) fn with(addresses: Vec<String>, credentials: Credentials) -> Client {
        let reach = NodePool {
            peers: addresses.iter().map(|_| OnceLock::new()).collect(),
            addresses,
            credentials: Arc::new(move || credentials.clone()),
            troubles: Arc::default(),
            current: AtomicUsize::new(0),
        };
        Client {
            reach: Arc::new(reach),
            origin: rand::random(),
            requests: AtomicU64::new(0),
            watching: OnceLock::new(),
        }
    }

    /// Wraps an action into a command with a fresh request id.
    pub(crate) fn command(&self, action: Action) -> Command {
        Command {
            request: RequestId {
                origin: self.origin,
                number: self.requests.fetch_add(1, Ordering::Relaxed),
            },
            action,
        }
    }

    /// Submits a command through any node, like `Node::submit`.
    ///
    /// # Errors
    /// Fails if the node rejects the command, or if there is no answer by `deadline`.
    pub(crate) async fn submit(
        &self,
        command: &Command,
        deadline: Moment,
    ) -> Result<Outcome, String> {
        let request = |budget| Request::Propose {
            command: command.clone(),
            budget,
            forwarded: false,
        };
        match self.reach.ask(request, deadline).await? {
            Reply::Outcome(outcome) => Ok(outcome),
            Reply::Rejected(why) => Err(why),
            _ => Err("unexpected answer".to_owned()),
        }
    }

    /// Reads the records below a prefix. The read is linearizable.
    ///
    /// # Errors
    /// Fails if there is no answer by `deadline`.
    pub(crate) async fn records(
        &self,
        prefix: &str,
        deadline: Moment,
    ) -> Result<Vec<(String, StoredKey)>, String> {
        let request = |budget| Request::Read {
            prefix: prefix.to_owned(),
            budget,
        };
        match self.reach.ask(request, deadline).await? {
            Reply::Records(records) => Ok(records),
            _ => Err("unexpected answer".to_owned()),
        }
    }

    /// Sends a request to the nodes in turn, and returns the first reply that is not a failure.
    ///
    /// # Errors
    /// Fails if there is no such reply by `deadline`.
    pub(crate) async fn ask(
        &self,
        request: impl Fn() -> Request,
        deadline: Moment,
    ) -> Result<Reply, String> {
        self.reach.ask(|_| request(), deadline).await
    }

    /// Makes the next request begin with another node.
    pub(crate) fn pass_over(&self) {
        self.reach.current.fetch_add(1, Ordering::Relaxed);
    }

    /// Subscribes to the changes that any reachable node reports. The first call starts the watch.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        let (sender, _) = self.watching.get_or_init(|| {
            let sender = watch::Sender::new(0);
            let task = tokio::spawn(follow(Arc::clone(&self.reach), sender.clone()));
            (sender, task.abort_handle())
        });
        sender.subscribe()
    }
}

impl NodePool {
    fn peer(&self, turn: usize) -> Option<(&str, Peer)> {
        let index = turn % self.addresses.len().max(1);
        let address = self.addresses.get(index)?;
        let peer = self.peers.get(index)?.get_or_init(|| {
            Peer::spawn(PeerSettings {
                address: address.clone(),
                dialled: address.clone(),
                wanted: None,
                credentials: Arc::clone(&self.credentials),
                greeted: Arc::new(|_| {}),
                timeout: CONNECT_TIMEOUT,
                clock: howdah_support::clock::now,
                troubles: Arc::clone(&self.troubles),
            })
        });
        Some((address, peer.clone()))
    }

    /// Asks the nodes in turn until one has an answer or `deadline` passes.
    async fn ask(
        &self,
        request: impl Fn(u64) -> Request,
        deadline: Moment,
    ) -> Result<Reply, String> {
        let mut why = "no time left".to_owned();
        loop {
            let left = howdah_support::clock::now().until(deadline);
            if left.is_zero() {
                return Err(why);
            }
            let turn = self.current.load(Ordering::Relaxed);
            let Some((address, peer)) = self.peer(turn) else {
                return Err("no address of a Raft node is configured".to_owned());
            };
            let attempt = left.min(ATTEMPT_TIMEOUT);
            let budget = u64::try_from(attempt.as_millis()).unwrap_or(u64::MAX);
            // Wait a little longer than the node's budget, so that its own explanation of a failure can arrive.
            let time_limit = left.min(attempt + RETRY_DELAY);
            why = match timeout(time_limit, peer.call(&request(budget))).await {
                Ok(Ok(Reply::Failed(text))) => format!("{address} says: {text}"),
                Ok(Ok(Reply::NotLeader)) => format!("{address} could not pass the request on"),
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("{address} did not answer in time"),
            };
            self.current.store(turn.wrapping_add(1), Ordering::Relaxed);
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn follow(reach: Arc<NodePool>, changes: watch::Sender<u64>) {
    let mut seen: Option<(usize, u64)> = None;
    loop {
        let turn = reach.current.load(Ordering::Relaxed);
        let Some((_, peer)) = reach.peer(turn) else {
            return;
        };
        let after = seen.filter(|(at, _)| *at == turn).map(|(_, number)| number);
        let request = Request::Watch { after };
        match timeout(WATCH_TIMEOUT + ATTEMPT_TIMEOUT, peer.call(&request)).await {
            Ok(Ok(Reply::Changes(number))) => {
                // The first answer from another node or after a failure also counts as a change, because changes may have been missed.
                if after != Some(number) {
                    changes.send_modify(|n| *n = n.wrapping_add(1));
                }
                seen = Some((turn, number));
            }
            _ => {
                seen = None;
                let next = turn.wrapping_add(1);
                let _ = reach.current.compare_exchange(
                    turn,
                    next,
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                );
                sleep(RETRY_DELAY).await;
            }
        }
    }
}
