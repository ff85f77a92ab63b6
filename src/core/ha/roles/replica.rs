//! Decides for a running standby while another member leads. It must receive from the right server, and its history must be proven to match
//! (spec/ha.md §5.10).

use std::time::Duration;

use crate::cluster::{Cluster, Member};
use crate::ha::decision::{Data, Job, ReplaceReason, Step, StopMode, StopPurpose, Why};
use crate::ha::election::takeover;
use crate::ha::facts::election;
use crate::ha::facts::upstream::{self, as_upstream};
use crate::ha::history::histories::{self, Reference};
use crate::ha::history::{rejoin, succession};
use crate::ha::observation::{Position, Source, Synchronous, Upstream};
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::types::{MemberName, PgState, ReplicationState, Role};

use super::standby;

/// The minimum time between two clones for missing WAL. A failed attempt may stop a server that could still serve reads.
const MIN_RECLONE_INTERVAL: Duration = Duration::from_secs(600);

/// Makes this standby follow the leader `name`.
pub(in crate::ha) fn follow(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    name: &MemberName,
) -> (Step, Why) {
    turn.memory.planned.end_stepping_down();
    if takeover::has_stopped_receiving(turn, cluster) {
        let leader = name.clone();
        return (Step::Rest, Why::AwaitingReadmission { leader });
    }
    let steady = Why::Following {
        me: turn.obs.me.clone(),
        leader: name.clone(),
    };
    let (Some(leader), Some(upstream)) = (cluster.members.get(name), turn.upstream(cluster, name))
    else {
        return (
            Step::Rest,
            Why::LeaderUnknown {
                leader: Source::Member(name.clone()),
            },
        );
    };
    if let Some(choice) = standby::follow(turn, cluster, &upstream) {
        return choice;
    }
    let pointed = turn.obs.postgres.follows.as_ref() == Some(&upstream);
    let reference = Reference::of(leader);
    let continues = histories::restores_the_same(turn, cluster, &reference);
    if pointed && (upstream::is_streaming(turn) || continues) {
        // PostgreSQL itself refuses to stream from a server whose history is not a continuation of this one.
        turn.memory
            .history
            .note_following(upstream::is_streaming(turn));
        let from_leader = matches!(&upstream, Upstream::Member { name: from, .. } if from == name);
        let opener = turn
            .my_timeline()
            .and_then(|mine| Some((mine, histories::opener_of(cluster, mine)?.clone())));
        // An intermediate standby may be on a different timeline with the same number.
        let opener = opener.filter(|_| from_leader && turn.my_timeline() == leader.timeline);
        turn.memory.history.note_leaders_history(opener);
        succession::note(turn, leader, from_leader);
        return copy_slots(turn, cluster, leader)
            .or_else(|| takeover::prepare(turn, cluster))
            .unwrap_or((Step::Rest, steady));
    }
    if let Some(diverged) = histories::has_diverged(turn, cluster, &reference) {
        let repairable = histories::can_repair(turn, &diverged);
        let detail = diverged.detail;
        return if turn.paused() || !repairable {
            (
                Step::Rest,
                Why::CannotRejoin {
                    leader: reference.name,
                    detail,
                },
            )
        } else {
            (
                stop(StopMode::Fast, StopPurpose::Maintenance),
                Why::StoppingToRepair { detail },
            )
        };
    }
    if !pointed && let Some(choice) = succession::compare(turn, leader, &upstream) {
        return choice;
    }
    // No comparison is needed if the leader has just sent the local WAL: it will either resume sending or be replaced shortly.
    let is_source = pointed && succession::is_source(turn, leader);
    // A standby that does not get onto the new timeline may have the start of a torn record from the archive.
    let is_late = pointed && reference.is_ready && turn.my_timeline() != leader.timeline;
    let is_known = is_source || (succession::is_continued_by(turn, name) && !is_late);
    if !is_known && !histories::proven(turn, &reference) {
        return if pointed && !reference.is_ready {
            (Step::Rest, steady)
        } else {
            rejoin::prove(turn, &reference)
        };
    }
    if pointed && turn.obs.postgres.is_astray {
        return (
            Step::Start(Job::RestartToFollow { of: upstream }),
            Why::LeavingAbandonedTimeline,
        );
    }
    if pointed && let Some(choice) = without_wal(turn, &reference) {
        return choice;
    }
    if pointed {
        return wait_or_compare_again(turn, &reference, upstream, steady);
    }
    upstream::point(turn, upstream, name, steady)
}

/// Restarts a standby whose replay is paused because it allows fewer connections than its primary did. Such a standby would exit when promoted
/// (PostgreSQL documentation, "Hot Standby: Administrator's Overview"). The start uses the values that the control file requires.
pub(in crate::ha) fn restart_with_primary_limits(turn: &Turn<'_>) -> Choice {
    let timeout = turn.obs.settings.start_time_limit();
    let data = Data::Present;
    let restart = Step::Start(Job::Restart { timeout, data });
    let failed = turn.failed(|job| matches!(job, Job::Restart { .. }));
    (turn.obs.postgres.replay_paused && failed.is_none())
        .then_some((restart, Why::RestartingWithPrimaryLimits))
}

