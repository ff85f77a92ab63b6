//! A router's counters, as it sends them to its agent and as `/metrics` shows them.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::pooler::PoolerCounters;

/// Why a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseReason {
    /// The client left.
    Client,
    /// The server closed the connection.
    Server,
    /// The port no longer leads to the session's server.
    Deposed,
    /// No server became available in time.
    NoServer,
    TooMany,
    /// A network failure, or a client that stayed silent.
    Broken,
}

impl CloseReason {
    pub const ALL: [(CloseReason, &'static str); 6] = [
        (CloseReason::Client, "client"),
        (CloseReason::Server, "server"),
        (CloseReason::Deposed, "deposed"),
        (CloseReason::NoServer, "no_server"),
        (CloseReason::TooMany, "too_many"),
        (CloseReason::Broken, "broken"),
    ];
}

/// A snapshot of the counters of both ports: the body of `POST /router`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RouterCounters {
    /// The counters of the port for the primary.
    pub primary: PortCounters,
    /// The counters of the port for replicas.
    pub replica: PortCounters,
    /// The port for the primary is closed, because this member is partitioned from the cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partitioned: bool,
    /// The last figures of the pooler, if the router has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pooler: Option<PoolerCounters>,
}

impl RouterCounters {
    /// Renders the counters in Prometheus' text format. `labels` precede the port's label, and each must end with a comma.
    #[must_use]
    pub fn metrics(&self, labels: &str) -> String {
        let ports = [("primary", &self.primary), ("replica", &self.replica)];
        type Read = fn(&PortCounters) -> f64;
        let metrics: [(&str, &str, &str, Read); 5] = [
            (
                "howdah_router_connections_total",
                "counter",
                "Connections that came to the router, by where they lead.",
                |port| port.accepted as f64,
            ),
            (
                "howdah_router_connections",
                "gauge",
                "Connections that are open.",
                |port| port.open as f64,
            ),
            (
                "howdah_router_waiting",
                "gauge",
                "Connections that wait for a server.",
                |port| port.waiting as f64,
            ),
            (
                "howdah_router_waits_total",
                "counter",
                "Connections that had to wait for a server.",
                |port| port.waited as f64,
            ),
            (
                "howdah_router_wait_seconds_total",
                "counter",
                "Time that connections waited for a server.",
                |port| port.waited_millis as f64 / 1000.0,
            ),
        ];
        let mut text = String::new();
        // Writing to a String cannot fail.
        for (name, kind, help, read) in metrics {
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
            for (port, counters) in ports {
                let _ = writeln!(text, "{name}{{{labels}port=\"{port}\"}} {}", read(counters));
            }
        }
        let name = "howdah_router_ended_total";
        let help = "Connections that ended, by reason.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for (port, counters) in ports {
            let is_known = |reason: &str| CloseReason::ALL.iter().any(|(_, name)| *name == reason);
            for (reason, count) in counters.ended.iter().filter(|(reason, _)| is_known(reason)) {
                let labels = format!("{labels}port=\"{port}\",reason=\"{reason}\"");
                let _ = writeln!(text, "{name}{{{labels}}} {count}");
            }
        }
        text.extend(self.pooler.as_ref().map(|pooler| pooler.metrics(labels)));
        text
    }
}

/// A snapshot of the counters of one port.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
// The API repeats this name in its answer to a malformed body.
#[serde(expecting = "struct PortTally")]
pub struct PortCounters {
    /// Connections since the router was started.
    pub accepted: u64,
    /// Connections that are open.
    pub open: u64,
    /// Open connections that wait for a server.
    pub waiting: u64,
    /// Connections that had to wait for a server, not counting those that are still waiting.
    pub waited: u64,
    /// The total time that connections have waited, in milliseconds.
    pub waited_millis: u64,
    /// Ended connections by reason.
    pub ended: BTreeMap<String, u64>,
}
