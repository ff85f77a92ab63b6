//! The pooler's metrics. They are read from PgBouncer's console now and then, so that a scrape never waits for PgBouncer.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};

use crate::mutex::lock;
use crate::view::production::clients::{PoolerState, refused_parameter_advice};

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

/// The last figures, which the pooler writes and the router reads. Without a pooler there are none.
#[derive(Debug, Clone, Default)]
pub struct SharedCounters(Arc<Mutex<Option<PoolerCounters>>>);

impl SharedCounters {
    pub fn get(&self) -> Option<PoolerCounters> {
        lock(&self.0).clone()
    }

    /// Records what PgBouncer has reported, or with `None` that it is down. What [`SharedCounters::note`] has set stays.
    pub(super) fn record(&self, reported: Option<PoolerCounters>) {
        let mut last = lock(&self.0);
        let before = last.take().unwrap_or_default();
        *last = Some(PoolerCounters {
            clients_limit: before.clients_limit,
            lacks_program: before.lacks_program,
            leaks_sessions: before.leaks_sessions,
            blocks_clients: before.blocks_clients && reported.is_some(),
            refused_parameters: before.refused_parameters,
            lost_rules: before.lost_rules,
            ..reported.unwrap_or_default()
        });
    }

    /// Records a refused startup parameter, and logs the remedy once.
    pub(super) fn note_refused(&self, name: &str) {
        // Anyone who reaches the port can send any name.
        const MAX_NAMES: usize = 5;
        self.note(|it| {
            if it.refused_parameters.len() < MAX_NAMES
                && it.refused_parameters.insert(name.to_owned())
            {
                tracing::warn!("{}", refused_parameter_advice(name));
            }
        });
    }

    /// Records what does not come from PgBouncer.
    pub(super) fn note(&self, change: impl FnOnce(&mut PoolerCounters)) {
        change(lock(&self.0).get_or_insert_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pooler_that_is_down_has_no_clients() {
        let shared = SharedCounters::default();
        assert_eq!(shared.get(), None);
        shared.note(|it| it.clients_limit = 300);
        shared.record(Some(PoolerCounters {
            is_up: true,
            clients_waiting: 2,
            longest_wait_micros: 1_500_000,
            ..PoolerCounters::default()
        }));
        let text = shared.get().unwrap().metrics("name=\"a\",");
        assert!(
            text.contains("\nhowdah_pooler_longest_wait_seconds{name=\"a\"} 1.5\n"),
            "{text}"
        );
        shared.record(None);
        let text = shared.get().unwrap().metrics("");
        for line in ["up 0", "clients_waiting 0", "clients_limit 300"] {
            assert!(
                text.contains(&format!("\nhowdah_pooler_{line}\n")),
                "{text}"
            );
        }
    }
}
