//! Reads a request's body, within a limit.

use super::Context;
use super::connections::CLIENT_TIMEOUT;
use super::responses::{bad_request, error_page};
use axum::body::Body;
use axum::extract::Request;
use axum::http::Response;
use axum::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http_body_util::BodyExt as _;
use http_body_util::Limited;
use serde_json::{Map, Value};

pub(super) const BODY_LIMIT: usize = 1 << 20;

/// Whether a body must be there.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyRequirement {
    Body,
    Optional,
}

/// Reads a JSON object (spec §10, last paragraph).
pub(super) async fn read_object(
    request: Request,
    need: BodyRequirement,
) -> Result<Map<String, Value>, Response<Body>> {
    let (head, body) = request.into_parts();
    // Patroni reads only bodies with a `Content-Length`. Chunked ones are read here too, because ignoring a body could change the request's meaning.
    let tells_of_body = |header| head.headers.contains_key(header);
    if !tells_of_body(CONTENT_LENGTH) && !tells_of_body(TRANSFER_ENCODING) {
        return match need {
            BodyRequirement::Optional => Ok(Map::new()),
            BodyRequirement::Body => Err(error_page(
                411,
                "Length Required",
                "Client must specify Content-Length",
            )),
        };
    }
    let context = head.extensions.get::<Context>();
    let limit = context.map_or(CLIENT_TIMEOUT, |it| it.mark.timeouts.request);
    let collected = tokio::time::timeout(limit, Limited::new(body, BODY_LIMIT).collect()).await;
    let bytes = match collected {
        Ok(Ok(collected)) => collected.to_bytes(),
        Ok(Err(_)) => return Err(bad_request("The request body is incomplete or too long")),
        Err(_) => {
            return Err(error_page(
                408,
                "Request Timeout",
                "The request body did not arrive in time",
            ));
        }
    };
    if bytes.is_empty() && need == BodyRequirement::Optional {
        return Ok(Map::new());
    }
    match serde_json::from_slice::<Value>(&bytes) {
        Ok(Value::Object(object)) if need == BodyRequirement::Optional || !object.is_empty() => {
            Ok(object)
        }
        Ok(_) => Err(bad_request(
            "The request body must be a JSON object that is not empty",
        )),
        Err(_) => Err(bad_request("The request body is not valid JSON")),
    }
}
