//! Brings a returning member back as a standby: proves that its history is a prefix of the leader's, and repairs it if it is not (S3;
//! spec/ha.md §5.7, §15).

use std::time::Duration;

use crate::backoff::Backoff;
use crate::cluster::{Cluster, Member};
use crate::ha::decision::{Job, ReplaceReason, Step, StopMode, StopPurpose, Why};
use crate::ha::facts::peers::CAUGHT_UP_BYTES;
use crate::ha::facts::upstream::named;
use crate::ha::observation::{ControlState, Divergence, JobView, Source, Synchronous, Upstream};
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::types::{MemberName, PgState};

use super::histories::{self, Diverged, Reference};
use super::repair_order;

/// How soon a failed comparison is retried, if no event wakes the loop earlier.
const RETRY_DELAY_MILLIS: u64 = 1000;
/// How soon a failed rewind is retried. The cause, such as a full disk or a lost source, may be gone by then.
const REWIND_RETRY_DELAY_MILLIS: u64 = 10_000;

/// Handles a directory whose files do not belong together (S3). A server would start on it, and pg_rewind could underestimate the divergence. So
/// the directory is replaced, or left to an operator.
pub(in crate::ha) fn unusable(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let mark = turn.obs.postgres.unusable.clone()?;
    let detail = format!("{} here", mark.damage);
    let why = Why::Unusable { mark };
    if turn.leads {
        return Some((Step::Release { publish: None }, why));
    }
    let reference = match &cluster.leader {
        Some(leader) => cluster.members.get(&leader.name).map(Reference::of),
        None => Reference::of_the_remote(turn),
    };
    let Some(reference) = reference else {
        return Some((Step::Rest, why));
    };
    let diverged = Diverged {
        detail,
        same_number: false,
    };
    Some(repair(turn, &reference, diverged))
}

/// Stops a running standby whose directory is unusable, so that it neither serves reads nor confirms commits.
pub(in crate::ha) fn stop_if_unusable(turn: &Turn<'_>) -> Choice {
    let mark = turn.obs.postgres.unusable.clone().filter(|_| !turn.leads)?;
    Some((
        stop(StopMode::Fast, StopPurpose::Maintenance),
        Why::Unusable { mark },
    ))
}

/// Starts the server read-only, as a standby without an upstream.
pub(in crate::ha) fn start_without_upstream(turn: &Turn<'_>) -> (Step, Why) {
    let of = Upstream::Nobody;
    let why = if turn.leads {
        Why::ReadOnlyWithLock
    } else {
        Why::ReadOnlyWithoutLeader
    };
    (Step::Start(Job::StartStandby { of }), why)
}

