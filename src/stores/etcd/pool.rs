//! Sends v2 API requests to the nodes of one etcd cluster: failover between nodes, the retry budget and node discovery (spec/dcs.md §4.3, §5.2).
//!
//! It interprets the status of an answer, but does not know what the keys are for.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use howdah_config::Etcd;
use howdah_core::backoff::Backoff;
use howdah_core::mutex::lock;
use howdah_core::secret::Secret;
use howdah_core::types::{MemberName, Moment};
use howdah_member::dcs::{DcsError, Identity};
use howdah_support::clock;
use howdah_tls::client::Tls;
use hyper::Method;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use serde_json::Value;
use tokio::sync::watch;

use crate::calls::{Failure, RequestKind, SharedTimings};
use crate::etcd_hosts;
use crate::etcd_hosts::preferred;
use crate::etcd_hosts::schedule::Schedule;
use crate::etcd_hosts::srv::{self, Srv};
use crate::http::{Answer, NoAnswer, Request, Server};
use howdah_support::http::Lines;

/// Converts a failure for callers that treat all failures as "the store could not answer".
pub(super) fn into_error(failure: Failure) -> DcsError {
    match failure {
        Failure::Unreachable(error) | Failure::Ambiguous(error) => error,
        Failure::Rejected(detail) => error("", &detail).refusing(),
    }
}

pub(super) fn error(url: &str, detail: &str) -> DcsError {
    DcsError {
        store: format!("etcd {url}").trim_end().to_owned(),
        detail: detail.to_owned(),
        refuses: false,
    }
}

/// What etcd answered.
#[derive(Debug)]
pub(super) enum Reply {
    /// The request succeeded. Holds the body of the answer.
    Yes(Value),
    /// The key is not there.
    Absent,
    /// The key is there, or is not as expected.
    Conflict,
    /// The awaited change is too old and has been dropped from etcd's history.
    Cleared,
}

/// An answer, with the store's index at that time.
pub(super) type IndexedReply = (Reply, u64);

fn index(answer: &Answer) -> u64 {
    answer.number("x-etcd-index").unwrap_or(0)
}

/// The nodes requests can go to; the first one is asked first.
pub(super) struct Pool {
    me: Option<MemberName>,
    configured: Vec<String>,
    srv: Option<Srv>,
    discovers: bool,
    /// Whether this member's starting node is settled, by the first discovery or by a move to another node.
    placed: AtomicBool,
    tls: Arc<Tls>,
    authorization: Mutex<Option<String>>,
    nodes: Mutex<Vec<Arc<Server>>>,
    schedule: Schedule,
    pub(super) timings: SharedTimings,
    /// Counts how often requests had to leave a node.
    departures: watch::Sender<u64>,
}

/// Builds the `Authorization` header for a user and a password.
fn basic((user, password): (String, Secret)) -> String {
    format!(
        "Basic {}",
        STANDARD.encode(format!("{user}:{}", password.expose()))
    )
}

/// The minimum timeout of one attempt.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

impl Pool {
    pub(super) fn new(identity: &Identity, settings: &Etcd) -> anyhow::Result<Self> {
        let pool = Pool {
            me: identity.name.clone(),
            configured: etcd_hosts::settings::urls(settings)?,
            srv: etcd_hosts::settings::srv(settings),
            discovers: !settings.use_proxies,
            placed: AtomicBool::new(false),
            tls: etcd_hosts::settings::tls(settings)?,
            authorization: Mutex::new(settings.credentials().map(basic)),
            nodes: Mutex::default(),
            schedule: Schedule::default(),
            timings: SharedTimings::new(identity.timings()),
            departures: watch::Sender::new(0),
        };
        for url in &pool.configured {
            lock(&pool.nodes).push(Arc::new(pool.node(url)?));
        }
        let place = preferred::index(pool.me.as_ref(), &pool.configured);
        lock(&pool.nodes).rotate_left(place);
        Ok(pool)
    }

    fn node(&self, url: &str) -> anyhow::Result<Server> {
        Server::new(url, 2379, &self.tls)
    }

    pub(super) fn set_credentials(&self, credentials: Option<(String, Secret)>) {
        *lock(&self.authorization) = credentials.map(basic);
    }

    /// How many nodes requests can go to.
    pub(super) fn known_nodes(&self) -> usize {
        lock(&self.nodes).len()
    }

    fn current(&self) -> Option<(Arc<Server>, usize)> {
        let nodes = lock(&self.nodes);
        nodes.first().map(|node| (Arc::clone(node), nodes.len()))
    }

    /// Returns a counter that changes whenever requests move to another node. The watch must then move too.
    pub(super) fn departure(&self) -> watch::Receiver<u64> {
        self.departures.subscribe()
    }

    /// Makes the next request start with another node, if `failed` is still the current one.
    fn leave(&self, failed: &Arc<Server>) {
        let mut nodes = lock(&self.nodes);
        if nodes
            .first()
            .is_some_and(|first| Arc::ptr_eq(first, failed))
        {
            nodes.rotate_left(1);
            self.placed.store(true, Ordering::Relaxed);
            self.departures.send_modify(|count| *count += 1);
            self.schedule.notify_node_switch();
        }
    }

