//! The field `fork` of the `primaries` document.

use serde_json::{Value, json};

use super::primaries::timeline;
use crate::cluster::{Fork, ForkKind};

pub(super) fn parse(value: &Value) -> Option<Fork> {
    Some(Fork {
        id: value["id"].as_str()?.to_owned(),
        kind: match value["kind"] == "successor" {
            true => ForkKind::Successor,
            false => ForkKind::Copy,
        },
        after: (value["system_id"].as_str())
            .and_then(|id| id.parse().ok())
            .zip(timeline(&value["timeline"])),
    })
}

pub(super) fn value(fork: &Fork) -> Value {
    json!({
        "id": fork.id,
        "kind": match fork.kind {
            ForkKind::Successor => "successor",
            ForkKind::Copy => "copy",
        },
        "system_id": fork.after.as_ref().map(|(id, _)| id.as_str()),
        "timeline": fork.after.as_ref().map(|(_, timeline)| timeline.0),
    })
}
