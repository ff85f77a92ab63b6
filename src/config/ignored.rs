//! Finds keys that have no effect where they are, and would otherwise be ignored silently. For example, `synchronus_mode: true` leaves the mode off,
//! and so does `synchronous_mode: true` in the section `postgresql`.
//!
//! Every key that is not understood is reported, with the place or the name that was probably meant. Names that the user chose are not: tags, the
//! sections of custom methods and keys that begin with `x-`. Maps of such names (labels) are not searched.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde_json::{Map, Value};

use super::dynamic::{CONTROLLED_PARAMETERS, LOCAL_ONLY};
use super::layers::Layers;
use super::{names, variables};

/// The key of the dynamic configuration in a configuration file.
const DYNAMIC_KEY: &str = "bootstrap.dcs";

/// Known keys that have no variable (spec/configuration.md §2.4, §3.3, §9).
const KEYS_WITHOUT_VARIABLE: [&str; 25] = [
    "restapi.auth",
    "ctl.auth",
    "etcd.ca_cert",
    "etcd.discovery_srv",
    "etcd.srv_domain",
    "etcd3.ca_cert",
    "etcd3.discovery_srv",
    "etcd3.srv_domain",
    "consul.ca_cert",
    "zookeeper.exhibitor",
    "bootstrap.post_init",
    "bootstrap.users",
    "bootstrap.dcs.adopted_defaults",
    "bootstrap.dcs.inherited_commands",
    "bootstrap.dcs.master_start_timeout",
    "bootstrap.dcs.master_stop_timeout",
    "bootstrap.dcs.move",
    "bootstrap.dcs.permanent_slots",
    "bootstrap.dcs.permanent_replication_slots",
    "bootstrap.dcs.rehearsal",
    "postgresql.name",
    "postgresql.replication",
    "postgresql.superuser",
    "postgresql.pg_rewind",
    "postgresql.create_replica_method",
];

/// Keys whose value names sibling sections.
const METHOD_KEYS: [&str; 3] = ["create_replica_methods", "create_replica_method", "method"];

/// Keys that mark a section as a custom method's. The key that chooses the method may be in the other configuration.
const METHOD_MARKS: [&str; 4] = ["command", "no_params", "no_leader", "keep_data"];

/// The prefix of keys that hold YAML anchors or notes, as in Compose files.
const FREE_PREFIX: &str = "x-";

/// How many unknown keys are compared with the known ones. The loop does that for the dynamic configuration, whatever its size.
const MAX_EXAMINED: usize = 100;

#[derive(Default)]
struct Findings {
    /// The dotted key and the reason.
    found: Vec<(String, String)>,
    examined: usize,
    /// The first key that was not examined, and how many followed it.
    rest: Option<(String, usize)>,
}

/// Each key below `section` that has no effect, as (dotted key, reason).
fn findings(map: &Map<String, Value>, section: &str) -> Vec<(String, String)> {
    let mut findings = Findings::default();
    search(map, section, &mut findings);
    let rest = findings.rest.map(|(key, more)| match more {
        0 => (key, UNKNOWN.to_owned()),
        more => (key, format!("{UNKNOWN}, and so are {more} more")),
    });
    findings.found.into_iter().chain(rest).collect()
}

const UNKNOWN: &str = "is not a known key and is ignored";

/// Warnings about keys of the local configuration that have no effect. Each names the file or variable that set the key.
pub(super) fn of_layers(layers: &Layers) -> Vec<String> {
    let found = findings(&layers.local, "");
    let tell = |(key, reason): (String, String)| match layers.variable_of(&key) {
        Some(variable) => format!("{variable}: {key} {reason}"),
        None => {
            let line = layers.line_of(&key).map(|line| format!(" (line {line})"));
            format!(
                "{} {reason}{}",
                layers.name_of(&key),
                line.unwrap_or_default()
            )
        }
    };
    found.into_iter().map(tell).collect()
}

