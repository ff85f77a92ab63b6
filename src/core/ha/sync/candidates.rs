//! Finds the standbys that may be synchronous, best first (spec/ha.md §12.2).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cluster::{Cluster, Member};
use crate::types::{Lsn, MemberName, Moment, PgState};

use super::super::observation::{Acknowledged, Connection, Replication, SenderSyncState};
use super::plan::{Node, Nodes};

/// A standby that is behind and confirms nothing for this long is stalled, for example by its disk. PostgreSQL would wait a minute for it.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A standby that streams from this primary and may be synchronous.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::ha) struct Candidate {
    pub(in crate::ha) node: Node,
    pub(in crate::ha) never_leads: bool,
    /// The member reports that it could not serve as leader.
    is_impaired: bool,
    priority: i64,
    pub(in crate::ha) standing: SenderSyncState,
    lsn: Lsn,
    /// The position up to which the standby has all WAL: flushed, or only written if commits wait for no more than that.
    pub(in crate::ha) holds: Lsn,
}

/// All candidates, best first. `at` is the primary's own position, and `lag` is how many bytes a candidate may be behind.
pub(in crate::ha) fn candidates(
    me: &MemberName,
    cluster: &Cluster,
    replication: &Replication,
    at: Lsn,
    lag: Option<u64>,
) -> Vec<Candidate> {
    let connected: BTreeSet<String> = replication
        .standbys
        .iter()
        .map(|standby| standby.name.to_lowercase())
        .collect();
    let mut found: Vec<Candidate> = cluster
        .members
        .values()
        .filter(|member| member.name != *me && member.state == Some(PgState::Running))
        .filter(|member| !member.tags.never_sync() && !cascades(me, cluster, member, &connected))
        .filter_map(|member| candidate(member, replication))
        .collect();
    let highest = found.iter().map(|candidate| candidate.lsn).max();
    let reference = match highest {
        Some(highest) if found.len() > 1 => highest,
        Some(_) | None => at,
    };
    if let Some(lag) = lag.filter(|lag| *lag > 0) {
        found.retain(|candidate| reference.ahead_of(candidate.lsn) <= lag);
    }
    found.sort_by_key(|candidate| {
        let rank = (candidate.priority, candidate.standing, candidate.lsn);
        (
            candidate.never_leads,
            candidate.is_impaired,
            std::cmp::Reverse(rank),
        )
    });
    found
}

/// Moves the stalled candidates to the end, so that any other is picked first, and returns them. `at` is the primary's position, and `unmoved`
/// is kept between the calls.
pub(in crate::ha) fn put_stalled_last(
    found: &mut [Candidate],
    unmoved: &mut BTreeMap<MemberName, (Lsn, Moment)>,
    at: Lsn,
    now: Moment,
) -> Nodes {
    let highest = found.iter().map(|it| it.lsn).max();
    let behind = found
        .iter()
        .filter(|it| it.holds < at || Some(it.lsn) < highest);
    *unmoved = behind
        .map(|it| {
            let before = unmoved.get(&it.node.name).filter(|(lsn, _)| *lsn == it.lsn);
            (
                it.node.name.clone(),
                before.copied().unwrap_or((it.lsn, now)),
            )
        })
        .collect();
    let stalled: Nodes = (unmoved.iter())
        .filter(|(_, (_, since))| now.since(*since) >= STALL_TIMEOUT)
        .map(|(name, _)| Node::from(name))
        .collect();
    found.sort_by_key(|it| stalled.contains(&it.node));
    stalled
}

/// Builds a candidate from the member's connection. If several connections have its name, the one that is furthest behind counts.
fn candidate(member: &Member, replication: &Replication) -> Option<Candidate> {
    let folded = member.name.folded();
    let shown = |connection: &Connection| match replication.acknowledged {
        Acknowledged::Written => connection.written,
        Acknowledged::Flushed => connection.flushed,
        Acknowledged::Replayed => connection.replayed,
    };
    replication
        .standbys
        .iter()
        .filter(|connection| connection.streaming && connection.name.to_lowercase() == folded)
        .filter_map(|connection| {
            // The replayed position matters to readers, but the flushed position is what survives a crash.
            let holds = match replication.acknowledged {
                Acknowledged::Written => connection.written?,
                Acknowledged::Flushed | Acknowledged::Replayed => connection.flushed?,
            };
            Some(Candidate {
                node: Node::from(&member.name),
                never_leads: member.tags.never_leads(),
                is_impaired: member.cannot_serve.is_some(),
                priority: member.tags.sync_priority.unwrap_or(1),
                standing: connection.standing,
                lsn: shown(connection)?,
                holds,
            })
        })
        .min_by_key(|candidate| candidate.holds)
}

/// Whether `member` is meant to receive from another standby: its chain of `replicatefrom` leads to a member that is connected here.
fn cascades(
    me: &MemberName,
    cluster: &Cluster,
    member: &Member,
    connected: &BTreeSet<String>,
) -> bool {
    let mut seen = BTreeSet::from([&member.name]);
    let mut from = cluster.named_upstream(&member.name, &member.tags);
    while let Some(name) = from.filter(|name| *name != me) {
        let Some(upstream) = cluster.members.get(name) else {
            return false;
        };
        if !seen.insert(name) {
            return false;
        }
        if connected.contains(&name.folded()) {
            return true;
        }
        from = cluster.named_upstream(name, &upstream.tags);
    }
    false
}

/// Picks the standbys for priority mode: the first `count` candidates.
pub(in crate::ha) fn picked(candidates: &[Candidate], count: usize) -> Nodes {
    candidates
        .iter()
        .take(count.max(1))
        .map(|candidate| candidate.node.clone())
        .collect()
}

/// Picks the standbys for quorum mode: all candidates, but those that never lead only to reach `count`.
pub(in crate::ha) fn all(candidates: &[Candidate], count: usize) -> Nodes {
    let mut nodes = Nodes::new();
    for candidate in candidates {
        if !candidate.never_leads || nodes.len() < count {
            nodes.insert(candidate.node.clone());
        }
    }
    nodes
}

/// How many standbys must confirm a commit for any majority of the members to have it. One candidate stays spare, so that its loss holds up no commit.
pub(super) fn for_majority(cluster: &Cluster, candidates: &[Candidate]) -> usize {
    let voters = candidates.iter().filter(|it| !it.never_leads).count();
    (cluster.members.len().saturating_sub(1) / 2).min(voters.saturating_sub(1))
}
