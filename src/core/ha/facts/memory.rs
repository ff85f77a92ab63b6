//! What the core remembers about who the members and their leader were.

use std::collections::BTreeMap;

use crate::types::{MemberName, Moment};

/// The members and the leader in earlier snapshots.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::ha) struct MembersMemory {
    /// The members in the last snapshot that had a leader, and standbys whose keys expired shortly before. An election needs them if member keys have
    /// expired.
    pub(super) members_under_last_leader: BTreeMap<MemberName, crate::cluster::Member>,
    /// Since when each of those that are standbys has been without a key. They are kept for one `ttl`.
    pub(super) keyless_since: BTreeMap<MemberName, Moment>,
    /// The leader in the last snapshot that had one.
    pub(super) last_leader: Option<MemberName>,
}

impl MembersMemory {
    pub(in crate::ha) fn members_under_last_leader(
        &self,
    ) -> &BTreeMap<MemberName, crate::cluster::Member> {
        &self.members_under_last_leader
    }

    pub(in crate::ha) fn last_leader(&self) -> Option<&MemberName> {
        self.last_leader.as_ref()
    }
}
