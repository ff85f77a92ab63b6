//! `postgresql.extensions`: the extensions that it may name, and the library that each needs loaded at the server's start.
//!
//! Other names are refused, because a mistyped library would keep PostgreSQL from starting.

use serde_json::Value;

use super::value;

const EXTENSIONS: [(&str, Option<&str>); 12] = [
    ("auto_explain", Some("auto_explain")),
    ("hypopg", None),
    ("pg_cron", Some("pg_cron")),
    ("pg_partman", Some("pg_partman_bgw")),
    ("pg_repack", None),
    ("pg_stat_statements", Some("pg_stat_statements")),
    ("pgaudit", Some("pgaudit")),
    ("pgvector", None),
    ("postgis", None),
    ("timescaledb", Some("timescaledb")),
    ("vector", None),
    ("wal2json", None),
];

/// Returns the libraries that the setting's value asks for, and a complaint about each name that is not known.
#[must_use]
pub fn libraries(given: &Value) -> (Vec<&'static str>, Vec<String>) {
    let items = match given {
        Value::Null => Vec::new(),
        Value::Array(items) => items.iter().map(value::text).collect(),
        other => vec![value::text(other)],
    };
    let names = items.iter().flat_map(|item| item.split(',')).map(str::trim);
    let (mut libraries, mut complaints) = (Vec::new(), Vec::new());
    for name in names.filter(|name| !name.is_empty()) {
        match EXTENSIONS.iter().find(|(known, _)| *known == name) {
            Some((_, library)) => libraries.extend(library),
            None => complaints.push(format!(
                "{name:?} is not one of {}; if another extension needs preloading, add its library to shared_preload_libraries",
                EXTENSIONS.map(|(known, _)| known).join(", ")
            )),
        }
    }
    (libraries, complaints)
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, FakeEnvironment};

    #[test]
    fn asking_for_an_extension_opens_no_port() {
        let open = |name, value| {
            let environment =
                FakeEnvironment::new(&[("POSTGRES_PASSWORD", "secret"), (name, value)]);
            Config::load(None, &environment)
                .unwrap()
                .config
                .open_ports()
        };
        assert_eq!(open("PATRONI_EXTENSIONS", "pg_cron"), None);
        assert!(open("PATRONI_SCOPE", "demo").is_some());
    }

    #[test]
    fn a_mistyped_extension_is_a_fault() {
        let load = |names| {
            let variables = [("PATRONI_NAME", "n"), ("PATRONI_EXTENSIONS", names)];
            let loaded = Config::load(None, &FakeEnvironment::new(&variables));
            loaded
                .err()
                .map(|faults| faults.to_string())
                .unwrap_or_default()
        };
        assert!(!load("pg_cron, vector").contains("PATRONI_EXTENSIONS"));
        let faults = load("pg_cron,pgcron");
        assert!(
            faults.contains("PATRONI_EXTENSIONS: \"pgcron\" is not one of"),
            "{faults}"
        );
    }
}
