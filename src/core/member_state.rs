//! What each listed member holds: its database, and its copy of the embedded store.
//!
//! The embedded store lives on the members' disks, so it is empty or stale exactly when they are. Members that are listed in the configuration
//! therefore ask each other directly, from their first moment. That is the *roll call*. [`opening`] decides by it whether a member's node joins the
//! store, and `ha::election::best_copy` whether the member creates a database or leads.

pub mod opening;
pub mod successors;
pub mod wire;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use crate::types::{Lsn, SystemId, Timeline, WallTime};

/// How long a listed member that does not answer is waited for, at a first start or a start of all members.
pub const AWAY_TIMEOUT: Duration = Duration::from_secs(20);

/// How soon the members are asked again after a wait of this length. A member that is slow to start must not spend its time on answers.
#[must_use]
pub fn poll_interval(waited: Duration) -> Duration {
    (waited / 4).clamp(Duration::from_millis(100), Duration::from_secs(2))
}

/// What one member holds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberState {
    pub data: Data,
    /// `None` if the member's node has never been part of a store, or the store is an external one.
    pub store: Option<StoreCopy>,
    /// The member's server has been a primary or has followed one since its agent started. So this is not a start of all members.
    pub has_served: bool,
    /// The member has the leader key, and so may take writes at any moment.
    pub has_key: bool,
    pub notes: Notes,
}

/// What a member keeps beside its copy of the store, in order to judge [`successors`] after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Notes {
    /// When the member last served, or continued alone.
    pub served_at: Option<WallTime>,
    /// The identities of stores whose claim this member has found to be wrong. Its own store may be one of them.
    pub disputed: BTreeSet<String>,
}

/// What is in a member's data directory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Data {
    /// The member has not been able to look yet, or does not say.
    #[default]
    Unread,
    Empty,
    Present(Database),
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Database {
    /// `None` if the control file is unreadable.
    pub system_id: Option<SystemId>,
    /// The system identifier that the data had before a major upgrade.
    pub succeeds: Option<SystemId>,
    pub end: WalEnd,
    /// The position of a WAL record without a predecessor, as pg_resetwal writes one. Whatever came before it may be lost.
    pub restarted_at: Option<Lsn>,
    pub is_running: bool,
    /// Neither its tags nor its state keep the member from leading.
    pub may_lead: bool,
}

/// Where the last whole record of a database's WAL ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WalEnd {
    /// The member is still finding out.
    #[default]
    Pending,
    /// The member cannot find out.
    Unknown,
    At(Timeline, Lsn),
}

/// A member's copy of the embedded store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreCopy {
    /// The random text that the store got when it was formed.
    pub identity: String,
    /// The identities of the stores that an operator has given up for this one.
    pub replaces: Vec<String>,
    /// The identities of the stores that this one is a copy of. It takes the place of none of them.
    pub copied_from: Vec<String>,
    /// The voters' addresses.
    pub voters: Vec<String>,
    /// The term and the index of the last entry of the log.
    pub last: (u64, u64),
    pub history: LogHistory,
    /// The node is running.
    pub is_open: bool,
    /// A majority has just confirmed that this copy is up to date.
    pub is_current: bool,
}

/// A fingerprint of a store's committed log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogHistory {
    /// The index of the last committed entry.
    pub applied: u64,
    /// The entries with which the latest terms began, oldest first. Each has its index, and a value that tells it from another entry there.
    pub marks: Vec<(u64, u64)>,
}

/// The answers of all listed members.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RollCall {
    /// This member's entry in the list.
    pub host: String,
    pub own: MemberState,
    /// The other entries, each with its answer unless the member is away.
    pub others: Vec<(String, Option<MemberState>)>,
}

impl MemberState {
    /// Whether the member is part of a running cluster whose store has a majority.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.has_served && self.store.as_ref().is_some_and(|it| it.is_current)
    }

    /// Whether the member has a copy of the store with this identity.
    #[must_use]
    pub fn holds(&self, identity: &str) -> bool {
        self.store
            .as_ref()
            .is_some_and(|it| it.identity == identity)
    }

    #[must_use]
    pub fn database(&self) -> Option<&Database> {
        match &self.data {
            Data::Present(database) => Some(database),
            Data::Unread | Data::Empty => None,
        }
    }

    /// Adds how far the running server has written or replayed. With `is_replaying`, it has older WAL left that it does not report.
    pub fn note_running(&mut self, timeline: Timeline, lsn: Lsn, is_replaying: bool) {
        let Data::Present(database) = &mut self.data else {
            return;
        };
        database.is_running = true;
        database.end = match database.end {
            WalEnd::At(read, end) if (read, end) > (timeline, lsn) => database.end,
            WalEnd::Pending if is_replaying => WalEnd::Pending,
            WalEnd::At(..) | WalEnd::Pending | WalEnd::Unknown => WalEnd::At(timeline, lsn),
        };
    }
}

