//! Keeps a member whose configuration names another store from leading there, while its peers may still have a leader in the former one.
//!
//! A peer shows that it has left by publishing its document in the new store. That needs no address, which may have changed too.

use crate::cluster::{Cluster, Initialize, Member};
use crate::ha::decision::Why;
use crate::ha::observation::{FormerStore, Observation, Position};
use crate::types::{PgState, Role};

/// Whether the cluster lives in this store. A key alone may be left over from an earlier use of it.
#[must_use]
pub fn is_in_use(cluster: &Cluster) -> bool {
    cluster.leader_member().is_some_and(|it| {
        it.state == Some(PgState::Running)
            && matches!(it.role, Some(Role::Primary | Role::StandbyLeader))
    })
}

impl FormerStore {
    /// Whether the configured store, which holds `cluster`, has taken this one's place or is this one. Only a leader records a system identifier.
    #[must_use]
    pub fn is_continued_by(&self, cluster: &Cluster) -> bool {
        is_in_use(cluster)
            || (self.may_have_moved && matches!(cluster.initialize, Initialize::Done(_)))
    }
}

/// The new store has no record of who has every commit, so the election must be able to compare the WAL of every peer that has any.
fn has_arrived(member: &Member) -> bool {
    member.role == Some(Role::Uninitialized)
        || (member.state == Some(PgState::Running) && member.xlog_location.is_some())
}

pub(super) fn awaited(obs: &Observation, cluster: &Cluster) -> Option<Why> {
    // A standby cluster has no writer. A paused primary writes with or without a key, and its peers promote nobody.
    let is_paused_primary =
        obs.settings.pause && matches!(obs.postgres.position, Some(Position::Primary { .. }));
    let former = obs
        .former_store
        .as_ref()
        .filter(|_| obs.settings.standby_cluster.is_none() && !is_paused_primary)?;
    let mut former = former.clone();
    former
        .peers
        .retain(|name| !cluster.members.get(name).is_some_and(has_arrived));
    (!former.peers.is_empty()).then_some(Why::PeersInFormerStore { former })
}
