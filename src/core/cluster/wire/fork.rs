//! The field `fork` of the `primaries` document.

use serde_json::{Value, json};

use crate::cluster::{Effect, Fork, ForkKind};
use crate::types::Timeline;

pub(super) fn parse(value: &Value) -> Option<Fork> {
    let items = |name: &str| value[name].as_array().into_iter().flatten();
    Some(Fork {
        id: value["id"].as_str()?.to_owned(),
        kind: match value["kind"] == "successor" {
            true => ForkKind::Successor,
            false => ForkKind::Copy,
        },
        after: (value["system_id"].as_str())
            .and_then(|id| id.parse().ok())
            .zip(
                value["timeline"]
                    .as_u64()
                    .and_then(|it| it.try_into().ok().map(Timeline)),
            ),
        copied_from: items("copied_from")
            .filter_map(|it| Some(it.as_str()?.to_owned()))
            .collect(),
        is_presumed: value["presumed"] == true,
        has_dropped_wal: value["dropped_wal"] == true,
        has_inherited_effects: value["inherited_effects"] == true,
        disabled: items("disabled").filter_map(parse_effect).collect(),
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
        "copied_from": fork.copied_from,
        "presumed": fork.is_presumed,
        "dropped_wal": fork.has_dropped_wal,
        "inherited_effects": fork.has_inherited_effects,
        "disabled": fork.disabled.iter().map(effect_value).collect::<Value>(),
    })
}

fn parse_effect(value: &Value) -> Option<Effect> {
    let database = value["database"].as_str()?.to_owned();
    Some(match value["job"].as_i64() {
        Some(id) => Effect::CronJob { database, id },
        None => Effect::Subscription {
            database,
            name: value["subscription"].as_str()?.to_owned(),
        },
    })
}

fn effect_value(effect: &Effect) -> Value {
    match effect {
        Effect::Subscription { database, name } => {
            json!({"database": database, "subscription": name})
        }
        Effect::CronJob { database, id } => json!({"database": database, "job": id}),
    }
}
