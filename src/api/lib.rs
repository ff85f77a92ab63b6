//! The REST API (spec/rest-api.md). GET answers come from the agent's published view alone; nothing here decides anything
//! about the cluster. Health checks touch no store, no PostgreSQL, and no lock that is held across an await.
//!
//! A request passes through `listener` (accept and TLS, with the deadlines and the limit of `connections`), then [`Api::answer`] (health checks
//! and liveness), then the table in `routes`. There, `access` and `callers` guard every route that changes something. It ends in `actions`, in `dynamic`, or
//! with an answer from the snapshot.

mod access;
mod actions;
mod activity;
mod backups;
mod bodies;
mod callers;
mod ciphers;
mod connections;
mod dashboard;
mod declared;
mod dynamic;
mod explain;
mod extraction;
mod feed;
mod hangups;
mod health;
mod heartbeat;
mod lifeline;
mod listen_socket;
mod listener;
mod members_lease;
mod metrics;
mod moving;
mod overview;
mod pages;
mod pending;
mod prewarm;
mod production;
mod replication;
mod responses;
pub mod routes;
mod routing;
mod settings;
mod start;
pub mod status;
mod superuser;
mod tickets;
mod tls;
mod upgrade;
mod values;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_TYPE, SERVER, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, Response, StatusCode, Uri};
use axum::middleware::Next;
use howdah_core::cluster::{CONTRACT_VERSION, Cluster};
use howdah_core::mutex::lock;
use howdah_core::types::{COORDINATOR, Moment};
use howdah_member::dcs::Freshness;
use howdah_stores::Store;
use howdah_support::{clock, json_text};
use howdah_view::node::{CommandSender, NodeView, ViewReceiver};
use howdah_view::page;
use howdah_view::routers::counters::RouterCounters;
use hyper::body::{Bytes, Incoming};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};

use self::bodies::{BodyRequirement, read_object};
use self::pages::{failsafe_topology, history, metrics_page, patroni};
use self::responses::{bad_request, check_status, error_page, status_only, unsupported};
use access::{AllowedMembers, Caller, Refused, Rules};
use connections::{Busy, ConnectionState};
use health::Query;
use tickets::{Tickets, Waiting};

pub use self::start::{Bound, bind, check_certificates};
pub use howdah_config::VerifyClient;
pub use settings::{ApiSettings, StoreSlot, TlsSettings};

/// The limit on connections that have sent data. Each holds up to 20 kB, so together they stay below 25 MB.
const MAX_CONNECTIONS: usize = 1024;
/// The timeout for answering a request that is not a long call. It is shorter than the connection's own deadline.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);
/// The limit on concurrent long calls, such as restarts and switchovers.
const MAX_LONG_CALLS: usize = 32;
/// The limit on concurrent requests that poll all other members.
const MAX_CONCURRENT_POLLS: usize = 8;
/// The timeout for PostgreSQL's status when a peer asks for it. The peer itself waits two seconds.
const LIVE_STATUS_TIMEOUT: Duration = Duration::from_millis(1500);
/// The timeout for a coordinator to read its worker groups from the store. Workers wait two seconds for most answers.
const WORKER_GROUPS_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for a peer's status before a switchover.
const PEER_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

const LOAD_SERVER_CERTIFICATES: &str = "load the certificates of the REST API (restapi)";
const LOAD_CLIENT_CERTIFICATES: &str =
    "load the certificates of the REST client (ctl, restapi.cafile)";

