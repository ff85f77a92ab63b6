//! PostgreSQL's rule for acknowledging a commit, parsed from the text of `synchronous_standby_names`. It shares no code with the core, so that it can
//! expose the core's mistakes.

use std::collections::BTreeMap;

use howdah_core::ha::observation::SenderSyncState;

/// How the listed standbys are chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    First,
    Any,
}

/// A value of `synchronous_standby_names` that is not empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rule<'t> {
    method: Method,
    count: usize,
    listed: &'t str,
}

impl<'t> Rule<'t> {
    /// Parses the setting. Returns `None` if commits wait for no standby. Simulated member names need no quotes.
    pub(crate) fn read(text: &'t str) -> Option<Self> {
        if text.is_empty() {
            return None;
        }
        let (method, rest) = text
            .strip_prefix("ANY ")
            .map_or((Method::First, text), |rest| (Method::Any, rest));
        let (count, list) = match rest.split_once(" (") {
            Some((count, list)) => (count.parse().ok()?, list.trim_end_matches(')')),
            None => (1, rest),
        };
        Some(Rule {
            method,
            count,
            listed: list,
        })
    }

    /// Returns the flushed positions of the listed standbys that are connected, in list order.
    fn connected<'a>(&'a self, flushed: &'a BTreeMap<&str, u64>) -> impl Iterator<Item = u64> + 'a {
        self.listed
            .split(',')
            .filter_map(|name| flushed.get(name).copied())
    }

    /// Returns the position up to which commits can be acknowledged, given what the connected standbys have flushed.
    pub(crate) fn confirmed(&self, flushed: &BTreeMap<&str, u64>) -> Option<u64> {
        let mut positions: Vec<u64> = self.connected(flushed).collect();
        match self.method {
            Method::First => positions.truncate(self.count),
            Method::Any => positions.sort_unstable_by(|a, b| b.cmp(a)),
        }
        let enough = self.count.checked_sub(1)?;
        match self.method {
            Method::First if positions.len() < self.count => None,
            Method::First => positions.into_iter().min(),
            Method::Any => positions.get(enough).copied(),
        }
    }

    /// `sync_state` of a connection.
    pub(crate) fn standing(&self, name: &str, flushed: &BTreeMap<&str, u64>) -> SenderSyncState {
        let place = self
            .listed
            .split(',')
            .filter(|listed| flushed.contains_key(listed))
            .position(|listed| listed == name);
        match (self.method, place) {
            (_, None) => SenderSyncState::Async,
            (Method::Any, Some(_)) => SenderSyncState::Quorum,
            (Method::First, Some(place)) if place < self.count => SenderSyncState::Sync,
            (Method::First, Some(_)) => SenderSyncState::Potential,
        }
    }
}
