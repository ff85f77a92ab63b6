//! What the core remembers about this member's part in elections.

use std::collections::BTreeSet;

use crate::cluster::WalLink;
use crate::ha::memory::Memory;
use crate::ha::observation::Upstream;
use crate::types::{Lsn, MemberName, Moment, Timeline};

/// What the routes to a vacant key keep.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::ha) struct ElectionMemory {
    pub(super) waits: Waits,
    pub(super) best_copy: BestCopyMemory,
    pub(super) takeover: TakeoverMemory,
    /// The position at the previous decision in an election. It shows whether WAL is still arriving.
    pub(super) previous_lsn: Option<(Moment, Lsn)>,
    /// This member may stand for election, because the store has shown a cluster or the server has been seen not running.
    pub(super) may_stand_for_election: bool,
    /// This member stays out of elections until then, because a promotion failed or the watchdog could not be armed.
    pub(super) barred_until: Option<Moment>,
    /// Since when this lone member has tried for the key, in order to start as the primary.
    pub(super) key_sought_since: Option<Moment>,
}

/// What an election is waiting for. It is reset as a whole as soon as the cluster has a leader.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Waits {
    /// When the wait for `primary_race_backoff` began.
    pub(super) race_backoff: Option<Moment>,
    /// Until when this member leaves the key to others, such as a named candidate.
    pub(super) yield_until: Option<Moment>,
    /// When the election began to wait for a peer that cannot report its final position yet.
    pub(super) positions_awaited: Option<Moment>,
    /// When this agent, which has seen no leader yet, began to wait for members to appear.
    pub(super) members_awaited: Option<Moment>,
    /// When the election began to wait for a preferred member, such as one with a higher priority.
    pub(super) preferred_awaited: Option<Moment>,
    /// When this member began to leave the key to one that has less WAL to replay.
    pub(super) readier_awaited: Option<Moment>,
    pub(super) catch_up: Option<CatchUp>,
    /// How far the last leader had written, by the answers of its voters. It stays true if they fall silent.
    pub(super) flushed_by_leader: Option<(Timeline, Lsn)>,
}

/// An election in which this standby lacks WAL (`catch_up`).
#[derive(Debug, Clone, PartialEq)]
pub(super) struct CatchUp {
    pub(super) since: Moment,
    /// This standby's position, which it reached at `moved`.
    pub(super) position: Lsn,
    pub(super) moved: Moment,
    /// The standby from which it receives.
    pub(super) source: Option<Upstream>,
}

/// What this agent has learnt from the listed members (`best_copy`).
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct BestCopyMemory {
    /// The server has been a primary or has followed one since this agent started.
    pub(super) has_served: bool,
    /// The last roll call had no objection to this member as the leader, or an operator has named it.
    pub(super) is_cleared: bool,
    /// At a start of all members, no copy is better than this one, and some are worse.
    pub(super) is_best: bool,
    /// When the members first answered.
    pub(super) since: Option<Moment>,
    /// When the server of a better copy was first seen running.
    pub(super) running_since: Option<Moment>,
    /// The members whose last answer showed a database.
    pub(super) holders: BTreeSet<String>,
}

/// The replacement of a leader before its lease ends, from the first suspicion until that lease is over.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct TakeoverMemory {
    /// Whether this member takes part in early take-overs, and whether it has stopped receiving from its leader.
    pub(super) wal_link: WalLink,
    /// The leader that this member suspects of being dead, because it does not respond.
    pub(super) suspects: Option<MemberName>,
    /// The leader whose processes are known to have exited, until it is heard again. Replacing it is no sign that the timeouts are too short.
    pub(super) exited: Option<MemberName>,
    /// How many early failovers for silence or a stall have followed closely on each other, and when the last one was.
    pub(super) failovers: Option<(u32, Moment)>,
    /// When this member began to leave an early take-over to a better candidate.
    pub(super) yielding_since: Option<Moment>,
    /// The leader whose key this member is taking before its lease ends.
    pub(super) taking_from: Option<MemberName>,
    /// A request for the leader key got no answer, and may reach the store until then.
    pub(super) acquire_in_doubt: Option<Moment>,
    /// This agent has seen the data directory without a receive stop marker, so a marker cannot come from an earlier agent.
    pub(super) seen_without_marker: bool,
    /// The leader whose key this member took early, and the latest time at which that leader's lease ends.
    pub(super) previous_lease: Option<(MemberName, Moment)>,
}

impl ElectionMemory {
    pub(in crate::ha) fn is_best(&self) -> bool {
        self.best_copy.is_best
    }

    pub(in crate::ha) fn flushed_by_leader(&self) -> Option<(Timeline, Lsn)> {
        self.waits.flushed_by_leader
    }

    pub(in crate::ha) fn has_previous_lease(&self) -> bool {
        self.takeover.previous_lease.is_some()
    }

    /// The leader whose key this member took early, until it is back or its lease has ended.
    pub(in crate::ha) fn replaced(&self) -> Option<&MemberName> {
        self.takeover.previous_lease.as_ref().map(|(name, _)| name)
    }

    pub(in crate::ha) fn stay_out_until(&mut self, until: Moment) {
        self.barred_until = Some(until);
    }

    pub(in crate::ha) fn note_stopped(&mut self) {
        self.may_stand_for_election = true;
    }
}

impl Memory {
    /// The state of the WAL link to the leader that this member reports when another member asks.
    #[must_use]
    pub fn wal_link(&self) -> WalLink {
        self.election.takeover.wal_link
    }

    /// The leader that this member suspects of being dead, because it does not respond.
    #[must_use]
    pub fn suspects(&self) -> Option<&MemberName> {
        self.election.takeover.suspects.as_ref()
    }

    /// The WAL link to publish in the member document. A published receive stop asks the leader to readmit this member, so it is withheld while that leader
    /// does not respond.
    #[must_use]
    pub fn published_wal_link(&self) -> WalLink {
        match self.election.takeover.wal_link {
            WalLink::Stopped(_) if self.election.takeover.suspects.is_some() => WalLink::Kept,
            wal_link => wal_link,
        }
    }
}
