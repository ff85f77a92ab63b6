//! The router's counters, and the form in which it sends them to its agent, whose REST API publishes them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use crate::pooler::{PoolerCounters, Servers, SharedCounters};

use super::clients::Clients;
use super::routing::Port;

/// Why a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CloseReason {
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
    const ALL: [(CloseReason, &'static str); 6] = [
        (CloseReason::Client, "client"),
        (CloseReason::Server, "server"),
        (CloseReason::Deposed, "deposed"),
        (CloseReason::NoServer, "no_server"),
        (CloseReason::TooMany, "too_many"),
        (CloseReason::Broken, "broken"),
    ];
}

/// The counters of one port.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) accepted: AtomicU64,
    pub(super) open: AtomicU64,
    pub(super) waiting: AtomicU64,
    /// Connections that had to wait for a server.
    pub(super) waited: AtomicU64,
    /// The total time that connections have waited.
    pub(super) waited_micros: AtomicU64,
    ended: [AtomicU64; CloseReason::ALL.len()],
}

impl Counts {
    pub(super) fn end(&self, ending: CloseReason) {
        add(&self.ended[ending as usize], 1);
    }

    fn counters(&self) -> PortCounters {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let ended = CloseReason::ALL.iter().map(|(ending, name)| {
            let count = read(&self.ended[*ending as usize]);
            ((*name).to_owned(), count)
        });
        PortCounters {
            accepted: read(&self.accepted),
            open: read(&self.open),
            waiting: read(&self.waiting),
            waited: read(&self.waited),
            waited_millis: read(&self.waited_micros) / 1000,
            ended: ended.collect(),
        }
    }
}

/// The counters of both ports. One thread writes them, and others read them.
#[derive(Debug, Default)]
pub(super) struct LiveCounters {
    primary: Counts,
    replica: Counts,
    pub(super) is_partitioned: AtomicBool,
    pub(super) pooler: SharedCounters,
    pub(super) pooled: Arc<Servers>,
    pub(super) loopback: super::loopback::Loopback,
    pub(super) client_rules: super::client_rules::ClientRules,
    pub(super) clients: Clients,
}

impl LiveCounters {
    pub(super) fn of(&self, port: Port) -> &Counts {
        match port {
            Port::Primary => &self.primary,
            Port::Replica => &self.replica,
        }
    }

    pub(super) fn counters(&self) -> RouterCounters {
        RouterCounters {
            primary: self.primary.counters(),
            replica: self.replica.counters(),
            is_partitioned: self.is_partitioned.load(Ordering::Relaxed),
            pooler: self.pooler.get(),
        }
    }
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

pub(super) fn add(counter: &AtomicU64, count: u64) {
    counter.fetch_add(count, Ordering::Relaxed);
}

pub(super) fn take(counter: &AtomicU64, count: u64) {
    counter.fetch_sub(count, Ordering::Relaxed);
}
