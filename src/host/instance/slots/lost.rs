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
        let is_present = |name: &String| present.iter().any(|slot| slot.name == *name);
        let Some(restored) = &self.lost_in_restore else {
            // Any slot that is absent may be one that a restore has lost.
            wanted.retain(|name, _| is_present(name));
            return Vec::new();
        };
        let mut lost = self.held.never_arrived(wanted, published);
        lost.extend(
            restored
                .names
                .iter()
                .flatten()
                .filter(|it| !is_present(it))
                .cloned(),
        );
        let lost = lost
            .into_iter()
            .filter_map(|name| wanted.remove_entry(&name));
        let message = |(name, LogicalSlot { database, plugin }): (String, _)| {
            let cause = match restored.has(&name) {
                true => "is in no backup",
                false => "did not reach this primary",
            };
            format!(
                "the permanent logical slot {name} {cause}, and is not created because its consumer would miss changes without an error. \
                 Run SELECT pg_create_logical_replication_slot('{name}', '{plugin}') in the database {database}, and let the consumer take a new snapshot"
            )
        };
        lost.map(message).collect()
    }

    /// Stops counting those slots as lost in a restore for which `keep` is false.
    pub(super) fn retain_lost_in_restore(&mut self, keep: impl FnMut(&String) -> bool) {
        if let Some(kept) = &mut self.lost_in_restore {
            kept.names.take_if(|names| {
                names.retain(keep);
                names.is_empty()
            });
        }
    }
}

impl Host {
    /// The permanent logical slots that the cluster has had and that are not on this server.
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
        let restored = self.slots.lost_in_restore.as_ref();
        let has_had =
            |name: &String| published.contains_key(name) || restored.is_some_and(|it| it.has(name));
        let wanted = self.logical_slots().into_keys();
        wanted
            .filter(|name| has_had(name) && is_absent(name))
            .collect()
    }
}

pub(super) fn invalidated_message(name: &str) -> String {
    format!(
        "PostgreSQL has invalidated the logical slot {name}, so its consumer has lost changes. Run SELECT pg_drop_replication_slot('{name}'), and let the \
         consumer take a new snapshot. If the slot fell too far behind, raise max_slot_wal_keep_size"
    )
}
