//! Requests to one Consul agent: keys, transactions, sessions, and what their answers mean.
//!
//! It knows Consul's API and the retry budget (spec/dcs.md §4.3), but not what the keys are for.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use howdah_config::Consul;
use howdah_core::backoff::Backoff;
use howdah_core::mutex::lock;
use howdah_core::percent;
use howdah_core::types::Moment;
use howdah_member::dcs::keys::{Keys, LEADER};
use howdah_member::dcs::{DcsError, Identity};
use howdah_support::clock;
use howdah_tls::client::Tls;
use hyper::Method;
use rand::RngExt as _;
use serde_json::{Value, json};

use super::service::{RegisteredService, Request as ServiceRequest};
use crate::calls::{Failure, RequestKind, SharedTimings};
use crate::copy::{Contents, Stored};
use crate::http::{Answer, NoAnswer, Request, Server};

/// The outcome of a transaction that Consul answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// All steps were applied. Holds the revision of the last key written, or 0 if the transaction only deleted.
    Done(u64),
    /// A condition does not hold; nothing happened.
    Conflict,
    /// The session to lock with does not exist; nothing happened.
    SessionGone,
}

/// Consul's answer to a request for a new session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SessionReply {
    /// The session was created with this ID.
    Session(String),
    /// The servers want a time to live of at least this.
    TooShort(Duration),
    /// The node that the session should be attached to is not in the catalog.
    NoSuchNode,
}

/// Why Consul refused a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Refusal {
    Conflict,
    SessionGone,
    /// The session that held the key has just ended, and its `LockDelay` is still running. Consul then rejects every lock of the key before it checks
    /// anything else.
    LockDelay,
}

/// How long a transaction is retried while a lock delay blocks its key. Patroni's sessions and Howdah's ask for a delay of 1 ms. A key whose session
/// had Consul's default delay (15 s) is tried again in later turns.
const LOCK_DELAY_TIMEOUT: Duration = Duration::from_secs(1);

/// One step of a transaction.
#[derive(Debug, Clone)]
pub(super) struct Op(Value);

impl Op {
    fn new(verb: &str, key: &str) -> Self {
        Op(json!({ "Verb": verb, "Key": key }))
    }

    fn with(mut self, field: &str, value: impl Into<Value>) -> Self {
        self.0[field] = value.into();
        self
    }

    pub(super) fn absent(key: &str) -> Self {
        Op::new("check-not-exists", key)
    }

    /// Requires that the key exists with this revision.
    pub(super) fn at(key: &str, revision: u64) -> Self {
        Op::new("check-index", key).with("Index", revision)
    }

    pub(super) fn set(key: &str, value: &str) -> Self {
        Op::new("set", key).with("Value", STANDARD.encode(value))
    }

    /// Writes the key on a session; fails when another session holds it.
    pub(super) fn lock(key: &str, value: &str, session: &str) -> Self {
        Op::new("lock", key)
            .with("Value", STANDARD.encode(value))
            .with("Session", session)
    }

    pub(super) fn delete(key: &str) -> Self {
        Op::new("delete", key)
    }

    pub(super) fn delete_tree(prefix: &str) -> Self {
        Op::new("delete-tree", prefix)
    }
}

/// The Consul agent that this node talks to.
pub(super) struct Agent {
    server: Server,
    /// The token, data centre and consistency mode in it can change while this node runs.
    access: Mutex<Consul>,
    pub(super) timings: SharedTimings,
}

impl Agent {
    pub(super) fn new(
        settings: &Consul,
        tls: &Arc<Tls>,
        identity: &Identity,
    ) -> anyhow::Result<Self> {
        Ok(Agent {
            server: Server::new(&settings.url, 8500, tls)?,
            access: Mutex::new(settings.clone()),
            timings: SharedTimings::new(identity.timings()),
        })
    }

    /// Sets the token, data centre and consistency mode for later requests.
    pub(super) fn set_access(&self, settings: &Consul) {
        *lock(&self.access) = settings.clone();
    }

    /// Whether any server may answer the watch, not only Consul's leader (`consistency: stale`).
    pub(super) fn asks_any_server(&self) -> bool {
        lock(&self.access).consistency == "stale"
    }

    pub(super) fn describe(&self, detail: &str) -> DcsError {
        DcsError {
            store: format!("consul {}", self.server.url()),
            detail: detail.to_owned(),
            refuses: false,
        }
    }

