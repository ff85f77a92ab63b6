//! `POST /activity` (not in Patroni): what this member's sessions do. It changes nothing, and is a POST because it shows users' statements and names.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;

use super::actions::Answer;
use super::{Api, ask_through};

/// Time for a connection to PostgreSQL and the queries.
pub(super) const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn post(State(api): State<Arc<Api>>) -> Answer {
    let requests = api.view().activity.clone();
    let requests = requests.ok_or_else(|| api.text(503, "This member is starting"))?;
    match ask_through(&requests.0, Some(ACTIVITY_TIMEOUT), |reply| reply).await {
        Some(Ok(activity)) => Ok(api.json(&*activity)),
        Some(Err(why)) => Err(api.text(503, &format!("Its PostgreSQL cannot be asked: {why}"))),
        None => Err(api.text(503, "Its PostgreSQL does not answer")),
    }
}
