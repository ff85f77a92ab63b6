//! The HTTP endpoint of a router without a member, which has no REST API: health checks, metrics, and the page that shows the cluster.
//!
//! The page's contents come from any connected member. If that member goes away, another one takes over and the page stays open.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{Method, Request, Response, StatusCode};
use axum::response::IntoResponse;
use futures_util::{StreamExt as _, stream};
use howdah_peers::Client;
use howdah_view::page;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Map, Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use super::counters::LiveCounters;

/// The limit on connections, including open pages. One more replaces the oldest.
const MAX_CONNECTIONS: usize = 16;
/// Time for a request to arrive.
const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a member to answer. For an overview, it waits for the others.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// Each member that is asked for an overview polls the whole cluster.
const MAX_MEMBERS_ASKED: usize = 3;
/// The pause before retrying when no member has answered, or when accepting a connection has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often an open page gets the router's new counters. This also detects a reader that has gone.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// What the status endpoint needs to know of the routing state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct RoutingSummary {
    /// The name of the cluster that is followed. It is empty until it is configured or reported.
    pub(super) scope: String,
    /// Whether at least one port leads to a server.
    pub(super) is_ready: bool,
    /// The REST URLs of the members that currently stream reports.
    pub(super) speakers: Vec<String>,
}

pub(super) struct Status {
    pub(super) scope: String,
    pub(super) client: Client,
    pub(super) known: watch::Receiver<RoutingSummary>,
    pub(super) figures: Arc<LiveCounters>,
}

