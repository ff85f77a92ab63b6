//! A copy of the cluster's keys that a watch keeps fed, for the stores whose answers carry a counter that grows with every change.
//!
//! A watch alone proves nothing: a server that hangs on its disk, or that is cut off from the others, tells of no change as if there
//! were none. So the copy counts only while the store as a whole has lately confirmed that there was nothing newer: by an answer that a
//! majority stands behind. Neither does it count while it is older than what this node knows to exist. Whoever reads decides what to do
//! otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use super::{keys, news};
use crate::clock;
use crate::cluster::Cluster;
use crate::cluster::wire::{self, Entry};
use crate::mutex::lock;
use crate::types::{MemberName, Moment, Revision};

/// One key as the store has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) value: String,
    pub(super) revision: u64,
    pub(super) session: Option<String>,
}

/// Everything below the cluster's path, by relative key.
pub(super) type Contents = BTreeMap<String, Stored>;

/// The snapshot that these keys make.
pub(super) fn assemble(keys: &Contents) -> Cluster {
    wire::assemble(entries(keys))
}

/// The snapshots that these keys of all groups make.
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
    /// Everything up to this count is in `keys`.
    index: u64,
    /// The count of this node's last own change.
    wanted: u64,
    /// Own changes that are in `keys` before the watch has told of them, with their counts.
    own: BTreeMap<String, u64>,
    /// The copy is of no use before it is complete up to here.
    required: u64,
    /// Somebody tells what happens.
    watched: bool,
    /// The newest change that the watch has told of, or did not have to; `None` for one that only says when to read.
    told: Option<u64>,
    /// A change that a read has found before the watch told of it, and when.
    untold: Option<(u64, Moment)>,
    /// When the last question was asked whose answer has shown that the copy was complete.
    confirmed: Option<Moment>,
    /// An answer that is newer than the copy, and when it was asked for. It confirms the copy once that is complete up to this count.
    answered: Option<(u64, Moment)>,
}

/// What a read has found that asked for no values: enough to tell whether a copy is up to date.
#[derive(Debug, Clone, Copy)]
pub(super) struct Summary {
    /// How many keys there are.
    pub(super) keys: usize,
    /// The last change of any of them.
    pub(super) newest: u64,
    /// The store's count at the time.
    pub(super) index: u64,
}

/// What a copy knew when a consistent read began.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mark {
    index: u64,
    wanted: u64,
    at: Moment,
}

/// The copy, and who wants to hear of changes.
pub(super) struct Copy {
    me: Option<MemberName>,
    state: Mutex<State>,
    changes: watch::Sender<u64>,
    deaf: Notify,
}

/// A watch that has not told of a change for so long does not tell of any.
const DEAF: Duration = Duration::from_secs(3);

impl Copy {
    pub(super) fn new(me: Option<MemberName>) -> Self {
        Copy {
            me,
            state: Mutex::default(),
            changes: watch::Sender::new(0),
            deaf: Notify::new(),
        }
    }

    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub(super) fn announce(&self) {
        self.changes
            .send_modify(|count| *count = count.wrapping_add(1));
    }

    /// The snapshot, if it is watched and was confirmed within `patience`.
    pub(super) fn recent(&self, patience: Duration) -> Option<Cluster> {
        let state = self.state();
        state.counts(patience).then(|| assemble(&state.keys))
    }

    /// One key, under the condition of [`Copy::recent`].
    pub(super) fn recent_key(&self, relative: &str, patience: Duration) -> Option<Stored> {
        let state = self.state();
        let stored = state.keys.get(relative)?;
        state.counts(patience).then(|| stored.clone())
    }

    /// Whether somebody tells what happens.
    #[cfg(feature = "etcd3")]
    pub(super) fn is_watched(&self) -> bool {
        self.state().watched
    }

    /// Up to which count the copy is complete; 0 when nothing was read yet.
    pub(super) fn index(&self) -> u64 {
        self.state().index
    }

    /// Where a read begins that is newer than any write before it.
    pub(super) fn mark(&self) -> Mark {
        let state = self.state();
        Mark {
            index: state.index,
            wanted: state.wanted,
            at: clock::now(),
        }
    }

    /// Puts a whole read in place of the copy, unless the copy is newer. `begun` is for reads that are newer than any write before
    /// them, and for no others: they confirm the copy. If such a one is older than what was known then, the store's count has started
    /// again.
    pub(super) fn replace(&self, fresh: Contents, index: u64, begun: Option<Mark>) {
        let mut state = self.state();
        // What this node has written meanwhile is kept: the next read tells.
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
        let news = names
            .into_iter()
            .any(|key| self.is_news(&state, key, fresh.get(key)));
        let newest = fresh.values().map(|stored| stored.revision).max();
        if state.misses(newest) {
            self.deaf.notify_one();
        }
        state.keys = fresh;
        state.index = index;
        state.own.clear();
        if let Some(begun) = begun {
            state.confirm(index, begun.at);
        }
        drop(state);
        if news {
            self.announce();
        }
    }

