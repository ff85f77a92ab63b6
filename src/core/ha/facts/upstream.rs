//! The server to receive WAL from: which it is, and how PostgreSQL is pointed there (spec/ha.md §5.10).

use crate::cluster::{Cluster, Member};
use crate::types::{MemberName, ReplicationState, Role};

use super::super::decision::{Job, Step, Why};
use super::super::observation::{Position, Upstream};
use super::super::turn::Turn;

impl Turn<'_> {
    /// The server to receive WAL from when `leader` leads: the leader, unless this member's tags choose otherwise (spec/ha.md §5.10).
    pub(in crate::ha) fn upstream(
        &self,
        cluster: &Cluster,
        leader: &MemberName,
    ) -> Option<Upstream> {
        if self.obs.tags.nostream {
            return Some(Upstream::Nobody);
        }
        let wanted = cluster.named_upstream(&self.obs.me, &self.obs.tags);
        // A primary that is not the leader may not know yet that it was replaced. Commits that this standby confirmed to it would be lost.
        let serves =
            |member: &&Member| member.name == *leader || member.role != Some(Role::Primary);
        let member = wanted
            .and_then(|name| cluster.members.get(name))
            .filter(serves)
            .or_else(|| cluster.members.get(leader))?;
        as_upstream(member)
    }
}

/// The member as a server to receive WAL from.
pub(in crate::ha) fn as_upstream(member: &Member) -> Option<Upstream> {
    Some(Upstream::Member {
        name: member.name.clone(),
        conn_url: member.conn_url.clone()?,
    })
}

/// The upstream's name for messages.
pub(in crate::ha) fn named(upstream: &Upstream) -> String {
    match upstream {
        Upstream::Member { name, .. } => name.to_string(),
        Upstream::Remote {
            host: Some(host), ..
        } => format!("the remote primary {host}"),
        Upstream::Remote { host: None, .. } => "the remote archive".to_owned(),
        Upstream::Nobody => "nobody".to_owned(),
    }
}

pub(in crate::ha) fn is_streaming(turn: &Turn<'_>) -> bool {
    match &turn.obs.postgres.position {
        Some(Position::Standby { replication, .. }) => {
            *replication == Some(ReplicationState::Streaming)
        }
        Some(Position::Primary { .. }) | None => false,
    }
}

/// Changes the upstream of a running standby. The caller decides whether the histories must be compared first.
pub(in crate::ha) fn point(
    turn: &mut Turn<'_>,
    upstream: Upstream,
    leader: &MemberName,
    steady: Why,
) -> (Step, Why) {
    let words = named(&upstream);
    if let Some(at) = turn.memory.history.expected_since(&upstream)
        && turn.obs.now.since(at) < turn.obs.settings.loop_wait
    {
        return (Step::Rest, steady);
    }
    turn.memory
        .history
        .change_upstream(upstream.clone(), turn.obs.now);
    // primary_conninfo can be reloaded since PostgreSQL 13.
    let reloadable = turn
        .obs
        .postgres
        .version
        .is_none_or(|version| version.at_least(13));
    if reloadable {
        let why = Why::FollowingDifferent {
            leader: leader.clone(),
            upstream: words,
        };
        (Step::Follow(upstream), why)
    } else {
        (
            Step::Start(Job::RestartToFollow { of: upstream }),
            Why::RestartingToFollow { upstream: words },
        )
    }
}
