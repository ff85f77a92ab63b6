//! `POST /check` (not in Patroni): this member's facts for `patronictl check`.
//!
//! It changes nothing. It is a POST because it is guarded, and because a GET of any unknown path is a health check that a balancer may be using.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;

use crate::node::Command;

use super::Api;
use super::actions::{Answer, ask};

/// Time for a connection to PostgreSQL and one query.
const FACTS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn post(State(api): State<Arc<Api>>) -> Answer {
    let facts = ask(&api, Some(FACTS_TIMEOUT), |reply| Command::Facts { reply }).await?;
    Ok(api.json(&facts))
}
