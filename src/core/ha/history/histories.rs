//! Facts about this member's history: the server it is compared with, the comparison's result, and the WAL it lacks (S3; spec/ha.md §15).

use crate::cluster::{Cluster, Member, lag};
use crate::ha::decision::Why;
use crate::ha::facts::election;
use crate::ha::facts::upstream::as_upstream;
use crate::ha::memory::Memory;
use crate::ha::observation::{Divergence, Observation, Position, Source, Upstream};
use crate::ha::turn::Turn;
use crate::types::{Lsn, MemberName, PgState, ReplicationState, Role, Timeline};

/// The server with whose history the local one is compared: the leader, or the remote primary in a standby cluster.
pub(in crate::ha) struct Reference {
    pub(in crate::ha) name: Source,
    /// The timeline that the server reports, or `None` if it is unknown.
    pub(in crate::ha) timeline: Option<Timeline>,
    /// The server has left recovery, as far as is known.
    pub(in crate::ha) is_ready: bool,
    /// The server's control file shows its current timeline, as far as is known.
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

    /// The remote primary as a reference. Returns `None` if there is none, or only its archive.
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

/// Whether the leader is ready for a comparison of histories. It must have left recovery and must not be restarting, during which it keeps its
/// role.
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
    let compared = turn.memory.history.data.compared_with.as_ref();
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

/// Whether a comparison has shown that the cluster's newest timeline continues this history. That holds after the leader who answered it is gone.
pub(in crate::ha) fn is_continued(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    agreed_on(turn).is_some_and(|it| Some(it) == cluster.timeline())
}

/// The leader's timeline at the last comparison that had a result, unless that was a divergence.
pub(super) fn agreed_on(turn: &Turn<'_>) -> Option<Timeline> {
    let data = &turn.memory.history.data;
    match (&data.compared_with, &turn.obs.postgres.divergence) {
        (Some((name, timeline)), Divergence::Prefix { of }) => timeline.filter(|_| of == name),
        (None, Divergence::Prefix { .. } | Divergence::Unchecked) => data.agreed_on,
        _ => None,
    }
}

/// Whether this member restores WAL from an archive and is proven to be on the leader's history.
///
/// The history is compared with each leader. It is compared again when the archive brings this member to another timeline, or past the point where
/// the cluster left its timeline. The archive may hold what the last leader wrote beyond that point, and nothing else would show that this member
/// has diverged.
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
        if std::mem::replace(&mut turn.memory.history.comparison.restores_on, now) != now {
            turn.memory.history.forget_comparison();
        }
    }
    proven(turn, leader)
}

/// A known divergence from the leader.
pub(in crate::ha) struct Diverged {
    pub(in crate::ha) detail: String,
    /// The histories differ within a timeline of the same number. pg_rewind compares timelines by number, so it would miss that.
    /// It is also set for data that must not be rewound ([`predates_restore`], and data that was left behind).
    pub(in crate::ha) same_number: bool,
}

/// Returns the known divergence from this leader. It is also remembered, so that [`costly_divergence`] can consider it once that leader is gone.
pub(in crate::ha) fn has_diverged(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    leader: &Reference,
) -> Option<Diverged> {
    let result = judge(turn, cluster, leader);
    if result.is_some() {
        turn.memory.history.data.diverged = Some(leader.name.clone());
    } else if proven(turn, leader) {
        turn.memory.history.data.diverged = None;
    }
    result
}