/// The access rules and response headers derived from the current settings.
struct ActiveSettings {
    /// The configured address, by which this member's router is found.
    listen: String,
    rules: Rules,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl ActiveSettings {
    async fn new(settings: &ApiSettings) -> ActiveSettings {
        let mut headers: Vec<(HeaderName, HeaderValue)> =
            vec![(SERVER, server_token(&settings.server_tokens))];
        let https: &[_] = if settings.tls.is_some() {
            &settings.https_extra_headers
        } else {
            &[]
        };
        for (name, value) in settings.http_extra_headers.iter().chain(https) {
            let (Ok(name), Ok(value)) = (
                HeaderName::try_from(name.as_str()),
                HeaderValue::try_from(value.as_str()),
            ) else {
                tracing::error!(
                    "restapi extra header {name:?} is not a valid header; it is ignored"
                );
                continue;
            };
            headers.retain(|(other, _)| *other != name);
            headers.push((name, value));
        }
        ActiveSettings {
            listen: settings.listen.clone(),
            rules: Rules::new(settings).await,
            headers,
        }
    }
}

fn server_token(tokens: &str) -> HeaderValue {
    let text = match tokens.to_lowercase().as_str() {
        "productonly" => "Patroni".to_owned(),
        "minimal" => format!("Patroni/{CONTRACT_VERSION}"),
        other => {
            if other != "original" {
                tracing::warn!(
                    "restapi.server_tokens {tokens:?} is not one of original, productonly, minimal; original is used"
                );
            }
            concat!("Howdah/", env!("CARGO_PKG_VERSION")).to_owned()
        }
    };
    HeaderValue::try_from(text).unwrap_or_else(|_| HeaderValue::from_static("Howdah"))
}

/// A status document rendered once per published view, and what it depends on besides the view.
struct CachedStatus {
    view: Arc<NodeView>,
    has_cluster: bool,
    failsafe: bool,
    body: Bytes,
}

pub struct Api {
    view: ViewReceiver,
    departures: heartbeat::DisconnectNotifier,
    commands: CommandSender,
    store: StoreSlot,
    client: howdah_peers::Client,
    time_limit: Duration,
    live: RwLock<Arc<ActiveSettings>>,
    rendered: Mutex<Option<CachedStatus>>,
    long_calls: Semaphore,
    polls: Semaphore,
    surveys: overview::Surveys,
    /// `/readiness?for=routing` has passed since the start.
    has_joined: std::sync::atomic::AtomicBool,
    feeds: Semaphore,
    /// Tickets for requests that may wait for the store or the agent.
    requests: Tickets,
    /// Tickets for requests between members.
    peers: Tickets,
    /// Tickets for members that listen to this one's heartbeat.
    heartbeats: Tickets,
    pages: Tickets,
    /// Tickets for the streams of routers, whose connections do not count towards the limit of the others.
    routers: Tickets,
    router_report: Mutex<Option<routing::CachedReport>>,
    /// The counters that this node's router last reported, and when.
    router_counters: Mutex<Option<(Moment, RouterCounters)>>,
    router: OnceLock<Router>,
    callers: callers::SharedCallers,
    password_checks: tokio::sync::Mutex<()>,
}

/// The caller and the connection of a request. It is passed to handlers as an extension.
#[derive(Clone)]
struct Context {
    caller: Caller,
    mark: Arc<ConnectionState>,
}

/// The routes that members call on each other, mainly in an election and in failsafe mode.
const PEER_ROUTES: [&str; 5] = ["patroni", "failsafe", "lease", "citus", "mpp"];

impl Api {
    fn live(&self) -> Arc<ActiveSettings> {
        self.live
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Applies new settings in place.
    async fn apply(&self, settings: &ApiSettings) {
        self.client.follow(&settings.client);
        let live = Arc::new(ActiveSettings::new(settings).await);
        *self.live.write().unwrap_or_else(PoisonError::into_inner) = live;
    }

    fn view(&self) -> Arc<NodeView> {
        self.view.borrow().clone()
    }

    /// Returns a client for the members of this cluster.
    fn peers(&self, cluster: &Cluster) -> howdah_peers::Members {
        let scope = &self.view().scope;
        howdah_peers::Members::new(self.client.clone(), scope, cluster.system_ids())
    }

    fn store(&self) -> Result<&Store, Response<Body>> {
        self.store
            .get()
            .ok_or_else(|| self.text(503, "The distributed configuration store is not open yet"))
    }

    /// Reads a fresh snapshot, or returns a 503 response that explains the failure (D7). If the store has lost the configuration, the snapshot
    /// gets the one that the members still act on. Requests are checked against that one and change it.
    async fn fresh_cluster(&self) -> Result<Cluster, Response<Body>> {
        let loaded = self.store()?.load(Freshness::Latest).await;
        let mut cluster = loaded.map_err(|error| {
            self.text(
                503,
                &format!("The distributed configuration store does not answer: {error}"),
            )
        })?;
        if cluster.config.is_none()
            && let Some(in_force) = &self.view().configuration
        {
            cluster.set_fallback_config((**in_force).clone());
        }
        Ok(cluster)
    }

    /// Returns the Citus groups if this node belongs to the coordinator, which workers notify of their changes. The result is empty while the
    /// store does not answer.
    async fn workers(&self) -> BTreeMap<u32, Cluster> {
        let store = self.store.get();
        let Some(store) = store.filter(|_| self.view().group == Some(COORDINATOR)) else {
            return BTreeMap::new();
        };
        let groups = tokio::time::timeout(WORKER_GROUPS_TIMEOUT, store.load_groups()).await;
        groups.map_or_else(|_| BTreeMap::new(), Result::unwrap_or_default)
    }

    /// Whether the sender of this request may make changes, and so may read secrets.
    async fn may_change(&self, request: &Parts) -> Result<(), Refused> {
        let context = request.extensions.get::<Context>();
        let caller = context.ok_or(Refused(403, "Access is denied"))?.caller;
        if caller.avoids_tls {
            return Err(Refused(403, "Changes need HTTPS"));
        }
        let rules = &self.live().rules;
        rules.check_page(&request.headers)?;
        let (path, headers) = (request.uri.path(), &request.headers);
        if !rules.is_configured() {
            let address = caller.address.to_canonical();
            let audience = routes::audience(&request.method, path.trim_start_matches('/'));
            let audience = audience.unwrap_or(routes::Audience::Operators);
            if self.has_api_key(headers) || caller.is_own_user_or_root().await {
                return Ok(());
            }
            return match self.is_superuser(headers).await {
                Some(true) => Ok(()),
                _ if self.is_member(address, headers, path, audience).await => Ok(()),
                Some(false) => Err(access::STRANGER),
                None => Err(access::UNCHECKED),
            };
        }
        let members = match path {
            "/failsafe" => AllowedMembers::FailsafeTopology,
            _ if rules.includes_members() => AllowedMembers::Members(self.workers().await),
            _ => AllowedMembers::Members(BTreeMap::new()),
        };
        let (view, now) = (self.view(), clock::now());
        rules.check(caller, headers, &view, now, &members).await
    }

    pub async fn answer(
        &self,
        request: hyper::Request<Incoming>,
        caller: Caller,
        mark: Arc<ConnectionState>,
    ) -> Response<Body> {
        let started = clock::now();
        let line = tracing::enabled!(tracing::Level::DEBUG).then(|| {
            format!(
                "{} {} {:?}",
                request.method(),
                request.uri(),
                request.version()
            )
        });
        let response = self.dispatch(request, caller, mark, started).await;
        if let Some(line) = line {
            let latency = clock::now().since(started).as_secs_f64() * 1000.0;
            tracing::debug!(
                "API thread: {} - - \"{line}\" {} - latency: {latency:.3} ms",
                caller.address,
                response.status().as_u16()
            );
        }
        response
    }

    async fn dispatch(
        &self,
        request: hyper::Request<Incoming>,
        caller: Caller,
        mark: Arc<ConnectionState>,
        now: Moment,
    ) -> Response<Body> {
        let path = request.uri().path();
        let segment = path.split('/').find(|part| !part.is_empty()).unwrap_or("");
        let safe = matches!(
            *request.method(),
            Method::GET | Method::HEAD | Method::OPTIONS
        );
        if safe && matches!(segment, "liveness" | "readiness") {
            let query = Query::parse(request.uri().query());
            let probed = self.probe(segment, &query, now);
            // If no heartbeat ticket is free, the caller gets a plain answer and keeps polling.
            return if segment == "liveness"
                && heartbeat::is_wanted(&request)
                && let Some(ticket) = self.heartbeats.take_free()
            {
                let listener = self.departures.listener(mark, ticket);
                heartbeat::answer(
                    probed.status(),
                    heartbeat::interval(&query),
                    self.view().failure_report.subscribe(),
                    listener,
                )
            } else {
                probed
            };
        }
        if safe && routes::audience(request.method(), segment).is_none() {
            let view = self.view();
            let healthy =
                health::is_healthy(&view, now, path, &Query::parse(request.uri().query()));
            let status = check_status(healthy);
            return if request.method() == Method::GET
                && path == "/"
                && page::is_wanted(request.headers())
            {
                dashboard::page(self, status)
            } else if request.method() == Method::GET {
                self.status_document(status, &view, now)
            } else {
                status_only(status)
            };
        }
        let tickets = if PEER_ROUTES.contains(&segment) {
            &self.peers
        } else {
            &self.requests
        };
        // The router matches whole paths; remaining segments are ignored (spec §2).
        let query = request.uri().query();
        let query = query.map_or_else(String::new, |query| format!("?{query}"));
        let Ok(uri) = Uri::try_from(format!("/{segment}{query}")) else {
            return unsupported(request.method().clone()).await;
        };
        let (mut head, body) = request.into_parts();
        head.uri = uri;
        head.extensions.insert(Context {
            caller,
            mark: mark.clone(),
        });
        let request = Request::from_parts(head, Body::new(body));
        let Some(router) = self.router.get() else {
            return status_only(StatusCode::SERVICE_UNAVAILABLE);
        };
        let crowded = || {
            self.text(
                503,
                "Too many requests are waiting for this node or its store; try again later",
            )
        };
        let is_known = self.live().rules.knows(caller, request.headers())
            || self.has_api_key(request.headers());
        let Some(ticket) = tickets.wait(is_known) else {
            return crowded();
        };
        let service = hyper_util::service::TowerToHyperService::new(router.clone());
        tokio::select! {
            biased;
            answer = hyper::service::Service::call(&service, request) => match answer {
                Ok(response) => response,
                Err(never) => match never {},
            },
            () = overdue(&mark, self.time_limit) => self.text(
                503,
                "The node or its store did not answer in time; the request may still take effect",
            ),
            () = evicted(&mark, &ticket) => crowded(),
            // The client has gone, so this response is never read.
            () = abandoned(&mark, safe) => status_only(StatusCode::SERVICE_UNAVAILABLE),
        }
    }

    /// Exempts a request from the usual time limit until the guard is dropped. Its handler must have a limit of its own.
    fn long_call(&self, context: &Context) -> Result<(Busy, SemaphorePermit<'_>), Response<Body>> {
        let permit = (self.long_calls.try_acquire())
            .map_err(|_| self.text(503, "Too many requests are waiting for this node already"))?;
        Ok((context.mark.busy(), permit))
    }

    fn probe(&self, segment: &str, query: &Query, now: Moment) -> Response<Body> {
        let view = self.view();
        if segment == "readiness" {
            let ready = match query.get("for") {
                Some("routing") => {
                    let router = self.fresh_router_counters().unwrap_or_default();
                    health::routing_readiness(&view, &router, now, query, &self.has_joined)
                }
                _ => health::readiness(&view, now, query),
            };
            if let Err(reason) = &ready {
                tracing::debug!("Readiness check failure: {reason}");
            }
            return status_only(check_status(ready.is_ok()));
        }
        status_only(check_status(health::is_live(&view, now)))
    }

    fn status_document(
        &self,
        status: StatusCode,
        view: &Arc<NodeView>,
        now: Moment,
    ) -> Response<Body> {
        let has_cluster = view.current_cluster(now).is_some();
        let failsafe = view.failsafe_active(now);
        let mut rendered = lock(&self.rendered);
        let body = match &*rendered {
            Some(last)
                if Arc::ptr_eq(&last.view, view)
                    && last.has_cluster == has_cluster
                    && last.failsafe == failsafe =>
            {
                last.body.clone()
            }
            _ => {
                let body = Bytes::from(json_text::render(&status::document(view, now)));
                *rendered = Some(CachedStatus {
                    view: view.clone(),
                    has_cluster,
                    failsafe,
                    body: body.clone(),
                });
                body
            }
        };
        drop(rendered);
        self.reply(status, "application/json", body)
    }

    fn reply(
        &self,
        status: StatusCode,
        content_type: &'static str,
        body: impl Into<Body>,
    ) -> Response<Body> {
        let mut response = Response::new(body.into());
        *response.status_mut() = status;
        let live = self.live();
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        for (name, value) in &live.headers {
            headers.insert(name, value.clone());
        }
        response
    }

    /// Builds a plain-text response. Statuses are literals of this module, so an invalid one cannot occur.
    fn text(&self, status: u16, message: &str) -> Response<Body> {
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        self.reply(status, "text/html", message.to_owned())
    }

    fn json(&self, value: &impl serde::Serialize) -> Response<Body> {
        self.reply(StatusCode::OK, "application/json", json_text::render(value))
    }
}

/// Resolves when a request has been in progress for `time_limit`, unless it is a long call.
async fn overdue(mark: &ConnectionState, time_limit: Duration) {
    loop {
        let waited = mark
            .answering_since()
            .map_or(Duration::ZERO, |since| clock::now().since(since));
        if waited >= time_limit {
            return;
        }
        tokio::time::sleep(time_limit - waited).await;
    }
}

/// Resolves when another request has taken this one's ticket, unless this one is a long call.
async fn evicted(mark: &ConnectionState, ticket: &Waiting) {
    ticket.lost().await;
    // Long calls have a limit of their own.
    if mark.answering_since().is_none() {
        std::future::pending::<()>().await;
    }
}

/// Resolves when the client has gone and only the response remains to be produced. A request that changes something is first carried out until
/// it becomes a long call. The work that a long call waits for continues without it.
async fn abandoned(mark: &ConnectionState, is_safe: bool) {
    mark.abandoned().await;
    while !is_safe && mark.answering_since().is_some() {
        tokio::time::sleep(clock::BEAT).await;
    }
}

/// Sends a request to the agent or one of its workers. Returns `None` if that one is gone or does not answer in time.
async fn ask_through<R, T>(
    queue: &mpsc::Sender<R>,
    time_limit: Option<Duration>,
    request: impl FnOnce(oneshot::Sender<T>) -> R,
) -> Option<T> {
    let (reply, answer) = oneshot::channel();
    let exchange = async {
        queue.send(request(reply)).await.ok()?;
        answer.await.ok()
    };
    match time_limit {
        None => exchange.await,
        Some(time_limit) => tokio::time::timeout(time_limit, exchange).await.ok()?,
    }
}

async fn guard(State(api): State<Arc<Api>>, request: Request, next: Next) -> Response<Body> {
    let (head, body) = request.into_parts();
    match api.may_change(&head).await {
        Ok(()) => next.run(Request::from_parts(head, body)).await,
        Err(Refused(status, message)) => {
            let mut response = api.text(status, message);
            if status == 401 {
                response.headers_mut().insert(
                    WWW_AUTHENTICATE,
                    HeaderValue::from_static("Basic realm=\"Patroni\""),
                );
            }
            response
        }
    }
}

#[cfg(test)]
mod tests;
