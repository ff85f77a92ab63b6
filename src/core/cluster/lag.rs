//! Replication lag: the bytes of WAL by which a member's position is behind the leader's. It is never negative.
//!
//! The leader publishes its position (`optime`) with each renewal, so that figure is normally up to one renewal interval old. Some callers have a
//! newer one, which is why two outputs can differ at the same moment:
//!
//! | used by | the leader's position | the member's position |
//! |---|---|---|
//! | `list`, `/cluster`, the upgrade's check | [`behind_optime`] | as in its member document |
//! | the router, for a member it cannot hear | [`behind_optime`] | replayed, as in its member document |
//! | elections (`maximum_lag_on_failover`) | [`behind_optime`] | the standby's own, up to where its history left the cluster's |
//! | a leader that chooses a successor (`able_to_lead`) | the leader's own or `optime`, whichever is further; at the hand-over, its shutdown position, with no lag allowed | as the member answers |
//! | `explain` | [`behind_leader_document`] | as in its member document |
//! | health checks, reports to routers | [`leader_position`] | replayed, as its own PostgreSQL reports it; received for `/readiness?mode=write` |
//!
//! `maximum_lag_on_syncnode` is a different measure: the primary compares each candidate with the most advanced one, or with its own position if
//! there is only one (`ha/sync/candidates.rs`).

use crate::types::Lsn;

use super::{Cluster, Member};

/// The lag of `position` behind what the leader last published in the status document.
#[must_use]
pub fn behind_optime(cluster: &Cluster, position: Lsn) -> u64 {
    cluster.status.optime.ahead_of(position)
}

/// The lag of `member` behind the leader's member document or `optime`, whichever is further. `None` means that a position is unknown.
#[must_use]
pub(crate) fn behind_leader_document(cluster: &Cluster, member: &Member) -> Option<u64> {
    let leader = cluster
        .leader_member()
        .and_then(|leader| leader.xlog_location);
    let newest = leader.unwrap_or_default().max(cluster.status.optime);
    newest.known()?;
    Some(newest.ahead_of(member.xlog_location?))
}

/// The leader's position as a standby knows it: `optime` or what its WAL receiver was last told (`latest_end`), whichever is further.
#[must_use]
pub fn leader_position(cluster: Option<&Cluster>, latest_end: Option<Lsn>) -> Lsn {
    let published = cluster.map_or(Lsn::ZERO, |cluster| cluster.status.optime);
    published.max(latest_end.unwrap_or_default())
}