impl Status {
    /// Serves requests until the process ends.
    pub(super) async fn serve(self, listener: TcpListener) {
        let status = Arc::new(self);
        let mut open: VecDeque<AbortHandle> = VecDeque::new();
        loop {
            let accepted = listener.accept().await;
            open.retain(|connection| !connection.is_finished());
            if (open.len() >= MAX_CONNECTIONS || accepted.is_err())
                && let Some(first) = open.pop_front()
            {
                first.abort();
            }
            match accepted {
                Ok((stream, _)) => {
                    let connection = tokio::spawn(exchange(status.clone(), stream));
                    open.push_back(connection.abort_handle());
                }
                Err(error) => {
                    tracing::debug!("cannot accept a connection to the status page: {error}");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        let (headers, path) = (request.headers(), request.uri().path());
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return plain(StatusCode::METHOD_NOT_ALLOWED, "This address only tells.\n");
        }
        let readiness = || match self.known.borrow().is_ready {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        match path.trim_matches('/') {
            "ui" if page::wants_events(headers) => self.events(),
            "ui" => page::answer(StatusCode::OK),
            "" if page::is_wanted(headers) => page::answer(readiness()),
            // Answering proves liveness, because the process exits if the forwarding thread ends.
            "liveness" => plain(StatusCode::OK, ""),
            "" | "readiness" => plain(readiness(), ""),
            "metrics" => {
                let labels = match self.known.borrow().scope.as_str() {
                    "" => String::new(),
                    scope => format!("scope={scope:?},"),
                };
                plain(StatusCode::OK, self.figures.counters().metrics(&labels))
            }
            what @ ("cluster" | "history" | "overview") => self.pass_on(what).await,
            _ => plain(StatusCode::NOT_FOUND, "There is nothing at this path.\n"),
        }
    }

    /// Returns the answer of the first member that serves the path `what`.
    async fn pass_on(&self, what: &str) -> Response<Body> {
        let speakers = self.known.borrow().speakers.clone();
        // They are asked together, because the stream of one that has frozen stays open for a while.
        let ask = |url| {
            self.client
                .call(Method::GET, url, what, None, MEMBER_TIMEOUT)
        };
        let urls = speakers.iter().map(String::as_str).take(MAX_MEMBERS_ASKED);
        let mut answers = stream::FuturesUnordered::from_iter(urls.map(ask));
        while let Some(answer) = answers.next().await {
            if let Some(answer) = answer.ok().filter(|it| it.status == 200) {
                return ([(CONTENT_TYPE, "application/json")], answer.body).into_response();
            }
        }
        let text = "No member of the cluster answers this router.\n";
        plain(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// Streams the page's contents until the reader disconnects.
    fn events(self: Arc<Self>) -> Response<Body> {
        let (page_sender, updates) = mpsc::channel(1);
        tokio::spawn(listen(self.client.clone(), self.known.clone(), page_sender));
        let feed = Feed {
            contents: nothing(&self.scope),
            status: self,
            updates,
            shown: String::new(),
        };
        let events = stream::unfold(feed, |mut feed| async move {
            let event = feed.next().await?;
            Some((Ok::<_, !>(Bytes::from(event)), feed))
        });
        let headers = [
            (CONTENT_TYPE, "text/event-stream"),
            (CACHE_CONTROL, "no-store"),
        ];
        (headers, Body::from_stream(events)).into_response()
    }
}

fn plain(status: StatusCode, text: impl Into<String>) -> Response<Body> {
    (status, text.into()).into_response()
}

/// Serves one request on a connection.
async fn exchange(status: Arc<Status>, stream: TcpStream) {
    let service = service_fn(move |request| {
        let status = status.clone();
        async move { Ok::<_, !>(status.answer(request).await) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_READ_TIMEOUT)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = served.await {
        tracing::debug!("connection to the status page: {error}");
    }
}

/// One open page.
struct Feed {
    status: Arc<Status>,
    /// The page's contents from a member, or `None` while no member answers.
    updates: mpsc::Receiver<Option<Map<String, Value>>>,
    /// The latest contents.
    contents: Map<String, Value>,
    shown: String,
}

impl Feed {
    /// Returns the next event, or a keepalive comment if nothing has changed.
    async fn next(&mut self) -> Option<String> {
        match tokio::time::timeout(REFRESH_INTERVAL, self.updates.recv()).await {
            Ok(Some(Some(contents))) => self.contents = contents,
            Ok(Some(None)) => {
                self.contents.insert("cluster".to_owned(), Value::Null);
                self.contents.insert("node".to_owned(), Value::Null);
            }
            Ok(None) => return None,
            Err(_) => {}
        }
        // Disable the page's actions. They go to the server that served the page, and a router performs none.
        self.contents.insert("sign_in".to_owned(), json!("none"));
        self.contents.insert("certificate".to_owned(), json!(false));
        let counters = serde_json::to_value(self.status.figures.counters());
        let counters = counters.unwrap_or_default();
        self.contents.insert("router".to_owned(), counters);
        self.contents.insert("by_router".to_owned(), json!(true));
        let text = serde_json::to_string(&self.contents).unwrap_or_default();
        if text == self.shown {
            return Some(":\n\n".to_owned());
        }
        let event = format!("data: {text}\n\n");
        self.shown = text;
        Some(event)
    }
}

/// The page's contents before any member has answered.
fn nothing(scope: &str) -> Map<String, Value> {
    let empty = json!({"scope": scope, "node": null, "failsafe": false, "cluster": null, "history": [], "explanations": [], "backups": []});
    match empty {
        Value::Object(contents) => contents,
        _ => Map::new(),
    }
}

/// Relays the page's contents from one member after another, until the page is closed.
async fn listen(
    client: Client,
    known: watch::Receiver<RoutingSummary>,
    page_sender: mpsc::Sender<Option<Map<String, Value>>>,
) {
    let hearing = async {
        loop {
            let speakers = known.borrow().speakers.clone();
            for url in speakers {
                let Ok(mut events) = client.events(&url, "ui").await else {
                    continue;
                };
                while let Some(event) = events.next().await {
                    if let Ok(contents) = serde_json::from_str(&event)
                        && page_sender.send(Some(contents)).await.is_err()
                    {
                        return;
                    }
                }
            }
            if page_sender.send(None).await.is_err() {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        () = hearing => {}
        () = page_sender.closed() => {}
    }
}
