//! `POST /apply` (not in Patroni): lists how the leader differs from its declared roles and databases, or removes the differences.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use howdah_view::documents::Applied;
use howdah_view::node::Command;
use serde_json::Value;

use super::actions::{Answer, ask};
use super::{Api, BodyRequirement, Context, read_object};

/// Time for creating as many databases as a list may have.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3600);

/// With `{"confirmed": DIGEST}`, runs the statements of the answer that had this digest.
pub(super) async fn post(
    State(api): State<Arc<Api>>,
    Extension(context): Extension<Context>,
    request: Request,
) -> Answer {
    let mut body = read_object(request, BodyRequirement::Optional).await?;
    let confirmed = match (body.shift_remove("confirmed"), body.is_empty()) {
        (None, true) => None,
        (Some(Value::String(digest)), true) => Some(digest),
        _ => {
            return Err(api.text(
                400,
                "only \"confirmed\" is accepted, with the digest of an earlier answer",
            ));
        }
    };
    let _long = api.long_call(&context)?;
    let command = |reply| Command::Apply { confirmed, reply };
    let outcome = ask(&api, Some(APPLY_TIMEOUT), command).await?;
    let outcome = outcome.map_err(|why| api.text(503, &why))?;
    Ok(api.json(&Applied {
        digest: outcome.digest(),
        outcome,
    }))
}

/// `POST /declared`: this member's roles, for another that compares them with its own. They have fingerprints of passwords, so the route is never
/// among those that stay open for members of Patroni.
pub(super) async fn list(State(api): State<Arc<Api>>) -> Answer {
    let list = ask(&api, Some(APPLY_TIMEOUT), |reply| Command::DeclaredRoles {
        reply,
    })
    .await?;
    Ok(api.json(&list.map_err(|why| api.text(503, &why))?))
}
