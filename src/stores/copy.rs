//! A local copy of the cluster's keys that a watch keeps up to date. It is for stores whose answers carry an *index*, a counter that grows with every
//! change.
//!
//! A watch alone proves nothing. A server that hangs on its disk, or is cut off from the others, reports no changes, just as if there were none. So
//! the copy is valid only if an answer backed by a majority of the store has recently *confirmed* that nothing newer exists. It is also invalid while
//! it is older than a change that this node knows of. The caller decides what to do when the copy is invalid.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use howdah_core::cluster::Cluster;
use howdah_core::cluster::wire::{self, Entry};
use howdah_core::mutex::lock;
use howdah_core::types::{MemberName, Moment, Revision};
use howdah_member::dcs::{keys, wakeup};
use howdah_support::clock;
use tokio::sync::{Notify, watch};

/// One key as the store has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) value: String,
    pub(super) revision: u64,
    pub(super) session: Option<String>,
}

impl Stored {
    /// Whether the key has this value and is bound to this session.
    pub(super) fn is(&self, value: &str, session: &str) -> bool {
        self.value == value && self.session.as_deref() == Some(session)
    }
}

/// Everything below the cluster's path, by relative key.
pub(super) type Contents = BTreeMap<String, Stored>;

/// Builds the cluster's snapshot from its keys.
pub(super) fn assemble(keys: &Contents) -> Cluster {
    wire::assemble(entries(keys))
}

/// Builds the snapshot of each Citus group from the keys of all groups.
pub(super) fn assemble_groups(keys: &Contents) -> BTreeMap<u32, Cluster> {
    keys::assemble_groups(entries(keys))
}

fn entries(keys: &Contents) -> impl Iterator<Item = Entry<'_>> {
    keys.iter().map(|(key, stored)| Entry {
        key,
        value: &stored.value,
        revision: Revision(stored.revision),
        session: stored.session.as_deref(),
    })
}

#[derive(Debug, Default)]
struct State {
    keys: Contents,
    /// `keys` contains every change up to this index.
    index: u64,
    /// The index of this node's own latest write.
    wanted: u64,
    /// This node's own writes that are in `keys` but that the watch has not reported yet, with their indexes.
    own: BTreeMap<String, u64>,
    /// The copy is invalid until it is complete up to this index.
    required: u64,
    /// Whether a watch is reporting changes.
    watched: bool,
    /// The index of the newest change that the watch has reported, or at which it started. `None` if the watch only signals when to read.
    told: Option<u64>,
    /// The index of a change that a read found before the watch reported it, and the time of that read.
    unreported_change: Option<(u64, Moment)>,
    /// The send time of the latest request whose answer showed that the copy was complete.
    confirmed: Option<Moment>,
    /// The index and request time of an answer that is newer than the copy. It confirms the copy once the copy is complete up to that index.
    answered: Option<(u64, Moment)>,
}

/// The result of a read without values. It is enough to check whether a copy is up to date.
#[derive(Debug, Clone, Copy)]
pub(super) struct Summary {
    /// How many keys there are.
    pub(super) keys: usize,
    /// The index of the latest change to any of the keys.
    pub(super) newest: u64,
    /// The store's index at the time of the read.
    pub(super) index: u64,
}

/// The state of the copy when a consistent read began.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadStart {
    index: u64,
    wanted: u64,
    at: Moment,
}

/// The local copy of the cluster's keys, with the channel that notifies subscribers of changes.
pub(super) struct KeyCache {
    me: Option<MemberName>,
    state: Mutex<State>,
    changes: watch::Sender<u64>,
    watch_stalled: Notify,
}

/// A watch that has not reported a known change within this time is considered broken.
const WATCH_STALL_TIMEOUT: Duration = Duration::from_secs(3);