impl Database {
    /// Whether both are copies of one cluster's data, or `None` if that is unknown.
    #[must_use]
    pub fn is_related_to(&self, other: &Database) -> Option<bool> {
        let (mine, theirs) = (self.system_id.as_ref()?, other.system_id.as_ref()?);
        Some(
            mine == theirs
                || self.succeeds.as_ref() == Some(theirs)
                || other.succeeds.as_ref() == Some(mine),
        )
    }

    /// Whether this WAL has begun anew beyond the end of the other's, so that its position says nothing about the commits that the other has.
    #[must_use]
    pub fn has_skipped(&self, other: &Database) -> bool {
        match (self.end, other.end) {
            (WalEnd::At(mine, _), WalEnd::At(theirs, end)) => {
                mine == theirs && self.restarted_at.is_some_and(|at| at > end)
            }
            _ => false,
        }
    }

    /// Whether this copy may have commits that the other lacks.
    #[must_use]
    pub(crate) fn is_better_than(&self, other: &Database) -> bool {
        let (WalEnd::At(timeline, lsn), WalEnd::At(their_timeline, their_lsn)) =
            (self.end, other.end)
        else {
            return false;
        };
        let is_further = (timeline, lsn) > (their_timeline, their_lsn);
        self.system_id == other.system_id
            && (other.has_skipped(self) || (is_further && !self.has_skipped(other)))
    }
}

impl LogHistory {
    /// Whether the two logs have committed different entries at one index. Raft rules that out, unless a majority of disks has gone back in time.
    #[must_use]
    pub fn has_forked_from(&self, other: &LogHistory) -> bool {
        self.lacks_mark_of(other) || other.lacks_mark_of(self)
    }

    fn lacks_mark_of(&self, other: &LogHistory) -> bool {
        let Some((known_from, _)) = self.marks.first() else {
            return false;
        };
        let is_covered = |index: u64| (*known_from..=self.applied).contains(&index);
        (other.marks.iter()).any(|mark| is_covered(mark.0) && !self.marks.contains(mark))
    }
}

impl RollCall {
    /// The other members that have answered.
    pub fn answers(&self) -> impl Iterator<Item = (&str, &MemberState)> + Clone {
        (self.others.iter()).filter_map(|(host, answer)| Some((host.as_str(), answer.as_ref()?)))
    }

    /// The other members that have answered with a database which may become this cluster's. Data under another store has gone its own way.
    pub fn candidates(&self) -> impl Iterator<Item = (&str, &Database)> + Clone {
        let mine = self.own.store.as_ref();
        self.answers()
            .filter(move |(_, it)| {
                it.store.is_none() || mine.is_none_or(|mine| it.holds(&mine.identity))
            })
            .filter_map(|(host, it)| Some((host, it.database()?)))
    }

    /// The other members that have answered with a database.
    pub fn databases(&self) -> impl Iterator<Item = (&str, &Database)> + Clone {
        self.answers()
            .filter_map(|(host, it)| Some((host, it.database()?)))
    }

    /// The other members whose answers fit `which`, where `None` stands for a member that is away.
    pub fn hosts(&self, which: impl Fn(Option<&MemberState>) -> bool) -> Hosts {
        let fitting = self.others.iter().filter(|(_, it)| which(it.as_ref()));
        Hosts(fitting.map(|(host, _)| host.clone()).collect())
    }

    /// Whether this many members are most of the list.
    #[must_use]
    pub fn is_majority(&self, count: usize) -> bool {
        count * 2 > self.others.len() + 1
    }

    /// Whether no member is known to have served since it started.
    #[must_use]
    pub(crate) fn is_start_of_all(&self) -> bool {
        !self.own.has_served && self.answers().all(|(_, it)| !it.has_served)
    }
}

/// Entries of a list, for messages.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Hosts(pub Vec<String>);

impl Hosts {
    /// Returns `None` in place of an empty list.
    #[must_use]
    pub fn any(self) -> Option<Hosts> {
        (!self.0.is_empty()).then_some(self)
    }
}

impl fmt::Display for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(", "))
    }
}
