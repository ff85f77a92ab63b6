//! The pooler's metrics. They are read from PgBouncer's console now and then, so that a scrape never waits for PgBouncer.

use std::sync::{Arc, Mutex};

use howdah_core::mutex::lock;
use howdah_view::production::clients::refused_parameter_advice;
use howdah_view::routers::pooler::PoolerCounters;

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