/// Starts the stopped server as a standby of the leader `name`, after comparing histories if that is necessary.
pub(in crate::ha) fn as_standby(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    name: &MemberName,
) -> (Step, Why) {
    turn.memory.planned.end_stepping_down();
    let Some(document) = cluster.members.get(name) else {
        return (
            Step::Rest,
            Why::LeaderUnknown {
                leader: Source::Member(name.clone()),
            },
        );
    };
    let Some(upstream) = turn.upstream(cluster, name) else {
        return (
            Step::Rest,
            Why::LeaderUnknown {
                leader: Source::Member(name.clone()),
            },
        );
    };
    let leader = &Reference::of(document);
    if let Some(diverged) = histories::has_diverged(turn, cluster, leader) {
        // A standby that cannot be repaired still serves reads, as it does if it diverges while it runs.
        let can_run = !turn.is_former_primary() && turn.obs.postgres.state != PgState::StartFailed;
        return match can_run && !histories::can_repair(turn, &diverged) {
            true => start_without_upstream(turn),
            false => match repair(turn, leader, diverged) {
                choice @ (Step::Start(Job::Rewind { .. } | Job::Replace { .. }), _) => {
                    repair_order::await_second_copy(turn, cluster, document).unwrap_or(choice)
                }
                choice => choice,
            },
        };
    }
    let is_first_start = turn.obs.postgres.state != PgState::StartFailed;
    let proven =
        histories::proven(turn, leader) || (is_first_start && rejoins_at_once(turn, cluster, name));
    // A standby that fails to start may have received WAL that is not in the leader's history. If no comparison is possible, the start is retried,
    // because the failure may have had another cause that has passed.
    let undecided = turn.failed(|job| matches!(job, Job::CheckDivergence { .. }));
    let could_not_start = turn.obs.postgres.state == PgState::StartFailed && undecided.is_none();
    // This history has diverged from some leader's, and has not been repaired since.
    let left = match &turn.obs.postgres.divergence {
        Divergence::Diverged { .. } | Divergence::RewindFailed { .. } => !turn.memory.history.fresh,
        Divergence::Unchecked | Divergence::Prefix { .. } => false,
    };
    // While this was a standby cluster, a former primary may have been started as a standby of the remote primary without a comparison.
    let below_a_remote = matches!(turn.obs.postgres.follows, Some(Upstream::Remote { .. }));
    let doubtful = could_not_start
        || left
        || turn.obs.postgres.is_left_behind
        || (below_a_remote && !turn.memory.history.fresh);
    // Any other standby is compared too if that is possible, because its upstream would overwrite the WAL that shows a divergence.
    let is_copy = turn.memory.history.fresh || turn.control().is_some_and(|it| it.backup_label);
    let was_tried = turn.ended(|job| matches!(job, Job::CheckDivergence { .. }));
    let can_compare = leader.is_ready && leader.server.is_some() && !is_copy && !was_tried;
    if (turn.is_former_primary() || doubtful || can_compare) && !proven {
        return prove(turn, leader);
    }
    // A standby that followed another member starts with its old upstream. It is pointed at the new leader once it runs and has been compared.
    let upstream = match &turn.obs.postgres.follows {
        Some(before @ Upstream::Member { name, .. })
            if !proven && !turn.memory.history.fresh && *name != turn.obs.me =>
        {
            before.clone()
        }
        Some(Upstream::Member { .. } | Upstream::Remote { .. } | Upstream::Nobody) | None => {
            upstream
        }
    };
    let why = Why::StartingAsSecondary {
        of: named(&upstream),
    };
    (Step::Start(Job::StartStandby { of: upstream }), why)
}

/// Whether this stopped primary follows `leader` without waiting for its promotion. That needs no comparison if the key was handed to a member
/// that had the shutdown checkpoint. It is done only if the first commits would wait for this member, because the start competes with the
/// promotion where members share a machine.
fn rejoins_at_once(turn: &Turn<'_>, cluster: &Cluster, leader: &MemberName) -> bool {
    let (Synchronous::Priority { count, .. } | Synchronous::Quorum { count, .. }, Some(control)) =
        (turn.obs.settings.synchronous, turn.control())
    else {
        return false;
    };
    let handed = turn.memory.history.continued_by.as_ref();
    let is_continued = control.state == ControlState::ShutDown
        && handed.is_some_and(|(lsn, names)| *lsn > control.checkpoint && names.contains(leader));
    // A standby connects to a new upstream only once it has replayed what it has.
    let is_ready = |it: &&Member| {
        let left = it.replay_lsn.map(|at| control.checkpoint.ahead_of(at));
        it.name != turn.obs.me
            && it.name != *leader
            && !it.tags.never_sync()
            && left.is_some_and(|bytes| bytes <= CAUGHT_UP_BYTES)
    };
    is_continued && cluster.members.values().filter(is_ready).count() < count as usize
}

/// How long a server may fail to stream from its leader before the histories are compared again. A standby with delayed replay may not stream for
/// hours, so the interval doubles, up to a limit, after each comparison that finds nothing new.
pub(in crate::ha) fn comparison_interval(turn: &Turn<'_>) -> Duration {
    let first = turn.obs.settings.loop_wait;
    Backoff::new(first, first * 64).after(turn.memory.history.following.compared_again)
}

