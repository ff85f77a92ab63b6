//! The web page's data and actions (not in Patroni). `GET /ui` serves the page, and so does `GET /` if the client asks for HTML. A client that
//! asks `/ui` for server-sent events gets the stream of the page's data. The page also polls `/overview`.
//!
//! Reading needs no authentication, like `GET /cluster`. `POST /ui` is guarded like every request that changes something, and also refuses
//! callers that cannot be authenticated. On a node without credentials or client certificates, the page therefore has no buttons.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::{Method, Response, StatusCode};
use howdah_core::types::Moment;
use howdah_view::node::NodeView;
use howdah_view::{page, topology};
use serde_json::json;

use super::actions::{Answer, name_in};
use super::activity::ACTIVITY_TIMEOUT;
use super::{Api, BodyRequirement, Context, backups, feed, health, read_object};

/// Pages that may be open at once.
pub(super) const MAX_OPEN_PAGES: usize = 16;
/// The minimum time between two events of a stream.
const MIN_EVENT_INTERVAL: Duration = Duration::from_millis(500);
/// The number of leader changes that the page shows.
const MAX_HISTORY_ENTRIES: usize = 20;
/// The timeout for a forwarded restart, which is answered only when it has finished.
const RESTART_TIMEOUT: Duration = Duration::from_secs(3600);

/// Serves the page. At `/` it has the status of that path's health check.
pub(super) fn page(api: &Api, status: StatusCode) -> Response<Body> {
    let (head, body) = page::answer(status).into_parts();
    let mut response = api.reply(status, "text/html", body);
    response.headers_mut().extend(head.headers);
    response
}

/// `GET /ui`: the page, or what it shows.
pub(super) async fn get(State(api): State<Arc<Api>>, request: Request) -> Response<Body> {
    if !page::wants_events(request.headers()) {
        return page(&api, StatusCode::OK);
    }
    let contents = |api: &Api, view: &Arc<NodeView>, now| Some(contents(api, view, now));
    feed::answer(&api, &request, &api.pages, MIN_EVENT_INTERVAL, contents)
}

/// Returns the page's data, built from the last snapshot. It queries neither the store nor the members.
fn contents(api: &Api, view: &NodeView, now: Moment) -> String {
    let cluster = view.current_cluster(now);
    let mut explanations = vec![topology::explanation(
        &view.explanation,
        Some(health::json_role(view)),
        &view.name,
    )];
    let mut history = Vec::new();
    if let Some(cluster) = cluster {
        explanations.extend(topology::explanations(cluster, &view.name, &[]));
        history = topology::history_rows(cluster);
        for (row, cause) in history.iter_mut().zip(topology::history_causes(cluster)) {
            row.extend(cause.map(Into::into));
        }
        history.drain(..history.len().saturating_sub(MAX_HISTORY_ENTRIES));
    }
    let rules = &api.live().rules;
    let sign_in = if rules.asks_password() {
        "password"
    } else if rules.asks_certificate() {
        "certificate"
    } else {
        "none"
    };
    json!({
        "scope": view.scope,
        "node": view.name.as_str(),
        "sign_in": sign_in,
        "certificate": rules.asks_certificate(),
        "failsafe": view.failsafe_active(now),
        "cluster": cluster.map(|cluster| topology::document(cluster, &view.scope)),
        "history": history,
        "router": api.fresh_router_counters(),
        "explanations": explanations,
        "backups": backups::remarks(view),
    })
    .to_string()
}

/// `POST /ui`: checks that the caller may act. With `{"restart": member}` or `{"activity": member}` it forwards that request, because the page can only
/// reach its own node.
pub(super) async fn post(
    State(api): State<Arc<Api>>,
    Extension(context): Extension<Context>,
    request: Request,
) -> Answer {
    let live = api.live();
    if !live.rules.asks_password() && !live.rules.asks_certificate() {
        return Err(api.text(
            403,
            "This node has no credentials configured: set restapi.authentication to act from here",
        ));
    }
    let body = read_object(request, BodyRequirement::Optional).await?;
    let (name, endpoint, time_limit) = match (
        name_in(&body, &["restart"])?,
        name_in(&body, &["activity"])?,
    ) {
        (Some(name), _) => (name, "restart", RESTART_TIMEOUT),
        (None, Some(name)) => (name, "activity", ACTIVITY_TIMEOUT),
        (None, None) => return Ok(api.text(200, "OK")),
    };
    let cluster = api.fresh_cluster().await?;
    let Some(api_url) = cluster
        .members
        .get(&name)
        .and_then(|member| member.api_url.as_deref())
    else {
        return Err(api.text(
            404,
            &format!("{name} is not a member of this cluster with a REST address"),
        ));
    };
    let _long = api.long_call(&context)?;
    let answer = api
        .peers(&cluster)
        .member(&name)
        .call(Method::POST, api_url, endpoint, Some("{}"), time_limit)
        .await;
    Ok(match answer {
        // Do not pass on the 401. The caller is authenticated here, and cannot fix this node's credentials for the other member.
        Ok(answer) if answer.status == 401 => {
            api.text(502, &format!("{name} refuses this node: {}", answer.body))
        }
        // Users' statements must not be served as HTML.
        Ok(answer) if endpoint == "activity" && answer.status == 200 => {
            api.reply(StatusCode::OK, "application/json", answer.body)
        }
        Ok(answer) => api.text(answer.status, &answer.body),
        Err(error) => api.text(503, &format!("{name} does not answer: {error}")),
    })
}
