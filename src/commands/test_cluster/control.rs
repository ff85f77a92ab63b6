//! The test cluster's HTTP port: faults, health checks, and the router's page.
//!
//! Every route that changes something begins with `/faults`. A real member may listen on the same port number, and it would carry out a
//! misdirected request to a path such as `/restart` or `/switchover`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::StatusCode;
use axum::http::header::ORIGIN;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use super::fault::{Action, Target};
use super::supervisor::Supervisor;

/// How long a request may wait for the cluster to start, to have a leader, or to heal.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

type Cluster = State<Arc<Supervisor>>;

pub(super) async fn serve(supervisor: Arc<Supervisor>, listener: TcpListener) {
    let routes = Router::new()
        .route("/faults/{fault}/{member}", post(inject))
        .route("/faults/heal", post(heal))
        .route_layer(middleware::from_fn(refuse_pages))
        .route("/faults", get(status))
        .route("/readiness", get(readiness))
        .route("/liveness", get(|| async {}))
        .fallback(page)
        .with_state(supervisor);
    if let Err(error) = axum::serve(listener, routes).await {
        super::say(&format!("can no longer accept requests: {error}"));
    }
}

fn message(status: StatusCode, text: &str) -> Response {
    (status, Json(json!({ "message": text }))).into_response()
}

/// Keeps a web page that the developer happens to visit from injecting faults.
async fn refuse_pages(request: Request, next: Next) -> Response {
    match request.headers().contains_key(ORIGIN) {
        true => message(StatusCode::FORBIDDEN, "a web page may not ask for faults"),
        false => next.run(request).await,
    }
}

async fn inject(
    State(cluster): Cluster,
    Path((fault, member)): Path<(String, String)>,
    Query(query): Query<BTreeMap<String, String>>,
) -> Response {
    let (action, target) = match (Action::read(&fault, query), member.parse::<Target>()) {
        (Ok(action), Ok(target)) => (action, target),
        (Err(reason), _) | (_, Err(reason)) => return message(StatusCode::BAD_REQUEST, &reason),
    };
    match tokio::time::timeout(TIMEOUT, cluster.perform(action, target)).await {
        Ok(Ok((member, done))) => {
            super::say(&done);
            Json(json!({"member": member.to_string(), "message": done})).into_response()
        }
        Ok(Err(error)) => message(StatusCode::CONFLICT, &howdah_support::causes::line(&error)),
        Err(_) => too_slow(&format!("the cluster has no {target} for this fault")),
    }
}

async fn heal(State(cluster): Cluster) -> Response {
    match tokio::time::timeout(TIMEOUT, cluster.heal()).await {
        Ok(()) => message(StatusCode::OK, "the cluster is healthy"),
        Err(_) => too_slow("the faults have ended, but the cluster is not healthy"),
    }
}

fn too_slow(what: &str) -> Response {
    let text = format!("{what} after {TIMEOUT:?}; `patronictl explain` and the log say why");
    message(StatusCode::SERVICE_UNAVAILABLE, &text)
}

async fn status(State(cluster): Cluster) -> Json<Value> {
    let statuses = cluster.statuses().await;
    let members: Vec<Value> = statuses
        .roles()
        .map(|(member, role)| {
            let fault = cluster.fault_of(member).map(|fault| fault.name());
            json!({"name": member.to_string(), "role": role, "fault": fault})
        })
        .collect();
    let leader = statuses.leader().map(|member| member.to_string());
    Json(
        json!({"healthy": cluster.is_healthy(&statuses).await, "leader": leader, "members": members}),
    )
}

/// Stays 200 during faults, so that an orchestrator does not take the cluster away from the test.
async fn readiness(State(cluster): Cluster) -> StatusCode {
    match cluster.has_started() {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Passes the request on to the router, which serves the page, `/cluster`, `/history` and `/metrics`.
async fn page(State(cluster): Cluster, request: Request) -> Response {
    if request.uri().path().starts_with("/faults") {
        let usage = "name a fault and a member, as in POST /faults/kill/leader?for=5s";
        return message(StatusCode::NOT_FOUND, usage);
    }
    let forwarded = async {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, cluster.layout.page)).await?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        anyhow::Ok(sender.send_request(request).await?.map(Body::new))
    };
    forwarded.await.unwrap_or_else(|error| {
        message(
            StatusCode::BAD_GATEWAY,
            &format!("the router does not answer: {error}"),
        )
    })
}
