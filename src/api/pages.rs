//! The routes that only show the view: `/patroni`, `/metrics`, `/cluster`, `/history` and `/failsafe`.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderName, HeaderValue, Response, StatusCode, Uri};
use howdah_core::member_state;
use howdah_peers::{INSTANCE_HEADER, roll_call};
use howdah_support::clock;
use howdah_view::node::NodeView;
use howdah_view::topology;
use serde_json::{Map, Value};

use super::actions::Answer;
use super::responses::error_page;
use super::{Api, LIVE_STATUS_TIMEOUT, health, metrics, replication, status};

/// `GET /patroni`, which peers read in an election. The position must be current, or else be left out (spec/ha.md §6.2).
pub(super) async fn patroni(State(api): State<Arc<Api>>, uri: Uri) -> Response<Body> {
    let mut view = api.view();
    if view.postgres.is_some()
        && let Some(live) = view.live.clone()
    {
        let postgres = live.ask(LIVE_STATUS_TIMEOUT).await;
        view = Arc::new(NodeView {
            postgres,
            ..(*view).clone()
        });
    }
    if uri.query() == Some(roll_call::PARAMETER) {
        let mut document = status::document(&view, clock::now());
        let own = member_state::wire::render(&status::member_state(&view, api.store.get()));
        document.insert(roll_call::PARAMETER.to_owned(), own);
        return api.json(&document);
    }
    with_instance(
        api.status_document(StatusCode::OK, &view, clock::now()),
        &view,
    )
}

pub(super) fn with_instance(mut response: Response<Body>, view: &NodeView) -> Response<Body> {
    if let Ok(instance) = HeaderValue::try_from(view.instance.as_str()) {
        response
            .headers_mut()
            .insert(HeaderName::from_static(INSTANCE_HEADER), instance);
    }
    response
}

pub(super) async fn metrics_page(State(api): State<Arc<Api>>) -> Response<Body> {
    api.reply(
        StatusCode::OK,
        "text/plain",
        metrics::page(
            &api.view(),
            api.fresh_router_counters().as_ref(),
            clock::now(),
        ),
    )
}

/// With `probe=on`, the answer also lists the members that take a connection from this one.
pub(super) async fn cluster(State(api): State<Arc<Api>>, uri: axum::http::Uri) -> Answer {
    let cluster = api.fresh_cluster().await?;
    let view = api.view();
    let mut document = topology::document(&cluster, &view.scope);
    if health::Query::parse(uri.query()).get("probe") == Some("on") {
        document.insert(
            "reached".to_owned(),
            replication::reached(&cluster).await.into(),
        );
    }
    Ok(with_instance(api.json(&document), &view))
}

pub(super) async fn history(State(api): State<Arc<Api>>) -> Answer {
    let cached = api.view().current_cluster(clock::now()).cloned();
    let cluster = match cached {
        Some(cluster) => cluster,
        None => Arc::new(api.fresh_cluster().await?),
    };
    Ok(api.json(&topology::history_rows(&cluster)))
}

pub(super) async fn failsafe_topology(State(api): State<Arc<Api>>) -> Response<Body> {
    let view = api.view();
    match &view.failsafe_topology {
        Some(names) => {
            let object: Map<String, Value> = names
                .iter()
                .map(|(name, url)| (name.to_string(), url.as_str().into()))
                .collect();
            api.json(&object)
        }
        None => error_page(502, "Bad Gateway", "There is no failsafe topology"),
    }
}