    /// Converts a failure for callers that treat all failures as "the store could not answer".
    pub(super) fn error(&self, failure: Failure) -> DcsError {
        match failure {
            Failure::Unreachable(error) | Failure::Ambiguous(error) => error,
            Failure::Rejected(detail) => self.describe(&detail).refusing(),
        }
    }

    fn request(&self, method: Method, path: &str, query: &[(&str, &str)]) -> Request {
        let mut target = path.to_owned();
        let access = lock(&self.access);
        let dc = access.dc.as_deref().map(|dc| ("dc", dc));
        for (number, (name, value)) in query.iter().copied().chain(dc).enumerate() {
            target.push(if number == 0 { '?' } else { '&' });
            target.push_str(name);
            if !value.is_empty() {
                target.push('=');
                target.push_str(&percent::path_encoded(value));
            }
        }
        let request = Request::new(method, target);
        match &access.token {
            Some(token) => request.header("x-consul-token", token.expose()),
            None => request,
        }
    }

    /// Sends the request until it gets a conclusive answer, must not be repeated, or reaches `deadline`. Statuses other than 200, 404 and 409 are
    /// failures.
    async fn call(
        &self,
        deadline: Moment,
        kind: RequestKind,
        request: &Request,
    ) -> Result<Answer, Failure> {
        let mut backoff = Backoff::millis(100, 1000);
        loop {
            let attempt =
                clock::now() + (self.timings.get().retry_timeout / 3).max(Duration::from_secs(1));
            let detail = match self.server.ask(attempt.min(deadline), request).await {
                Ok(answer) => match answer.status {
                    200 | 404 | 409 => return Ok(answer),
                    429 | 500.. => {
                        let text = answer.text();
                        if kind == RequestKind::Once && !is_untouched(answer.status, &text) {
                            return Err(Failure::Ambiguous(self.describe(&text)));
                        }
                        text
                    }
                    status => {
                        return Err(Failure::Rejected(format!("{status}: {}", answer.text())));
                    }
                },
                Err(error) if error.is_certificate_rejected() => {
                    return Err(Failure::Rejected(error.into_text()));
                }
                Err(NoAnswer::Unanswered(detail)) if kind == RequestKind::Once => {
                    return Err(Failure::Ambiguous(self.describe(&detail)));
                }
                Err(error) => error.into_text(),
            };
            let pause = backoff.step() + Duration::from_millis(rand::rng().random_range(0..100));
            if clock::now() + pause >= deadline {
                return Err(Failure::Unreachable(self.describe(&detail)));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// One key, read consistently.
    pub(super) async fn get(&self, deadline: Moment, key: &str) -> Result<Option<Stored>, Failure> {
        let path = format!("/v1/kv/{}", percent::path_encoded(key));
        let request = self.request(Method::GET, &path, &[("consistent", "")]);
        let answer = self
            .call(deadline, RequestKind::Repeatable, &request)
            .await?;
        if answer.status == 404 {
            return Ok(None);
        }
        let entries = self.entries(&answer)?;
        Ok(entries.first().and_then(found).map(|(_, found)| found))
    }

    /// Lists the keys of one cluster, like [`Agent::list`]. Consul silently omits keys that the token may not read. So a list without the leader key
    /// is trusted only if a direct read of that key is allowed.
    pub(super) async fn cluster(
        &self,
        deadline: Moment,
        keys: &Keys,
        wait: Option<(u64, Duration)>,
    ) -> Result<(Contents, u64), Failure> {
        let (contents, count) = self.list(deadline, keys.prefix(), wait).await?;
        if !contents.contains_key(LEADER) {
            // A blocking query may have used up its time, so it gets a new deadline.
            let deadline = wait.map_or(deadline, |_| self.timings.deadline());
            self.get(deadline, keys.leader().trim_start_matches('/'))
                .await?;
        }
        Ok((contents, count))
    }

    /// Lists all keys below a prefix that the token may read, and returns them with the index up to which they are complete.
    ///
    /// With `wait`, this is a blocking query in the configured consistency mode. It returns once the index has passed the given one, or after the
    /// given time. Without `wait`, it is an immediate consistent read.
    pub(super) async fn list(
        &self,
        deadline: Moment,
        prefix: &str,
        wait: Option<(u64, Duration)>,
    ) -> Result<(Contents, u64), Failure> {
        let bare = prefix.trim_start_matches('/');
        let path = format!("/v1/kv/{}", percent::path_encoded(bare));
        let (index, time, consistency);
        let mut query = vec![("recurse", "1")];
        match wait {
            None => query.push(("consistent", "")),
            Some((after, time_limit)) => {
                index = after.to_string();
                time = format!("{}ms", time_limit.as_millis());
                query.extend([("index", index.as_str()), ("wait", time.as_str())]);
                consistency = lock(&self.access).consistency.clone();
                if consistency != "default" {
                    query.push((&consistency, ""));
                }
            }
        }
        let request = self.request(Method::GET, &path, &query);
        let answer = match wait {
            None => {
                self.call(deadline, RequestKind::Repeatable, &request)
                    .await?
            }
            Some(_) => self.wait(deadline, &request).await?,
        };
        let count = answer.number("x-consul-index").unwrap_or(0);
        if answer.status == 404 {
            return Ok((Contents::new(), count));
        }
        let entries = self.entries(&answer)?;
        let contents = entries
            .iter()
            .filter_map(found)
            .filter_map(|(key, stored)| {
                let relative = key.strip_prefix(bare)?;
                (!relative.is_empty()).then(|| (relative.to_owned(), stored))
            });
        Ok((contents.collect(), count))
    }

    /// Sends one blocking query, without retrying. The caller repeats it.
    async fn wait(&self, deadline: Moment, request: &Request) -> Result<Answer, Failure> {
        match self.server.ask(deadline, request).await {
            Ok(answer) if matches!(answer.status, 200 | 404) => Ok(answer),
            Ok(answer) => Err(Failure::Unreachable(self.describe(&answer.text()))),
            Err(error) => Err(Failure::Unreachable(self.describe(&error.into_text()))),
        }
    }

    fn entries(&self, answer: &Answer) -> Result<Vec<Value>, Failure> {
        match answer.json() {
            Some(Value::Array(entries)) => Ok(entries),
            _ => Err(Failure::Unreachable(self.describe(&format!(
                "not the answer of a Consul agent: {}",
                answer.text()
            )))),
        }
    }

    /// Runs the steps as one transaction, which is not repeated once it may have arrived.
    pub(super) async fn transaction(
        &self,
        deadline: Moment,
        ops: &[Op],
    ) -> Result<Outcome, Failure> {
        self.run(deadline, RequestKind::Once, ops).await
    }

    /// Runs a transaction whose steps are safe to run twice.
    pub(super) async fn repeatable(
        &self,
        deadline: Moment,
        ops: &[Op],
    ) -> Result<Outcome, Failure> {
        self.run(deadline, RequestKind::Repeatable, ops).await
    }

    /// Runs a transaction, and retries it for up to `LOCK_DELAY_TIMEOUT` while only a lock delay blocks it. Such a delay is normally shorter than a turn.
    async fn run(
        &self,
        deadline: Moment,
        kind: RequestKind,
        ops: &[Op],
    ) -> Result<Outcome, Failure> {
        let time_limit = deadline.min(clock::now() + LOCK_DELAY_TIMEOUT);
        let mut backoff = Backoff::millis(1, 50);
        loop {
            return match self.run_once(deadline, kind, ops).await? {
                Ok(revision) => Ok(Outcome::Done(revision)),
                Err(Refusal::LockDelay) if clock::now() + backoff.pause() < time_limit => {
                    tokio::time::sleep(backoff.step()).await;
                    continue;
                }
                Err(Refusal::SessionGone) => Ok(Outcome::SessionGone),
                Err(Refusal::Conflict | Refusal::LockDelay) => Ok(Outcome::Conflict),
            };
        }
    }

    async fn run_once(
        &self,
        deadline: Moment,
        kind: RequestKind,
        ops: &[Op],
    ) -> Result<Result<u64, Refusal>, Failure> {
        let steps: Vec<Value> = ops.iter().map(|Op(op)| json!({ "KV": op })).collect();
        let request = self
            .request(Method::PUT, "/v1/txn", &[])
            .body("application/json", Value::from(steps).to_string());
        let answer = self.call(deadline, kind, &request).await?;
        let body = answer.json().unwrap_or_default();
        match answer.status {
            200 => {
                let results = body["Results"].as_array();
                let last = results.and_then(|results| results.last());
                let revision = last.and_then(|result| result["KV"]["ModifyIndex"].as_u64());
                Ok(Ok(revision.unwrap_or(0)))
            }
            409 => Ok(Err(Self::refusal(&body)?)),
            status => Err(Failure::Rejected(format!("{status}: {}", answer.text()))),
        }
    }

    /// Why a transaction was rolled back.
    fn refusal(body: &Value) -> Result<Refusal, Failure> {
        let errors = body["Errors"].as_array().map_or(&[][..], Vec::as_slice);
        let texts = errors.iter().filter_map(|error| error["What"].as_str());
        if let Some(denied) = texts
            .clone()
            .find(|text| text.contains("Permission denied"))
        {
            return Err(Failure::Rejected(denied.to_owned()));
        }
        let says = |what: &str| texts.clone().any(|text| text.contains(what));
        Ok(if says("invalid session") || says("session lookup") {
            Refusal::SessionGone
        } else if says("lock delay") {
            Refusal::LockDelay
        } else {
            Refusal::Conflict
        })
    }

    /// Creates a session whose keys are deleted with it. It is attached to the catalog node `node`, or to the agent's own node if that is `None`.
    pub(super) async fn create_session(
        &self,
        deadline: Moment,
        name: &str,
        node: Option<&str>,
        checks: &[String],
        ttl: Duration,
    ) -> Result<SessionReply, Failure> {
        let mut body = json!({
            "Name": name,
            "LockDelay": "1ms",
            "Behavior": "delete",
            "Checks": checks,
            "TTL": format!("{}ms", ttl.as_millis()),
        });
        if let Some(node) = node {
            body["Node"] = json!(node);
        }
        let request = self
            .request(Method::PUT, "/v1/session/create", &[])
            .body("application/json", body.to_string());
        // If the request is repeated, the unused session expires by itself.
        match self.call_session(deadline, &request).await {
            Ok(answer) => match answer.json().as_ref().and_then(|body| body["ID"].as_str()) {
                Some(id) => Ok(SessionReply::Session(id.to_owned())),
                None => Err(Failure::Rejected(answer.text())),
            },
            Err(Failure::Rejected(detail)) if lacks_node(&detail) => Ok(SessionReply::NoSuchNode),
            Err(Failure::Rejected(detail)) => match shortest_session(&detail) {
                Some(shortest) if shortest > ttl => Ok(SessionReply::TooShort(shortest)),
                _ => Err(Failure::Rejected(detail)),
            },
            Err(failure) => Err(failure),
        }
    }

    /// Registers a catalog node that has no agent. An existing node is left unchanged.
    pub(super) async fn register_node(&self, deadline: Moment, node: &str) -> Result<(), Failure> {
        let body = json!({ "Node": node, "Address": "127.0.0.1", "SkipNodeUpdate": true });
        let request = self
            .request(Method::PUT, "/v1/catalog/register", &[])
            .body("application/json", body.to_string());
        self.call(deadline, RequestKind::Repeatable, &request)
            .await?;
        Ok(())
    }

    /// Sends a request to create a session. Some Consul versions refuse an invalid session with 500 and others with 400, and both count as rejected.
    async fn call_session(&self, deadline: Moment, request: &Request) -> Result<Answer, Failure> {
        let refused = |detail: &str| lacks_node(detail) || shortest_session(detail).is_some();
        match self.call(deadline, RequestKind::Once, request).await {
            Err(Failure::Ambiguous(error)) if refused(&error.detail) => {
                Err(Failure::Rejected(error.detail))
            }
            Err(Failure::Ambiguous(_)) => {
                self.call(deadline, RequestKind::Repeatable, request).await
            }
            other => other,
        }
    }

    /// Renews a session. Returns `false` if it does not exist.
    pub(super) async fn renew_session(&self, deadline: Moment, id: &str) -> Result<bool, Failure> {
        let path = format!("/v1/session/renew/{}", percent::path_encoded(id));
        let request = self.request(Method::PUT, &path, &[]);
        let answer = self
            .call(deadline, RequestKind::Repeatable, &request)
            .await?;
        Ok(answer.status == 200)
    }

    /// Looks up what this Consul agent has registered under a service ID.
    pub(super) async fn kept(&self, deadline: Moment, id: &str) -> RegisteredService {
        let path = format!(
            "/v1/agent/service/{}",
            percent::path_encoded(id).replace('/', "%2F")
        );
        let request = self.request(Method::GET, &path, &[]);
        let Ok(answer) = self.call(deadline, RequestKind::Repeatable, &request).await else {
            return RegisteredService::Unknown;
        };
        if answer.status == 404 {
            return RegisteredService::Nothing;
        }
        let service: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        let Some(tags) = service["Tags"].as_array() else {
            return RegisteredService::Unknown;
        };
        let tags = tags.iter().filter_map(Value::as_str).map(str::to_owned);
        RegisteredService::With(tags.collect())
    }

    /// Registers or deregisters a service with this agent.
    pub(super) async fn service(
        &self,
        deadline: Moment,
        request: &ServiceRequest,
    ) -> Result<(), DcsError> {
        let request = match request {
            ServiceRequest::Register(body) => self
                .request(Method::PUT, "/v1/agent/service/register", &[])
                .body("application/json", body.to_string()),
            ServiceRequest::Deregister(id) => {
                let path = format!(
                    "/v1/agent/service/deregister/{}",
                    percent::path_encoded(id).replace('/', "%2F")
                );
                self.request(Method::PUT, &path, &[])
            }
        };
        let answer = self.call(deadline, RequestKind::Repeatable, &request).await;
        answer.map(|_| ()).map_err(|failure| self.error(failure))
    }
}

fn found(entry: &Value) -> Option<(String, Stored)> {
    let value = match entry["Value"].as_str() {
        Some(text) => STANDARD.decode(text).ok()?,
        None => Vec::new(),
    };
    let found = Stored {
        value: String::from_utf8_lossy(&value).into_owned(),
        revision: entry["ModifyIndex"].as_u64()?,
        session: entry["Session"].as_str().map(str::to_owned),
    };
    Some((entry["Key"].as_str()?.to_owned(), found))
}

/// Whether a failed request was rejected before anything was done. That is the case if Consul has no leader, or if an agent or server gets more
/// requests than its `limits` allow (429, or 503 for requests that only the leader can handle).
fn is_untouched(status: u16, text: &str) -> bool {
    status == 429 || text.contains("No cluster leader") || text.contains("rate limit exceeded")
}

fn lacks_node(detail: &str) -> bool {
    detail.contains("Missing node registration")
}

/// The lower bound in "Invalid Session TTL '2000000000', must be between [10s=24h0m0s]".
fn shortest_session(detail: &str) -> Option<Duration> {
    let (_, bounds) = detail.split_once("Invalid Session TTL")?;
    let lowest = bounds
        .split_once('[')
        .and_then(|(_, bounds)| bounds.split_once(['=', ']']))
        .and_then(|(lowest, _)| go_duration(lowest.trim()));
    // Consul's own default (agent configuration, session_ttl_min).
    Some(lowest.unwrap_or(Duration::from_secs(10)))
}

/// Parses a duration as Go prints it: "10s", "1m0s", "1h0m0s", "1.5s", "250ms".
fn go_duration(text: &str) -> Option<Duration> {
    let mut rest = text;
    let mut sum = 0.0;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c: char| c.is_ascii_alphabetic())?);
        let end = after.find(|c: char| !c.is_ascii_alphabetic());
        let (unit, after) = after.split_at(end.unwrap_or(after.len()));
        let seconds = match unit {
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 0.001,
            _ => return None,
        };
        sum += number.parse::<f64>().ok()? * seconds;
        rest = after;
    }
    Duration::try_from_secs_f64(sum).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_session_is_read_from_the_refusal() {
        let refusal = "400: Request decode failed: Invalid Session TTL '2000000000', must be between [10s=24h0m0s]";
        assert_eq!(shortest_session(refusal), Some(Duration::from_secs(10)));
        let seconds = |lowest: &str| {
            let refusal =
                format!("Invalid Session TTL '2000000000', must be between [{lowest}=24h0m0s]");
            shortest_session(&refusal).unwrap().as_secs_f64()
        };
        for (lowest, expected) in [
            ("1m0s", 60.0),
            ("1m30s", 90.0),
            ("1h0m0s", 3600.0),
            ("2.5s", 2.5),
            ("500ms", 0.5),
        ] {
            assert!((seconds(lowest) - expected).abs() < 0.001, "{lowest}");
        }
        assert_eq!(
            shortest_session("Invalid Session TTL"),
            Some(Duration::from_secs(10))
        );
        assert_eq!(shortest_session("No cluster leader"), None);
    }
}
