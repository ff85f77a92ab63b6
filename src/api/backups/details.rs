//! Keeps what programs have printed out of the documents that anyone may read, because it can hold rows and credentials.

use axum::http::request::Parts;
use howdah_support::causes::{self, WITHHELD};
use serde_json::Value;

use crate::Api;
use crate::health::Query;

/// The failures of work that evaluates users' objects. Any part of PostgreSQL's message for them may be a value from a table.
const PRIVATE_FAILURES: [&str; 3] = ["/extraction/failed", "/reindex/failed", "/upgrade/failed"];

/// Returns the document as an open route shows it.
fn withheld_from(mut document: Value) -> Value {
    for pointer in PRIVATE_FAILURES {
        if let Some(Value::String(reason)) = document.pointer_mut(pointer) {
            *reason = format!("it has failed{WITHHELD}");
        }
    }
    let mut pending = vec![&mut document];
    while let Some(value) = pending.pop() {
        match value {
            Value::String(text) => *text = causes::without_output(text),
            Value::Array(items) => pending.extend(items),
            Value::Object(fields) => pending.extend(fields.values_mut()),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
    document
}

impl Api {
    /// Returns the whole document only if the request has `?details=on`, and its caller may also make changes.
    pub(crate) async fn shown_to(&self, request: &Parts, document: Value) -> Value {
        let asks = Query::parse(request.uri.query()).get("details") == Some("on");
        match asks && self.may_change(request).await.is_ok() {
            true => document,
            false => withheld_from(document),
        }
    }
}

#[cfg(test)]
mod tests {
    use howdah_support::causes::PRINTED;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_open_document_says_what_has_failed_and_no_more() {
        let shown = withheld_from(json!({
            "trial": {"failed": format!("pg_amcheck has failed{PRINTED}row")},
            "warnings": [format!("a hook has failed{PRINTED}row")],
            "reindex": {"failed": "row"},
            "extraction": {"failed": null},
            "trouble": "no room",
        }));
        assert!(!shown.to_string().contains("row"), "{shown}");
        assert_eq!(
            shown["trial"]["failed"],
            format!("pg_amcheck has failed{WITHHELD}")
        );
        assert!(shown["reindex"]["failed"].is_string() && shown["extraction"]["failed"].is_null());
        assert_eq!(shown["trouble"], "no room");
    }
}