impl KeyCache {
    pub(super) fn new(me: Option<MemberName>) -> Self {
        KeyCache {
            me,
            state: Mutex::default(),
            changes: watch::Sender::new(0),
            watch_stalled: Notify::new(),
        }
    }

    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub(super) fn announce(&self) {
        self.changes
            .send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Returns the snapshot if the copy is watched, was confirmed within the last `max_age`, and is not known to be outdated.
    pub(super) fn recent(&self, max_age: Duration) -> Option<Cluster> {
        let state = self.state();
        state.counts(max_age).then(|| assemble(&state.keys))
    }

    /// Returns one key, under the same conditions as [`KeyCache::recent`].
    pub(super) fn recent_key(&self, relative: &str, max_age: Duration) -> Option<Stored> {
        let state = self.state();
        let stored = state.keys.get(relative)?;
        state.counts(max_age).then(|| stored.clone())
    }

    /// Whether a watch is reporting changes.
    pub(super) fn is_watched(&self) -> bool {
        self.state().watched
    }

    /// The index up to which the copy is complete, or 0 if nothing has been read yet.
    pub(super) fn index(&self) -> u64 {
        self.state().index
    }

    /// Records the state of the copy at the start of a consistent (linearizable) read.
    pub(super) fn mark(&self) -> ReadStart {
        let state = self.state();
        ReadStart {
            index: state.index,
            wanted: state.wanted,
            at: clock::now(),
        }
    }

    /// Replaces the copy with the result of a full read, unless the copy is newer. Pass `begun` for consistent reads and no others, because it
    /// confirms the copy. If a consistent read is older than the copy was at `begun`, the store's index has been reset.
    pub(super) fn replace(&self, fresh: Contents, index: u64, begun: Option<ReadStart>) {
        let mut state = self.state();
        // Accept a reset only if the copy has not changed since `begun`, so that this node's writes since then are kept. The next read decides.
        if begun.is_some_and(|begun| {
            index < begun.index && begun.index == state.index && begun.wanted == state.wanted
        }) {
            state.wanted = 0;
            state.required = 0;
        } else if index < state.index || index < state.wanted {
            if let Some(begun) = begun {
                state.confirm(index, begun.at);
            }
            return;
        }
        let names: BTreeSet<&String> = fresh.keys().chain(state.keys.keys()).collect();
        let wakes = names
            .into_iter()
            .any(|key| self.should_wake(&state, key, fresh.get(key)));
        let newest = fresh.values().map(|stored| stored.revision).max();
        if state.misses(newest) {
            self.watch_stalled.notify_one();
        }
        state.keys = fresh;
        state.index = index;
        state.own.clear();
        if let Some(begun) = begun {
            state.confirm(index, begun.at);
        }
        drop(state);
        if wakes {
            self.announce();
        }
    }

    /// Confirms the copy and returns its snapshot, if it has everything that a consistent read found. Returns `None` if the caller must read the
    /// values.
    ///
    /// A copy that is complete up to the newest change can only lack deletions, and those show in the number of keys. Only this node's own writes
    /// that the watch has not reported yet could mask a deletion.
    pub(super) fn compare(&self, found: Summary, begun: ReadStart) -> Option<Cluster> {
        let mut state = self.state();
        if state.misses(Some(found.newest)) {
            self.watch_stalled.notify_one();
        }
        let as_many = state.own.is_empty() && state.keys.len() == found.keys;
        let complete = state.index >= found.index || state.index >= found.newest && as_many;
        // An index lower than before means that the store's index has been reset.
        if !state.watched || !complete || found.index < begun.index {
            state.required = state.required.max(found.newest);
            state.confirmed = None;
            return None;
        }
        state.index = state.index.max(found.index);
        state.confirm(found.index, begun.at);
        Some(assemble(&state.keys))
    }

    /// Applies the changes that the watch reports, in order. Each has a key, an index, and the new value or `None` for a deletion.
    pub(super) fn apply_events(
        &self,
        changes: impl IntoIterator<Item = (String, u64, Option<Stored>)>,
    ) {
        let mut state = self.state();
        let (known, mut wakes) = (state.index, false);
        for (key, index, stored) in changes {
            state.told = state.told.max(Some(index));
            // A full read may already have delivered a change that the watch reports only later.
            if index <= known {
                continue;
            }
            state.index = state.index.max(index);
            match state.own.get(&key) {
                Some(own) if *own > index => continue,
                Some(_) => {
                    state.own.remove(&key);
                }
                None => {}
            }
            wakes |= self.should_wake(&state, &key, stored.as_ref());
            match stored {
                Some(stored) => state.keys.insert(key, stored),
                None => state.keys.remove(&key),
            };
        }
        if let Some((index, asked)) = state.answered {
            state.confirm(index, asked);
        }
        drop(state);
        if wakes {
            self.announce();
        }
    }

    /// Records this node's own write at `index`, or its deletion if `stored` is `None`. Readers of the copy see it at once, and an older read cannot
    /// undo it.
    pub(super) fn wrote(&self, relative: &str, stored: Option<Stored>, index: u64) {
        let mut state = self.state();
        if index <= state.index || index <= state.wanted {
            return;
        }
        state.wanted = index;
        state.own.insert(relative.to_owned(), index);
        let wakes = self.should_wake(&state, relative, stored.as_ref());
        match stored {
            Some(stored) => state.keys.insert(relative.to_owned(), stored),
            None => state.keys.remove(relative),
        };
        drop(state);
        if wakes {
            self.announce();
        }
    }

    /// Records that a request sent at `asked` got a majority-backed answer at `index`. This confirms the copy once it is complete up to `index`.
    pub(super) fn confirm(&self, index: u64, asked: Moment) {
        self.state().confirm(index, asked);
    }

    /// Makes the copy invalid until it is complete up to `index`.
    pub(super) fn require(&self, index: u64) {
        let mut state = self.state();
        state.required = state.required.max(index);
    }

    /// Records whether a watch reports ([`KeyCache::apply_events`]) all changes after the copy's index. This does not confirm the copy.
    pub(super) fn set_watched(&self, watched: bool) {
        let mut state = self.state();
        state.watched = watched;
        state.told = watched.then_some(state.index);
        state.unreported_change = None;
    }

    /// Resolves when reads have shown that the watch is still open but reports nothing. That can happen behind a proxy whose own watch hangs.
    pub(super) async fn watch_stalled(&self) {
        self.watch_stalled.notified().await;
    }

    /// For watches whose every answer shows the current state. `true` means that the store has just confirmed the copy, and `false` that the watch
    /// has ended.
    pub(super) fn set_alive(&self, alive: bool) {
        let mut state = self.state();
        state.watched = alive;
        state.confirmed = alive.then(clock::now);
    }

    fn should_wake(&self, state: &State, key: &str, new: Option<&Stored>) -> bool {
        let value = |stored: Option<&Stored>| stored.map(|stored| stored.value.clone());
        let leader = value(state.keys.get(keys::LEADER));
        let me = self.me.as_ref();
        let i_lead = me.is_some_and(|me| leader.as_deref() == Some(me.as_str()));
        let (old, new) = (value(state.keys.get(key)), value(new));
        wakeup::should_wake(me, i_lead, key, old.as_deref(), new.as_deref())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Every change is one assignment after all steps that can fail, so the state stays valid after a panic elsewhere.
        lock(&self.state)
    }
}

impl State {
    fn confirm(&mut self, index: u64, asked: Moment) {
        if index <= self.index {
            self.confirmed = self.confirmed.max(Some(asked));
            self.answered = None;
        } else {
            self.answered = Some((index, asked));
        }
    }

