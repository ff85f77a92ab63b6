//! Sends requests to the nodes of one etcd cluster: the retry budget, failover between nodes, authentication, node discovery, and the guard against a
//! lagging node (spec/dcs.md §4.3, §5.2, §5.3).
//!
//! It never repeats a request that may have been carried out unless the caller says that repeating is harmless, and it knows
//! nothing of keys.

use std::error::Error as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etcd_client::{
    Client, ConnectOptions, DeleteResponse, Error, GetResponse, LeaseGrantResponse,
    MemberListResponse, ResponseHeader, TxnResponse,
};
use howdah_core::backoff::Backoff;
use howdah_core::mutex::lock;
use howdah_core::secret::Secret;
use howdah_core::types::{MemberName, Moment};
use howdah_member::dcs::{DcsError, Identity};
use howdah_support::clock;
use howdah_tls::alert::is_certificate_rejected;
use howdah_tls::client::Tls;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tonic::Code;
use tonic::codegen::http::Uri;

use super::transport::{self, Timeouts};
use crate::calls::SharedTimings;
use crate::etcd_hosts;
use crate::etcd_hosts::preferred;
use crate::etcd_hosts::schedule::Schedule;
use crate::etcd_hosts::srv::{self, Srv};

/// Why there is no answer, or only a negative one.
#[derive(Debug)]
pub(super) enum Failure {
    /// No usable answer came in time. A request that must not be repeated was not carried out, but a repeatable one may have been.
    Unreachable(DcsError),
    /// The answer was missing or inconclusive, so the request may have been carried out.
    Ambiguous(DcsError),
    /// The lease named in the request does not exist.
    LeaseGone,
    /// The store refuses this user's login or denies the permission.
    Forbidden(String),
    /// The store rejects the request itself.
    Rejected(String),
}

impl Failure {
    /// Converts the failure for callers that treat all failures as "the store could not answer".
    pub(super) fn into_error(self) -> DcsError {
        match self {
            Failure::Unreachable(error) | Failure::Ambiguous(error) => error,
            Failure::LeaseGone => error("", "the lease does not exist"),
            Failure::Forbidden(detail) | Failure::Rejected(detail) => error("", &detail).refusing(),
        }
    }
}

/// Whether a request may be repeated, and how its answer is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// A linearizable read: repeatable, and its answer must not be older than what was known when it was sent.
    Read,
    /// Repeating it has no effect beyond the first time.
    Repeatable,
    /// Must not be repeated once it may have arrived.
    Once,
}

/// The position of an answer in the store's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct HistoryPosition {
    pub(super) cluster: u64,
    pub(super) term: u64,
    pub(super) revision: i64,
}

impl From<&ResponseHeader> for HistoryPosition {
    fn from(header: &ResponseHeader) -> Self {
        HistoryPosition {
            cluster: header.cluster_id(),
            term: header.raft_term(),
            revision: header.revision(),
        }
    }
}

/// A response that may carry its position in the store's history.
pub(super) trait Answer {
    fn stamp(&self) -> Option<HistoryPosition>;
}

macro_rules! answers {
    ($($response:ty),*) => {
        $(impl Answer for $response {
            fn stamp(&self) -> Option<HistoryPosition> {
                self.header().map(HistoryPosition::from)
            }
        })*
    };
}
answers!(
    GetResponse,
    DeleteResponse,
    TxnResponse,
    LeaseGrantResponse,
    MemberListResponse
);

impl Answer for bool {
    fn stamp(&self) -> Option<HistoryPosition> {
        None
    }
}

/// One etcd node, and the connection to it once one has been needed.
struct Node {
    url: String,
    connection: Mutex<Option<Connection>>,
}

#[derive(Clone)]
struct Connection {
    client: Client,
    /// Whether the connection's token, if it needs one, is believed to be valid.
    authenticated: bool,
}

struct Nodes {
    list: Vec<Arc<Node>>,
    current: usize,
    /// Whether this member's starting node is settled, by the first discovery or by a move to another node.
    placed: bool,
}

/// How one attempt at one node went wrong.
enum AttemptFailure {
    /// The request cannot have been carried out. It may succeed on another node.
    NotApplied(String),
    /// The request may have been carried out.
    Ambiguous(String),
    /// The token is missing or too old.
    Unauthenticated(String),
    /// The answer is older than what was known before.
    Stale,
    LeaseGone,
    /// The login is refused, or the user's rights do not suffice.
    Forbidden(String),
    /// This node does not accept the client's certificate; another one may.
    CertificateRejected(String),
    Rejected(String),
}

