//! A cache of the timeline history files in a repository. Reading one costs a call of pgBackRest and a request to the bucket, and the files never
//! change. The list of a large archive's segments is cached too.

use std::collections::BTreeMap;
use std::time::Duration;

use howdah_core::stanza::succession::LastCommit;
use howdah_core::types::history::HistoryEntry;
use howdah_core::types::{Moment, Segment, Timeline, WallTime};

/// After this time a file is read again: it may have become unreadable.
const CACHE_TTL: Duration = Duration::from_secs(600);

/// Identifies a history file by repository number, archive directory and timeline.
pub(crate) type File<'a> = (u32, &'a str, Timeline);

/// The cached contents of history files.
#[derive(Debug, Default)]
pub(crate) struct Histories {
    files: BTreeMap<(u32, String, Timeline), CacheEntry>,
    /// By repository and archive directory, each with the end of its validity.
    listings: BTreeMap<(u32, String), (Listing, Moment)>,
    /// By repository and archive directory.
    commits: BTreeMap<(u32, String), BTreeMap<Segment, LastCommit>>,
    /// The first commit in a segment after a time, by archive directory.
    pub(super) first_commits: BTreeMap<(String, Segment, WallTime), Option<WallTime>>,
}

/// The segments of an archive.
#[derive(Debug, Clone)]
pub(crate) struct Listing {
    pub segments: std::sync::Arc<super::gaps::Segments>,
    /// The labels of the backups at that time. Expiry follows a change of them.
    pub backups: Vec<String>,
}

/// A listing that is quicker than this is never cached.
const QUICK_LISTING: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct CacheEntry {
    /// When the file was written to the repository. A new file of the same name has a different time.
    came: Option<WallTime>,
    read: Moment,
    ancestors: Vec<HistoryEntry>,
}

impl Histories {
    /// The cached contents of this file, or `None` if it has to be read.
    pub(crate) fn get(
        &self,
        (repository, archive, timeline): File,
        came: Option<WallTime>,
        now: Moment,
    ) -> Option<Vec<HistoryEntry>> {
        let file = (repository, archive.to_owned(), timeline);
        let known = self.files.get(&file)?;
        let is_valid = known.came == came && now.since(known.read) < CACHE_TTL;
        is_valid.then(|| known.ancestors.clone())
    }

    /// The last commits of the segments that have been read. Those that could not be read are tried again.
    pub(crate) fn commits(
        &mut self,
        (repository, archive): (u32, &str),
    ) -> &mut BTreeMap<Segment, LastCommit> {
        let known = self
            .commits
            .entry((repository, archive.to_owned()))
            .or_default();
        known.retain(|_, it| *it != LastCommit::Unreadable);
        known
    }

    pub(crate) fn listing(
        &self,
        (repository, archive): (u32, &str),
        now: Moment,
    ) -> Option<Listing> {
        let (listing, until) = self.listings.get(&(repository, archive.to_owned()))?;
        (now < *until).then(|| listing.clone())
    }

    /// Caches a slow listing of a whole archive, so that at most a tenth of the time goes into such listings.
    pub(crate) fn put_listing(
        &mut self,
        (repository, archive): (u32, &str),
        listing: &Listing,
        made: std::ops::Range<Moment>,
    ) {
        let took = made.end.since(made.start);
        if took > QUICK_LISTING {
            self.listings.insert(
                (repository, archive.to_owned()),
                (listing.clone(), made.start + CACHE_TTL.max(took * 10)),
            );
        }
    }

    /// Caches the contents of a file that was just read.
    pub(crate) fn put(
        &mut self,
        (repository, archive, timeline): File,
        came: Option<WallTime>,
        now: Moment,
        ancestors: &[HistoryEntry],
    ) {
        let known = CacheEntry {
            came,
            read: now,
            ancestors: ancestors.to_vec(),
        };
        self.files
            .insert((repository, archive.to_owned(), timeline), known);
    }
}

#[cfg(test)]
mod tests {
    use howdah_support::clock;

    use super::*;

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
        assert_eq!(known.get(file, came, now + CACHE_TTL), None);
    }
}
