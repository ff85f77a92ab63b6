//! The field `last_failure`, of a member document and of the REST API's answers. Patroni does not have it.

use serde_json::{Value, json};

use crate::cluster::Failure;

pub(super) fn parse_failure(value: &Value) -> Option<Failure> {
    let text = |key: &str| value[key].as_str().map(str::to_owned);
    Some(Failure {
        step: text("step")?,
        message: text("message")?,
        count: value["count"].as_u64()?,
        at: text("at")?,
    })
}

#[must_use]
pub fn failure_value(failure: &Failure) -> Value {
    json!({"step": failure.step, "message": failure.message, "count": failure.count, "at": failure.at})
}