/// Warnings about keys of the store's `/config` that have no effect.
#[must_use]
pub fn of_dynamic(document: &Map<String, Value>) -> Vec<String> {
    let found = findings(document, DYNAMIC_KEY);
    let tell =
        |(key, reason): (String, String)| format!("{} {reason}", &key[DYNAMIC_KEY.len() + 1..]);
    found.into_iter().map(tell).collect()
}

/// All known dotted keys, and the sections that contain them.
fn known() -> &'static BTreeSet<String> {
    static KNOWN_KEYS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
        let by_role = ["parameters", "pg_hba", "pg_ident"]
            .into_iter()
            .flat_map(|key| {
                ["primary", "replica", "standby_leader"]
                    .map(|role| format!("postgresql.{key}_{role}"))
            });
        let keys = variables::table().iter().map(|row| row.key.clone());
        let mut known = BTreeSet::new();
        for key in keys
            .chain(KEYS_WITHOUT_VARIABLE.map(str::to_owned))
            .chain(by_role)
        {
            let parts: Vec<&str> = key.split('.').collect();
            // Most of the section `postgresql` may be dynamic as well.
            let is_shared = parts[0] == "postgresql"
                && !parts.get(1).is_some_and(|name| LOCAL_ONLY.contains(name));
            for length in 1..=parts.len() {
                let key = parts[..length].join(".");
                if is_shared {
                    known.insert(format!("{DYNAMIC_KEY}.{key}"));
                }
                known.insert(key);
            }
        }
        known
    });
    &KNOWN_KEYS
}

/// The known names in a section. Empty for a map of free names, and for a key that is not a section.
fn names_in(section: &str) -> Vec<&'static str> {
    let inside = |key: &'static String| match section {
        "" => Some(key.as_str()),
        section => key.strip_prefix(section)?.strip_prefix('.'),
    };
    let names = known().iter().filter_map(inside);
    names
        .filter(|name| !name.is_empty() && !name.contains('.'))
        .collect()
}

fn search(map: &Map<String, Value>, section: &str, findings: &mut Findings) {
    let names = names_in(section);
    let is_parameters = section.ends_with("postgresql.parameters");
    if names.is_empty() && !is_parameters {
        return;
    }
    let chosen: BTreeSet<&str> = METHOD_KEYS
        .iter()
        .filter_map(|key| map.get(*key))
        .flat_map(|value| match value {
            Value::Array(items) => items.iter().collect(),
            single => vec![single],
        })
        .filter_map(Value::as_str)
        .collect();
    for (name, value) in map {
        let key = if section.is_empty() {
            name.clone()
        } else {
            format!("{section}.{name}")
        };
        if is_parameters {
            let is_dynamic = section.starts_with(DYNAMIC_KEY);
            findings
                .found
                .extend(parameter(name, is_dynamic).map(|reason| (key, reason)));
        } else if names.contains(&name.as_str()) {
            if let Value::Object(inner) = value {
                search(inner, &key, findings);
            }
        } else if !name.starts_with(FREE_PREFIX) && !chosen.contains(name.as_str()) {
            if findings.examined == MAX_EXAMINED {
                if !is_users_own(section, value) {
                    let rest = findings.rest.take();
                    findings.rest = Some(rest.map_or((key, 0), |(first, more)| (first, more + 1)));
                }
                continue;
            }
            findings.examined += 1;
            let reason = elsewhere(section, name)
                .map(|place| format!("has no effect here: it belongs in {place}"))
                .or_else(|| {
                    let known = names::closest_match(name, names.iter().copied())?;
                    Some(format!("is not a known key; did you mean {known}?"))
                })
                .or_else(|| {
                    let is_setting = section.ends_with("postgresql") && !value.is_object();
                    is_setting.then(|| {
                        "has no effect here: parameters of PostgreSQL belong in `parameters`"
                            .to_owned()
                    })
                })
                .or_else(|| (!is_users_own(section, value)).then(|| UNKNOWN.to_owned()));
            findings.found.extend(reason.map(|reason| (key, reason)));
        }
    }
}

