//! The dynamic configuration as a part of the backups. The leader records each version with its newest backup, so it is encrypted like that backup.
//! Every backup also has the version of its own time, in `patroni.dynamic.json`.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use howdah_config::{limits, value};
use serde_json::{Map, Value, json};

type Document = Map<String, Value>;

/// The settings with which a server writes to an archive.
const ARCHIVING: [&str; 4] = [
    "archive_mode",
    "archive_command",
    "archive_library",
    "archive_cleanup_command",
];

/// The document as the value of an annotation, in which pgBackRest gives some characters a meaning.
#[must_use]
pub(crate) fn encode(document: &Document) -> String {
    URL_SAFE_NO_PAD.encode(Value::Object(document.clone()).to_string())
}

#[must_use]
pub(crate) fn decode(text: &str) -> Option<Document> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
}

/// What a restored cluster is to its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kinship {
    /// It is the source, and goes on in the same archive.
    Same,
    /// It takes the source's place, with an archive of its own.
    Successor,
    /// It runs beside the source, perhaps alone and on a smaller machine.
    Copy,
}

/// The dynamic configuration of a restored cluster. `initial` is what a new cluster would get, and `given` the part of it that variables set.
#[must_use]
pub(crate) fn of_restored(
    saved: &Document,
    initial: &Document,
    given: &Document,
    kinship: Kinship,
) -> Document {
    let change = |document: &mut Document, name: &str, value: &Value| {
        if let Value::Object(change) = json!({"postgresql": {"parameters": {name: value}}}) {
            value::patch(document, &change);
        }
    };
    let parameter = |document: &Document, name: &str| {
        value::at(document, &format!("postgresql.parameters.{name}")).cloned()
    };
    let mut document = if kinship == Kinship::Copy {
        initial.clone()
    } else {
        saved.clone()
    };
    match kinship {
        Kinship::Same => {}
        Kinship::Successor => {
            for name in ARCHIVING
                .into_iter()
                .filter(|name| parameter(saved, name).is_some())
            {
                change(&mut document, name, &Value::Null);
            }
            // These lead to the source's archive.
            if let Some(Value::Object(postgresql)) = document.get_mut("postgresql") {
                for section in postgresql.values_mut().filter_map(Value::as_object_mut) {
                    section.shift_remove("restore_command");
                    section.shift_remove("archive_cleanup_command");
                }
            }
        }
        Kinship::Copy => {
            let number = |limit: Option<Value>| value::to_integer(&limit?);
            for name in limits::names() {
                if let Some(limit) = parameter(saved, name)
                    .filter(|it| value::to_integer(it) > number(parameter(initial, name)))
                {
                    change(&mut document, name, &limit);
                }
            }
        }
    }
    // Nobody would start the members of a paused cluster, and a cluster that has backups of its own has been promoted.
    document.shift_remove("pause");
    document.shift_remove("standby_cluster");
    value::patch(&mut document, given);
    document
}

/// Removes `postgresql.pg_hba` and its variants for each role.
pub(crate) fn forget_access_rules(saved: &mut Document) {
    if let Some(Value::Object(postgresql)) = saved.get_mut("postgresql") {
        postgresql.retain(|key, _| !key.starts_with("pg_hba"));
    }
}

/// Keeps a cluster from writing to its archive and from reading it. Two copies of one source have the same system identifier and the same names for
/// different WAL, so pgBackRest cannot keep them apart.
pub(crate) fn turn_archive_off(document: &mut Document) {
    let off = json!({"postgresql": {"parameters": {"archive_mode": "off"}, "recovery_conf": {"restore_command": ""}}});
    if let Value::Object(off) = off {
        value::patch(document, &off);
    }
}

/// The settings of `saved` that `document` does not have with the same value, for the log.
#[must_use]
pub(crate) fn left_out(saved: &Document, document: &Document) -> Vec<String> {
    let differing = saved
        .iter()
        .flat_map(|(name, old)| match (old, document.get(name)) {
            (Value::Object(old), new) => {
                let inner = left_out(
                    old,
                    new.and_then(Value::as_object).unwrap_or(&Document::new()),
                );
                inner.iter().map(|it| format!("{name}.{it}")).collect()
            }
            (old, Some(new)) if value::same(old, new) => Vec::new(),
            _ => vec![name.clone()],
        });
    differing.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_cluster_gets_as_much_as_suits_it_and_variables_win() {
        let document = |value: Value| value.as_object().unwrap().clone();
        let parameters =
            json!({"work_mem": "64MB", "max_connections": 500, "archive_command": "cp %p /old"});
        let saved = document(
            json!({"ttl": 20, "pause": true, "synchronous_mode": true, "postgresql": {"parameters": parameters}}),
        );
        let saved = decode(&encode(&saved)).unwrap();
        let (initial, given) = (
            document(json!({"ttl": 40, "loop_wait": 10})),
            document(json!({"ttl": 40})),
        );
        let lost = |kinship| {
            left_out(&saved, &of_restored(&saved, &initial, &given, kinship))
                .join(" ")
                .replace("postgresql.parameters.", "")
        };
        assert_eq!(lost(Kinship::Same), "ttl pause");
        assert_eq!(lost(Kinship::Successor), "ttl pause archive_command");
        assert_eq!(
            lost(Kinship::Copy),
            "ttl pause synchronous_mode work_mem archive_command"
        );
    }
}
