//! `--generate-sample-config`: a commented configuration to start from (spec/configuration.md §8.2).
//!
//! Values come from the environment where it has them. Values that only the user can know are `#FIXME`.

use std::path::{Path, PathBuf};
use std::process::Command;

use howdah_core::lease::DEFAULT_TTL;
use howdah_core::types::PgVersion;
use serde_json::{Map, Value, json};

use super::{Environment, Faults, env, value, variables, yaml};

/// The placeholder for a value that only the user knows.
pub const FIXME: &str = "#FIXME";

/// Sections in the order of the output; other top-level keys are not printed.
const SECTION_ORDER: [&[&str]; 3] = [
    &[
        "scope",
        "namespace",
        "name",
        "log",
        "restapi",
        "ctl",
        "citus",
    ],
    super::store_table::STORE_SECTIONS,
    &["bootstrap", "postgresql", "watchdog", "tags"],
];

/// Why the sample could not be generated.
#[derive(Debug, thiserror::Error)]
pub enum SampleError {
    /// PostgreSQL's version, on which some settings depend, could not be determined.
    #[error("Failed to get postgres version: {0}")]
    Version(String),
    /// The environment has faults.
    #[error(transparent)]
    Environment(#[from] Faults),
}

/// Makes the sample; asks the configured `postgres` program for its version.
///
/// # Errors
/// Fails if the environment has faults or `postgres --version` gives no version.
pub fn generate(environment: &dyn Environment) -> Result<String, SampleError> {
    let given = given(environment)?;
    let text = |key: &str| value::at(&given, key)?.as_str();
    let name = text("postgresql.bin_name.postgres").unwrap_or("postgres");
    let directory = text("postgresql.bin_dir")
        .filter(|d| !d.is_empty())
        .map(PathBuf::from)
        .or_else(|| environment.postgres_bin_dir());
    let program = directory.map_or_else(|| PathBuf::from(name), |directory| directory.join(name));
    let version = version_of(&program).map_err(SampleError::Version)?;
    render(environment, version)
}

/// The version of a `postgres` program.
fn version_of(program: &Path) -> Result<PgVersion, String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    PgVersion::in_output(&text)
        .ok_or_else(|| format!("{} --version printed {:?}", program.display(), text.trim()))
}

/// All settings from the environment, as one configuration.
pub fn given(environment: &dyn Environment) -> Result<Map<String, Value>, Faults> {
    let mut faults = Vec::new();
    let reading = env::read(environment, &mut faults);
    if !faults.is_empty() {
        return Err(Faults(faults));
    }
    let mut given = reading.document.unwrap_or_default();
    value::patch(&mut given, &reading.settings);
    Ok(given)
}

/// The sample for a version of PostgreSQL; no trailing newline.
///
/// # Errors
/// Fails if the environment has faults.
pub fn render(environment: &dyn Environment, version: PgVersion) -> Result<String, SampleError> {
    let mut config = template(environment, version);
    value::patch(&mut config, &given(environment)?);
    fill_dependent(&mut config, version);
    Ok(text(&config))
}

/// The text of a configuration in the order of the sample; no trailing newline.
pub fn text(config: &Map<String, Value>) -> String {
    let mut text = String::new();
    for key in SECTION_ORDER.concat() {
        let Some(section) = config.get(key) else {
            continue;
        };
        if section.is_object() {
            text.push('\n');
        }
        match (key, section) {
            ("bootstrap", Value::Object(bootstrap)) => text.push_str(&bootstrap_text(bootstrap)),
            _ => text.push_str(&yaml::emit(&json!({ key: section }))),
        }
    }
    text.trim_end().to_owned()
}

/// This host's address as it is written before a port.
pub fn host_address(environment: &dyn Environment) -> String {
    match environment.host_address() {
        Some(address) if address.is_ipv6() => format!("[{address}]"),
        Some(address) => address.to_string(),
        None => FIXME.to_owned(),
    }
}