/// Copies the leader's logical slots that a healthy standby lacks, so that they are there before a failover is needed.
fn copy_slots(turn: &mut Turn<'_>, cluster: &Cluster, leader: &Member) -> Choice {
    let slots = &turn.obs.postgres.missing_slots;
    let needed_since = turn.memory.roles.retry.needed_since.take();
    let waits = turn
        .memory
        .roles
        .retry
        .copy_slots
        .is_some_and(|at| turn.obs.now < at);
    if slots.is_empty() || waits || turn.paused() || leader.role != Some(Role::Primary) {
        return PASS;
    }
    // The wait has a limit, because the other standbys may never become synchronous.
    let since = needed_since.unwrap_or(turn.obs.now);
    let limit = match is_switchover_waiting(turn, cluster) {
        true => COPY_DELAY_IN_SWITCHOVER,
        false => turn.obs.settings.ttl,
    };
    if is_needed_for_commits(turn, cluster) && turn.obs.now.since(since) < limit {
        turn.memory.roles.retry.needed_since = Some(since);
        return PASS;
    }
    let job = Job::CopySlots {
        from: as_upstream(leader)?,
        slots: slots.clone(),
    };
    let leader = leader.name.clone();
    Some((Step::Start(job), Why::CopyingSlots { leader }))
}

/// In this time, another standby that restarts for its own copies has shown that in the store.
const COPY_DELAY_IN_SWITCHOVER: Duration = Duration::from_secs(3);

/// Whether a switchover waits for this standby's copies, while another standby runs that can confirm commits meanwhile.
fn is_switchover_waiting(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let me = &turn.obs.me;
    let is_requested = cluster.failover.as_ref().is_some_and(|it| {
        it.scheduled_at.is_none() && it.candidate.as_ref().is_none_or(|name| name == me)
    });
    let mut others =
        (cluster.members.values()).filter(|it| it.name != *me && !cluster.is_led_by(&it.name));
    is_requested
        && others.any(|it| {
            it.state == Some(PgState::Running) && !it.tags.never_sync() && !it.tags.nostream
        })
}

/// Whether commits would have too few standbys without this one, while another member could become one. That member may just have restarted for
/// its own copies.
fn is_needed_for_commits(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let (me, electorate) = (&turn.obs.me, election::electorate(turn, cluster));
    let (Synchronous::Priority { count, .. } | Synchronous::Quorum { count, .. }, Some(electorate)) =
        (turn.obs.settings.synchronous, electorate)
    else {
        return false;
    };
    let (ready, others): (Vec<&Member>, Vec<&Member>) = (cluster.members.values())
        .filter(|it| it.name != *me && !cluster.is_led_by(&it.name))
        .partition(|it| electorate.votes(&it.name) && it.state == Some(PgState::Running));
    let may_join = |it: &&Member| !it.tags.never_sync() && !it.tags.nostream;
    electorate.votes(me) && ready.len() < count as usize && others.iter().any(may_join)
}

/// Handles a standby whose next WAL segment has been removed on its upstream, so that waiting cannot help. A new clone loses nothing, because the
/// history is the leader's. The same settings must allow it as for a directory that cannot be rewound.
fn without_wal(turn: &mut Turn<'_>, leader: &Reference) -> Choice {
    let (segment, name) = (turn.obs.postgres.missing_wal.clone()?, leader.name.clone());
    let (settings, now) = (&turn.obs.settings, turn.obs.now);
    let allowed = settings.may_remove_diverged || settings.may_remove_after_failed_rewind;
    // An archive may have the segment and only be unreachable for the moment.
    let has_archive = matches!(
        turn.obs.postgres.position,
        Some(Position::Standby {
            replication: Some(ReplicationState::InArchiveRecovery),
            ..
        })
    );
    let waits = turn.memory.roles.retry.replace.is_some_and(|at| now < at);
    let from = leader.server.clone().filter(|_| {
        let may_replace = allowed || settings.may_set_aside;
        may_replace && leader.is_ready && !has_archive && !waits && !turn.paused()
    });
    let Some(from) = from else {
        let leader = name;
        return Some((Step::Rest, Why::WalGone { leader, segment }));
    };
    turn.memory.roles.retry.replace = Some(now + MIN_RECLONE_INTERVAL);
    let because = match allowed {
        true => ReplaceReason::RewindFailedOrWalGone,
        false => ReplaceReason::Irreparable,
    };
    let leader = name;
    Some((
        Step::Start(Job::Replace { from, because }),
        Why::RecloningForWal { leader, segment },
    ))
}

/// Compares histories again after a while if a proven standby has the right upstream but still does not stream. The old upstream may have sent more
/// WAL after the comparison, possibly on another timeline with the same number as the leader's.
fn wait_or_compare_again(
    turn: &mut Turn<'_>,
    leader: &Reference,
    upstream: Upstream,
    steady: Why,
) -> (Step, Why) {
    let may_compare = leader.is_ready && !turn.paused();
    let now = turn.obs.now;
    let waited = turn
        .memory
        .history
        .expected_since(&upstream)
        .map(|since| now.since(since));
    match waited {
        Some(waited) if may_compare && waited >= rejoin::comparison_interval(turn) => {}
        Some(_) => return (Step::Rest, steady),
        None => {
            turn.memory.history.expect_upstream(upstream, now);
            return (Step::Rest, steady);
        }
    }
    turn.memory.history.compare_again(upstream, now);
    rejoin::prove(turn, leader)
}
