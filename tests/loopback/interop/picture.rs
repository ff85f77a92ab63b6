//! Describes a cluster's externally visible state as lines of text: the store's documents, the members' answers, and the log lines that tools read.
//! Two clusters in the same state produce the same lines.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use howdah_core::types::Lsn;
use serde_json::Value;
use testkit::members::Member as _;

use crate::cluster::{Cluster, Node};
use crate::etcd::{Etcd, coded};

/// The key prefix of the cluster in the store.
const PLACE: &str = "/service/demo/";

/// The routes that are compared by status code only.
const CHECKS: [&str; 16] = [
    "/",
    "/primary",
    "/leader",
    "/standby-leader",
    "/replica",
    "/replica?lag=1MB",
    "/read-only",
    "/read-only-sync",
    "/read-only-quorum",
    "/synchronous",
    "/asynchronous",
    "/quorum",
    "/health",
    "/liveness",
    "/readiness",
    "/failsafe",
];

/// The log messages, with their levels, that log classifiers, operators' tests and runbooks look for.
const TOLD: [(&str, &str); 19] = [
    ("WARNING", "No standbys available!"),
    (
        "WARNING",
        "No active replication connections from Patroni members and synchronous_mode_strict is requested",
    ),
    ("INFO", "replica has been created using "),
    ("INFO", "trying to bootstrap from leader '"),
    ("INFO", "bootstrapped from leader '"),
    ("INFO", "trying to bootstrap a new cluster"),
    ("INFO", "initialized a new cluster"),
    ("INFO", "received switchover request with leader="),
    ("INFO", "received failover request with leader="),
    ("INFO", "acquired session lock as a leader"),
    ("INFO", "promoted self to leader by acquiring session lock"),
    ("ERROR", "Error communicating with DCS"),
    ("ERROR", "failed to update leader lock"),
    ("INFO", "Demoting self (graceful)"),
    ("INFO", "Demoting self (immediate)"),
    ("INFO", "Demoting self (offline)"),
    ("INFO", "Leader key released"),
    ("WARNING", "Postgresql is not running."),
    (
        "CRITICAL",
        "Can't start; there is already a node named 'n2' running",
    ),
];

/// Every document of the cluster, by its name.
pub(crate) fn documents(etcd: &Etcd) -> Vec<(String, String)> {
    // `0` follows `/` in ASCII, so this range covers the whole prefix.
    let end = PLACE.replace("demo/", "demo0");
    let range = format!(
        r#"{{"key": "{}", "range_end": "{}"}}"#,
        coded(PLACE),
        coded(&end)
    );
    let said = etcd.post("/v3/kv/range", &range);
    let (_, body) = said.split_once("\r\n\r\n").unwrap();
    let found: Value = serde_json::from_str(body).unwrap();
    let text = |coded: &Value| {
        let bytes = STANDARD.decode(coded.as_str().unwrap_or_default()).unwrap();
        String::from_utf8(bytes).unwrap()
    };
    let all = found["kvs"].as_array().into_iter().flatten();
    all.map(|pair| {
        let key = text(&pair["key"]);
        let name = key.strip_prefix(PLACE).unwrap();
        (name.to_owned(), text(&pair["value"]))
    })
    .collect()
}

/// Describes the store's documents and the members' answers, metrics and slots.
pub(crate) fn take(etcd: &Etcd, cluster: &Cluster) -> Vec<String> {
    let mut lines = Lines {
        cluster,
        all: Vec::new(),
    };
    for (key, value) in documents(etcd) {
        lines.body(&format!("store {key}"), &value);
    }
    for node in &cluster.nodes {
        for path in CHECKS {
            let status = node.status_of(path);
            lines.all.push(format!("{} {path}: {status:?}", node.name));
        }
        for path in ["/patroni", "/cluster", "/config", "/history"] {
            let (_, body) = node.ask("GET", path, "").unwrap_or_default();
            lines.body(&format!("{} {path}", node.name), &body);
        }
        lines.metrics(node);
        lines.slots(node);
    }
    lines.all
}

/// The messages from `TOLD` that a member has logged after the byte offset `since`.
pub(crate) fn told(node: &Node, since: usize) -> BTreeSet<String> {
    let log = node.log();
    let has = |(level, text): &(&str, &str)| {
        let mut lines = log[since..].lines();
        lines.any(|line| line.contains(&format!(" {level}: ")) && line.contains(text))
    };
    let told = TOLD.iter().filter(|it| has(it));
    told.map(|(level, text)| format!("{} log: {level} {text}", node.name))
        .collect()
}