/// The nodes of one etcd cluster.
pub(super) struct Pool {
    me: Option<MemberName>,
    configured: Vec<String>,
    /// The SRV records that name the hosts, if configured. They are tried before `configured`.
    srv: Option<Srv>,
    discovers: bool,
    tls: Arc<Tls>,
    credentials: Mutex<Option<(String, Secret)>>,
    nodes: Mutex<Nodes>,
    pub(super) timings: SharedTimings,
    /// The newest position in the store's history that any answer has shown.
    seen: Mutex<HistoryPosition>,
    schedule: Schedule,
    /// Counts how often requests had to leave a node, or the connection to it.
    departures: watch::Sender<u64>,
}

/// The placeholder URL that is used while no node is known.
const PLACEHOLDER_URL: &str = "(no service record found)";

/// The minimum timeout of one attempt.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The minimum time before a silent connection is considered dead. A shorter silence only indicates a poor connection.
const MIN_DEAD_CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);

impl Pool {
    pub(super) fn new(identity: &Identity, settings: &howdah_config::Etcd) -> anyhow::Result<Self> {
        let (srv, urls) = (
            etcd_hosts::settings::srv(settings),
            etcd_hosts::settings::urls(settings)?,
        );
        // With SRV records the list starts empty, and the first call queries DNS.
        let list = match srv {
            Some(_) => Vec::new(),
            None => urls.iter().map(|url| Node::new(url)).collect(),
        };
        let nodes = Nodes {
            list,
            current: preferred::index(identity.name.as_ref(), &urls),
            placed: false,
        };
        Ok(Pool {
            me: identity.name.clone(),
            configured: urls,
            srv,
            discovers: !settings.use_proxies,
            tls: etcd_hosts::settings::tls(settings)?,
            credentials: Mutex::new(settings.credentials()),
            nodes: Mutex::new(nodes),
            timings: SharedTimings::new(identity.timings()),
            seen: Mutex::new(HistoryPosition::default()),
            schedule: Schedule::default(),
            departures: watch::Sender::new(0),
        })
    }

    pub(super) fn set_credentials(&self, credentials: Option<(String, Secret)>) {
        if std::mem::replace(&mut *lock(&self.credentials), credentials.clone()) == credentials {
            return;
        }
        for node in &lock(&self.nodes).list {
            node.forget_token();
        }
        // The cluster may have refused to list its nodes with the old credentials, so ask again.
        self.schedule.notify_node_switch();
    }

    /// The newest position in the store's history that any answer has shown.
    fn seen(&self) -> HistoryPosition {
        *lock(&self.seen)
    }

    /// Returns a counter that changes whenever requests leave their node or their connection to it. The watch must then move too.
    pub(super) fn departure(&self) -> watch::Receiver<u64> {
        self.departures.subscribe()
    }