/// Whether a key that is not known may have a name that the user chose.
fn is_users_own(section: &str, value: &Value) -> bool {
    let holds_methods = section == "bootstrap" || section.ends_with("postgresql");
    section == "tags" || holds_methods && METHOD_MARKS.iter().any(|key| value.get(key).is_some())
}

/// Why this PostgreSQL parameter has no effect here, if it has none. Some parameters must be the same on all members, and others are derived from
/// Howdah's settings.
fn parameter(name: &str, is_dynamic: bool) -> Option<String> {
    let place = match name.to_ascii_lowercase().as_str() {
        "port" | "listen_addresses" => "`postgresql.listen`",
        "cluster_name" => "`scope`",
        // `hot_standby` is always on.
        "hot_standby" => return None,
        other if !is_dynamic && CONTROLLED_PARAMETERS.contains(&other) => CLUSTER_CONFIG_HINT,
        _ => return None,
    };
    Some(format!("has no effect here: it belongs in {place}"))
}

const CLUSTER_CONFIG_HINT: &str = "the cluster's configuration (`bootstrap.dcs` for a new cluster, `patronictl edit-config` later)";
const TOP_LEVEL_HINT: &str =
    "the cluster's configuration itself, outside of its section `postgresql`";
const LOCAL_CONFIG_HINT: &str = "each node's own configuration";

