//! `DELETE /replication` (not in Patroni): a standby has lost the connection on which it received WAL, and this server has not noticed yet.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use serde_json::Value;

use crate::view::node::Command;

use super::actions::{Answer, ask};
use super::{Api, BodyRequirement, read_object};

/// Time for PostgreSQL to end a process.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);

/// Ends the WAL sender of the standby with the given name.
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