    /// The snapshot, if it has everything that a consistent read has found, which confirms it; `None`: read the values.
    ///
    /// Who is complete up to the newest change lacks nothing but deletions, and those show in the number of keys. Only own changes of which
    /// the watch has not told yet could make up for one.
    pub(super) fn compare(&self, found: Summary, begun: Mark) -> Option<Cluster> {
        let mut state = self.state();
        if state.misses(Some(found.newest)) {
            self.deaf.notify_one();
        }
        let as_many = state.own.is_empty() && state.keys.len() == found.keys;
        let complete = state.index >= found.index || state.index >= found.newest && as_many;
        // A count that is lower than before has started again.
        if !state.watched || !complete || found.index < begun.index {
            state.required = state.required.max(found.newest);
            state.confirmed = None;
            return None;
        }
        state.index = state.index.max(found.index);
        state.confirm(found.index, begun.at);
        Some(assemble(&state.keys))
    }

    /// What the watch tells: changes in their order, each with its count; `None` for a key that is gone.
    pub(super) fn tell(&self, changes: impl IntoIterator<Item = (String, u64, Option<Stored>)>) {
        let mut state = self.state();
        let (known, mut news) = (state.index, false);
        for (key, index, stored) in changes {
            state.told = state.told.max(Some(index));
            // A whole read may already have brought what the watch still has on its way.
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
            news |= self.is_news(&state, &key, stored.as_ref());
            match stored {
                Some(stored) => state.keys.insert(key, stored),
                None => state.keys.remove(&key),
            };
        }
        if let Some((index, asked)) = state.answered {
            state.confirm(index, asked);
        }
        drop(state);
        if news {
            self.announce();
        }
    }

    /// What this node has written (`None`: deleted) itself as change `index`: readers of the copy see it at once, and no older
    /// read undoes it.
    pub(super) fn wrote(&self, relative: &str, stored: Option<Stored>, index: u64) {
        let mut state = self.state();
        if index <= state.index || index <= state.wanted {
            return;
        }
        state.wanted = index;
        state.own.insert(relative.to_owned(), index);
        let news = self.is_news(&state, relative, stored.as_ref());
        match stored {
            Some(stored) => state.keys.insert(relative.to_owned(), stored),
            None => state.keys.remove(relative),
        };
        drop(state);
        if news {
            self.announce();
        }
    }

    /// A question that was sent then was answered by the store as a whole, as of this count.
    pub(super) fn confirm(&self, index: u64, asked: Moment) {
        self.state().confirm(index, asked);
    }

    /// What is older than this count does not count from now on.
    pub(super) fn require(&self, index: u64) {
        let mut state = self.state();
        state.required = state.required.max(index);
    }

    /// From now on the watch tells ([`Copy::tell`]) what happens after what the copy has, or nobody does any longer. Confirming the copy is
    /// another matter.
    pub(super) fn set_watched(&self, watched: bool) {
        let mut state = self.state();
        state.watched = watched;
        state.told = watched.then_some(state.index);
        state.untold = None;
    }

    /// Resolves when reads have shown that the watch tells nothing, though it has not ended: it may be a proxy's, whose own one hangs.
    pub(super) async fn deaf(&self) {
        self.deaf.notified().await;
    }

    /// For watches whose every answer shows how things are: the store itself has just confirmed the copy, or the watch has ended.
    pub(super) fn set_alive(&self, alive: bool) {
        let mut state = self.state();
        state.watched = alive;
        state.confirmed = alive.then(clock::now);
    }

