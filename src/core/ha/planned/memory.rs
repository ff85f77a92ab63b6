//! What the core remembers about a stop that this member has chosen.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::types::{Lsn, MemberName, Moment};

/// Why the server was stopped, and what is to follow.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::ha) struct PlannedMemory {
    /// PostgreSQL was stopped, or stays down, in order to give up the leader key.
    pub(super) stepping_down: bool,
    pub(super) switchover: SwitchoverMemory,
    pub(super) successors: SuccessorMemory,
    /// The server is started even in a paused cluster, because a requested clone or a switchover stopped it.
    pub(super) start_despite_pause: bool,
    /// The position that a successor needs after the last clean stop, and when the end of that stop was seen. It is kept while PostgreSQL is down.
    pub(super) stopped_at: Option<(Lsn, Moment)>,
    /// Until when a shutdown waits for the running bootstrap to finish.
    pub(super) finish_until: Option<Moment>,
}

/// What a leader needs in order to hand over in a switchover.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SwitchoverMemory {
    /// A switchover stopped this leader, so it is restarted as a standby even in a paused cluster.
    pub(super) stopped_leader: bool,
    /// Since when the leader of a standby cluster has been disconnected from its upstream for a switchover.
    pub(super) disconnected_since: Option<Moment>,
    /// The candidate of a switchover that has yet to connect, and when the wait for it began.
    pub(super) connection_awaited: Option<(MemberName, Moment)>,
    pub(super) replay_awaited: Option<AwaitedReplay>,
    pub(super) copies_awaited: Option<AwaitedCopies>,
    pub(super) refused_for_copies: Option<RefusedForCopies>,
    /// The members that streamed from this server when it was last seen running as a primary.
    pub(super) streamed_by: BTreeSet<MemberName>,
}

/// The candidate of a switchover that has yet to catch up.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct AwaitedReplay {
    pub(super) candidate: MemberName,
    /// The smallest lag of its replay so far, which it reached at `gained_at`.
    pub(super) bytes: u64,
    pub(super) gained_at: Moment,
}

/// The candidate of a switchover in a cluster with logical slots.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct AwaitedCopies {
    pub(super) candidate: MemberName,
    /// The slots that it lacked when it last answered.
    pub(super) slots: BTreeSet<String>,
    /// When this request began to wait.
    pub(super) since: Moment,
}

/// The logical slots for whose sake this leader has refused switchovers.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RefusedForCopies {
    pub(super) candidate: MemberName,
    pub(super) slots: BTreeSet<String>,
    pub(super) first: Moment,
    pub(super) last: Moment,
    /// How long after `last` a repeated request goes on without the slots.
    pub(super) repeat_in: Duration,
}

/// The members that may succeed a leader that is stopping. It is reset as a whole while the primary runs and no job does.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SuccessorMemory {
    /// Members that were on this leader's timeline when its switchover began.
    pub(super) names: BTreeSet<MemberName>,
    /// They were chosen for their copies of logical slots, so no other member gets the key.
    pub(super) have_copies: bool,
    /// When the stopped leader began to wait for a successor with a higher priority.
    pub(super) waiting_since: Option<Moment>,
}

impl PlannedMemory {
    pub(in crate::ha) fn stepping_down(&self) -> bool {
        self.stepping_down
    }

    pub(in crate::ha) fn stopped_leader(&self) -> bool {
        self.switchover.stopped_leader
    }

    pub(in crate::ha) fn start_despite_pause(&self) -> bool {
        self.start_despite_pause
    }

    /// Makes this leader release the key once its server is down, rather than start it again.
    pub(in crate::ha) fn step_down(&mut self) {
        self.stepping_down = true;
    }

    pub(in crate::ha) fn step_down_if(&mut self, has_successor: bool) {
        self.stepping_down = has_successor;
    }

    pub(in crate::ha) fn end_stepping_down(&mut self) {
        self.stepping_down = false;
    }

    pub(in crate::ha) fn allow_start_in_pause(&mut self) {
        self.start_despite_pause = true;
    }

    pub(in crate::ha) fn note_started(&mut self) {
        self.switchover.stopped_leader = false;
        self.start_despite_pause = false;
    }

    /// With other data, the position at which this primary stopped is obsolete, so the switchover ends. The server must still be started again.
    pub(in crate::ha) fn note_replaced(&mut self) {
        self.start_despite_pause |= self.switchover.stopped_leader;
        self.switchover.stopped_leader = false;
        self.stopped_at = None;
    }
}
