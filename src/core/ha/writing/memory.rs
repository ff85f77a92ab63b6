//! What the core remembers about the grounds on which this member, or another, may write.

use std::collections::BTreeMap;

use crate::ha::memory::Memory;
use crate::ha::waiting_commits::{Freeze, Stall};
use crate::types::{MemberName, Moment, Revision};

/// What failsafe mode, the members' lease, a pause and isolation keep.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::ha) struct WritingMemory {
    pub(super) failsafe: FailsafeMemory,
    pub(super) current_lease: CurrentLeaseMemory,
    pub(super) members_lease: MembersLeaseMemory,
    pub(super) unleased: UnleasedMemory,
    pub(super) frozen: Option<Frozen>,
    pub(super) waits: Waits,
}

/// What this member has done under its present lease. It is reset as a whole while there is no lease.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct CurrentLeaseMemory {
    /// The failsafe topology that was sent to the store in this turn.
    pub(super) failsafe_sent: Option<BTreeMap<MemberName, String>>,
    /// This leader has published the topology under its present lease.
    pub(super) failsafe_published: bool,
    /// The members of topologies whose writes were not answered, each with its address and the time of the write.
    pub(super) failsafe_doubt: BTreeMap<MemberName, (String, Moment)>,
    /// The last leader was replaced for silence, so this leader lists no members in `tenure` until then.
    pub(super) cooldown_until: Option<Moment>,
}

/// The waits of an election for a member that may still write. They are reset as soon as the cluster has a leader.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Waits {
    /// When this member began to leave the key to the members of the failsafe topology.
    pub(super) topology_awaited: Option<Moment>,
    /// When this member began to wait for a primary that may not know that a pause is over.
    pub(super) unleased_awaited: Option<Moment>,
    /// The member that an operator's failover replaces although it could not be stopped.
    pub(super) overrules: Option<MemberName>,
}

/// What failsafe mode keeps across leases. The rest is in [`CurrentLeaseMemory`].
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct FailsafeMemory {
    /// Whether a leader may still be unaware that failsafe mode is off.
    pub(super) off: FailsafeOff,
    /// While the store was unreachable, some members answered but not all in time. The next requests therefore get the full timeout.
    pub(super) uses_full_timeout: bool,
    pub(super) commits_stalled: Stall,
    /// See [`Memory::should_be_replaced`].
    pub(super) should_be_replaced: bool,
}

/// Whether a leader is known to have learnt that failsafe mode is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum FailsafeOff {
    /// The mode is on, or a leader may not know that it is off.
    #[default]
    NotSeenByLeader,
    /// Since then the store has answered without interruption, and the mode has been off.
    Since(Moment),
    /// A leader has learnt that the mode is off.
    SeenByLeader,
}

/// What a standby remembers while it monitors the members' lease.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct MembersLeaseMemory {
    /// The highest generation of `tenure` that this member refuses to extend.
    pub(super) closed: Option<u64>,
    /// The revision of `tenure`, and when this agent first saw it.
    pub(super) seen: Option<(Revision, Moment)>,
    /// Since when this agent has seen that the timeout is about to pass.
    pub(super) suspected_since: Option<Moment>,
}

/// This member's entry among the primaries that run without a lease.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct UnleasedMemory {
    /// The last snapshot listed this member.
    pub(super) is_listed: bool,
    /// Another member has taken this running primary off the list, in order to replace it.
    pub(super) is_overruled: bool,
}

/// This leader may have been replaced, so every commit that waits is frozen at once (`isolation`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Frozen {
    pub(super) since: Moment,
    /// The standbys had closed their connections, so their return shows that this member still leads.
    pub(super) was_deserted: bool,
}

impl WritingMemory {
    /// Since when commits have waited for standbys that confirm nothing.
    pub(in crate::ha) fn unconfirmed_since(&self) -> Option<Moment> {
        self.failsafe.commits_stalled.since()
    }
}

impl Memory {
    /// The highest generation of `tenure` that this member refuses to extend, or `None` before it has read the store.
    #[must_use]
    pub fn closed_generation(&self) -> Option<u64> {
        self.writing.members_lease.closed
    }

    /// When the sessions whose commits wait for a standby must be frozen.
    #[must_use]
    pub fn freeze(&self) -> Freeze {
        match (self.writing.frozen, self.confirmation()) {
            (Some(_), _) => Freeze::AtOnce,
            (None, Some(_)) => Freeze::OnStall,
            (None, None) => Freeze::Never,
        }
    }

    /// Whether this leader fails its clients, so that a member which reaches the store should refuse it a failsafe promise.
    #[must_use]
    pub fn should_be_replaced(&self) -> bool {
        self.writing.failsafe.should_be_replaced
    }
}