    fn is_news(&self, state: &State, key: &str, new: Option<&Stored>) -> bool {
        let value = |stored: Option<&Stored>| stored.map(|stored| stored.value.clone());
        let leader = value(state.keys.get(keys::LEADER));
        let me = self.me.as_ref();
        let i_lead = me.is_some_and(|me| leader.as_deref() == Some(me.as_str()));
        let (old, new) = (value(state.keys.get(key)), value(new));
        news::is_news(me, i_lead, key, old.as_deref(), new.as_deref())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Every change is one assignment after all that can fail: a panic elsewhere leaves it usable.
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

    /// Whether the watch has had time to tell of a change that an earlier read found, and has not: then it is none. Notes the newest one that
    /// this read finds.
    fn misses(&mut self, newest: Option<u64>) -> bool {
        let (Some(told), now) = (self.told, clock::now()) else {
            return false;
        };
        match self.untold.filter(|(index, _)| *index > told) {
            Some((_, found)) if now.since(found) >= DEAF => {
                self.watched = false;
                self.told = None;
                return true;
            }
            Some(_) => {}
            None => {
                self.untold = newest
                    .filter(|newest| *newest > told)
                    .map(|newest| (newest, now));
            }
        }
        false
    }

    fn counts(&self, patience: Duration) -> bool {
        let confirmed = self
            .confirmed
            .is_some_and(|at| clock::now().since(at) <= patience);
        let known = self.index.max(self.wanted) > 0 && self.index >= self.required;
        self.watched && confirmed && known
    }
}

/// How long a copy that was confirmed is believed. Turns are a third of `ttl` apart at most, so that it outlasts one of them: if nothing
/// confirms it besides, it is read again in every other turn.
pub(super) fn settled(ttl: Duration) -> Duration {
    ttl * 2 / 5
}

/// How long a watch that confirms the copy each time it is answered waits for changes: the copy is believed until its next answer is there.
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
        let copy = Copy::new(None);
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
        let copy = Copy::new(None);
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
        let copy = Copy::new(None);
        assert!(copy.recent(LONG).is_none());
        copy.replace(contents("{}", 1), 1, Some(copy.mark()));
        assert!(copy.recent(LONG).is_none());
        copy.set_watched(true);
        assert!(copy.recent(LONG).is_some());
        copy.set_watched(false);
        assert!(copy.recent(LONG).is_none());
    }

    /// A server that hangs tells nothing, and answers with what it knew.
    #[test]
    fn a_watch_alone_confirms_nothing() {
        let copy = Copy::new(None);
        copy.replace(contents("{}", 3), 3, None);
        copy.set_watched(true);
        copy.tell([("sync".to_owned(), 4, Some(stored("{}", 4)))]);
        assert!(copy.recent(LONG).is_none(), "nobody has confirmed it");
        copy.confirm(4, clock::now());
        assert!(copy.recent(LONG).is_some());
        let asked = copy.state().confirmed.unwrap();
        assert!(copy.recent(Duration::ZERO).is_none());
        // Newer than all that the watch has told so far.
        copy.confirm(6, asked + LONG);
        assert_eq!(copy.state().confirmed, Some(asked));
        copy.tell([("sync".to_owned(), 6, None)]);
        assert_eq!(copy.state().confirmed, Some(asked + LONG));
        copy.require(7);
        assert!(copy.recent(LONG).is_none(), "something newer is known");
        copy.tell([("sync".to_owned(), 7, None)]);
        assert!(copy.recent(LONG).is_some());
    }

    #[test]
    fn a_copy_that_has_everything_is_confirmed_without_its_values() {
        let copy = Copy::new(None);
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
        copy.tell([told("config", 9)]);
        assert!(compare(found(1, 9, 12)));
        assert!(!compare(found(0, 0, 13)), "a deletion that is on its way");
        assert!(compare(found(1, 9, 13)));
        // An own key in place of one that somebody else has deleted.
        copy.wrote("sync", Some(stored("{}", 15)), 15);
        assert!(!compare(found(1, 15, 15)));
        copy.tell([("config".to_owned(), 14, None), told("sync", 15)]);
        assert!(compare(found(1, 15, 15)));
        assert!(!compare(found(1, 4, 4)), "the count has started again");
    }

    #[test]
    fn what_the_watch_tells_late_does_not_undo_an_own_write() {
        let copy = Copy::new(None);
        copy.replace(contents("{\"a\":1}", 3), 3, Some(copy.mark()));
        copy.set_watched(true);
        copy.wrote("config", Some(stored("{\"a\":3}", 5)), 5);
        let told = |value: &str, index| ("config".to_owned(), index, Some(stored(value, index)));
        copy.tell([told("{\"a\":2}", 4)]);
        assert_eq!(copy.recent_key("config", LONG).unwrap().revision, 5);
        copy.tell([told("{\"a\":3}", 5), told("{\"a\":4}", 6)]);
        assert_eq!(copy.recent_key("config", LONG).unwrap().revision, 6);
    }

    #[tokio::test]
    async fn a_watch_that_leaves_out_what_reads_find_is_none() {
        let copy = Copy::new(None);
        copy.replace(contents("{}", 3), 3, Some(copy.mark()));
        copy.set_watched(true);
        let read = |index| copy.replace(contents("{}", index), index, Some(copy.mark()));
        let untold = |since: Duration| {
            let mut state = copy.state();
            let (_, found) = state.untold.as_mut().unwrap();
            *found = Moment(found.0.saturating_sub(since));
        };
        read(4);
        untold(DEAF / 2);
        read(5);
        assert!(copy.recent(LONG).is_some(), "it is on its way");
        copy.tell([("config".to_owned(), 5, Some(stored("{}", 5)))]);
        read(6);
        untold(DEAF);
        read(6);
        assert!(copy.recent(LONG).is_none());
        tokio::time::timeout(LONG, copy.deaf()).await.unwrap();
    }

    #[test]
    fn own_member_documents_wake_nobody() {
        let copy = Copy::new(MemberName::new("me").ok());
        let mut changes = copy.changes();
        copy.wrote("members/me", Some(stored("{\"state\":\"running\"}", 1)), 1);
        assert!(!changes.has_changed().unwrap());
        copy.wrote("leader", Some(stored("other", 2)), 2);
        assert!(changes.has_changed().unwrap());
        changes.mark_unchanged();
    }
}
