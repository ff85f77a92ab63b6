//! The requests from routers to members (not in Patroni).
//!
//! - `GET /router` streams what a router needs to know about this member and the cluster, whenever it changes.
//! - `POST /router` delivers the counters of this member's router.
//! - `DELETE /router` ends idle sessions of readers that a router wants to move to a replica, and the sessions that a draining router holds.
//! - `POST /clients` lists the clients of this member's router. It is a POST because it is guarded.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::Response;
use howdah_core::mutex::lock;
use howdah_core::types::{MemberName, Moment};
use howdah_support::clock;
use howdah_view::node::{Command, NodeView};
use howdah_view::routers::counters::RouterCounters;
use howdah_view::routers::report::{self, Availability, HeldSessions, ListedMember, Report};
use howdah_view::topology;
use serde_json::Value;

use super::actions::{Answer, ask};
use super::health::{self, Query};
use super::{Api, BodyRequirement, Context, feed, read_object};

/// How long the text of a report serves all streams, if the view stays the same.
const REPORT_TTL: Duration = Duration::from_millis(100);

/// The last report's text, with its view and its time.
pub(super) type CachedReport = (Arc<NodeView>, Moment, String);

/// Time for PostgreSQL to end sessions.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);

/// Counters older than this are ignored, because their router is gone.
const ROUTER_COUNTERS_TTL: Duration = Duration::from_secs(60);

impl Api {
    fn report_text(&self, view: &Arc<NodeView>, now: Moment) -> String {
        let mut cached = lock(&self.router_report);
        cached.take_if(|(of, at, _)| !Arc::ptr_eq(of, view) || now.since(*at) > REPORT_TTL);
        let (.., text) =
            cached.get_or_insert_with(|| (view.clone(), now, report::text(&report(view, now))));
        text.clone()
    }

    /// Returns the counters of this member's router, if it has reported recently.
    pub(super) fn fresh_router_counters(&self) -> Option<RouterCounters> {
        let router_counters = lock(&self.router_counters);
        let current =
            |(at, _): &&(Moment, RouterCounters)| clock::now().since(*at) < ROUTER_COUNTERS_TTL;
        router_counters
            .as_ref()
            .filter(current)
            .map(|(_, router_counters)| router_counters.clone())
    }
}

pub(super) async fn post(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let router_counters = serde_json::from_value(Value::Object(body));
    let router_counters = router_counters
        .map_err(|error| api.text(400, &format!("These are no figures: {error}")))?;
    let mut reported = lock(&api.router_counters);
    *reported = Some((clock::now(), router_counters));
    Ok(api.text(200, "OK"))
}

pub(super) async fn clients(State(api): State<Arc<Api>>) -> Answer {
    match howdah_view::routers::clients::ask(&api.live().listen).await {
        Ok(clients) => Ok(api.json(&clients.unwrap_or_default())),
        Err(error) => Err(api.text(503, &format!("Its router does not answer: {error}"))),
    }
}

/// Ends those of a router's sessions that are idle. The router cannot see that itself if they are encrypted.
pub(super) async fn delete(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let caller = request.extensions().get::<Context>();
    let caller = caller.map(|context| context.caller.address);
    let body = read_object(request, BodyRequirement::Body).await?;
    if let Some(held) = HeldSessions::parse(&body) {
        // Behind NAT, the server sees the address from which this request came, and usually the same port.
        let as_seen = |own: Vec<SocketAddr>| {
            let translated = own
                .iter()
                .filter_map(|it| Some(SocketAddr::new(caller?, it.port())));
            translated.chain(own.iter().copied()).collect()
        };
        let (direct, pooled) = (as_seen(held.direct), as_seen(held.pooled));
        let command = |reply| Command::SortHeld {
            direct,
            pooled,
            reply,
        };
        let checks = ask(&api, Some(TERMINATE_TIMEOUT), command).await?;
        return Ok(api.text(200, &Value::from(checks).to_string()));
    }
    let Some(clients) = report::readers(&body) else {
        return Err(api.text(400, "These are no sessions"));
    };
    let command = |reply| Command::EndIdle { clients, reply };
    let ended = ask(&api, Some(TERMINATE_TIMEOUT), command).await?;
    Ok(api.text(200, &format!("{ended} sessions ended")))
}

/// Always answers with the stream, whatever the client accepts, so that any program gets the first event too.
pub(super) async fn get(State(api): State<Arc<Api>>, request: Request) -> Response<Body> {
    // There is no pause between events, because a failover is complete only when the routers know of it.
    feed::answer(
        &api,
        &request,
        &api.routers,
        Duration::ZERO,
        |api, view, now| {
            view.routers.note(now);
            // Send nothing before the first turn, because a restarted agent knows less than it reported before.
            (view.counters.turns > 0).then(|| api.report_text(view, now))
        },
    )
}

fn report(view: &NodeView, now: Moment) -> Report {
    let is_healthy = |path| health::is_healthy(view, now, path, &Query::default());
    let cluster = view.current_cluster(now);
    let status = view.postgres.as_ref();
    let writable = status.is_some_and(|it| it.is_writable());
    Report {
        scope: view.scope.clone(),
        member: view.name.clone(),
        system_id: view.system_id.clone(),
        spared_ports: view.spared_ports.clone(),
        itself: Availability {
            primary: writable && !view.draining && is_healthy("/primary"),
            replica: !view.draining && is_healthy("/replica"),
            runs: is_healthy("/health") && !view.withholds_clients(),
            missorted: view.is_missorted() == Some(true) || view.does_leader_rebuild(),
            gets_wal: report::gets_wal(
                &view.tags,
                view.state,
                status.is_some(),
                status.and_then(|it| it.replication_state),
            ),
            draining: view.draining,
            isolated: view.is_isolated,
            lag: health::lag(view, cluster.map(AsRef::as_ref)),
        },
        cluster: cluster.map(|cluster| report::snapshot(cluster)),
        failsafe: known_by_failsafe(view, now),
    }
}

/// See [`Report::failsafe`].
fn known_by_failsafe(view: &NodeView, now: Moment) -> Vec<ListedMember> {
    let listed = |name: &MemberName, api_url: &str, address| ListedMember {
        name: name.clone(),
        address,
        api_url: Some(api_url.to_owned()),
        cascades_from: None,
        availability: Availability::default(),
    };
    if !view.failsafe_active(now) {
        return Vec::new();
    }
    if let Some(promise) = &view.failsafe_promise {
        let address = topology::postgres_address(&promise.conn_url);
        return vec![listed(&promise.leader, &promise.api_url, address)];
    }
    let members = view.failsafe_topology.iter().flat_map(|it| it.iter());
    members
        .map(|(name, api_url)| listed(name, api_url, None))
        .collect()
}