pub fn template(environment: &dyn Environment, version: PgVersion) -> Map<String, Value> {
    let address = host_address(environment);
    let name = environment.host_name().unwrap_or_else(|| FIXME.to_owned());
    let log = |key: &str| {
        variables::by_key(&format!("log.{key}"))
            .and_then(env::preset)
            .unwrap_or(Value::Null)
    };
    let mut template = json!({
        "scope": FIXME,
        "name": name,
        "log": {"type": log("type"), "level": log("level"), "traceback_level": log("traceback_level"), "format": log("format"), "max_queue_size": log("max_queue_size")},
        "restapi": {"connect_address": format!("{address}:8008"), "listen": format!("{address}:8008")},
        "bootstrap": {"dcs": {
            "loop_wait": 10, "retry_timeout": 10, "ttl": DEFAULT_TTL.as_secs(),
            "postgresql": {
                "parameters": {
                    "hot_standby": "on", "max_connections": 100, "max_locks_per_transaction": 64, "max_prepared_transactions": 0,
                    "max_replication_slots": 10, "max_wal_senders": 10, "max_worker_processes": 8, "track_commit_timestamp": "off",
                    "wal_log_hints": "on",
                },
                "use_slots": true,
            },
        }},
        "postgresql": {
            "authentication": {
                "replication": {"username": "replicator", "password": FIXME},
                "superuser": {"username": "postgres", "password": FIXME},
            },
            "bin_dir": "",
            "connect_address": format!("{address}:5432"),
            "data_dir": FIXME,
            "listen": format!("{address}:5432"),
            "parameters": {"password_encryption": encryption(version)},
        },
        // Patroni's sample also has `nosync`, which its own check refuses beside `sync_priority`.
        "tags": {"failover_priority": 1, "sync_priority": 1, "noloadbalance": false, "clonefrom": true, "nostream": false},
    });
    let (keep, amount) = if version.at_least(13) {
        ("wal_keep_size", json!("128MB"))
    } else {
        ("wal_keep_segments", json!(8))
    };
    let wal_level = if version >= PgVersion(90_600) {
        "replica"
    } else {
        "hot_standby"
    };
    let parameters = &mut template["bootstrap"]["dcs"]["postgresql"]["parameters"];
    parameters[keep] = amount;
    parameters["wal_level"] = json!(wal_level);
    if version.at_least(11) {
        template["postgresql"]["authentication"]["rewind"] =
            json!({"username": "rewind_user", "password": FIXME});
    }
    template.as_object().cloned().unwrap_or_default()
}

fn encryption(version: PgVersion) -> &'static str {
    if version.at_least(10) {
        "scram-sha-256"
    } else {
        "md5"
    }
}

/// The sample's `postgresql.pg_hba`, for this replication user and authentication method.
pub(super) fn access_rules(user: &str, method: &str) -> Value {
    json!([
        format!("host all all all {method}"),
        format!("host replication {user} all {method}")
    ])
}

/// Fills in the defaults that depend on values which the environment may have set.
fn fill_dependent(config: &mut Map<String, Value>, version: PgVersion) {
    let look = |path: &str| {
        let mut parts = path.split('.');
        let first = config.get(parts.next()?)?;
        parts
            .try_fold(first, |value, part| value.get(part))
            .cloned()
    };
    let user = look("postgresql.authentication.replication.username")
        .map_or_else(|| "replicator".to_owned(), |user| value::text(&user));
    let hints = look("bootstrap.dcs.postgresql.parameters.wal_log_hints")
        .and_then(|hints| value::parse_bool(&hints))
        .unwrap_or(false);
    let (has_hba, has_rewind) = (
        look("postgresql.pg_hba").is_some(),
        look("bootstrap.dcs.postgresql.use_pg_rewind").is_some(),
    );
    let method = encryption(version);
    if !has_hba {
        env::put(config, "postgresql.pg_hba", access_rules(&user, method));
    }
    if !has_rewind {
        env::put(
            config,
            "bootstrap.dcs.postgresql.use_pg_rewind",
            Value::Bool(hints),
        );
    }
}

