//! Standby clusters: the leader follows a remote primary and never promotes (spec/ha.md §17).
//!
//! Every member compares its history with the remote primary's. The remote server need not be a primary yet: while two sites swap roles, each may
//! be a standby of the other for a while. So the leader starts without a comparison if none can be made. PostgreSQL itself does not stream WAL that
//! does not continue its history, and a running server that does not stream is compared again. A former primary does not follow another member
//! without a comparison (S3).

use crate::cluster::Cluster;
use crate::ha::decision::{Job, Step, StopMode, StopPurpose, Why, Write};
use crate::ha::facts::upstream::{self, named};
use crate::ha::history::histories::{self, Reference};
use crate::ha::history::rejoin;
use crate::ha::observation::{JobEnd, JobView, Outcome, Source, Upstream};
use crate::ha::planned::switchover;
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::types::{MemberName, PgState};

use super::leader;

/// How soon a failed write is retried.
const RETRY_DELAY_MILLIS: u64 = 1000;

/// Decides for the leader of a standby cluster, which follows the remote server instead of promoting.
pub(in crate::ha) fn lead(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let remote = turn.obs.settings.standby_cluster.clone()?;
    let me = turn.obs.me.clone();
    let steady = Why::LeadingStandbyCluster { me: me.clone() };
    if let Some(choice) =
        leader::repair(turn, cluster).or_else(|| switchover::on_request(turn, cluster))
    {
        return Some(choice);
    }
    Some(receive(turn, cluster, remote, &me, steady))
}

/// Decides for a member of a standby cluster that follows its leader.
pub(super) fn follow(turn: &mut Turn<'_>, cluster: &Cluster, upstream: &Upstream) -> Choice {
    turn.obs.settings.standby_cluster.as_ref()?;
    let leader = turn.memory.facts.last_leader().cloned()?;
    let steady = Why::Following {
        me: turn.obs.me.clone(),
        leader: leader.clone(),
    };
    Some(receive(turn, cluster, upstream.clone(), &leader, steady))
}

/// Makes the server receive WAL from `upstream`, and repairs whatever prevents that.
fn receive(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    upstream: Upstream,
    leader: &MemberName,
    steady: Why,
) -> (Step, Why) {
    let pointed = turn.obs.postgres.follows.as_ref() == Some(&upstream);
    let continues = turn.obs.tags.nostream
        && Reference::of_the_remote(turn)
            .is_none_or(|it| histories::restores_the_same(turn, cluster, &it));
    if pointed && (upstream::is_streaming(turn) || continues) {
        turn.memory
            .history
            .note_following(upstream::is_streaming(turn));
        return (Step::Rest, steady);
    }
    if let Some(choice) = stop_to_repair(turn, cluster) {
        return choice;
    }
    // A server that was, or may have been, a primary follows another member only after a comparison.
    if !pointed
        && !turn.leads
        && (turn.memory.history.was_primary_on().is_some() || may_have_diverged_while_running(turn))
        && let Some(reference) = Reference::of_the_remote(turn)
        && !histories::proven(turn, &reference)
        && !turn.paused()
    {
        return rejoin::prove(turn, &reference);
    }
    if !pointed {
        return upstream::point(turn, upstream, leader, steady);
    }
    compare_if_stalled(turn, upstream).unwrap_or((Step::Rest, steady))
}

/// Stops a running server that has diverged from the remote primary, if it may be repaired.
fn stop_to_repair(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let reference = Reference::of_the_remote(turn)?;
    let diverged = histories::has_diverged(turn, cluster, &reference)?;
    let repairable = histories::can_repair(turn, &diverged);
    let detail = diverged.detail;
    Some(if turn.paused() || !repairable {
        let leader = reference.name;
        (Step::Rest, Why::CannotRejoin { leader, detail })
    } else {
        (
            stop(StopMode::Fast, StopPurpose::Maintenance),
            Why::StoppingToRepair { detail },
        )
    })
}

/// Compares histories if the server has the right upstream but has not streamed for a while, because a divergence may be the cause.
fn compare_if_stalled(turn: &mut Turn<'_>, upstream: Upstream) -> Choice {
    let reference = Reference::of_the_remote(turn)?;
    if turn.paused() {
        return PASS;
    }
    let (now, time_limit) = (turn.obs.now, rejoin::comparison_interval(turn));
    let since = match turn.memory.history.expected_since(&upstream) {
        Some(since) => since,
        None => {
            turn.memory.history.expect_upstream(upstream.clone(), now);
            now
        }
    };
    turn.wake_by(since + time_limit);
    if now.since(since) < time_limit {
        return PASS;
    }
    turn.memory.history.compare_again(upstream, now);
    Some(rejoin::prove(turn, &reference))
}

