//! Where the members run, and who goes first among members that have the same WAL (docs/sites.md).
//!
//! A site only orders members that the other rules allow to lead. It never makes up for missing WAL or votes.

use crate::cluster::{Cluster, FailoverRequest, Tags};
use crate::types::MemberName;

use super::super::decision::{PeerTarget, Why};
use super::super::turn::Turn;
use super::election;

/// A member's rank as a candidate, apart from its WAL. The greater goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::ha) struct Rank {
    is_in_wanted_site: bool,
    priority: i64,
}

/// The site of a member, even if its document has just expired.
pub(in crate::ha) fn site_of<'a>(
    turn: &'a Turn<'_>,
    cluster: &'a Cluster,
    name: &MemberName,
) -> Option<&'a str> {
    if *name == turn.obs.me {
        return turn.obs.settings.site.as_deref();
    }
    let absent = &turn.memory.facts.members_under_last_leader;
    let member = cluster.members.get(name).or_else(|| absent.get(name))?;
    member.site.as_deref()
}

/// The site in which the next leader should be: the one that a switchover asks for, or else the last leader's.
fn wanted<'a>(turn: &Turn<'_>, cluster: &'a Cluster) -> Option<&'a str> {
    let requested = election::request_in_force(turn, cluster).and_then(|it| it.site.as_deref());
    requested.or(cluster.status.current_site.as_deref())
}

pub(in crate::ha) fn rank(
    turn: &Turn<'_>,
    cluster: &Cluster,
    name: &MemberName,
    tags: &Tags,
) -> Rank {
    let wanted = wanted(turn, cluster);
    Rank {
        is_in_wanted_site: wanted.is_some() && site_of(turn, cluster, name) == wanted,
        priority: tags.leader_priority(),
    }
}

pub(in crate::ha) fn my_rank(turn: &Turn<'_>, cluster: &Cluster) -> Rank {
    rank(turn, cluster, &turn.obs.me, &turn.obs.tags)
}

/// Why a peer with the same WAL goes before this member, if it does.
pub(in crate::ha) fn preference(
    turn: &Turn<'_>,
    cluster: &Cluster,
    peer: &MemberName,
    tags: &Tags,
) -> Option<Why> {
    let (theirs, mine) = (rank(turn, cluster, peer, tags), my_rank(turn, cluster));
    if theirs <= mine {
        return None;
    }
    let peer = peer.clone();
    if theirs.is_in_wanted_site == mine.is_in_wanted_site {
        let (theirs, mine) = (theirs.priority, mine.priority);
        return Some(Why::PeerPreferred { peer, theirs, mine });
    }
    let site = wanted(turn, cluster)?.to_owned();
    Some(Why::PeerInSite { peer, site })
}

/// The members that could lead instead of this one, and that the request allows.
pub(in crate::ha) fn requested(
    turn: &Turn<'_>,
    cluster: &Cluster,
    request: Option<&FailoverRequest>,
) -> Vec<PeerTarget> {
    let mut targets = turn.candidates(cluster, request.and_then(|it| it.candidate.as_ref()));
    if let Some(site) = request.and_then(|it| it.site.as_deref()) {
        targets.retain(|target| site_of(turn, cluster, &target.name) == Some(site));
    }
    targets
}
