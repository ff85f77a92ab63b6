//! `POST /lease` (not in Patroni): the leader asks this member to extend its lease (`ha::writing::members_lease`).

use std::sync::Arc;

use axum::extract::{Request, State};
use howdah_core::cluster::wire;
use howdah_support::clock;
use serde_json::Value;

use super::actions::Answer;
use super::{Api, BodyRequirement, read_object};

pub(super) async fn post(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let Some(generation) = body.get("edition").and_then(Value::as_u64) else {
        return Err(api.text(400, "\"edition\" has to be a number"));
    };
    let view = api.view();
    if body.get("instance").and_then(Value::as_str) != Some(&view.instance) {
        return Err(api.text(409, "The request is meant for another process"));
    }
    let grant = view.ledger.grantor().answer(generation, clock::now());
    match grant {
        Some(grant) => Ok(api.json(&wire::grant_value(grant))),
        None => Err(api.text(503, "This member has not read the store yet")),
    }
}
