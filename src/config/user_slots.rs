//! Records the slots that users have made among the permanent slots of a dynamic configuration.

use std::collections::BTreeMap;

use howdah_core::slots::LogicalSlot;
use serde_json::{Map, Value, json};

use super::dynamic::{MADE_BY, MADE_BY_USER, PERMANENT_SLOT_KEYS};
use super::value;

/// The document with exactly `slots` as its user-made slots, or `None` if it needs no change or its slots are not a map. Entries that an
/// administrator wrote are kept.
#[must_use]
pub fn record(
    document: &Map<String, Value>,
    slots: &BTreeMap<String, LogicalSlot>,
) -> Option<Map<String, Value>> {
    let has_any = |key: &&str| document.get(*key).is_some_and(value::is_truthy);
    let key = PERMANENT_SLOT_KEYS
        .iter()
        .copied()
        .find(has_any)
        .unwrap_or("slots");
    let before = match document.get(key) {
        Some(Value::Object(before)) => before.clone(),
        Some(other) if value::is_truthy(other) => return None,
        _ => Map::new(),
    };
    let is_of_user = |slot: &Value| slot.get(MADE_BY).and_then(Value::as_str) == Some(MADE_BY_USER);
    let mut after = before.clone();
    after.retain(|name, slot| !is_of_user(slot) || slots.contains_key(name));
    for (name, slot) in slots {
        if after.get(name).is_none_or(is_of_user) {
            let entry = json!({
                "type": "logical", "database": slot.database, "plugin": slot.plugin, MADE_BY: MADE_BY_USER,
            });
            after.insert(name.clone(), entry);
        }
    }
    if after == before {
        return None;
    }
    let mut changed = document.clone();
    changed.insert(key.to_owned(), Value::Object(after));
    Some(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_slots_of_users_come_and_go() {
        let slot = |plugin: &str| LogicalSlot {
            database: "shop".to_owned(),
            plugin: plugin.to_owned(),
        };
        let entry = |plugin: &str| json!({"type": "logical", "database": "shop", "plugin": plugin, "made_by": "user"});
        let document = |slots: Value| {
            let document = json!({"ttl": 30, "slots": slots});
            document.as_object().unwrap().clone()
        };
        let none = document(Value::Null);
        assert_eq!(record(&none, &BTreeMap::new()), None);
        let cdc = BTreeMap::from([("cdc".to_owned(), slot("pgoutput"))]);
        let one = record(&none, &cdc).unwrap();
        assert_eq!(one, document(json!({"cdc": entry("pgoutput")})));
        assert_eq!(record(&one, &cdc), None);

        // A user's slot replaces the recorded one of the same name, but not one that an administrator wrote.
        let both = document(
            json!({"cdc": entry("pgoutput"), "backup": {"type": "physical"}, "mine": null}),
        );
        let other = ["cdc", "backup"].map(|name| (name.to_owned(), slot("wal2json")));
        let expected =
            json!({"cdc": entry("wal2json"), "backup": {"type": "physical"}, "mine": null});
        assert_eq!(record(&both, &other.into()), Some(document(expected)));
        let rest = json!({"backup": {"type": "physical"}, "mine": null});
        assert_eq!(record(&both, &BTreeMap::new()), Some(document(rest)));
    }
}