/// Starts a stopped server in a standby cluster. The leader follows the remote server, as does every member while there is no leader. The others
/// follow their leader. A former primary's history is compared first, if that is possible (S3).
pub(in crate::ha) fn start(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let remote = turn.obs.settings.standby_cluster.clone()?;
    let of = match &cluster.leader {
        _ if turn.leads && turn.memory.planned.stepping_down() => return PASS,
        Some(leader) if !turn.leads => {
            turn.memory.planned.end_stepping_down();
            turn.memory.roles.ended_at = None;
            let leader = leader.name.clone();
            match turn.upstream(cluster, &leader) {
                // The server starts with its old upstream, and is pointed at its leader once it runs.
                Some(Upstream::Member { .. }) if may_have_diverged_from_remote(turn) => remote,
                Some(upstream) => upstream,
                None => {
                    let leader = Source::Member(leader);
                    return Some((Step::Rest, Why::LeaderUnknown { leader }));
                }
            }
        }
        Some(_) | None => {
            turn.memory.planned.end_stepping_down();
            remote
        }
    };
    if let Some(choice) = publish_end(turn, cluster) {
        return Some(choice);
    }
    let below_the_remote = matches!(of, Upstream::Remote { .. });
    if let Some(choice) = repair(turn, cluster, below_the_remote || never_wrote(turn)) {
        return Some(choice);
    }
    let why = Why::StartingAsSecondary { of: named(&of) };
    Some((Step::Start(Job::StartStandby { of }), why))
}

/// Publishes the final position of this former primary. An operator who moves the writes to the other site waits for it (spec/ha.md §17). A failed
/// write is retried for at most one `ttl`.
fn publish_end(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let (at, since) = turn.memory.roles.ended_at?;
    let late = turn.obs.now.since(since) >= turn.obs.settings.ttl;
    let written = cluster.status.optime == at || turn.obs.tried.write == Some(Outcome::Done);
    if !turn.leads || written || late {
        turn.memory.roles.ended_at = None;
        return PASS;
    }
    let step = if turn.writes_fail() {
        turn.wake_in(RETRY_DELAY_MILLIS);
        Step::Rest
    } else {
        Step::Write(Write::Status(at))
    };
    Some((step, Why::PublishingEnd { at }))
}

/// Whether the server is configured to follow the remote primary but is not proven to share its history. A former primary may have been started
/// that way when no comparison was possible. After a restart of the agent, only this configuration shows it.
fn may_have_diverged_from_remote(turn: &Turn<'_>) -> bool {
    let below = matches!(turn.obs.postgres.follows, Some(Upstream::Remote { .. }));
    let proven = || {
        Reference::of_the_remote(turn).is_none_or(|reference| histories::proven(turn, &reference))
    };
    below && !turn.memory.history.fresh() && !proven()
}

/// Like [`may_have_diverged_from_remote`], for a running server. A server that streams from the remote primary does share its history.
fn may_have_diverged_while_running(turn: &Turn<'_>) -> bool {
    may_have_diverged_from_remote(turn) && !upstream::is_streaming(turn)
}

/// Whether the server is a standby that shows no sign of having been a primary.
fn never_wrote(turn: &Turn<'_>) -> bool {
    let alone = turn.obs.postgres.follows == Some(Upstream::Nobody) && !turn.obs.tags.nostream;
    !turn.was_primary_by_control() && turn.memory.history.was_primary_on().is_none() && !alone
}

/// Compares the history with the remote primary's before a start, and repairs it, where either is necessary. With `unproven`, a comparison that
/// has no result does not prevent the start.
fn repair(turn: &mut Turn<'_>, cluster: &Cluster, unproven: bool) -> Choice {
    let reference = Reference::of_the_remote(turn)?;
    if let Some(diverged) = histories::has_diverged(turn, cluster, &reference) {
        if histories::can_repair(turn, &diverged) {
            return Some(rejoin::repair(turn, &reference, diverged));
        }
        // No repair is allowed. Unless another member leads, the server serves reads and may be elected.
        if turn.leads || cluster.is_unlocked() {
            return Some(rejoin::start_without_upstream(turn));
        }
        let detail = diverged.detail;
        let leader = reference.name;
        return Some((Step::Rest, Why::CannotRejoin { leader, detail }));
    }
    let could_not_start = turn.obs.postgres.state == PgState::StartFailed;
    if !turn.is_former_primary() && !could_not_start || histories::proven(turn, &reference) {
        return PASS;
    }
    if unproven && is_undecided(turn) {
        return PASS;
    }
    Some(rejoin::prove(turn, &reference))
}

/// Whether a comparison with the remote primary has ended without a result. A cancelled comparison does not count.
fn is_undecided(turn: &Turn<'_>) -> bool {
    let JobView::Finished { job, end } = &turn.obs.job else {
        return false;
    };
    let compared = match job {
        Job::CheckDivergence { with } => matches!(with, Upstream::Remote { .. }),
        _ => false,
    };
    match end {
        JobEnd::Failed(_) | JobEnd::Done | JobEnd::StoppedAt(_) => compared,
        JobEnd::Cancelled => false,
    }
}

/// Lets a member follow the remote server directly while the standby cluster has no leader.
pub(in crate::ha) fn without_leader(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let remote = turn.obs.settings.standby_cluster.clone()?;
    if let Some(choice @ (Step::Start(_), _)) = stop_to_repair(turn, cluster) {
        return Some(choice);
    }
    if turn.obs.postgres.follows.as_ref() == Some(&remote) {
        return PASS;
    }
    let me = turn.obs.me.clone();
    match upstream::point(turn, remote, &me, Why::FollowingRemote) {
        (Step::Rest, _) => PASS,
        (step, _) => Some((step, Why::FollowingRemote)),
    }
}