    /// Sends `request` until it is answered, must not be repeated, or `deadline` has come.
    pub(super) async fn call<T, F>(
        &self,
        deadline: Moment,
        kind: RequestKind,
        request: impl Fn(Client) -> F + Send + Sync,
    ) -> Result<T, Failure>
    where
        T: Answer,
        F: Future<Output = Result<T, Error>> + Send,
    {
        let mut failures = 0_usize;
        let mut turned_away = 0_usize;
        let mut stale = 0_usize;
        let mut logins = 0;
        let mut backoff = Backoff::millis(100, 1000);
        let mut last = error(&self.current().url, "no time left for the request");
        if self.known_nodes() == 0 {
            self.look_up(deadline).await;
            if self.known_nodes() == 0 {
                self.add(&self.configured);
            }
        }
        loop {
            let (node, nodes) = self.next_node();
            let remaining = clock::now().until(deadline);
            if remaining.is_zero() {
                return Err(Failure::Unreachable(last));
            }
            let before = (kind == RequestKind::Read && stale < nodes).then(|| self.seen());
            let attempt = self.attempt(&node, self.share().min(remaining), before, &request);
            match attempt.await {
                Ok(answer) => {
                    if let Some(stamp) = answer.stamp() {
                        self.note(stamp, stale >= nodes);
                    }
                    return Ok(answer);
                }
                Err(AttemptFailure::LeaseGone) => return Err(Failure::LeaseGone),
                Err(AttemptFailure::Forbidden(detail)) => {
                    return Err(Failure::Forbidden(format!("{}: {detail}", node.url)));
                }
                Err(AttemptFailure::Rejected(detail)) => {
                    return Err(Failure::Rejected(format!("{}: {detail}", node.url)));
                }
                Err(AttemptFailure::Unauthenticated(detail)) => {
                    logins += 1;
                    node.forget_token();
                    if lock(&self.credentials).is_none() {
                        let remedy = "etcd requires a login: set PATRONI_ETCD3_USERNAME and PATRONI_ETCD3_PASSWORD";
                        return Err(Failure::Forbidden(format!(
                            "{}: {detail}; {remedy}",
                            node.url
                        )));
                    }
                    if logins > 2 {
                        return Err(Failure::Forbidden(format!("{}: {detail}", node.url)));
                    }
                    continue;
                }
                Err(AttemptFailure::CertificateRejected(detail)) => {
                    turned_away += 1;
                    if turned_away >= nodes {
                        return Err(Failure::Forbidden(format!("{}: {detail}", node.url)));
                    }
                    last = error(&node.url, &detail);
                }
                Err(AttemptFailure::Ambiguous(detail)) => {
                    last = error(&node.url, &detail);
                    if kind == RequestKind::Once {
                        self.leave(&node);
                        return Err(Failure::Ambiguous(last));
                    }
                }
                Err(AttemptFailure::NotApplied(detail)) => last = error(&node.url, &detail),
                Err(AttemptFailure::Stale) => {
                    stale += 1;
                    last = error(&node.url, "its answer is older than one seen before");
                }
            }
            self.leave(&node);
            failures += 1;
            if failures.is_multiple_of(nodes.max(1)) {
                // All nodes have failed, so the cluster may have moved.
                self.add(&self.configured);
                self.look_up(deadline).await;
                let pause = backoff.step();
                let jitter = pause.mul_f64(rand::random::<f64>() / 2.0);
                if clock::now() + pause + jitter >= deadline {
                    return Err(Failure::Unreachable(last));
                }
                tokio::time::sleep(pause + jitter).await;
            }
        }
    }

    async fn attempt<T, F>(
        &self,
        node: &Arc<Node>,
        share: Duration,
        before: Option<HistoryPosition>,
        request: &(impl Fn(Client) -> F + Send + Sync),
    ) -> Result<T, AttemptFailure>
    where
        T: Answer,
        F: Future<Output = Result<T, Error>> + Send,
    {
        let deadline = clock::now() + share;
        let ready = tokio::time::timeout(share, self.connected(node));
        let client = ready.await.unwrap_or_else(|_| {
            node.disconnect();
            Err(AttemptFailure::NotApplied("the login timed out".to_owned()))
        })?;
        let left = clock::now().until(deadline);
        match tokio::time::timeout(left, request(client)).await {
            Ok(Ok(answer)) => match (answer.stamp(), before) {
                (Some(stamp), Some(before)) if is_behind(stamp, before) => {
                    Err(AttemptFailure::Stale)
                }
                _ => Ok(answer),
            },
            Ok(Err(error)) => Err(self.judge(&error)),
            Err(_) => {
                // Whatever made this request time out would also affect the next one on the same connection.
                node.disconnect();
                Err(AttemptFailure::Ambiguous(format!(
                    "no answer within {left:.1?}"
                )))
            }
        }
    }

    /// A client of the current node for a long-lived stream.
    pub(super) async fn stream_client(&self) -> Result<(Client, String), Failure> {
        let node = self.current();
        let share = self.share();
        let connected = tokio::time::timeout(share, self.connected(&node)).await;
        match connected {
            Ok(Ok(client)) => Ok((client, node.url.clone())),
            Ok(Err(
                AttemptFailure::NotApplied(detail)
                | AttemptFailure::Ambiguous(detail)
                | AttemptFailure::Unauthenticated(detail)
                | AttemptFailure::Forbidden(detail)
                | AttemptFailure::CertificateRejected(detail)
                | AttemptFailure::Rejected(detail),
            )) => Err(Failure::Unreachable(error(&node.url, &detail))),
            Ok(Err(AttemptFailure::Stale | AttemptFailure::LeaseGone)) | Err(_) => Err(
                Failure::Unreachable(error(&node.url, "no connection in time")),
            ),
        }
    }

