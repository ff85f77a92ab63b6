//! `GET /explain` (not in Patroni): why each member is or is not the leader. This node reports its own reason, and describes the others as it
//! sees them. `told_by` names the source. With `?only=self` it leaves the others out and does not poll them, so that a client that asks all
//! members does not make each of them poll all the others.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{RawQuery, State};
use axum::http::Response;
use howdah_support::clock;
use howdah_view::documents::Explain;
use howdah_view::topology;

use super::{Api, PEER_STATUS_TIMEOUT, backups, health};

pub(super) async fn explain(
    State(api): State<Arc<Api>>,
    RawQuery(query): RawQuery,
) -> Response<Body> {
    let alone = health::Query::parse(query.as_deref()).get("only") == Some("self");
    let view = api.view();
    let role = Some(health::json_role(&view));
    let mut members = vec![topology::explanation(&view.explanation, role, &view.name)];
    if !alone && let Some(cluster) = view.current_cluster(clock::now()).cloned() {
        let others = cluster
            .members
            .values()
            .filter(|member| member.name != view.name)
            .filter_map(|member| Some((member.name.clone(), member.api_url.clone()?)));
        let mut answers = Vec::new();
        // Skip the poll if too many are running already.
        if let Ok(_permit) = api.polls.try_acquire() {
            let mut coming = api.peers(&cluster).poll(others, PEER_STATUS_TIMEOUT);
            while let Some(peer) = coming.recv().await {
                answers.push(peer);
            }
        }
        members.extend(topology::explanations(&cluster, &view.name, &answers));
    }
    let disk = view.volumes.full().await;
    api.json(&Explain {
        scope: view.scope.clone(),
        name: view.name.to_string(),
        members: Some(members),
        failover: view.leader_unwatched.as_ref().map(|why| {
            format!("a failover would wait for the lease, because the leader's container cannot be watched from here ({why})")
        }),
        disk,
        backups: backups::remarks(&view),
        collations: view.upgrades.as_ref().map(|it| it.report.borrow().collations.clone()),
    })
}
