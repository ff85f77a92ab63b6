//! Keeps a member whose configuration names another store from leading there, while its peers may still have a leader in the former one.
//!
//! A peer shows that it has left by publishing its document in the new store. That needs no address, which may have changed too.

use crate::cluster::{Cluster, Initialize, Member};
use crate::ha::decision::{Step, Why};
use crate::ha::eligibility::{Eligibility, Key, Route};
use crate::ha::facts::lease;
use crate::ha::history::histories;
use crate::ha::observation::{Directory, FormerStore, Observation, Position};
use crate::ha::turn::{Choice, PASS, Turn};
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
    former.peers.retain(|name| {
        former.unconfirmed.contains(name) || !cluster.members.get(name).is_some_and(has_arrived)
    });
    (!former.peers.is_empty()).then_some(Why::PeersInFormerStore { former })
}

/// Gives up a key with this member's name that has come with a copy of the store. It may never expire, and once the peers have arrived, the member
/// would resume it without an election, and without the commits that they have made meanwhile.
pub(in crate::ha) fn drop_copied_key(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let why = awaited(obs, cluster)?;
    if obs.former_store.as_ref()?.unconfirmed.is_empty()
        || !turn.is_key_mine(cluster)
        || obs.postgres.directory == Directory::Empty
        || lease::may_write(turn)
    {
        return PASS;
    }
    if turn.leads {
        return (!histories::is_forced(turn, cluster))
            .then_some((Step::Release { publish: None }, why));
    }
    // Only the holder of a key can release it.
    let has_tried = obs.tried.acquire.is_some() || obs.tried.release.is_some();
    (!has_tried).then(|| Eligibility::default().acquire_or_rest(Route::Resume, Key::Mine, why))
}