    /// The node's client, with a token if it needs one.
    async fn connected(&self, node: &Arc<Node>) -> Result<Client, AttemptFailure> {
        let existing = lock(&node.connection).clone();
        let mut connection = match existing {
            Some(connection) => connection,
            None => Connection {
                client: self.client(&node.url).await?,
                authenticated: false,
            },
        };
        let credentials = lock(&self.credentials).clone();
        if !connection.authenticated
            && let Some((user, password)) = credentials
        {
            let login = Some((user, password.expose().to_owned()));
            match connection.client.update_user(login).await {
                Ok(()) => {}
                Err(error) if message(&error).contains("authentication is not enabled") => {}
                Err(error) => {
                    // A login changes nothing, so nothing has been carried out yet.
                    return Err(match self.judge(&error) {
                        AttemptFailure::Ambiguous(detail) => AttemptFailure::NotApplied(detail),
                        other => other,
                    });
                }
            }
        }
        connection.authenticated = true;
        let client = connection.client.clone();
        *lock(&node.connection) = Some(connection);
        Ok(client)
    }

    /// Classifies an error, taking into account any TLS alert that the node sent about this client's certificate.
    fn judge(&self, error: &Error) -> AttemptFailure {
        match self.tls.take_alert() {
            Some(alert) => {
                AttemptFailure::CertificateRejected(format!("{}: {alert}", message(error)))
            }
            None => classify(error),
        }
    }

    async fn client(&self, url: &str) -> Result<Client, AttemptFailure> {
        let timings = self.timings.get();
        let share = self.share();
        let time_limit = Timeouts {
            connect: (share / 2).max(Duration::from_millis(500)),
            unacknowledged: (timings.ttl / 3).max(MIN_DEAD_CONNECTION_TIMEOUT),
        };
        let unusable = |detail: String| AttemptFailure::Rejected(detail);
        let uri: Uri = url
            .parse()
            .map_err(|e| unusable(format!("not a URL: {e}")))?;
        let channel = transport::channel(&uri, &self.tls, time_limit)
            .map_err(|e| unusable(format!("{e:#}")))?;
        // A node without a leader must say so instead of serving what may be old.
        let options = ConnectOptions::new().with_require_leader(true);
        Client::from_channel(etcd_client::Channel::Tonic(channel), Some(options))
            .await
            .map_err(|e| self.judge(&e))
    }

    /// Keeps the list of nodes up to date. It asks the cluster at the start, after a request had to move to another node, and periodically. Returns
    /// at once with `use_proxies`.
    pub(super) async fn keep_discovering(&self) {
        if !self.discovers {
            return;
        }
        loop {
            let answered = self.discover(self.timings.deadline()).await;
            // Some releases (3.4.42, 3.5.28, 3.6.9) list their members only for root. Asking more often does not change that.
            let has_answered = matches!(answered, Ok(true) | Err(Failure::Forbidden(_)));
            if let Err(failure) = answered {
                let error = failure.into_error();
                tracing::debug!(%error, "the nodes of the etcd cluster are not known");
            }
            self.schedule.next(has_answered, self.timings.get()).await;
        }
    }

    /// Asks for the cluster's nodes and uses them from then on. Returns `false` if some nodes have not published their client URLs yet.
    async fn discover(&self, deadline: Moment) -> Result<bool, Failure> {
        let members = self
            .call(deadline, RequestKind::Repeatable, |client| async move {
                client.cluster_client().member_list().await
            })
            .await?;
        // Skip learners, which serve almost no requests.
        let voters = || members.members().iter().filter(|it| !it.is_learner());
        let mut urls: Vec<String> = voters()
            .flat_map(|member| member.client_urls())
            .filter(|url| url.parse::<Uri>().is_ok_and(|uri| uri.host().is_some()))
            .map(|url| url.trim_end_matches('/').to_owned())
            .collect();
        let complete = voters().all(|member| !member.client_urls().is_empty());
        if urls.is_empty() {
            return Ok(false);
        }
        urls.sort_unstable();
        urls.dedup();
        let place = urls[preferred::index(self.me.as_ref(), &urls)].clone();
        urls.shuffle(&mut rand::rng());
        let mut nodes = lock(&self.nodes);
        let current = nodes.list.get(nodes.current).map(|node| node.url.clone());
        // The node that has just answered stays first, even if the cluster lists it under another name. The exception is when at most one node is
        // configured, because then all members may have started with it.
        let moves = !std::mem::replace(&mut nodes.placed, true) && self.configured.len() < 2;
        let stays = current.clone().filter(|_| !moves || self.me.is_none());
        let first = stays.unwrap_or(place);
        let departs = current.is_some_and(|current| current != first);
        urls.retain(|url| *url != first);
        urls.insert(0, first);
        let known = std::mem::take(&mut nodes.list);
        nodes.list = urls
            .iter()
            .map(|url| {
                let same = known.iter().find(|node| node.url == *url);
                same.map_or_else(|| Node::new(url), Arc::clone)
            })
            .collect();
        nodes.current = 0;
        if departs {
            self.departures.send_modify(|count| *count += 1);
        }
        Ok(complete)
    }

