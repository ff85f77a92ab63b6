//! Applies the rules for [logical slots that have lost their position](howdah_core::slots::lost) on the leader, and words them for the log.

use std::collections::BTreeMap;

use howdah_core::slots::{LogicalSlot, PresentSlot};
use howdah_core::types::Lsn;

use super::{Agent, Host, Slots};

impl Slots {
    /// Takes the slots that the primary must not create out of `wanted`. Returns a log line for each.
    pub(super) fn withhold_lost(
        &mut self,
        present: &[PresentSlot],
        wanted: &mut BTreeMap<String, LogicalSlot>,
        published: &BTreeMap<String, Lsn>,
    ) -> Vec<String> {
        self.held.note(present.iter().map(|slot| slot.name.clone()));
        if std::mem::take(&mut self.is_new_cluster) {
            self.held.note(published.keys().cloned());
        }
        let lost = self.held.never_arrived(wanted, published).into_iter();
        let lost = lost.filter_map(|name| wanted.remove_entry(&name));
        let message = |(name, LogicalSlot { database, plugin })| {
            format!(
                "the permanent logical slot {name} did not reach this primary, and is not created because its consumer would miss changes without an error. \
                 Run SELECT pg_create_logical_replication_slot('{name}', '{plugin}') in the database {database}, and let the consumer take a new snapshot"
            )
        };
        lost.map(message).collect()
    }
}

impl Host {
    /// The permanent logical slots that have a published position and are not on this server.
    pub(in crate::host) fn absent_logical_slots(
        &self,
        agent: &Agent,
        published: &BTreeMap<String, Lsn>,
    ) -> Vec<String> {
        let sample = self.instance.sample.as_ref();
        let present = sample.and_then(|it| it.slots.as_ref());
        let Some(present) = present.filter(|_| agent.settings.use_slots) else {
            return Vec::new();
        };
        let is_absent = |name: &String| !present.iter().any(|slot| slot.name == *name);
        let wanted = self.logical_slots().into_keys();
        wanted
            .filter(|name| published.contains_key(name) && is_absent(name))
            .collect()
    }
}

pub(super) fn invalidated_message(name: &str) -> String {
    format!(
        "PostgreSQL has invalidated the logical slot {name}, so its consumer has lost changes. Run SELECT pg_drop_replication_slot('{name}'), and let the \
         consumer take a new snapshot. If the slot fell too far behind, raise max_slot_wal_keep_size"
    )
}
