//! A permanent logical slot and its single consumer, which follows the leader. The real rules for copies on standbys (`howdah::slots`) run against
//! simulated slots.

use std::collections::{BTreeMap, BTreeSet};

use howdah_core::slots::{self, LogicalSlot, PresentSlot};
use howdah_core::types::Lsn;

use super::World;
use crate::invariants;
use crate::postgres::Segment;
use crate::store::Dynamic;

/// The name of the logical slot.
pub(crate) const SLOT: &str = "decoder";

/// What the consumer has received from one server's history.
#[derive(Debug, Clone)]
pub(crate) struct Consumed {
    pub(crate) history: Vec<Segment>,
    pub(crate) end: u64,
}

fn configured() -> LogicalSlot {
    LogicalSlot {
        database: "app".to_owned(),
        plugin: "test_decoding".to_owned(),
    }
}

impl World {
    /// Returns the configured logical slots. A standby cluster has none.
    pub(super) fn logical_slots(&self, dynamic: Dynamic) -> BTreeMap<String, LogicalSlot> {
        let wanted = self.decodes && !dynamic.standby_cluster;
        wanted
            .then(|| (SLOT.to_owned(), configured()))
            .into_iter()
            .collect()
    }

    /// Returns the logical slot as a query on the server would show it.
    pub(super) fn logical_slot(&self, node: usize) -> Option<PresentSlot> {
        let pg = &self.nodes[node].pg;
        let LogicalSlot { database, plugin } = configured();
        pg.decoder.map(|at| PresentSlot {
            name: SLOT.to_owned(),
            database: Some(database),
            plugin: Some(plugin),
            active: self.writes(node),
            restart_lsn: Some(Lsn(at)),
            confirmed_flush: Some(Lsn(at)),
            ..PresentSlot::default()
        })
    }

    /// Advances a standby's copy of the logical slot at the end of a turn, and returns the slots of which it has no copy.
    pub(super) fn tend_copies(
        &mut self,
        node: usize,
        logical: &BTreeMap<String, LogicalSlot>,
        published: &BTreeMap<String, Lsn>,
    ) -> Vec<String> {
        let present: Vec<PresentSlot> = self.logical_slot(node).into_iter().collect();
        let replayed = Lsn(self.nodes[node].pg.end);
        let copies = slots::copies(&present, logical, published, &BTreeSet::new(), replayed);
        for (_, _, to) in copies.behind {
            let to = if self.planted == Some(super::Planted::CopiesRunAhead) {
                replayed
            } else {
                to
            };
            self.nodes[node].pg.decoder = Some(to.0);
        }
        copies.missing
    }

    /// Lets the consumer read a random amount of changes from the primary `node`.
    pub(super) fn decode(&mut self, node: usize) {
        let pg = &self.nodes[node].pg;
        let Some(at) = pg.decoder else { return };
        let end = at + self.rng.below(pg.end.saturating_sub(at) + 1);
        let history = pg.history.clone();
        invariants::decodes(self, node, at);
        self.nodes[node].pg.decoder = Some(end);
        self.consume(history, end);
    }

    /// Records that the consumer is at `end` of `history`. It has received all earlier changes, or will never get the missing ones.
    pub(crate) fn consume(&mut self, history: Vec<Segment>, end: u64) {
        match self.consumed.last_mut() {
            Some(last) if last.history == history => last.end = end.max(last.end),
            Some(_) | None => self.consumed.push(Consumed { history, end }),
        }
    }
}
