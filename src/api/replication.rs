//! Standbys that PostgreSQL still lists, although their connection or their host is gone.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use howdah_core::cluster::Cluster;
use howdah_view::node::Command;
use serde_json::Value;

use super::actions::{Answer, ask};
use super::{Api, BodyRequirement, read_object};

/// Time for PostgreSQL to end a process.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The members whose API or PostgreSQL takes a connection.
pub(super) async fn reached(cluster: &Cluster) -> Vec<&str> {
    let trying = cluster.members.values().map(|member| async move {
        let api = member.api_url.as_deref().and_then(howdah_peers::address_of);
        let postgres = member
            .conn_url
            .as_deref()
            .and_then(howdah_view::topology::postgres_address);
        for (host, port) in [api.and_then(|(host, port)| Some((host, port?))), postgres]
            .into_iter()
            .flatten()
        {
            if howdah_support::dial::dial(&host, port, CONNECT_TIMEOUT)
                .await
                .is_ok()
            {
                return Some(member.name.as_str());
            }
        }
        None
    });
    futures_util::future::join_all(trying)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// `DELETE /replication` (not in Patroni): ends the WAL sender of the standby with the given name.
pub(super) async fn delete(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let Some(standby) = body.get("standby").and_then(Value::as_str) else {
        return Err(api.text(400, "\"standby\" must name the receiving standby"));
    };
    let standby = standby.to_owned();
    let ended = ask(&api, Some(TERMINATE_TIMEOUT), |reply| Command::EndSender {
        standby,
        reply,
    })
    .await?;
    Ok(api.text(200, &format!("{ended} connections ended")))
}
