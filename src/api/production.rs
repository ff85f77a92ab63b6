//! `POST /check` (not in Patroni): this member's facts for `patronictl check`.
//!
//! It changes nothing. It is a POST because it is guarded, and because a GET of any unknown path is a health check that a balancer may be using.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;

use crate::view::node::Command;

use super::Api;
use super::actions::{Answer, ask};

/// Time for a connection to PostgreSQL and one query.
const FACTS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn post(State(api): State<Arc<Api>>) -> Answer {
    let mut facts = ask(&api, Some(FACTS_TIMEOUT), |reply| Command::Facts { reply }).await?;
    let reported = api.fresh_router_counters().and_then(|it| it.pooler);
    facts.ports.pooler = facts
        .ports
        .pooler
        .map(|silent| reported.map_or(silent, |it| it.state()));
    Ok(api.json(&facts))
}
