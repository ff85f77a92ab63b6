//! Sends requests to Kubernetes' API servers. It chooses the server, authenticates, retries, and interprets the answers.
//!
//! It knows the retry budget (spec/dcs.md §4.3, §5.7), but not what the objects are for.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_core::backoff::Backoff;
use howdah_core::mutex::lock;
use howdah_core::percent;
use howdah_core::types::Moment;
use howdah_member::dcs::{DcsError, Timings};
use howdah_support::clock;
use howdah_support::http::Lines;
use hyper::Method;
use rand::RngExt as _;
use serde_json::Value;
use tokio::sync::watch;

use super::access::{Access, Credential};
use super::object::{Object, version};
use crate::calls::{RequestKind, SharedTimings};
use crate::http::{Answer, NoAnswer, Request, Server};

/// The content type of a patch. Null removes a value, and lists without a merge key are replaced.
const PATCH: &str = "application/strategic-merge-patch+json";
/// How long a token from a file is used before the file is read again.
const TOKEN_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The objects that list the API servers' addresses. The second one is deprecated. It is for Kubernetes before 1.21, and for a Role that does not
/// allow the first.
const API_SERVER_LIST_PATHS: [&str; 2] = [
    "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes",
    "/api/v1/namespaces/default/endpoints/kubernetes",
];

/// Why there is no usable answer.
#[derive(Debug)]
pub(super) enum Failure {
    /// No usable answer came in time. A request that must not be repeated was not carried out, but a repeatable one may have been.
    Unreachable(DcsError),
    /// The answer was missing or inconclusive, so the request may have been carried out.
    Ambiguous(DcsError),
    /// The API server rejects the request itself (credentials, syntax).
    Rejected(String),
    /// The request is not permitted (403).
    Forbidden(String),
    /// The object does not have the expected version, or it already exists.
    Conflict,
    /// There is no such object.
    Absent,
    /// The version to watch from is too old (410).
    Gone,
}

/// The API servers this node talks to.
pub(super) struct Api {
    access: Access,
    /// The configured address, which is in front of all API servers.
    service: Arc<Server>,
    /// The servers in the order in which they are tried. `service` is always among them.
    servers: Mutex<Vec<Arc<Server>>>,
    /// The token as last read from its file, and when. Without a time, the file must be read again.
    token: Mutex<Option<(String, Option<Moment>)>>,
    retriable: Vec<u16>,
    /// The requests that this node has been allowed to make, each as method and path.
    allowed: Mutex<BTreeSet<String>>,
    pub(super) timings: SharedTimings,
    /// Counts how often a server did not answer.
    departures: watch::Sender<u64>,
}

impl Api {
    pub(super) fn new(access: Access, retriable: &[u16], timings: Timings) -> anyhow::Result<Self> {
        let service = Arc::new(access.connection()?);
        Ok(Api {
            servers: Mutex::new(vec![Arc::clone(&service)]),
            service,
            token: Mutex::default(),
            retriable: retriable.to_vec(),
            allowed: Mutex::default(),
            timings: SharedTimings::new(timings),
            departures: watch::Sender::new(0),
            access,
        })
    }

    pub(super) fn describe(&self, detail: &str) -> DcsError {
        let (server, _) = self.first();
        DcsError {
            store: format!("kubernetes {}", server.url()),
            detail: detail.to_owned(),
            refuses: false,
        }
    }

    /// Converts a failure for callers that treat all failures as "the store could not answer".
    pub(super) fn error(&self, failure: Failure) -> DcsError {
        match failure {
            Failure::Unreachable(error) | Failure::Ambiguous(error) => error,
            Failure::Rejected(detail) | Failure::Forbidden(detail) => {
                self.describe(&detail).refusing()
            }
            Failure::Conflict => self.describe("conflict"),
            Failure::Absent => self.describe("no such object; does the namespace exist?"),
            Failure::Gone => self.describe("the resource version to watch from has expired"),
        }
    }

    pub(super) fn servers(&self) -> Vec<String> {
        let servers = lock(&self.servers);
        servers.iter().map(|it| it.url().to_owned()).collect()
    }