    /// Whether the watch has failed to report, within `WATCH_STALL_TIMEOUT`, a change that an earlier read found. If so, marks the copy as unwatched. If no such
    /// change is pending, starts waiting for `newest`, the newest change that this read found.
    fn misses(&mut self, newest: Option<u64>) -> bool {
        let (Some(told), now) = (self.told, clock::now()) else {
            return false;
        };
        match self.unreported_change.filter(|(index, _)| *index > told) {
            Some((_, found)) if now.since(found) >= WATCH_STALL_TIMEOUT => {
                self.watched = false;
                self.told = None;
                return true;
            }
            Some(_) => {}
            None => {
                self.unreported_change = newest
                    .filter(|newest| *newest > told)
                    .map(|newest| (newest, now));
            }
        }
        false
    }

    fn counts(&self, max_age: Duration) -> bool {
        let confirmed = self
            .confirmed
            .is_some_and(|at| clock::now().since(at) <= max_age);
        let known = self.index.max(self.wanted) > 0 && self.index >= self.required;
        self.watched && confirmed && known
    }
}

/// How long a confirmed copy is trusted. Turns are at most a third of `ttl` apart, so a confirmation lasts through the next turn. If nothing else
/// confirms the copy, it is read again in every other turn.
pub(super) fn max_cache_age(ttl: Duration) -> Duration {
    ttl * 2 / 5
}

/// How long a watch waits for changes, if each of its answers confirms the copy. It is short enough that the copy stays trusted until the next
/// answer.
pub(super) fn heartbeat(ttl: Duration) -> Duration {
    ttl / 3
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    fn stored(value: &str, revision: u64) -> Stored {
        Stored {
            value: value.to_owned(),
            revision,
            session: None,
        }
    }

    fn contents(value: &str, revision: u64) -> Contents {
        Contents::from([("config".to_owned(), stored(value, revision))])
    }

    #[test]
    fn an_older_read_does_not_undo_an_own_write() {
        let copy = KeyCache::new(None);
        copy.replace(contents("{\"a\":1}", 3), 3, Some(copy.mark()));
        copy.set_watched(true);
        copy.wrote("config", Some(stored("{\"a\":2}", 7)), 7);
        copy.replace(contents("{\"a\":1}", 3), 5, None);
        let seen = copy.recent_key("config", LONG).unwrap();
        assert_eq!(seen, stored("{\"a\":2}", 7));
        copy.replace(contents("{\"a\":3}", 9), 9, None);
        assert_eq!(copy.recent_key("config", LONG).unwrap().revision, 9);
        copy.wrote("config", None, 12);
        copy.replace(contents("{\"a\":3}", 9), 11, None);
        assert_eq!(copy.recent_key("config", LONG), None);
    }

    #[test]
    fn a_count_that_starts_anew_replaces_everything() {
        let copy = KeyCache::new(None);
        copy.replace(contents("{}", 900), 900, Some(copy.mark()));
        copy.set_watched(true);
        copy.replace(Contents::new(), 4, None);
        assert!(copy.recent(LONG).unwrap().config.is_some());
        let before = copy.mark();
        copy.wrote("leader", Some(stored("me", 901)), 901);
        copy.replace(Contents::new(), 4, Some(before));
        assert!(copy.recent(LONG).unwrap().leader.is_some());
        copy.replace(Contents::new(), 4, Some(copy.mark()));
        assert_eq!(copy.recent(LONG), Some(Cluster::default()));
        copy.replace(contents("{}", 5), 5, None);
        assert!(copy.recent(LONG).unwrap().config.is_some());
    }

    #[test]
    fn a_watch_that_has_ended_is_no_source() {
        let copy = KeyCache::new(None);
        assert!(copy.recent(LONG).is_none());
        copy.replace(contents("{}", 1), 1, Some(copy.mark()));
        assert!(copy.recent(LONG).is_none());
        copy.set_watched(true);
        assert!(copy.recent(LONG).is_some());
        copy.set_watched(false);
        assert!(copy.recent(LONG).is_none());
    }

    /// A hung server reports no changes and answers with stale data.
    #[test]
    fn a_watch_alone_confirms_nothing() {
        let copy = KeyCache::new(None);
        copy.replace(contents("{}", 3), 3, None);
        copy.set_watched(true);
        copy.apply_events([("sync".to_owned(), 4, Some(stored("{}", 4)))]);
        assert!(copy.recent(LONG).is_none(), "nobody has confirmed it");
        copy.confirm(4, clock::now());
        assert!(copy.recent(LONG).is_some());
        let asked = copy.state().confirmed.unwrap();
        assert!(copy.recent(Duration::ZERO).is_none());
        // This answer is newer than everything that the watch has reported so far.
        copy.confirm(6, asked + LONG);
        assert_eq!(copy.state().confirmed, Some(asked));
        copy.apply_events([("sync".to_owned(), 6, None)]);
        assert_eq!(copy.state().confirmed, Some(asked + LONG));
        copy.require(7);
        assert!(copy.recent(LONG).is_none(), "something newer is known");
        copy.apply_events([("sync".to_owned(), 7, None)]);
        assert!(copy.recent(LONG).is_some());
    }

    #[test]
    fn a_copy_that_has_everything_is_confirmed_without_its_values() {
        let copy = KeyCache::new(None);
        let found = |keys, newest, index| Summary {
            keys,
            newest,
            index,
        };
        let compare = |summary| copy.compare(summary, copy.mark()).is_some();
        let told = |key: &str, index| (key.to_owned(), index, Some(stored("{}", index)));
        copy.replace(contents("{}", 3), 3, Some(copy.mark()));
        assert!(!compare(found(1, 3, 3)), "nobody tells what happens next");
        copy.set_watched(true);
        assert!(compare(found(1, 3, 8)));
        assert!(copy.recent(LONG).is_some());
        assert!(!compare(found(1, 9, 9)), "a change that is on its way");
        assert!(copy.recent(LONG).is_none(), "something newer is known");
        copy.apply_events([told("config", 9)]);
        assert!(compare(found(1, 9, 12)));
        assert!(!compare(found(0, 0, 13)), "a deletion that is on its way");
        assert!(compare(found(1, 9, 13)));
        // This node's own new key masks another client's deletion in the number of keys.
        copy.wrote("sync", Some(stored("{}", 15)), 15);
        assert!(!compare(found(1, 15, 15)));
        copy.apply_events([("config".to_owned(), 14, None), told("sync", 15)]);
        assert!(compare(found(1, 15, 15)));
        assert!(!compare(found(1, 4, 4)), "the count has started again");
    }

    #[test]
    fn what_the_watch_tells_late_does_not_undo_an_own_write() {
        let copy = KeyCache::new(None);
        copy.replace(contents("{\"a\":1}", 3), 3, Some(copy.mark()));
        copy.set_watched(true);
        copy.wrote("config", Some(stored("{\"a\":3}", 5)), 5);
        let told = |value: &str, index| ("config".to_owned(), index, Some(stored(value, index)));
        copy.apply_events([told("{\"a\":2}", 4)]);
        assert_eq!(copy.recent_key("config", LONG).unwrap().revision, 5);
        copy.apply_events([told("{\"a\":3}", 5), told("{\"a\":4}", 6)]);
        assert_eq!(copy.recent_key("config", LONG).unwrap().revision, 6);
    }

    #[tokio::test]
    async fn a_watch_that_leaves_out_what_reads_find_is_none() {
        let copy = KeyCache::new(None);
        copy.replace(contents("{}", 3), 3, Some(copy.mark()));
        copy.set_watched(true);
        let read = |index| copy.replace(contents("{}", index), index, Some(copy.mark()));
        let untold = |since: Duration| {
            let mut state = copy.state();
            let (_, found) = state.unreported_change.as_mut().unwrap();
            *found = Moment(found.0.saturating_sub(since));
        };
        read(4);
        untold(WATCH_STALL_TIMEOUT / 2);
        read(5);
        assert!(copy.recent(LONG).is_some(), "it is on its way");
        copy.apply_events([("config".to_owned(), 5, Some(stored("{}", 5)))]);
        read(6);
        untold(WATCH_STALL_TIMEOUT);
        read(6);
        assert!(copy.recent(LONG).is_none());
        tokio::time::timeout(LONG, copy.watch_stalled())
            .await
            .unwrap();
    }

    #[test]
    fn own_member_documents_wake_nobody() {
        let copy = KeyCache::new(MemberName::new("me").ok());
        let mut changes = copy.changes();
        copy.wrote("members/me", Some(stored("{\"state\":\"running\"}", 1)), 1);
        assert!(!changes.has_changed().unwrap());
        copy.wrote("leader", Some(stored("other", 2)), 2);
        assert!(changes.has_changed().unwrap());
        changes.mark_unchanged();
    }
}
