//! Histories: whose this member's is compared with, the verdict, what it lacks, and whether it may lead with it (S3; spec/ha.md §15).

use crate::cluster::{Cluster, Member, lag};
use crate::types::{Lsn, MemberName, PgState, ReplicationState, Role, Timeline};

use super::super::decision::Why;
use super::super::memory::Memory;
use super::super::observation::{Divergence, Observation, Position, Source, Upstream};
use super::super::turn::Turn;
use super::election;
use super::upstream::as_upstream;

/// Whose history ours is compared with: the leader's, in a standby cluster the remote primary's.
pub(in crate::ha) struct Reference {
    pub(in crate::ha) name: Source,
    /// As it says; `None`: not known.
    pub(in crate::ha) timeline: Option<Timeline>,
    /// It has left recovery, as far as is known.
    pub(in crate::ha) is_ready: bool,
    /// Its control file shows its timeline, as far as is known.
    pub(in crate::ha) has_checkpoint: bool,
    pub(in crate::ha) server: Option<Upstream>,
}

impl Reference {
    pub(in crate::ha) fn of(leader: &Member) -> Self {
        Reference {
            name: Source::Member(leader.name.clone()),
            timeline: leader.timeline,
            is_ready: is_ready(leader),
            has_checkpoint: leader.checkpoint_after_promote,
            server: as_upstream(leader),
        }
    }

    /// The remote primary, to compare histories with; `None`: there is only its archive.
    pub(in crate::ha) fn of_the_remote(turn: &Turn<'_>) -> Option<Self> {
        let remote = turn.obs.settings.standby_cluster.as_ref()?;
        match remote {
            Upstream::Remote { host: Some(_), .. } => {}
            Upstream::Remote { host: None, .. } | Upstream::Member { .. } | Upstream::Nobody => {
                return None;
            }
        }
        Some(Reference {
            name: remote.source()?,
            timeline: None,
            is_ready: true,
            has_checkpoint: true,
            server: Some(remote.clone()),
        })
    }
}

/// A leader whose history can be compared with: it has left recovery, and is not down for a restart, in which it keeps its role.
pub(in crate::ha) fn is_ready(leader: &Member) -> bool {
    if leader.state == Some(PgState::Restarting) {
        return false;
    }
    match leader.role {
        Some(Role::Primary | Role::StandbyLeader) => true,
        Some(Role::Uninitialized | Role::Replica | Role::Promoted | Role::Demoted) | None => false,
    }
}

/// Whether this history is known to be a prefix of the leader's present one.
pub(in crate::ha) fn proven(turn: &Turn<'_>, leader: &Reference) -> bool {
    let compared = turn.memory.history.compared_with.as_ref();
    match &turn.obs.postgres.divergence {
        Divergence::Prefix { of } => {
            *of == leader.name
                && compared.is_some_and(|(name, timeline)| {
                    *name == leader.name && *timeline == leader.timeline
                })
        }
        Divergence::Unchecked | Divergence::Diverged { .. } | Divergence::RewindFailed { .. } => {
            false
        }
    }
}

/// This member restores WAL from an archive, and that is the leader's history. It is compared with each leader, and again when the archive
/// has brought it to another timeline, or past the place where the cluster has left this one: the archive may have what the last leader wrote
/// there, and nothing else tells that this member has left the history.
pub(in crate::ha) fn restores_the_same(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    leader: &Reference,
) -> bool {
    if !turn.obs.tags.nostream {
        return false;
    }
    if let Some(mine) = turn.my_timeline() {
        let is_past = left_at(turn, cluster).is_some_and(|left| turn.my_lsn() > left);
        let now = Some((mine, is_past));
        if std::mem::replace(&mut turn.memory.comparison.restores_on, now) != now {
            turn.memory.history.compared_with = None;
        }
    }
    proven(turn, leader)
}

/// A known divergence from the leader.
pub(in crate::ha) struct Diverged {
    pub(in crate::ha) detail: String,
    /// pg_rewind would find nothing to do: it compares timelines by their numbers.
    pub(in crate::ha) same_number: bool,
}

/// The known divergence from this leader; remembered, so that a member does not lead with it once that leader is gone.
pub(in crate::ha) fn verdict(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    leader: &Reference,
) -> Option<Diverged> {
    let verdict = judge(turn, cluster, leader);
    if verdict.is_some() {
        turn.memory.history.diverged = Some(leader.name.clone());
    } else if proven(turn, leader) {
        turn.memory.history.diverged = None;
    }
    verdict
}

fn judge(turn: &Turn<'_>, cluster: &Cluster, leader: &Reference) -> Option<Diverged> {
    if turn.memory.downtime.fresh {
        return None;
    }
    let detail = match &turn.obs.postgres.divergence {
        _ if turn.memory.comparison.refuted => None,
        Divergence::Diverged { from, detail } if *from == leader.name => Some(detail.clone()),
        Divergence::RewindFailed { from, .. } if *from == leader.name => {
            Some("pg_rewind failed".to_owned())
        }
        Divergence::Diverged { .. }
        | Divergence::RewindFailed { .. }
        | Divergence::Unchecked
        | Divergence::Prefix { .. } => None,
    };
    // pg_rewind compares timelines by number: with the same number it would find nothing to do.
    let number = turn
        .my_timeline()
        .or_else(|| turn.control().map(|control| control.timeline));
    let same_number = number.is_some() && number == leader.timeline;
    same_timeline(turn, cluster).or_else(|| {
        detail.map(|detail| Diverged {
            detail,
            same_number,
        })
    })
}