    /// The timeout of one attempt. With few nodes, each gets several attempts within `retry_timeout`. With many, each gets one (spec/dcs.md §5.2).
    pub(super) fn share(&self) -> Duration {
        let attempts = match self.known_nodes() {
            0 | 1 => 3,
            2 => 4,
            many => u32::try_from(many).unwrap_or(u32::MAX),
        };
        (self.timings.get().retry_timeout / attempts).max(MIN_ATTEMPT_TIMEOUT)
    }

    pub(super) fn known_nodes(&self) -> usize {
        lock(&self.nodes).list.len()
    }

    fn current(&self) -> Arc<Node> {
        self.next_node().0
    }

    fn next_node(&self) -> (Arc<Node>, usize) {
        let nodes = lock(&self.nodes);
        let count = nodes.list.len();
        let node = nodes.list.get(nodes.current % count.max(1)).map(Arc::clone);
        // If DNS has not named any node yet, use the placeholder. It is not a URL, so nothing is sent and the error shows the reason.
        (node.unwrap_or_else(|| Node::new(PLACEHOLDER_URL)), count)
    }

    /// Moves on from a node that failed, unless another request already has.
    fn leave(&self, failed: &Arc<Node>) {
        let mut nodes = lock(&self.nodes);
        let count = nodes.list.len().max(1);
        if nodes
            .list
            .get(nodes.current % count)
            .is_some_and(|node| Arc::ptr_eq(node, failed))
        {
            nodes.current = (nodes.current + 1) % count;
            nodes.placed = true;
            self.departures.send_modify(|count| *count += 1);
            self.schedule.notify_node_switch();
        }
    }

    /// Adds those of `urls` to the list that it lacks.
    fn add(&self, urls: &[String]) {
        let mut nodes = lock(&self.nodes);
        for url in urls {
            if !nodes.list.iter().any(|node| node.url == *url) {
                nodes.list.push(Node::new(url));
            }
        }
    }

    /// Adds the nodes from the SRV records, if those are configured.
    async fn look_up(&self, deadline: Moment) {
        let Some(srv) = &self.srv else {
            return;
        };
        let left = clock::now().until(deadline);
        if let Ok(urls) = tokio::time::timeout(left, srv::urls(srv)).await {
            self.add(&urls);
        }
    }

    fn note(&self, stamp: HistoryPosition, start_over: bool) {
        let mut seen = lock(&self.seen);
        if start_over || seen.cluster != stamp.cluster {
            if seen.cluster != 0 {
                tracing::warn!(
                    "the etcd cluster has been replaced or restored: its revision history starts over"
                );
            }
            *seen = stamp;
        } else {
            seen.term = seen.term.max(stamp.term);
            seen.revision = seen.revision.max(stamp.revision);
        }
    }
}

impl Node {
    fn new(url: &str) -> Arc<Self> {
        Arc::new(Node {
            url: url.to_owned(),
            connection: Mutex::new(None),
        })
    }

    fn disconnect(&self) {
        *lock(&self.connection) = None;
    }

    fn forget_token(&self) {
        if let Some(connection) = lock(&self.connection).as_mut() {
            connection.authenticated = false;
        }
    }
}

fn is_behind(answer: HistoryPosition, before: HistoryPosition) -> bool {
    answer.cluster == before.cluster
        && (answer.term < before.term || answer.revision < before.revision)
}

pub(super) fn error(url: &str, detail: &str) -> DcsError {
    DcsError {
        store: format!("etcd3 {url}").trim_end().to_owned(),
        detail: detail.to_owned(),
        refuses: false,
    }
}

pub(super) fn message(error: &Error) -> String {
    match error {
        Error::GRpcStatus(status) => status.message().to_owned(),
        other => other.to_string(),
    }
}