/// Formats an HTTP answer as a normalized line.
pub(crate) fn answer(cluster: &Cluster, answer: Option<(u16, String)>) -> String {
    let (status, body) = answer.unwrap_or_default();
    format!("answer: {status} {}", alike(cluster, &body))
}

struct Lines<'a> {
    cluster: &'a Cluster,
    all: Vec<String>,
}

impl Lines<'_> {
    /// Adds one line for each JSON value, so that a difference names its field. Text that is not JSON is added whole.
    fn body(&mut self, of: &str, text: &str) {
        match serde_json::from_str(text) {
            Ok(value) => self.value(of, "", &value),
            Err(_) => self
                .all
                .push(format!("{of}: {}", alike(self.cluster, text))),
        }
    }

    fn value(&mut self, of: &str, at: &str, value: &Value) {
        match value {
            Value::Object(parts) if !parts.is_empty() => {
                let mut parts: Vec<_> = parts.iter().collect();
                // Slots are listed in order of creation, which may differ, so sort them.
                if at == ".slots" {
                    parts.sort_by_key(|(name, _)| *name);
                }
                for (name, part) in parts {
                    self.value(of, &format!("{at}.{name}"), part);
                }
            }
            Value::Array(parts) if !parts.is_empty() => {
                for (number, part) in parts.iter().enumerate() {
                    self.value(of, &format!("{at}[{number}]"), part);
                }
            }
            Value::Number(number) => {
                // Mask WAL positions, ports and timestamps. All other numbers are small.
                let is_position = number.as_u64().is_none_or(|number| number > 9_999);
                let text = match is_position {
                    true => "<number>".to_owned(),
                    false => number.to_string(),
                };
                let text = alike(self.cluster, &text);
                self.all.push(format!("{of} {at}: {text}"));
            }
            other => {
                let text = match at {
                    // This is null until the first commit after a start.
                    ".xlog.replayed_timestamp" => "<time>".to_owned(),
                    _ => alike(self.cluster, &other.to_string()),
                };
                self.all.push(format!("{of} {at}: {text}"));
            }
        }
    }

    /// Adds the names and types of Patroni's metrics, and their values where those are 0 or 1.
    fn metrics(&mut self, node: &Node) {
        let (_, body) = node.ask("GET", "/metrics", "").unwrap_or_default();
        for line in body.lines().filter(|line| line.contains("patroni_")) {
            if line.starts_with("# HELP") {
                continue;
            }
            let line = match line.rsplit_once(' ') {
                Some((name, value))
                    if !line.starts_with('#')
                        && (!matches!(value, "0" | "1") || name.contains("timestamp")) =>
                {
                    format!("{name} <number>")
                }
                _ => line.to_owned(),
            };
            self.all.push(format!("{} /metrics {line}", node.name));
        }
    }

    fn slots(&mut self, node: &Node) {
        let slots = node.sql(
            "SELECT string_agg(slot_name || ' ' || slot_type || ' ' || active, ', ' ORDER BY slot_name) FROM pg_replication_slots",
        );
        let slots = slots.unwrap_or_else(|_| "no answer".to_owned());
        self.all.push(format!("{} slots: {slots}", node.name));
    }
}

/// Masks what always differs between two clusters: ports, directories, times, WAL positions and system identifiers.
fn alike(cluster: &Cluster, text: &str) -> String {
    let mut text = text.to_owned();
    for node in &cluster.nodes {
        for (part, name) in [
            (node.dir.display().to_string(), "dir"),
            (node.port.to_string(), "port"),
            (node.rest.to_string(), "rest"),
        ] {
            text = text.replace(&part, &format!("<{name} {}>", node.name));
        }
    }
    let is_part = |c: char| c.is_ascii_alphanumeric() || "/:.+-".contains(c);
    let mut alike = String::new();
    let mut rest = text.as_str();
    while let Some(from) = rest.find(is_part) {
        alike.push_str(&rest[..from]);
        rest = &rest[from..];
        let (word, after) = rest.split_at(rest.find(|c| !is_part(c)).unwrap_or(rest.len()));
        let digits = word.chars().filter(char::is_ascii_digit).count();
        alike.push_str(match word {
            _ if word.contains('/') && word.parse::<Lsn>().is_ok() => "<lsn>",
            _ if word.starts_with("20") && digits >= 8 && word.contains('-') => "<time>",
            _ if word.matches(':').count() >= 2 && digits >= 6 => "<clock>",
            _ if digits == word.len() && digits > 12 => "<system>",
            _ => word,
        });
        rest = after;
    }
    alike + rest
}