/// Begins the comparison, if the leader is ready for it.
pub(in crate::ha) fn prove(turn: &mut Turn<'_>, leader: &Reference) -> (Step, Why) {
    if !leader.is_ready {
        return (
            Step::Rest,
            Why::WaitingForPromotion {
                leader: leader.name.clone(),
            },
        );
    }
    if let Some(detail) = turn.failed(|job| matches!(job, Job::CheckDivergence { .. })) {
        turn.wake_in(RETRY_DELAY_MILLIS);
        return (
            Step::Rest,
            Why::JobFailed {
                job: "comparing histories",
                detail,
            },
        );
    }
    if turn.ended(|job| matches!(job, Job::CheckDivergence { .. }))
        && turn.obs.postgres.divergence == Divergence::Unchecked
    {
        turn.wake_in(RETRY_DELAY_MILLIS);
        let detail = "no verdict".to_owned();
        return (
            Step::Rest,
            Why::JobFailed {
                job: "comparing histories",
                detail,
            },
        );
    }
    let Some(with) = leader.server.clone() else {
        return (
            Step::Rest,
            Why::LeaderUnknown {
                leader: leader.name.clone(),
            },
        );
    };
    turn.memory.history.data.agreed_on = histories::agreed_on(turn);
    turn.memory.history.data.compared_with = None;
    turn.memory.history.comparison.has_streamed_since = false;
    turn.memory.history.comparison.begun_with = Some((leader.name.clone(), leader.timeline));
    let why = Why::Comparing { with: named(&with) };
    (Step::Start(Job::CheckDivergence { with }), why)
}

impl Turn<'_> {
    /// Whether a job that matches `which` has ended in this turn, with any result.
    fn ended(&self, which: impl Fn(&Job) -> bool) -> bool {
        match &self.obs.job {
            JobView::Finished { job, .. } => which(job),
            JobView::Idle | JobView::Running { .. } => false,
        }
    }
}

/// Whether the server was a primary and was not shut down cleanly. pg_rewind refuses such a directory.
fn is_unclean(turn: &Turn<'_>) -> bool {
    turn.control().is_some_and(|control| {
        !control.backup_label
            && match control.state {
                ControlState::StartingUp
                | ControlState::ShuttingDown
                | ControlState::InCrashRecovery
                | ControlState::InProduction => true,
                ControlState::ShutDown
                | ControlState::ShutDownInRecovery
                | ControlState::InArchiveRecovery
                | ControlState::Unknown => false,
            }
    })
}

/// Whether the server was a standby and was not shut down cleanly. pg_rewind refuses such a directory, and the recovery that it runs itself (13+)
/// refuses a directory that is configured as a standby.
fn died_in_recovery(turn: &Turn<'_>) -> bool {
    turn.control().is_some_and(|control| {
        !control.backup_label && control.state == ControlState::InArchiveRecovery
    })
}

