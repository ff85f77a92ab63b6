//! Keeps a consumer from continuing silently on a logical slot that has lost its position.
//!
//! A slot that is created again begins at the present, and its consumer cannot tell. So the cluster creates a permanent slot only if it has never had
//! it, or if a user has dropped it on the primary. The leader publishes any other unusable slot at [`POSITION`], which tells the next leader too.
//! No backup has a slot, so a restore loses all that are listed.

use std::collections::{BTreeMap, BTreeSet};

use super::LogicalSlot;
use crate::types::Lsn;

/// The published position of a logical slot that is invalidated or missing on the leader.
pub const POSITION: Lsn = Lsn::ZERO;

/// The lost slots among the published ones.
pub fn names(published: &BTreeMap<String, Lsn>) -> impl Iterator<Item = &String> {
    let lost = published.iter().filter(|(_, at)| **at == POSITION);
    lost.map(|(name, _)| name)
}

/// The logical slots that a leader has had on its own server.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Held(BTreeSet<String>);

impl Held {
    /// Records the slots that the leader's primary has.
    pub fn note(&mut self, present: impl IntoIterator<Item = String>) {
        self.0.extend(present);
    }

    /// Forgets all slots, because another member leads.
    pub fn forget(&mut self) {
        self.0.clear();
    }

    /// The `wanted` slots that the cluster has had and that never reached this leader. It must not create them.
    #[must_use]
    pub fn never_arrived(
        &self,
        wanted: &BTreeMap<String, LogicalSlot>,
        published: &BTreeMap<String, Lsn>,
    ) -> Vec<String> {
        let is_lost = |name: &&String| published.contains_key(*name) && !self.0.contains(*name);
        wanted.keys().filter(is_lost).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slots::tests::logical_slot;

    #[test]
    fn only_a_slot_that_another_leader_had_is_not_created() {
        let wanted = ["dropped", "new", "of_predecessor"];
        let wanted = wanted.map(|name| (name.to_owned(), logical_slot())).into();
        let published = ["dropped", "of_predecessor"];
        let published = published.map(|name| (name.to_owned(), Lsn(7))).into();
        let mut held = Held::default();
        held.note(["dropped".to_owned()]);
        assert_eq!(held.never_arrived(&wanted, &published), ["of_predecessor"]);
        held.forget();
        assert_eq!(held.never_arrived(&wanted, &published).len(), 2);
    }
}