    fn request(&self, method: Method, target: &str, body: Option<&str>) -> Request {
        let mut request = Request::new(method, target);
        if let Some(authorization) = lock(&self.authorization).clone() {
            request = request.header("authorization", authorization);
        }
        match body {
            Some(body) => request.body("application/x-www-form-urlencoded", body),
            None => request,
        }
    }

    /// Sends a request until it is answered, must not be repeated, or `deadline` has come.
    pub(super) async fn call(
        &self,
        deadline: Moment,
        kind: RequestKind,
        method: Method,
        target: &str,
        body: Option<&str>,
    ) -> Result<IndexedReply, Failure> {
        let request = self.request(method, target, body);
        let mut last = error("", "no node is known");
        let mut failures = 0_usize;
        let mut turned_away = 0_usize;
        let mut backoff = Backoff::millis(100, 1000);
        loop {
            if self.known_nodes() == 0 {
                self.look_up(deadline).await;
            }
            let Some((node, nodes)) = self.current() else {
                let next = clock::now() + backoff.pause();
                if next >= deadline {
                    return Err(Failure::Unreachable(last));
                }
                tokio::time::sleep(backoff.pause()).await;
                continue;
            };
            let budget = self.timings.get().retry_timeout;
            let share = match (kind, nodes) {
                (RequestKind::Once, 1) => budget * 2 / 3,
                (_, 1) => budget / 3,
                (_, 2) => budget / 4,
                _ => budget / u32::try_from(nodes).unwrap_or(3),
            };
            let attempt = clock::now() + share.max(MIN_ATTEMPT_TIMEOUT);
            let detail = match node.ask(attempt.min(deadline), &request).await {
                Ok(answer) => match classify(&answer) {
                    AttemptOutcome::Reply(reply) => return Ok((reply, index(&answer))),
                    AttemptOutcome::Rejected(detail) => {
                        return Err(Failure::Rejected(format!("{}: {detail}", node.url())));
                    }
                    AttemptOutcome::NotApplied(detail) => detail,
                    AttemptOutcome::Ambiguous(detail) if kind == RequestKind::Once => {
                        self.leave(&node);
                        return Err(Failure::Ambiguous(error(node.url(), &detail)));
                    }
                    AttemptOutcome::Ambiguous(detail) => detail,
                },
                Err(error) if error.is_certificate_rejected() => {
                    turned_away += 1;
                    let detail = error.into_text();
                    if turned_away >= nodes {
                        return Err(Failure::Rejected(format!("{}: {detail}", node.url())));
                    }
                    detail
                }
                Err(NoAnswer::Unanswered(detail)) if kind == RequestKind::Once => {
                    self.leave(&node);
                    return Err(Failure::Ambiguous(error(node.url(), &detail)));
                }
                Err(no_answer) => no_answer.into_text(),
            };
            last = error(node.url(), &detail);
            self.leave(&node);
            failures += 1;
            if clock::now() >= deadline {
                return Err(Failure::Unreachable(last));
            }
            if failures.is_multiple_of(nodes) {
                self.look_up(deadline).await;
                let jitter = Duration::from_millis(rand::rng().random_range(0..50));
                if clock::now() + backoff.pause() + jitter >= deadline {
                    return Err(Failure::Unreachable(last));
                }
                tokio::time::sleep(backoff.step() + jitter).await;
            }
        }
    }

    /// Sends a `GET`, which is always safe to repeat.
    pub(super) async fn get(
        &self,
        deadline: Moment,
        target: &str,
    ) -> Result<IndexedReply, Failure> {
        self.call(deadline, RequestKind::Repeatable, Method::GET, target, None)
            .await
    }

    /// Sends one request to the current node and waits until `deadline`, without retrying. Returns `None` if no answer came in that time.
    pub(super) async fn wait(
        &self,
        deadline: Moment,
        target: &str,
    ) -> Result<Option<IndexedReply>, Failure> {
        let Some((node, _)) = self.current() else {
            return Err(Failure::Unreachable(error("", "no node is known")));
        };
        let request = self.request(Method::GET, target, None);
        let detail = match node.ask(deadline, &request).await {
            Ok(answer) => match classify(&answer) {
                AttemptOutcome::Reply(reply) => return Ok(Some((reply, index(&answer)))),
                AttemptOutcome::Rejected(detail)
                | AttemptOutcome::NotApplied(detail)
                | AttemptOutcome::Ambiguous(detail) => detail,
            },
            // Nothing has happened in the meantime.
            Err(NoAnswer::Unanswered(_)) if clock::now() >= deadline => return Ok(None),
            Err(no_answer) => no_answer.into_text(),
        };
        self.leave(&node);
        Err(Failure::Unreachable(error(node.url(), &detail)))
    }

    /// Opens a watch on the current node, which streams each later event as one line.
    pub(super) async fn listen(&self, target: &str) -> Result<Lines, Failure> {
        let Some((node, _)) = self.current() else {
            return Err(Failure::Unreachable(error("", "no node is known")));
        };
        let request = self.request(Method::GET, target, None);
        let detail = match node.listen(self.timings.deadline(), &request).await {
            Ok((200, lines)) => return Ok(lines),
            Ok((status, _)) => format!("status {status}"),
            Err(no_answer) => no_answer.into_text(),
        };
        self.leave(&node);
        Err(Failure::Unreachable(error(node.url(), &detail)))
    }

