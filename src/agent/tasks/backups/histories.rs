//! What the histories of timelines in a repository say. Each of them costs a call of pgBackRest and a request to its bucket, and none ever changes:
//! whoever looks often remembers them for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::history::HistoryEntry;
use crate::types::{Moment, Timeline, WallTime};

/// After this time a file is read again: it may have become unreadable.
const KEPT: Duration = Duration::from_secs(600);

/// A file: the number of its repository, the part of the archive, and its timeline.
pub(in crate::agent) type File<'a> = (u32, &'a str, Timeline);

/// What was read, by file.
#[derive(Debug, Default)]
pub(in crate::agent) struct Histories(BTreeMap<(u32, String, Timeline), Known>);

#[derive(Debug)]
struct Known {
    /// When the file came into the repository. A new one of the same name has another time.
    came: Option<WallTime>,
    read: Moment,
    ancestors: Vec<HistoryEntry>,
}

impl Histories {
    /// What this file says; `None`: it has to be read.
    pub(super) fn get(
        &self,
        (repository, archive, timeline): File,
        came: Option<WallTime>,
        now: Moment,
    ) -> Option<Vec<HistoryEntry>> {
        let file = (repository, archive.to_owned(), timeline);
        let known = self.0.get(&file)?;
        let is_valid = known.came == came && now.since(known.read) < KEPT;
        is_valid.then(|| known.ancestors.clone())
    }

    /// This file was read.
    pub(super) fn put(
        &mut self,
        (repository, archive, timeline): File,
        came: Option<WallTime>,
        now: Moment,
        ancestors: &[HistoryEntry],
    ) {
        let known = Known {
            came,
            read: now,
            ancestors: ancestors.to_vec(),
        };
        self.0
            .insert((repository, archive.to_owned(), timeline), known);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    #[test]
    fn a_history_is_read_again_when_another_one_came_or_time_has_passed() {
        let mut known = Histories::default();
        let (file, came) = ((1, "15-1", Timeline(2)), Some(WallTime(20_000)));
        let now = clock::now();
        assert_eq!(known.get(file, came, now), None);
        known.put(file, came, now, &[]);
        assert_eq!(known.get(file, came, now), Some(Vec::new()));
        assert_eq!(known.get((2, "15-1", Timeline(2)), came, now), None);
        assert_eq!(known.get(file, Some(WallTime(21_000)), now), None);
        assert_eq!(known.get(file, came, now + KEPT), None);
    }
}