fn judge(turn: &Turn<'_>, cluster: &Cluster, leader: &Reference) -> Option<Diverged> {
    if turn.memory.history.fresh {
        return None;
    }
    let detail = match &turn.obs.postgres.divergence {
        _ if turn.memory.history.comparison.has_streamed_since => None,
        Divergence::Diverged { from, detail, .. } if *from == leader.name => Some(detail.clone()),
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
    let is_hidden = matches!(
        turn.obs.postgres.divergence,
        Divergence::Diverged {
            is_rewindable: false,
            ..
        }
    );
    let same_number = is_hidden
        || turn.obs.postgres.is_left_behind
        || (number.is_some() && number == leader.timeline)
        || number.is_some_and(|it| predates_restore(turn, cluster, it));
    same_timeline(turn, cluster).or_else(|| {
        detail.map(|detail| Diverged {
            detail,
            same_number,
        })
    })
}

/// Whether data on this timeline has survived a loss after which the cluster was restored from its backups. Its last commits may be nowhere else,
/// even in a synchronous mode, and a rewind would discard them.
fn predates_restore(turn: &Turn<'_>, cluster: &Cluster, timeline: Timeline) -> bool {
    let Some((system_id, first)) = &cluster.primaries.restored else {
        return false;
    };
    let known = [
        cluster.timeline(),
        cluster.primaries.timelines.get(system_id).copied(),
    ];
    let last = known.into_iter().flatten().fold(*first, Timeline::max);
    turn.system_id() == Some(system_id) && !(*first..=last).contains(&timeline)
}

/// Detects that two members have each opened a timeline with the same number, possibly at the same position. Neither numbers nor history files nor
/// pg_rewind can distinguish the two, but the history document names the member that opened the cluster's.
fn same_timeline(turn: &Turn<'_>, cluster: &Cluster) -> Option<Diverged> {
    let (timeline, opener) = turn.memory.history.data.opened_by.as_ref()?;
    let now = opener_of(cluster, *timeline).filter(|name| *name != opener)?;
    let detail = format!("{now} and {opener} both opened timeline {timeline}");
    Some(Diverged {
        detail,
        same_number: true,
    })
}

/// Whether the positions that the leader publishes apply to this standby's WAL. They do not distinguish two timelines with the same number.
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
    let compared = memory.history.data.compared_with.as_ref();
    let proven = compared.is_some_and(|(source, _)| is_leaders(source))
        && matches!(&obs.postgres.divergence, Divergence::Prefix { of } if is_leaders(of));
    let opened = memory.history.data.opened_by.as_ref();
    let is_duplicate = opened.is_some_and(|(timeline, opener)| {
        opener_of(cluster, *timeline).is_some_and(|now| now != opener)
    });
    let left = memory.history.data.was_primary_on.is_some()
        || memory.history.data.diverged.is_some()
        || is_duplicate;
    (streams || proven) && !left
}

/// The member that opened this timeline, according to the history document.
pub(in crate::ha) fn opener_of(cluster: &Cluster, timeline: Timeline) -> Option<&MemberName> {
    let history = cluster.history.as_ref()?;
    if (history.entries.iter()).any(|it| it.timeline == timeline && it.is_skipped()) {
        return None;
    }
    history
        .entries
        .iter()
        // Each upgrade starts again at timeline 1, so the last matching entry counts.
        .rfind(|entry| entry.timeline.0 + 1 == timeline.0)?
        .new_leader
        .as_ref()
}

/// Whether the settings allow a rewind or a new clone to repair this divergence.
pub(in crate::ha) fn can_repair(turn: &Turn<'_>, diverged: &Diverged) -> bool {
    let settings = &turn.obs.settings;
    match &turn.obs.postgres.divergence {
        Divergence::RewindFailed { .. } => {
            (settings.may_rewind && !diverged.same_number)
                || settings.may_remove_diverged
                || settings.may_remove_after_failed_rewind
        }
        Divergence::Unchecked | Divergence::Prefix { .. } | Divergence::Diverged { .. } => {
            settings.may_remove_diverged
                || match diverged.same_number {
                    true => settings.may_set_aside,
                    false => settings.may_rewind,
                }
        }
    }
}

/// The position at which the cluster's history left this member's timeline, or `None` if it has not or that is unknown.
pub(in crate::ha) fn left_at(turn: &Turn<'_>, cluster: &Cluster) -> Option<Lsn> {
    let of_a_remote = turn.obs.settings.standby_cluster.is_some();
    let history = cluster.history.as_ref().filter(|_| !of_a_remote)?;
    let timeline = turn.my_timeline()?;
    let entry = history.entries.iter().find(|it| it.timeline == timeline)?;
    Some(entry.lsn)
}

/// How many bytes of the cluster's known WAL this member lacks. WAL beyond the point where the cluster left this member's timeline does not count,
/// because it is not the cluster's.
pub(in crate::ha) fn lag(turn: &Turn<'_>, cluster: &Cluster) -> u64 {
    let mine = turn.my_lsn();
    let common = left_at(turn, cluster).map_or(mine, |left| left.min(mine));
    lag::behind_optime(cluster, common)
}

/// Returns the known divergence, if leading with it would lose too much.
///
/// `maximum_lag_on_failover` tolerates one if the cluster has written no more than that since, because the members with that WAL may be gone
/// permanently. Divergence from a standby cluster's remote primary loses nothing, because a standby cluster takes no writes.
pub(in crate::ha) fn costly_divergence(turn: &Turn<'_>, cluster: &Cluster) -> Option<Why> {
    let from = turn
        .memory
        .history
        .diverged_from()
        .filter(|it| !it.is_remote())?;
    let is_tolerable = election::electorate(turn, cluster).is_none()
        && left_at(turn, cluster).is_some()
        && lag(turn, cluster) <= turn.obs.settings.maximum_lag_on_failover;
    (!is_tolerable).then_some(Why::KnownDiverged { from })
}

/// Whether an operator has asked for a failover (not a switchover) to this member.
pub(in crate::ha) fn is_forced(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    cluster.failover.as_ref().is_some_and(|request| {
        request.leader.is_none() && request.candidate.as_ref() == Some(&turn.obs.me)
    })
}