    fn authorization(&self) -> Option<String> {
        let file = match &self.access.credential {
            Credential::None => return None,
            Credential::Token(token) => return Some(format!("Bearer {}", token.expose())),
            Credential::Basic(pair) => return Some(format!("Basic {}", pair.expose())),
            Credential::TokenFile(file) => file,
        };
        let now = clock::now();
        let mut known = lock(&self.token);
        let read = known.as_ref().and_then(|(_, read)| *read);
        if read.is_none_or(|read| now.since(read) > TOKEN_REFRESH_INTERVAL) {
            match read_token(file) {
                Ok(token) => *known = Some((token, Some(now))),
                Err(error) => tracing::error!("cannot read the token {}: {error}", file.display()),
            }
        }
        known.as_ref().map(|(token, _)| format!("Bearer {token}"))
    }

    /// Makes the next request read the token file again. The old token stays in use if that fails.
    fn mark_token_stale(&self) {
        if let Some((_, read)) = &mut *lock(&self.token) {
            *read = None;
        }
    }

    fn request(&self, method: Method, target: impl Into<String>) -> Request {
        let request = Request::new(method, target).header("accept", "application/json");
        match self.authorization() {
            Some(authorization) => request.header("authorization", authorization),
            None => request,
        }
    }

    /// Returns a counter that changes whenever a server has failed to answer. The watches must then restart.
    pub(super) fn departure(&self) -> watch::Receiver<u64> {
        self.departures.subscribe()
    }

    /// Signals that a server has stopped answering, which restarts the watches.
    pub(super) fn signal_server_lost(&self) {
        self.departures.send_modify(|count| *count += 1);
    }

    /// Moves a server that did not answer to the end of the list.
    fn move_to_back(&self, server: &Arc<Server>) {
        self.signal_server_lost();
        let mut servers = lock(&self.servers);
        if servers
            .first()
            .is_some_and(|first| Arc::ptr_eq(first, server))
        {
            servers.rotate_left(1);
        }
    }

    /// The server to ask next, and the number of servers.
    fn first(&self) -> (Arc<Server>, usize) {
        let servers = lock(&self.servers);
        let first = servers.first().unwrap_or(&self.service);
        (Arc::clone(first), servers.len())
    }

    /// The timeout of one attempt. It leaves time for the other servers and for reading back.
    fn attempt(&self, servers: usize) -> Duration {
        let whole = self.timings.get().retry_timeout;
        let one = match u32::try_from(servers) {
            Ok(servers @ 2..) => whole / (servers + 1),
            Ok(_) | Err(_) => whole * 2 / 3,
        };
        one.max(Duration::from_millis(500))
    }

    /// Sends the request until it gets a conclusive answer, must not be repeated, or reaches `deadline`.
    async fn call(
        &self,
        deadline: Moment,
        kind: RequestKind,
        make: impl Fn(&Self) -> Request,
    ) -> Result<Answer, Failure> {
        let mut backoff = Backoff::millis(100, 1000);
        let mut renewed_token = false;
        loop {
            let (server, count) = self.first();
            let request = make(self);
            let attempt = (clock::now() + self.attempt(count)).min(deadline);
            let mut pause =
                backoff.pause() + Duration::from_millis(rand::rng().random_range(0..100));
            let answered = server.ask(attempt, &request).await;
            // The time left caps `Retry-After` below, because a lease cannot wait as long as the server may ask.
            let left = clock::now().until(deadline);
            // The server checks permissions before it looks at the object, so these statuses all prove that the request is allowed.
            if let Ok(answer) = &answered
                && matches!(answer.status, 200..=299 | 404 | 409 | 410)
            {
                lock(&self.allowed).insert(name(&request));
            }
            let detail = match answered {
                Ok(answer) => match answer.status {
                    200..=299 => return Ok(answer),
                    404 => return Err(Failure::Absent),
                    409 => return Err(Failure::Conflict),
                    410 => return Err(Failure::Gone),
                    401 if !renewed_token => {
                        renewed_token = true;
                        self.mark_token_stale();
                        continue;
                    }
                    // An API server that has just started refuses all requests until it has read its roles.
                    403 if was_allowed(&lock(&self.allowed), &request) => {
                        self.move_to_back(&server);
                        rejection(&request, 403, &answer)
                    }
                    403 => return Err(Failure::Forbidden(rejection(&request, 403, &answer))),
                    // Too many requests. This one was not carried out.
                    429 => {
                        pause = pause.max(retry_after(&answer).min(left / 4));
                        answer.text()
                    }
                    // With 408 and 5xx, something in front of the API server may not have received its answer.
                    status
                        if matches!(status, 408 | 500..)
                            || self.retriable.contains(&status)
                            || answer.number("retry-after").is_some() =>
                    {
                        let text = format!("{status}: {}", reason(&answer));
                        if kind == RequestKind::Once {
                            return Err(Failure::Ambiguous(self.describe(&text)));
                        }
                        pause = pause.max(retry_after(&answer).min(left / 4));
                        self.move_to_back(&server);
                        text
                    }
                    status => return Err(Failure::Rejected(rejection(&request, status, &answer))),
                },
                Err(error) => {
                    self.move_to_back(&server);
                    match error {
                        NoAnswer::Unanswered(detail) if kind == RequestKind::Once => {
                            return Err(Failure::Ambiguous(self.describe(&detail)));
                        }
                        // Try the next server almost at once.
                        error if count > 1 => {
                            pause = Duration::from_millis(10);
                            error.into_text()
                        }
                        error => error.into_text(),
                    }
                }
            };
            if clock::now().until(deadline) <= pause {
                return Err(Failure::Unreachable(self.describe(&detail)));
            }
            tokio::time::sleep(pause).await;
            backoff.step();
        }
    }

