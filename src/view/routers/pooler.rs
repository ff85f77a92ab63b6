//! A pooler's figures.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::production::clients::PoolerState;

/// The pooler's figures at one moment, summed over all pools.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolerCounters {
    /// Whether PgBouncer runs and answers.
    pub is_up: bool,
    /// Clients that are connected and do not wait for a server.
    pub clients_active: u64,
    /// Clients that wait for a server.
    pub clients_waiting: u64,
    /// How long the oldest of those has waited, in microseconds.
    pub longest_wait_micros: u64,
    /// Server connections that a client is using.
    pub servers_active: u64,
    /// The most clients that may be connected at once.
    pub clients_limit: u64,
    /// There is no PgBouncer that is recent enough.
    pub lacks_program: bool,
    /// What a client leaves on a server connection reaches the next client.
    pub leaks_sessions: bool,
    /// In session mode, a client waits until another one disconnects.
    pub blocks_clients: bool,
    /// Startup parameters for which clients have been refused.
    pub refused_parameters: BTreeSet<String>,
    /// The lines of pg_hba.conf that PgBouncer cannot follow.
    pub lost_rules: BTreeSet<usize>,
}

impl PoolerCounters {
    /// What `patronictl check` is told.
    #[must_use]
    pub fn state(&self) -> PoolerState {
        match self {
            _ if self.lacks_program => PoolerState::LacksProgram,
            _ if !self.is_up => PoolerState::Down,
            _ if self.leaks_sessions => PoolerState::LeaksSessions,
            _ => PoolerState::Sound,
        }
    }

    /// Renders the figures in Prometheus' text format. Each of `labels` must end with a comma.
    #[must_use]
    pub fn metrics(&self, labels: &str) -> String {
        let gauges = [
            (
                "howdah_pooler_up",
                "1 if the pooler runs and answers.",
                f64::from(u8::from(self.is_up)),
            ),
            (
                "howdah_pooler_clients_active",
                "Clients of the pooler that do not wait for a server.",
                self.clients_active as f64,
            ),
            (
                "howdah_pooler_clients_waiting",
                "Clients of the pooler that wait for a server.",
                self.clients_waiting as f64,
            ),
            (
                "howdah_pooler_longest_wait_seconds",
                "How long the oldest waiting client has waited.",
                self.longest_wait_micros as f64 / 1e6,
            ),
            (
                "howdah_pooler_servers_active",
                "Server connections that a client of the pooler is using.",
                self.servers_active as f64,
            ),
            (
                "howdah_pooler_clients_limit",
                "The most clients that the pooler accepts.",
                self.clients_limit as f64,
            ),
        ];
        let labels = match labels.trim_end_matches(',') {
            "" => String::new(),
            labels => format!("{{{labels}}}"),
        };
        let mut text = String::new();
        for (name, help, value) in gauges {
            // Writing to a String cannot fail.
            let _ = writeln!(
                text,
                "# HELP {name} {help}\n# TYPE {name} gauge\n{name}{labels} {value}"
            );
        }
        text
    }
}