/// Repairs a stopped server whose history has diverged, by a rewind or a new clone as the settings allow.
pub(in crate::ha) fn repair(
    turn: &mut Turn<'_>,
    leader: &Reference,
    diverged: Diverged,
) -> (Step, Why) {
    let Diverged {
        detail,
        same_number,
    } = diverged;
    let settings = &turn.obs.settings;
    let unusable = turn.obs.postgres.unusable.clone();
    let failed = unusable.is_some()
        || matches!(
            turn.obs.postgres.divergence,
            Divergence::RewindFailed { .. }
        );
    let Some(from) = leader.server.clone() else {
        return (
            Step::Rest,
            Why::LeaderUnknown {
                leader: leader.name.clone(),
            },
        );
    };
    if !leader.is_ready {
        return (
            Step::Rest,
            Why::WaitingForPromotion {
                leader: leader.name.clone(),
            },
        );
    }
    if let Some(detail) = turn.failed(|job| matches!(job, Job::Replace { .. })) {
        turn.wake_in(5 * RETRY_DELAY_MILLIS);
        return (
            Step::Rest,
            Why::JobFailed {
                job: "reinitialize",
                detail,
            },
        );
    }
    if let Some(detail) = turn.failed(|job| matches!(job, Job::Rewind { .. }))
        && !failed
    {
        // The rewind was cancelled or the source was unhealthy, which does not mean that the directory cannot be rewound.
        turn.wake_in(RETRY_DELAY_MILLIS);
        return (
            Step::Rest,
            Why::JobFailed {
                job: "running pg_rewind",
                detail,
            },
        );
    }
    // pg_rewind cannot distinguish two timelines with the same number.
    let is_permanent = unusable.is_some()
        || same_number
        || matches!(
            turn.obs.postgres.divergence,
            Divergence::RewindFailed {
                is_permanent: true,
                ..
            }
        );
    let allowed = !turn.obs.postgres.is_left_behind
        && (settings.may_remove_diverged || (failed && settings.may_remove_after_failed_rewind));
    let because = match failed {
        _ if is_permanent && !allowed => ReplaceReason::Irreparable,
        true => ReplaceReason::RewindFailedOrWalGone,
        false => ReplaceReason::Diverged,
    };
    let may_replace = allowed || (is_permanent && settings.may_set_aside);
    let may_rewind = settings.may_rewind && !same_number && unusable.is_none();
    if may_rewind && !(failed && may_replace) {
        if failed && let Some(choice) = await_another_rewind(turn) {
            return choice;
        }
        // The recovery does not need the leader's checkpoint, so both run at the same time.
        if (is_unclean(turn) || died_in_recovery(turn))
            && !turn.memory.history.data.crash_recovery_done
        {
            turn.memory.history.data.recovered_standby |= died_in_recovery(turn);
            return (Step::Start(Job::CrashRecovery), Why::CrashRecovering);
        }
        if !leader.has_checkpoint {
            return (
                Step::Rest,
                Why::WaitingForCheckpoint {
                    leader: leader.name.clone(),
                },
            );
        }
        let from_name = leader.name.clone();
        return (
            Step::Start(Job::Rewind { from }),
            Why::Rewinding {
                from: from_name,
                detail,
            },
        );
    }
    // A leader that a switchover has stopped is restarted in a paused cluster, but its data is not replaced there.
    if may_replace && turn.paused() {
        let leader = leader.name.clone();
        return (Step::Rest, Why::RecloneAwaitsResume { leader, detail });
    }
    if may_replace {
        let why = Why::Recloning {
            from: leader.name.to_string(),
            because,
        };
        return (Step::Start(Job::Replace { from, because }), why);
    }
    if let Some(mark) = unusable {
        return (Step::Rest, Why::Unusable { mark });
    }
    (
        Step::Rest,
        Why::CannotRejoin {
            leader: leader.name.clone(),
            detail,
        },
    )
}

/// Delays the next rewind after one has failed and no other repair is allowed. A retry is safe, because the failed rewind changed nothing
/// (otherwise [`unusable`] applies).
fn await_another_rewind(turn: &mut Turn<'_>) -> Choice {
    let now = turn.obs.now;
    let again = turn
        .memory
        .history
        .rewind_again
        .filter(|_| {
            turn.failed(|job| matches!(job, Job::Rewind { .. }))
                .is_none()
        })
        .unwrap_or(now + Duration::from_millis(REWIND_RETRY_DELAY_MILLIS));
    turn.memory.history.rewind_again = Some(again);
    if now >= again {
        return PASS;
    }
    turn.wake_by(again);
    let why = Why::JobFailed {
        job: "running pg_rewind",
        detail: "its output is above (reinitialize this member if it keeps failing)".to_owned(),
    };
    Some((Step::Rest, why))
}