/// The error's message and, for transport errors, the innermost cause (such as "Connection refused"), which is the part that helps users.
fn detailed(error: &Error) -> String {
    let mut text = message(error);
    if let Some(reason) = causes(error).last().map(ToString::to_string)
        && !text.contains(&reason)
    {
        text = format!("{text}: {reason}");
    }
    text
}

/// The causes of a gRPC or transport error, from the outermost to the innermost.
fn causes(error: &Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    let first = match error {
        Error::GRpcStatus(status) => status.source(),
        Error::TransportError(transport) => transport.source(),
        _ => None,
    };
    std::iter::successors(first, |&cause| cause.source())
}

/// What an error means for the request (spec/dcs.md §5.3, "Errors").
fn classify(error: &Error) -> AttemptFailure {
    let text = detailed(error);
    let says = |phrase: &str| text.contains(phrase);
    if is_certificate_rejected(&text) {
        return AttemptFailure::CertificateRejected(text);
    }
    // The connection could not be made, so the request never left.
    if causes(error).any(|cause| cause.is::<tonic::ConnectError>()) {
        return AttemptFailure::NotApplied(text);
    }
    if says("lease not found") {
        return AttemptFailure::LeaseGone;
    }
    let status = match error {
        Error::GRpcStatus(status) => status,
        Error::InvalidArgs(_) | Error::InvalidUri(_) | Error::InvalidMetadataValue(_) => {
            return AttemptFailure::Rejected(text);
        }
        _ => return AttemptFailure::Ambiguous(text),
    };
    if says("authentication failed") {
        return AttemptFailure::Forbidden(text);
    }
    // A new token would have the same rights.
    if says("permission denied") {
        return AttemptFailure::Forbidden(text);
    }
    let login_may_help = says("user name is empty")
        || says("invalid auth token")
        || says("revision of auth store is old");
    if login_may_help || status.code() == Code::Unauthenticated {
        return AttemptFailure::Unauthenticated(text);
    }
    if says("no leader")
        || says("not a primary lessor")
        || says("too many requests")
        || says("not supported for learner")
    {
        return AttemptFailure::NotApplied(text);
    }
    match status.code() {
        Code::FailedPrecondition => AttemptFailure::NotApplied(text),
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::OutOfRange
        | Code::ResourceExhausted
        | Code::Unimplemented => AttemptFailure::Rejected(text),
        _ => AttemptFailure::Ambiguous(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(code: Code, text: &str) -> Error {
        Error::GRpcStatus(tonic::Status::new(code, text))
    }

    #[test]
    fn only_proof_counts_as_not_carried_out() {
        let refused = Error::GRpcStatus(tonic::Status::from_error(Box::new(tonic::ConnectError(
            "connection refused".into(),
        ))));
        assert!(matches!(classify(&refused), AttemptFailure::NotApplied(_)));
        for text in [
            "etcdserver: request timed out",
            "etcdserver: request timed out, possibly due to previous leader failure",
            "etcdserver: leader changed",
            "connection reset",
        ] {
            assert!(
                matches!(
                    classify(&status(Code::Unavailable, text)),
                    AttemptFailure::Ambiguous(_)
                ),
                "{text}"
            );
        }
        let no_leader = status(Code::Unavailable, "etcdserver: no leader");
        assert!(matches!(
            classify(&no_leader),
            AttemptFailure::NotApplied(_)
        ));
    }

    #[test]
    fn answers_about_leases_and_logins_are_told_apart() {
        let gone = status(Code::NotFound, "etcdserver: requested lease not found");
        assert!(matches!(classify(&gone), AttemptFailure::LeaseGone));
        let old = status(
            Code::InvalidArgument,
            "etcdserver: revision of auth store is old",
        );
        assert!(matches!(classify(&old), AttemptFailure::Unauthenticated(_)));
        let wrong = "etcdserver: authentication failed, invalid user ID or password";
        assert!(matches!(
            classify(&status(Code::InvalidArgument, wrong)),
            AttemptFailure::Forbidden(_)
        ));
    }

    #[test]
    fn only_the_same_cluster_can_be_behind() {
        let before = HistoryPosition {
            cluster: 1,
            term: 5,
            revision: 10,
        };
        assert!(is_behind(
            HistoryPosition {
                revision: 9,
                ..before
            },
            before
        ));
        assert!(is_behind(HistoryPosition { term: 4, ..before }, before));
        assert!(!is_behind(before, before));
        assert!(!is_behind(
            HistoryPosition {
                cluster: 2,
                term: 1,
                revision: 1
            },
            before
        ));
    }
}