fn bootstrap_text(bootstrap: &Map<String, Value>) -> String {
    let mut text = String::from(
        "# Used once, by the node that creates the cluster; later changes here have no effect.\nbootstrap:\n\
         \x20 # Becomes the dynamic configuration of the whole cluster, kept in the store.\n\
         \x20 # Change it later with `howdah ctl edit-config` or PATCH /config.\n",
    );
    let mut ordered = bootstrap.clone();
    if let Some(Value::Object(dcs)) = bootstrap.get("dcs") {
        let first = ["loop_wait", "retry_timeout", "ttl"];
        let mut sorted: Map<String, Value> = first
            .iter()
            .filter_map(|key| Some(((*key).to_owned(), dcs.get(*key)?.clone())))
            .collect();
        // A key that is inserted again keeps its place.
        sorted.extend(dcs.clone());
        ordered.shift_remove("dcs");
        text.push_str(&indented(&yaml::emit(&json!({ "dcs": sorted }))));
    }
    if !ordered.is_empty() {
        text.push_str("  # How the new cluster is made.\n");
        text.push_str(&indented(&yaml::emit(&Value::Object(ordered))));
    }
    text
}

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, FakeEnvironment};

    #[test]
    fn the_sample_is_a_configuration_without_a_flaw() {
        let environment = FakeEnvironment::new(&[
            ("PATRONI_SCOPE", "demo"),
            ("PATRONI_ETCD3_HOSTS", "h:2379"),
            ("PATRONI_SUPERUSER_PASSWORD", "on"),
            ("PATRONI_REPLICATION_USERNAME", "rep"),
            ("PATRONI_TTL", "20"),
        ]);
        let text = render(&environment, PgVersion(170_000)).unwrap();
        assert!(
            !text.ends_with('\n')
                && text.starts_with("scope: demo\nname: host1\n\nlog:\n  type: plain\n"),
            "{text}"
        );
        let Value::Object(config) = yaml::parse(&text).unwrap() else {
            panic!("{text}")
        };
        assert_eq!(
            config["postgresql"]["authentication"]["superuser"]["password"],
            "on"
        );
        assert_eq!(
            config["postgresql"]["pg_hba"],
            json!([
                "host all all all scram-sha-256",
                "host replication rep all scram-sha-256"
            ])
        );
        assert_eq!(config["bootstrap"]["dcs"]["ttl"], 20);
        assert_eq!(
            config["bootstrap"]["dcs"]["postgresql"]["use_pg_rewind"],
            true
        );
        assert_eq!(
            config["bootstrap"]["dcs"]["postgresql"]["parameters"]["wal_keep_size"],
            "128MB"
        );
        let order: Vec<&str> = config.keys().map(String::as_str).collect();
        assert_eq!(
            order,
            [
                "scope",
                "name",
                "log",
                "restapi",
                "etcd3",
                "bootstrap",
                "postgresql",
                "tags"
            ]
        );
        let first: Vec<&str> = config["bootstrap"]["dcs"]
            .as_object()
            .unwrap()
            .keys()
            .take(3)
            .map(String::as_str)
            .collect();
        assert_eq!(first, ["loop_wait", "retry_timeout", "ttl"]);

        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), &text).unwrap();
        let loaded = Config::load(Some(file.path()), &FakeEnvironment::default()).unwrap();
        assert_eq!(loaded.warnings, Vec::<String>::new());
    }

    #[test]
    fn old_versions() {
        let text = render(&FakeEnvironment::default(), PgVersion(90_500)).unwrap();
        for expected in [
            "wal_keep_segments: 8",
            "wal_level: hot_standby",
            "password_encryption: md5",
            "data_dir: '#FIXME'",
        ] {
            assert!(text.contains(expected), "{expected}\n{text}");
        }
        assert!(!text.contains("rewind_user"));
    }

    #[test]
    fn without_a_server_there_is_none() {
        let environment = FakeEnvironment::new(&[("PATRONI_POSTGRESQL_BIN_DIR", "/nonexistent")]);
        let error = generate(&environment).unwrap_err().to_string();
        assert!(
            error.starts_with("Failed to get postgres version: /nonexistent/postgres: "),
            "{error}"
        );
    }
}