/// Where a name belongs, if it is known elsewhere but not in this section.
fn elsewhere(section: &str, name: &str) -> Option<String> {
    let dynamic = |section: &str| names_in(&format!("{DYNAMIC_KEY}{section}")).contains(&name);
    let place = match section {
        "" if dynamic("") => CLUSTER_CONFIG_HINT,
        "postgresql" if dynamic("") || dynamic(".postgresql") => CLUSTER_CONFIG_HINT,
        DYNAMIC_KEY if names_in("").contains(&name) => LOCAL_CONFIG_HINT,
        "bootstrap.dcs.postgresql" if LOCAL_ONLY.contains(&name) => LOCAL_CONFIG_HINT,
        "bootstrap.dcs.postgresql" if dynamic("") => TOP_LEVEL_HINT,
        section => {
            let below = |inner: &&str| {
                names_in(format!("{section}.{inner}").trim_start_matches('.')).contains(&name)
            };
            let places: Vec<&str> = names_in(section).into_iter().filter(below).collect();
            return match places[..] {
                [only] => Some(format!("its section `{only}`")),
                // A key that has lost its indentation may come from any of them, and most come from this one.
                _ if section.is_empty() && places.contains(&"postgresql") => {
                    Some("its section `postgresql`".to_owned())
                }
                _ => None,
            };
        }
    };
    Some(place.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn of(document: Value) -> Vec<String> {
        of_dynamic(document.as_object().unwrap())
    }

    fn of_file(document: Value) -> Vec<String> {
        findings(document.as_object().unwrap(), "")
            .into_iter()
            .map(|(key, reason)| format!("{key} {reason}"))
            .collect()
    }

    #[test]
    fn a_near_miss_is_told_with_what_was_meant() {
        assert_eq!(
            of(
                json!({"synchronus_mode": true, "postgresql": {"use_pg_rewnd": true}, "standby_cluster": {"hots": "a"}})
            ),
            [
                "synchronus_mode is not a known key; did you mean synchronous_mode?",
                "postgresql.use_pg_rewnd is not a known key; did you mean use_pg_rewind?",
                "standby_cluster.hots is not a known key; did you mean host?",
            ]
        );
    }

    #[test]
    fn a_known_key_in_another_place_is_told_with_its_own() {
        let cluster =
            |key: &str| format!("{key} has no effect here: it belongs in {CLUSTER_CONFIG_HINT}");
        let node =
            |key: &str| format!("{key} has no effect here: it belongs in {LOCAL_CONFIG_HINT}");
        let parameters = |key: &str| {
            format!("{key} has no effect here: parameters of PostgreSQL belong in `parameters`")
        };
        let below = |key: &str, place: &str| {
            format!("{key} has no effect here: it belongs in its section `{place}`")
        };
        assert_eq!(
            of_file(json!({
                "ttl": 30, "standby_cluster": {"host": "h"},
                "postgresql": {
                    "slots": {"a": {}}, "ignore_slots": [], "use_slots": false, "max_connections": 500, "on_role_change": "/x",
                    "parameters": {"max_connections": 500, "Port": 1, "hot_standby": true, "work_mem": "1MB", "a.b": 1},
                },
                "restapi": {"username": "u"}, "bootstrap": {"loop_wait": 5},
            })),
            [
                cluster("ttl"),
                cluster("standby_cluster"),
                cluster("postgresql.slots"),
                cluster("postgresql.ignore_slots"),
                cluster("postgresql.use_slots"),
                parameters("postgresql.max_connections"),
                below("postgresql.on_role_change", "callbacks"),
                cluster("postgresql.parameters.max_connections"),
                "postgresql.parameters.Port has no effect here: it belongs in `postgresql.listen`"
                    .to_owned(),
                below("restapi.username", "authentication"),
                below("bootstrap.loop_wait", "dcs"),
            ]
        );
        assert_eq!(
            of(json!({
                "tags": {"nofailover": true}, "watchdog": {}, "use_pg_rewind": true,
                "postgresql": {"listen": "*", "authentication": {}, "shared_buffers": "1GB", "parameters": {"max_connections": 5}, "slots": {"a": {}}},
            })),
            [
                node("tags"),
                node("watchdog"),
                below("use_pg_rewind", "postgresql"),
                node("postgresql.listen"),
                node("postgresql.authentication"),
                parameters("postgresql.shared_buffers"),
                format!("postgresql.slots has no effect here: it belongs in {TOP_LEVEL_HINT}"),
            ]
        );
    }

    #[test]
    fn only_the_first_hundred_are_examined() {
        let keys = |count| Value::Object((0..count).map(|n| (format!("k{n}"), json!(1))).collect());
        let unknown = |n| format!("k{n} is not a known key and is ignored");
        assert_eq!(of(keys(100)), Vec::from_iter((0..100).map(unknown)));
        let many = of(keys(50_000));
        assert_eq!(many.len(), 101);
        assert_eq!(
            many[100],
            "k100 is not a known key and is ignored, and so are 49899 more"
        );
    }

    #[test]
    fn any_other_key_is_told_too() {
        let unknown = |key: &str| format!("{key} is not a known key and is ignored");
        assert_eq!(
            of(
                json!({"durability": "high", "standby_cluster": {"region": "a"}, "postgresql": {"extras": {"a": 1}}})
            ),
            ["durability", "standby_cluster.region", "postgresql.extras"].map(unknown)
        );
        assert_eq!(
            of_file(
                json!({"region": "a", "restapi": {"colour": 1}, "postgresql": {"authentication": {"superuser": {"colour": 1}}}})
            ),
            [
                "region",
                "restapi.colour",
                "postgresql.authentication.superuser.colour"
            ]
            .map(unknown)
        );
    }

    #[test]
    fn names_of_the_users_own_choosing_are_not() {
        let fine = json!({
            "x-note": "x", "master_start_timeout": 5, "permanent_slots": {"slot": {}}, "slots": {"tll": {}},
            "postgresql": {
                "parameters": {"shared_bufers": "1GB"}, "parameters_replica": {}, "pg_hba_primary": [], "create_replica_method": ["x"],
                "create_replica_methods": ["base_backup"], "base_backup": {"command": "x"}, "wal_g": {"command": "x"},
            },
        });
        assert_eq!(of(fine), Vec::<String>::new());
        let file = json!({
            "x-anchors": {"a": 1}, "tags": {"zone": "a", "datacenter": "b"}, "kubernetes": {"labels": {"slots": "x"}},
            "bootstrap": {"method": "restore", "restore": {"command": "x", "ttl": 5}, "other": {"command": "y"}},
        });
        assert_eq!(of_file(file), Vec::<String>::new());
    }
}