    /// Keeps the list of nodes up to date. It asks the cluster at the start, after a request had to move to another node, and periodically. Returns
    /// at once with `use_proxies`.
    pub(super) async fn keep_discovering(&self) {
        if !self.discovers {
            return;
        }
        loop {
            let answered = self.discover().await;
            self.schedule.next(answered, self.timings.get()).await;
        }
    }

    /// Adds the nodes from the SRV records, or else the configured ones, to the list. Called when all nodes have failed or none is known yet.
    async fn look_up(&self, deadline: Moment) {
        let mut urls = self.configured.clone();
        if let Some(srv) = &self.srv {
            let left = clock::now().until(deadline);
            let found = tokio::time::timeout(left, srv::urls(srv)).await;
            let found = found.unwrap_or_default();
            if !found.is_empty() {
                urls = found;
            }
        }
        let known: Vec<String> = lock(&self.nodes)
            .iter()
            .map(|node| node.url().to_owned())
            .collect();
        for url in urls {
            if let Ok(node) = self.node(&url)
                && !known.iter().any(|known| known == node.url())
            {
                lock(&self.nodes).push(Arc::new(node));
            }
        }
    }

    /// Asks the current node for all nodes of the cluster and uses them from then on. Returns whether it got the list.
    async fn discover(&self) -> bool {
        let deadline = self.timings.deadline();
        if self.known_nodes() == 0 {
            self.look_up(deadline).await;
        }
        let Some((node, _)) = self.current() else {
            return false;
        };
        let request = self.request(Method::GET, "/v2/machines", None);
        let Ok(answer) = node.ask(deadline, &request).await else {
            self.leave(&node);
            return false;
        };
        let text = String::from_utf8_lossy(&answer.body).into_owned();
        let mut found: Vec<Arc<Server>> = text
            .split(',')
            .filter_map(|url| self.node(url.trim()).ok())
            .map(Arc::new)
            .collect();
        if answer.status != 200 || found.is_empty() {
            return false;
        }
        found.sort_unstable_by(|one, other| one.url().cmp(other.url()));
        let urls: Vec<String> = found.iter().map(|node| node.url().to_owned()).collect();
        let place = Arc::clone(&found[preferred::index(self.me.as_ref(), &urls)]);
        found.shuffle(&mut rand::rng());
        let mut nodes = lock(&self.nodes);
        // The node in use stays first and keeps its connections. The exception is when at most one node is configured, because then all members may
        // have started with it.
        let placed = self.placed.swap(true, Ordering::Relaxed);
        let moves = !placed && self.configured.len() < 2 && self.me.is_some();
        let current = nodes.first().filter(|_| !moves).cloned();
        let current = current.or(Some(place));
        for fresh in &mut found {
            if let Some(known) = nodes.iter().find(|known| known.url() == fresh.url()) {
                *fresh = Arc::clone(known);
            }
        }
        if let Some(at) =
            current.and_then(|current| found.iter().position(|node| node.url() == current.url()))
        {
            found.swap(0, at);
        }
        if moves && nodes.first().map(|node| node.url()) != found.first().map(|node| node.url()) {
            self.departures.send_modify(|count| *count += 1);
        }
        *nodes = found;
        true
    }
}

enum AttemptOutcome {
    Reply(Reply),
    /// The request was not carried out. It may succeed on another node, or later.
    NotApplied(String),
    Ambiguous(String),
    Rejected(String),
}

/// Classifies an answer by etcd's error codes (spec/dcs.md §5.2; etcd v2 documentation, "errorcode.md").
fn classify(answer: &Answer) -> AttemptOutcome {
    let body = answer.json();
    let code = body.as_ref().and_then(|body| body["errorCode"].as_u64());
    match (answer.status, code) {
        (200 | 201, None) => match body {
            Some(body) => AttemptOutcome::Reply(Reply::Yes(body)),
            None => AttemptOutcome::Ambiguous(format!("not the answer of etcd: {}", answer.text())),
        },
        (_, Some(100)) => AttemptOutcome::Reply(Reply::Absent),
        (_, Some(101 | 105)) => AttemptOutcome::Reply(Reply::Conflict),
        (_, Some(400 | 401)) => AttemptOutcome::Reply(Reply::Cleared),
        // No leader yet.
        (_, Some(301)) => AttemptOutcome::NotApplied(answer.text()),
        (500.., _) => AttemptOutcome::Ambiguous(answer.text()),
        (404, None) => AttemptOutcome::Rejected(format!(
            "404: {}; etcd serves its v2 API only up to 3.5, with --enable-v2. Use the section etcd3 (PATRONI_ETCD3_HOSTS), unless the cluster's keys are in v2",
            answer.text().trim_end()
        )),
        (status, _) => AttemptOutcome::Rejected(format!("{status}: {}", answer.text())),
    }
}
