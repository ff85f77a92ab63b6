//! Decides whose word about slots a node follows, and on which timeline it compares positions.

use std::collections::BTreeMap;

use super::applicable;
use crate::cluster::Cluster;
use crate::ha::observation::Observation;
use crate::ha::{Memory, shares_history};
use crate::types::{Lsn, MemberName, Timeline};

/// The leader to which this node has made a promise in failsafe mode, and the positions that it has reported.
pub(super) type Promised<'a> = (&'a MemberName, &'a BTreeMap<String, Lsn>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trusted<'a> {
    pub leader: Option<&'a MemberName>,
    /// This server's timeline. Until the histories are known to agree, it may be another one with the same number as the leader's, and is `None`.
    pub timeline: Option<Timeline>,
    /// The positions of the slots, as far as they apply to this server's WAL.
    pub published: BTreeMap<String, Lsn>,
}

/// `cluster` is the last known one if the store is away. A promise counts only while the store names no leader.
#[must_use]
pub fn trusted<'a>(
    (obs, memory): (&Observation, &Memory),
    cluster: &'a Cluster,
    is_leader: bool,
    timeline: Option<Timeline>,
    promised: Option<Promised<'a>>,
) -> Trusted<'a> {
    let timeline = timeline.filter(|_| is_leader || shares_history(obs, memory, cluster));
    let promised =
        promised.filter(|_| !is_leader && (obs.cluster().is_none() || cluster.is_unlocked()));
    let (leader, published) = match promised {
        Some((leader, slots)) => (Some(leader), slots),
        None => (
            cluster.leader.as_ref().map(|it| &it.name),
            &cluster.status.slots,
        ),
    };
    let member = leader.and_then(|name| cluster.members.get(name));
    let published = match is_leader {
        true => published.clone(),
        false => applicable(
            published,
            cluster.status.waypoint.as_ref(),
            timeline,
            member,
        ),
    };
    Trusted {
        leader,
        timeline,
        published,
    }
}