    fn object(&self, answer: &Answer) -> Result<Object, Failure> {
        let parsed = answer.json().as_ref().and_then(Object::parse);
        parsed.ok_or_else(|| {
            Failure::Ambiguous(self.describe(&format!("not an object: {}", answer.text())))
        })
    }

    /// Reads one object. Returns `None` if it does not exist.
    pub(super) async fn get(
        &self,
        deadline: Moment,
        path: &str,
    ) -> Result<Option<Object>, Failure> {
        let make = |api: &Self| api.request(Method::GET, path);
        match self.call(deadline, RequestKind::Repeatable, make).await {
            Ok(answer) => Ok(Some(self.object(&answer)?)),
            Err(Failure::Absent) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Lists all objects that match a selector, and returns them with the version of the list.
    pub(super) async fn list(
        &self,
        deadline: Moment,
        path: &str,
        selector: &str,
    ) -> Result<(Vec<Object>, u64), Failure> {
        let target = format!("{path}?labelSelector={}", percent::path_encoded(selector));
        let make = |api: &Self| api.request(Method::GET, target.as_str());
        let answer = self.call(deadline, RequestKind::Repeatable, make).await?;
        let list = answer.json().unwrap_or_default();
        let Some(version) = version(&list["metadata"]) else {
            return Err(Failure::Unreachable(
                self.describe(&format!("not a list: {}", answer.text())),
            ));
        };
        let items = list["items"].as_array().into_iter().flatten();
        Ok((items.filter_map(Object::parse).collect(), version))
    }

    /// Patches an object. The request is not repeated once it may have arrived.
    pub(super) async fn patch(
        &self,
        deadline: Moment,
        path: &str,
        body: &Value,
    ) -> Result<Object, Failure> {
        let text = body.to_string();
        let make = |api: &Self| api.request(Method::PATCH, path).body(PATCH, text.as_str());
        let answer = self.call(deadline, RequestKind::Once, make).await?;
        self.object(&answer)
    }

    /// Creates an object. The request is not repeated once it may have arrived.
    pub(super) async fn create(
        &self,
        deadline: Moment,
        path: &str,
        body: &Value,
    ) -> Result<Object, Failure> {
        let text = body.to_string();
        let make = |api: &Self| {
            api.request(Method::POST, path)
                .body("application/json", text.as_str())
        };
        let answer = self.call(deadline, RequestKind::Once, make).await?;
        self.object(&answer)
    }

    /// Deletes all objects that match a selector.
    pub(super) async fn delete_all(
        &self,
        deadline: Moment,
        path: &str,
        selector: &str,
    ) -> Result<(), Failure> {
        let target = format!("{path}?labelSelector={}", percent::path_encoded(selector));
        let make = |api: &Self| api.request(Method::DELETE, target.as_str());
        let answer = self.call(deadline, RequestKind::Repeatable, make).await;
        answer.map(|_| ())
    }

    /// Opens a watch for the events after version `from`. It runs for at most `lasts`.
    pub(super) async fn watch(
        &self,
        path: &str,
        selector: &str,
        from: u64,
        lasts: Duration,
    ) -> Result<Lines, Failure> {
        let target = format!(
            "{path}?labelSelector={}&watch=true&allowWatchBookmarks=true&resourceVersion={from}&timeoutSeconds={}",
            percent::path_encoded(selector),
            lasts.as_secs().max(1)
        );
        let (server, count) = self.first();
        let request = self.request(Method::GET, target);
        let deadline = clock::now() + self.attempt(count).max(Duration::from_secs(2));
        match server.listen(deadline, &request).await {
            Ok((status, lines)) => match status {
                200 => Ok(lines),
                410 => Err(Failure::Gone),
                403 => Err(Failure::Forbidden(format!(
                    "watch {path}: 403; the Role of this pod's service account must allow it"
                ))),
                status => {
                    if status == 401 {
                        self.mark_token_stale();
                    }
                    Err(Failure::Unreachable(
                        self.describe(&format!("watch {path}: {status}")),
                    ))
                }
            },
            Err(error) => {
                self.move_to_back(&server);
                Err(Failure::Unreachable(self.describe(&error.into_text())))
            }
        }
    }

    /// Looks up the addresses of the API servers, to bypass their Service (`bypass_api_service`). Returns `false` if the lookup is forbidden.
    pub(super) async fn learn_servers(&self) -> bool {
        let mut forbidden = None;
        for path in API_SERVER_LIST_PATHS {
            let make = |api: &Self| api.request(Method::GET, path);
            let reported = match self.send_via_service(&make(self)).await {
                Some(answer) => Ok(answer),
                None => {
                    self.call(self.timings.deadline(), RequestKind::Repeatable, make)
                        .await
                }
            };
            match reported {
                Ok(answer) => {
                    self.use_servers(&addresses(&answer.json().unwrap_or_default()));
                    return true;
                }
                Err(Failure::Absent) => {}
                Err(Failure::Forbidden(detail)) => {
                    forbidden.get_or_insert(detail);
                }
                Err(failure) => {
                    let error = self.error(failure);
                    tracing::debug!(%error, "the API servers' addresses cannot be read");
                    return true;
                }
            }
        }
        if let Some(detail) = &forbidden {
            tracing::warn!("bypass_api_service is switched off: {detail}");
        }
        forbidden.is_none()
    }

    /// Sends the request through the API servers' Service on a new connection, which reaches a server that is currently in service. A server that was
    /// taken out of service but still runs would list itself for ever.
    async fn send_via_service(&self, request: &Request) -> Option<Answer> {
        let service = self.access.connection().ok()?;
        let attempt = clock::now() + self.attempt(2);
        let answer = service.ask(attempt, request).await.ok()?;
        (answer.status == 200).then_some(answer)
    }

    fn use_servers(&self, found: &[(String, u16)]) {
        let mut servers = lock(&self.servers);
        let mut known: Vec<Arc<Server>> = Vec::new();
        for (address, port) in found {
            let Ok(server) = self.access.connection() else {
                return;
            };
            let server = server.reached_at(address, *port);
            let same = servers.iter().find(|old| old.url() == server.url());
            known.push(same.map_or_else(|| Arc::new(server), Arc::clone));
        }
        if known.is_empty() {
            return;
        }
        // The server in use stays first, because its connections are open. Otherwise each member starts with a random one.
        let used = servers.first();
        let used = used.and_then(|used| known.iter().position(|it| Arc::ptr_eq(it, used)));
        let first = used.unwrap_or_else(|| rand::rng().random_range(0..known.len()));
        known.rotate_left(first);
        // The Service's address is the fallback in case all servers have moved.
        known.push(Arc::clone(&self.service));
        *servers = known;
    }
}

fn read_token(file: &Path) -> std::io::Result<String> {
    let text = std::fs::read_to_string(file)?;
    match text.trim() {
        "" => Err(std::io::Error::other("it is empty")),
        token => Ok(token.to_owned()),
    }
}

/// The addresses of the port `https` in an EndpointSlice or an Endpoints object.
fn addresses(reported: &Value) -> Vec<(String, u16)> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let port = |of: &Value| {
        let ports = list(&of["ports"]).into_iter();
        let mut ports = ports.filter(|port| {
            port["name"] == "https" && port["protocol"].as_str().unwrap_or("TCP") == "TCP"
        });
        ports.find_map(|port| u16::try_from(port["port"].as_u64()?).ok())
    };
    let mut found = Vec::new();
    // An EndpointSlice has one list of ports and several addresses for each server; Endpoints have subsets.
    for endpoint in list(&reported["endpoints"]) {
        if endpoint["conditions"]["ready"] == false {
            continue;
        }
        let ips = list(&endpoint["addresses"]).into_iter();
        let ips = ips.filter_map(|ip| ip.as_str().map(str::to_owned));
        found.extend(ips.filter_map(|ip| Some((ip, port(reported)?))));
    }
    for subset in list(&reported["subsets"]) {
        let ips = list(&subset["addresses"]).into_iter();
        let ips = ips.filter_map(|address| address["ip"].as_str().map(str::to_owned));
        found.extend(ips.filter_map(|ip| Some((ip, port(&subset)?))));
    }
    found
}

/// The delay that the server asks for in `Retry-After`.
fn retry_after(answer: &Answer) -> Duration {
    Duration::from_secs(answer.number("retry-after").unwrap_or(0))
}

/// The message of a Kubernetes `Status` document, or else the text of the answer.
fn reason(answer: &Answer) -> String {
    let document = answer.json();
    let message = document.as_ref().and_then(|it| it["message"].as_str());
    message.map_or_else(|| answer.text(), str::to_owned)
}

/// The request's method and path, for messages.
fn name(request: &Request) -> String {
    let path = request.target.split('?').next().unwrap_or_default();
    format!("{} {path}", request.method)
}

/// Whether the same request has been allowed before. Permission to patch an object also counts for reading it, because the read-back after a lost
/// answer may be the first read of that object.
fn was_allowed(allowed: &BTreeSet<String>, request: &Request) -> bool {
    let asked = name(request);
    let read = asked.strip_prefix("GET");
    allowed.contains(&asked) || read.is_some_and(|path| allowed.contains(&format!("PATCH{path}")))
}

fn rejection(request: &Request, status: u16, answer: &Answer) -> String {
    let advice = match status {
        401 => "; the token is not accepted",
        403 => "; the Role of this pod's service account must allow it",
        _ => "",
    };
    format!("{}: {status}: {}{advice}", name(request), reason(answer))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn whoever_may_change_an_object_may_read_it() {
        let allowed = BTreeSet::from(["PATCH /a/demo-leader", "POST /a"].map(str::to_owned));
        let may = |method, path: &str| was_allowed(&allowed, &Request::new(method, path));
        assert!(may(Method::GET, "/a/demo-leader") && may(Method::PATCH, "/a/demo-leader"));
        assert!(!may(Method::GET, "/a/demo-config"), "never asked for");
        assert!(!may(Method::GET, "/a"), "to create is another right");
    }

    #[test]
    fn servers_are_found_by_the_port_called_https() {
        let endpoints = json!({ "subsets": [
            { "addresses": [{ "ip": "10.0.0.1" }, { "ip": "10.0.0.2" }],
              "ports": [{ "name": "dns", "port": 53, "protocol": "UDP" }, { "name": "https", "port": 6443 }] },
            { "addresses": [{ "ip": "10.0.0.3" }], "ports": [{ "name": "http", "port": 80 }] },
        ] });
        let expected = [("10.0.0.1".to_owned(), 6443), ("10.0.0.2".to_owned(), 6443)];
        assert_eq!(addresses(&endpoints), expected);
        let slice = json!({
            "addressType": "IPv4",
            "endpoints": [
                { "addresses": ["10.0.0.1"], "conditions": { "ready": true } },
                { "addresses": ["10.0.0.2"] },
                { "addresses": ["10.0.0.3"], "conditions": { "ready": false } },
            ],
            "ports": [{ "name": "https", "port": 6443, "protocol": "TCP" }],
        });
        assert_eq!(addresses(&slice), expected);
    }
}
