//! Decides when the custody of an inherited history file ends. Every member keeps these files for good, so none has to be copied or set aside.

use std::collections::{BTreeMap, BTreeSet};

use super::{Archived, Change, HistoryFile, Layout, Outcome, REFUSALS, WalInventory};
use crate::cluster::Unarchived;
use crate::types::Timeline;

/// How the offers of history files have gone.
#[derive(Debug, Default)]
pub(super) struct Offers {
    archived: BTreeSet<Timeline>,
    /// For each refused file, how many other files the archive had accepted at each of its refusals.
    refused: BTreeMap<Timeline, BTreeSet<u64>>,
}

impl Offers {
    pub(super) fn note(&mut self, timeline: Timeline, outcome: Outcome, accepted: u64) {
        match outcome {
            Outcome::Done | Outcome::Duplicate | Outcome::Refused(Archived::Different) => {
                self.archived.extend([timeline])
            }
            _ => self.refused.entry(timeline).or_default().extend([accepted]),
        }
    }

    /// Releases the files that the archive has. A working archive that keeps refusing one has it too. `left` is the predecessor's last word.
    pub(super) fn settled(
        &self,
        inventory: &WalInventory,
        layout: &Layout,
        left: Option<&Unarchived>,
    ) -> impl Iterator<Item = Change> {
        let is_settled = move |timeline: &&Timeline| {
            let begin = layout.lineage.begins().find(|(it, _)| it == *timeline);
            begin.is_none_or(|(_, begin)| {
                left.is_some_and(|left| left.timeline >= **timeline && left.lsn > begin)
            }) || self.archived.contains(timeline)
                || self
                    .refused
                    .get(timeline)
                    .is_some_and(|it| it.len() > REFUSALS as usize)
        };
        (inventory.histories.iter().filter(is_settled))
            .map(|it| Change::History(*it, HistoryFile::Released))
    }
}
