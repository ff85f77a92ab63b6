//! A plain HTTP proxy between a member and an API server. It records requests and can answer some of them itself.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;

use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::RETRY_AFTER;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::kubernetes_server::Kubernetes;

/// A fault to inject into one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Injected {
    /// Answers with this status without forwarding the request.
    Refuse(u16),
    /// Answers 429 with a `Retry-After` of this many seconds, without forwarding the request.
    Postpone(u32),
    /// Forwards the request, but replaces the server's answer with this status.
    Conceal(u16),
}

/// A request that the proxy has received.
#[derive(Debug, Clone)]
pub(crate) struct Seen {
    pub(crate) at: Instant,
    /// The method and the path, without the query. A watch is recorded with the method `WATCH`.
    pub(crate) what: String,
}

/// A running proxy. It stops accepting connections when it is dropped.
pub(crate) struct Front {
    pub(crate) address: SocketAddr,
    state: Rc<State>,
    accepting: JoinHandle<()>,
}

struct State {
    kubernetes: Rc<Kubernetes>,
    next: RefCell<VecDeque<Injected>>,
    said: RefCell<BTreeMap<String, Value>>,
    seen: RefCell<Vec<Seen>>,
}

type Answer = Response<Either<Incoming, Full<Bytes>>>;

impl Front {
    pub(crate) async fn start(kubernetes: &Rc<Kubernetes>) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let state = Rc::new(State {
            kubernetes: Rc::clone(kubernetes),
            next: RefCell::default(),
            said: RefCell::default(),
            seen: RefCell::default(),
        });
        let shared = Rc::clone(&state);
        let accepting = tokio::task::spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let state = Rc::clone(&shared);
                let service = service_fn(move |request| {
                    let state = Rc::clone(&state);
                    async move { state.answer(request).await }
                });
                let connection = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service);
                tokio::task::spawn_local(connection);
            }
        });
        Ok(Front {
            address,
            state,
            accepting,
        })
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Queues a fault for the next request. Requests for a path set with `say` are exempt.
    pub(crate) fn next(&self, instead: Injected) {
        self.state.next.borrow_mut().push_back(instead);
    }

    /// Answers all later requests for this path with this document.
    pub(crate) fn say(&self, path: &str, document: Value) {
        self.state
            .said
            .borrow_mut()
            .insert(path.to_owned(), document);
    }

    /// The requests so far whose method and path start with `what`.
    pub(crate) fn seen(&self, what: &str) -> Vec<Seen> {
        let seen = self.state.seen.borrow();
        seen.iter()
            .filter(|seen| seen.what.starts_with(what))
            .cloned()
            .collect()
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

fn own(status: u16, document: &Value) -> anyhow::Result<Answer> {
    let body = Full::new(Bytes::from(document.to_string()));
    Ok(Response::builder()
        .status(status)
        .body(Either::Right(body))?)
}

impl State {
    async fn answer(&self, request: Request<Incoming>) -> anyhow::Result<Answer> {
        let path = request.uri().path().to_owned();
        let query = request.uri().query().unwrap_or_default();
        let method = match query.contains("watch=true") {
            true => "WATCH",
            false => request.method().as_str(),
        };
        self.seen.borrow_mut().push(Seen {
            at: Instant::now(),
            what: format!("{method} {path}"),
        });
        let said = self.said.borrow().get(&path).cloned();
        if let Some(document) = said {
            return own(200, &document);
        }
        let instead = self.next.borrow_mut().pop_front();
        let refusal = json!({ "message": "an answer of the front" });
        match instead {
            Some(Injected::Refuse(status)) => return own(status, &refusal),
            Some(Injected::Postpone(seconds)) => {
                let mut answer = own(429, &refusal)?;
                answer.headers_mut().insert(RETRY_AFTER, seconds.into());
                return Ok(answer);
            }
            Some(Injected::Conceal(_)) | None => {}
        }
        let (head, body) = request.into_parts();
        let body = Full::new(body.collect().await?.to_bytes());
        let mut sender = self.kubernetes.connect(0).await?;
        let answer = sender.send_request(Request::from_parts(head, body)).await?;
        if let Some(Injected::Conceal(status)) = instead {
            return own(status, &refusal);
        }
        Ok(answer.map(Either::Left))
    }
}
