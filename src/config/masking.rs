//! Hides the parts of the dynamic configuration that may hold a secret from those who may not change it (SECURITY.md).

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::hba::{self, HostRule};
use super::server_files::Statement;
use super::value;

/// Stands in the place of hidden text.
const MARKER: &str = "<hidden>";

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let endings = ["command", "conninfo", "password"];
    endings.iter().any(|it| name.ends_with(it))
}

fn hide(value: &mut Value) {
    let is_switch = value::parse_bool(value).is_some();
    match value {
        Value::String(text) if !is_switch && !text.is_empty() => MARKER.clone_into(text),
        Value::Array(items) => items.iter_mut().for_each(hide),
        Value::Object(fields) => fields.values_mut().for_each(hide),
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn hide_by_name(fields: &mut Map<String, Value>) {
    for (name, value) in fields {
        match value {
            _ if is_secret_name(name) => hide(value),
            Value::Object(inner) => hide_by_name(inner),
            _ => {}
        }
    }
}

/// Hides commands, connection strings, access rules, and the text of parameters that PostgreSQL itself does not define. `defined` has the names of
/// those that it does, in lower case.
pub fn mask(document: &mut Map<String, Value>, defined: &BTreeSet<String>) {
    hide_by_name(document);
    let section = document.get_mut("postgresql");
    for (key, value) in section.and_then(Value::as_object_mut).into_iter().flatten() {
        match value {
            Value::Object(parameters) if key.starts_with("parameters") => {
                let is_defined = |name: &str| defined.contains(&name.to_ascii_lowercase());
                let others = parameters.iter_mut().filter(|it| !is_defined(it.0));
                others.for_each(|(_, value)| hide(value));
            }
            // The rest has access rules, and the user's scripts with their options.
            _ => hide(value),
        }
    }
}

/// The value of a parameter that waits for a restart, as anyone may see it.
#[must_use]
pub fn of_pending(name: &str, text: &str) -> Value {
    let mut shown = Value::from(text);
    if (is_secret_name(name) || name.contains('.')) && text.parse::<i32>().is_err() {
        hide(&mut shown);
    }
    shown
}

/// Whether a message of PostgreSQL repeats something that may be secret from these settings or from these rules of pg_hba.conf.
#[must_use]
pub fn is_repeated_in(message: &str, settings: &[Statement], rules: &str) -> bool {
    /// Anything shorter would turn up by chance.
    const MIN_LENGTH: usize = 4;
    let hidden = settings
        .iter()
        .filter(|it| of_pending(&it.name, &it.value) == MARKER);
    // The server fills in a command's placeholders.
    let of_settings = hidden.flat_map(|it| {
        it.value
            .split('%')
            .map(|part| part.chars().skip(1).collect())
    });
    let lines = hba::lines(rules);
    let options = lines
        .iter()
        .filter_map(|(_, fields)| match fields.first()?.as_str() {
            "local" => fields.get(4..),
            _ => Some(HostRule::of(fields)?.options),
        });
    let of_rules = options
        .flatten()
        .map(|it| hba::name(it.split_once('=').map_or(it, |(_, value)| value)));
    of_settings
        .chain(of_rules)
        .any(|part: String| part.trim().len() >= MIN_LENGTH && message.contains(part.trim()))
}

/// Why this document must be neither stored nor used, if it was read without a credential.
#[must_use]
pub fn refusal(document: &Map<String, Value>) -> Option<String> {
    masked_key(document).map(|key| {
        format!("{key} has {MARKER} in the place of its value, as the REST API shows it to a caller without the credential for changes")
    })
}

/// The first key whose value is the marker.
fn masked_key(document: &Map<String, Value>) -> Option<String> {
    fn within(value: &Value) -> Option<String> {
        match value {
            Value::Object(fields) => masked_key(fields).map(|it| format!(".{it}")),
            Value::Array(items) => items.iter().find_map(within),
            _ => (value == MARKER).then(String::new),
        }
    }
    (document.iter()).find_map(|(key, value)| Some(format!("{key}{}", within(value)?)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn masked(document: &Value) -> Map<String, Value> {
        let defined = ["work_mem", "archive_command", "password_encryption"];
        let mut document = document.as_object().unwrap().clone();
        mask(&mut document, &defined.map(str::to_owned).into());
        document
    }

    #[test]
    fn a_message_that_repeats_a_secret_is_told_from_one_that_does_not() {
        let text = "ssl_passphrase_command = 'TOKEN=hush get %p'\nssl_key_file = '/tls/server.key'";
        let settings = crate::server_files::of_text(text, "conf".as_ref(), 0);
        let rules = "host all all all ldap ldapbindpasswd=first second";
        for (message, is_secret) in [
            (r#"FATAL: command "TOKEN=hush get Enter" failed"#, true),
            (
                "authentication option not in name=value format: second",
                true,
            ),
            (
                r#"FATAL: private key file "/tls/server.key" has group or world access"#,
                false,
            ),
        ] {
            assert_eq!(
                is_repeated_in(message, &settings, rules),
                is_secret,
                "{message}"
            );
        }
    }

    #[test]
    fn each_place_of_a_secret_is_hidden_and_then_found() {
        for (key, secret) in [
            (
                "postgresql.parameters.archive_command",
                json!("KEY=hush cp"),
            ),
            ("postgresql.parameters.app.jwt", json!("hush")),
            ("postgresql.parameters.jwt", json!("hush")),
            ("postgresql.parameters_replica.app.jwt", json!("hush")),
            ("postgresql.recovery_conf.primary_conninfo", json!("hush")),
            ("postgresql.pg_hba", json!(["ldapbindpasswd=hush"])),
            ("postgresql.wal_g.key", json!("hush")),
            ("standby_cluster.restore_command", json!("hush")),
        ] {
            let document = key.splitn(3, '.').collect::<Vec<_>>().into_iter().rev();
            let document = document.fold(secret, |inner, part| json!({part: inner}));
            let shown = masked(&document);
            assert_eq!(masked_key(&shown).as_deref(), Some(key));
            assert!(!Value::from(shown).to_string().contains("hush"), "{key}");
        }
    }

    #[test]
    fn ordinary_settings_stay() {
        let document = json!({
            "ttl": 30, "synchronous_mode": "quorum", "standby_cluster": {"host": "a"}, "slots": {"cdc": {"type": "logical"}},
            "postgresql": {"use_slots": "true", "parameters": {
                "Work_Mem": "4MB", "password_encryption": "md5", "archive_command": "", "auto_explain.log_analyze": "on", "pg_stat_statements.max": 100,
            }},
        });
        assert_eq!(masked_key(&masked(&document)), None);
    }

    #[test]
    fn a_pending_restart_shows_numbers_and_what_postgresql_defines() {
        assert_eq!(of_pending("shared_buffers", "1GB"), "1GB");
        assert_eq!(of_pending("pg_stat_statements.max", "100"), "100");
        assert_eq!(of_pending("vault.key", "hush"), MARKER);
        assert_eq!(of_pending("restore_command", "hush"), MARKER);
    }
}
