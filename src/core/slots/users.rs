//! Recognises the replication slots that users make on the primary, in a cluster that keeps them. Also decides which of them become permanent, so
//! that they survive a failover.
//!
//! The primary is the authority on these slots. One that is missing there was dropped by its user, or did not survive a failover. It is never
//! recreated, because its consumer would miss changes without noticing.
//!
//! A slot that a consumer makes on a standby stays on that server only.

use std::collections::{BTreeMap, BTreeSet};

use super::{IgnoreSlot, LogicalSlot, PresentSlot};

/// The slots on this server that the cluster has wanted at some time: member slots and permanent ones. The cluster may drop such a slot once it does
/// not want it any more.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OwnSlots(BTreeSet<String>);

impl OwnSlots {
    /// Records the wanted slots that exist, and forgets those that are gone. If a slot with a forgotten name appears later, a user made it.
    pub fn note<'a>(
        &mut self,
        wanted: impl IntoIterator<Item = &'a String>,
        present: &[PresentSlot],
    ) {
        self.0.extend(wanted.into_iter().cloned());
        self.0
            .retain(|name| present.iter().any(|slot| slot.name == *name));
    }

    /// Forgets a slot because it is a user's slot on the primary, where only that user may drop it.
    pub fn leave(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Whether the cluster has wanted this slot.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.0.contains(name)
    }
}

/// The names of a standby's slots that no consumer has made there. `before` is the last result, and `wanted` has the slots that the cluster wants.
///
/// A server that has just become a standby has no such result, and all its slots are a former primary's. The list names these rather than the
/// consumers' slots, so that a slot is safe from the moment of its creation, even if no agent runs then.
#[must_use]
pub fn not_of_consumers<'a>(
    before: Option<&BTreeSet<String>>,
    wanted: impl IntoIterator<Item = &'a String>,
    present: &'a [PresentSlot],
) -> BTreeSet<String> {
    let present = present.iter().map(|slot| &slot.name);
    let known = present.filter(|name| before.is_none_or(|it| it.contains(*name)));
    known.chain(wanted).cloned().collect()
}

/// The users' slots that should become permanent, which are the logical ones. Ignored slots are left out, and so are the short-lived slots with
/// which a subscription copies its tables, and those of a move to another cluster. A standby would restart to get a copy of each.
#[must_use]
pub fn to_make_permanent(
    of_users: &[PresentSlot],
    ignored: &[IgnoreSlot],
) -> BTreeMap<String, LogicalSlot> {
    let lasting = of_users.iter().filter(|slot| {
        !copies_a_table(&slot.name)
            && !slot.name.starts_with("howdah_move_")
            && !ignored.iter().any(|matcher| matcher.matches(slot))
    });
    let pairs = lasting.filter_map(|slot| {
        let logical = LogicalSlot {
            database: slot.database.clone()?,
            plugin: slot.plugin.clone()?,
        };
        Some((slot.name.clone(), logical))
    });
    pairs.collect()
}

/// Whether this is a subscription's table synchronisation slot, which PostgreSQL names `pg_<subscription>_sync_<table>_<system identifier>`.
fn copies_a_table(slot: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let numbers = slot
        .strip_prefix("pg_")
        .and_then(|rest| rest.split_once("_sync_"));
    numbers.is_some_and(|(subscription, rest)| {
        is_number(subscription) && rest.split('_').all(is_number)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logical(name: &str) -> PresentSlot {
        PresentSlot {
            name: name.to_owned(),
            plugin: Some("pgoutput".to_owned()),
            database: Some("shop".to_owned()),
            ..PresentSlot::default()
        }
    }

    #[test]
    fn a_slot_is_the_clusters_until_it_is_gone() {
        let present = [logical("member"), logical("cdc")];
        let mut own = OwnSlots::default();
        own.note([&"member".to_owned(), &"absent".to_owned()], &present);
        own.note([], &present);
        assert!(own.has("member") && !own.has("absent") && !own.has("cdc"));
        own.note([], &[]);
        own.note([], &present);
        assert!(!own.has("member"));
        own.note([&"cdc".to_owned()], &present);
        own.leave("cdc");
        assert!(!own.has("cdc"));
    }

    #[test]
    fn a_standbys_slot_is_a_consumers_only_if_it_came_later_and_unwanted() {
        let first = not_of_consumers(None, [&"copy".to_owned()], &[logical("of_primary")]);
        assert_eq!(Vec::from_iter(&first), ["copy", "of_primary"]);
        let later = not_of_consumers(Some(&first), [], &["copy", "of_consumer"].map(logical));
        assert_eq!(Vec::from_iter(&later), ["copy"]);
    }

    #[test]
    fn logical_slots_last_unless_somebody_else_cares_for_them() {
        let physical = PresentSlot {
            name: "replica".to_owned(),
            physical: true,
            ..PresentSlot::default()
        };
        let failover = PresentSlot {
            failover: true,
            ..logical("asks_for_failover")
        };
        let present = [
            logical("cdc"),
            logical("pg_16394_sync_16384_7394839293849"),
            logical("pg_sync_shop"),
            logical("theirs"),
            physical,
            failover,
        ];
        let ignored = [IgnoreSlot {
            name: Some("theirs".to_owned()),
            ..IgnoreSlot::default()
        }];
        let found = to_make_permanent(&present, &ignored);
        assert_eq!(
            found.keys().collect::<Vec<_>>(),
            ["asks_for_failover", "cdc", "pg_sync_shop"]
        );
        assert_eq!(found["cdc"].database, "shop");
    }
}
