//! `postgresql.extensions`: the extensions that it may name, and what each needs.
//!
//! Other names are refused, because a mistyped library would keep PostgreSQL from starting.

use serde_json::Value;

use super::value;

/// An extension that the setting may name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extension {
    name: &'static str,
    /// The library that the server must load at its start.
    pub library: Option<&'static str>,
    /// Its name in `CREATE EXTENSION`, unless it is only a library.
    pub sql_name: Option<&'static str>,
}

const fn extension(name: &'static str, library: Option<&'static str>) -> Extension {
    Extension {
        name,
        library,
        sql_name: Some(name),
    }
}

const EXTENSIONS: [Extension; 12] = [
    Extension {
        sql_name: None,
        ..extension("auto_explain", Some("auto_explain"))
    },
    extension("hypopg", None),
    extension("pg_cron", Some("pg_cron")),
    extension("pg_partman", Some("pg_partman_bgw")),
    extension("pg_repack", None),
    extension("pg_stat_statements", Some("pg_stat_statements")),
    extension("pgaudit", Some("pgaudit")),
    Extension {
        name: "pgvector",
        ..extension("vector", None)
    },
    extension("postgis", None),
    extension("timescaledb", Some("timescaledb")),
    extension("vector", None),
    Extension {
        sql_name: None,
        ..extension("wal2json", None)
    },
];

/// The name of an extension in `CREATE EXTENSION`, and the library without which it does not work.
#[must_use]
pub fn needs(name: &str) -> (&str, Option<&'static str>) {
    let Some(known) = EXTENSIONS.iter().find(|known| known.name == name) else {
        return (name, None);
    };
    // A library of another name is an optional worker.
    let library = known.library.filter(|it| Some(*it) == known.sql_name);
    (known.sql_name.unwrap_or(name), library)
}

/// Returns the extensions that the setting's value names, and a complaint about each name that is not known.
#[must_use]
pub fn read(given: &Value) -> (Vec<Extension>, Vec<String>) {
    let items = match given {
        Value::Null => Vec::new(),
        Value::Array(items) => items.iter().map(value::text).collect(),
        other => vec![value::text(other)],
    };
    let names = items.iter().flat_map(|item| item.split(',')).map(str::trim);
    let (mut named, mut complaints) = (Vec::new(), Vec::new());
    for name in names.filter(|name| !name.is_empty()) {
        match EXTENSIONS.iter().find(|known| known.name == name) {
            Some(known) => named.push(*known),
            None => complaints.push(format!(
                "{name:?} is not one of {}; if another extension needs preloading, add its library to shared_preload_libraries",
                EXTENSIONS.map(|known| known.name).join(", ")
            )),
        }
    }
    (named, complaints)
}

#[cfg(test)]
mod tests {
    use crate::{Config, FakeEnvironment};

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