/// Two members may each have opened a timeline of the same number, even at the same position; then neither numbers nor history files
/// nor pg_rewind can tell the two apart. The history document names who opened it.
fn same_timeline(turn: &Turn<'_>, cluster: &Cluster) -> Option<Diverged> {
    let (timeline, opener) = turn.memory.history.opened_by.as_ref()?;
    let now = opener_of(cluster, *timeline).filter(|name| *name != opener)?;
    let detail = format!("{now} and {opener} both opened timeline {timeline}");
    Some(Diverged {
        detail,
        same_number: true,
    })
}

/// Whether what the leader publishes of its WAL tells anything about this standby's: two timelines of one number look the same in it.
pub(in crate::ha) fn are_shared(obs: &Observation, memory: &Memory, cluster: &Cluster) -> bool {
    let streams = matches!(
        obs.postgres.position,
        Some(Position::Standby {
            replication: Some(ReplicationState::Streaming),
            ..
        })
    );
    let leader = cluster.leader.as_ref().map(|leader| &leader.name);
    let is_leaders =
        |source: &Source| matches!(source, Source::Member(name) if Some(name) == leader);
    let compared = memory.history.compared_with.as_ref();
    let proven = compared.is_some_and(|(source, _)| is_leaders(source))
        && matches!(&obs.postgres.divergence, Divergence::Prefix { of } if is_leaders(of));
    let opened = memory.history.opened_by.as_ref();
    let is_twin = opened.is_some_and(|(timeline, opener)| {
        opener_of(cluster, *timeline).is_some_and(|now| now != opener)
    });
    let left =
        memory.history.was_primary_on.is_some() || memory.history.diverged.is_some() || is_twin;
    (streams || proven) && !left
}

/// Who opened this timeline, as far as the history document knows.
pub(in crate::ha) fn opener_of(cluster: &Cluster, timeline: Timeline) -> Option<&MemberName> {
    let history = cluster.history.as_ref()?;
    history
        .entries
        .iter()
        // After several upgrades there are as many first timelines.
        .rfind(|entry| entry.timeline.0 + 1 == timeline.0)?
        .new_leader
        .as_ref()
}

/// Whether anything may be done about a divergence.
pub(in crate::ha) fn can_repair(turn: &Turn<'_>, diverged: &Diverged) -> bool {
    let settings = &turn.obs.settings;
    match &turn.obs.postgres.divergence {
        Divergence::RewindFailed { .. } => {
            (settings.may_rewind && !diverged.same_number)
                || settings.may_replace_diverged
                || settings.may_replace_unrewindable
        }
        Divergence::Unchecked | Divergence::Prefix { .. } | Divergence::Diverged { .. } => {
            settings.may_replace_diverged
                || match diverged.same_number {
                    true => settings.may_set_aside,
                    false => settings.may_rewind,
                }
        }
    }
}

/// Where the cluster's history has left this member's timeline; `None`: it has not, or that is not known.
fn left_at(turn: &Turn<'_>, cluster: &Cluster) -> Option<Lsn> {
    let of_a_remote = turn.obs.settings.standby_cluster.is_some();
    let history = cluster.history.as_ref().filter(|_| !of_a_remote)?;
    let timeline = turn.my_timeline()?;
    let entry = history.entries.iter().find(|it| it.timeline == timeline)?;
    Some(entry.lsn)
}

/// What this member lacks of what the cluster is known to have. Whatever it has beyond the place where the cluster went on without it is
/// its own, and no substitute.
pub(in crate::ha) fn lag(turn: &Turn<'_>, cluster: &Cluster) -> u64 {
    let mine = turn.my_lsn();
    let common = left_at(turn, cluster).map_or(mine, |left| left.min(mine));
    lag::behind_optime(cluster, common)
}

/// Whether this member must not lead because of its history. A failover (not a switchover) to it is an operator's word against that, and
/// so is `maximum_lag_on_failover` where the cluster has written no more than that since: whoever has it may be gone for good. The
/// verdict about a standby cluster's remote primary only lets others go first ([`super::serving`]): nobody writes here.
pub(in crate::ha) fn must_not_lead(turn: &Turn<'_>, cluster: &Cluster) -> Option<Why> {
    // Somebody has started it by hand. No word of an operator makes that whole.
    if let Some(mark) = turn.obs.postgres.half_rewound.clone() {
        return Some(Why::HalfRewound { mark });
    }
    if turn.memory.has_left_the_remote() {
        return None;
    }
    let from = turn.memory.history.diverged.clone()?;
    let bearable = election::electorate(turn, cluster).is_none()
        && left_at(turn, cluster).is_some()
        && lag(turn, cluster) <= turn.obs.settings.maximum_lag_on_failover;
    (!bearable && !is_forced(turn, cluster)).then_some(Why::KnownDiverged { from })
}

/// An operator has asked for a failover (not a switchover) to this member.
pub(in crate::ha) fn is_forced(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    cluster.failover.as_ref().is_some_and(|request| {
        request.leader.is_none() && request.candidate.as_ref() == Some(&turn.obs.me)
    })
}
