//! Decisions of the holder of the leader key: keeping the lease in step with the store, and normal operation as the leader (spec/ha.md §5.9,
//! §5.11).

use crate::cluster::{Cluster, Initialize};
use crate::ha::decision::{Job, Step, StopMode, StopPurpose, Why, Write};
use crate::ha::election::takeover;
use crate::ha::eligibility::{Key, Route};
use crate::ha::facts::lease;
use crate::ha::health::{availability, serving, sorting};
use crate::ha::history::{timelines, upgrade, waypoint};
use crate::ha::lifecycle::{in_place, read_only};
use crate::ha::observation::{Directory, JobView, Outcome, Process};
use crate::ha::planned::switchover;
use crate::ha::sync;
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::ha::writing::{failsafe, isolation};
use crate::types::Timeline;

/// How soon to retry after the job that waits for a promotion has failed.
const RETRY_DELAY_MILLIS: u64 = 1000;

/// Keeps the record of the lease in step with the snapshot, and renews it.
pub(in crate::ha) fn hold(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let mine = turn.is_key_mine(cluster);
    note_duplicate(turn, mine, cluster);
    let Some(lease) = &obs.lease else {
        let lost = obs.tried.renew == Some(Outcome::Refused)
            || obs.tried.release.is_some()
            || obs.tried.hand_over.is_some();
        let adopt = mine
            && !lost
            && obs.tried.acquire.is_none()
            && !obs.stopping
            && !turn.memory.roles.key_held_by_duplicate;
        return adopt
            .then(|| {
                turn.eligibility
                    .acquire(Route::Resume, Key::Mine, Why::KeyIsMine)
            })?
            .ok();
    };
    if let Some(choice) = failsafe::retake_key(turn, cluster) {
        return Some(choice);
    }
    if !mine {
        let why = cluster
            .leader
            .as_ref()
            .map_or(Why::KeyGone, |leader| Why::KeyTaken {
                by: leader.name.clone(),
            });
        return Some((Step::ForgetLease, why));
    }
    turn.wake_by(lease::next_renewal(lease, &obs.settings));
    if let Some(deadline) = turn.deadline()
        && deadline > obs.now
    {
        turn.wake_by(deadline);
    }
    let due = lease::renewal_due(lease, &obs.settings, obs.now) || failsafe::is_agreed(turn);
    match obs.tried.renew {
        None if due => Some((Step::Renew, Why::RenewalDue)),
        None | Some(Outcome::Done) => PASS,
        Some(Outcome::Refused) => Some((Step::ForgetLease, Why::RenewalRefused)),
        // No work that needs the lease begins while the last renewal is in doubt. A stop that is already running continues.
        Some(Outcome::Unknown) => unanswered(turn),
    }
}

/// Detects that the leader key belongs to another process with this member's name.
///
/// A pod that was deleted by force may keep running as the primary while a new pod has its name. The new pod has no data and no member document
/// yet. If it adopted the key, it could only release it, and another member would lead beside the old primary. So the key is left to expire, by
/// which time the old primary has stopped.
fn note_duplicate(turn: &mut Turn<'_>, mine: bool, cluster: &Cluster) {
    let obs = turn.obs;
    let is_new = obs.lease.is_none()
        && matches!(obs.postgres.directory, Directory::Empty)
        && !cluster.members.contains_key(&obs.me);
    let known = turn.memory.roles.key_held_by_duplicate;
    turn.memory.roles.key_held_by_duplicate = mine && (known || is_new);
}

fn unanswered(turn: &mut Turn<'_>) -> Choice {
    // A frozen leader serves no clients, so it must not keep the members from replacing it.
    if !turn.obs.holder.frozen
        && let Some(choice) = failsafe::ask(turn)
    {
        return Some(choice);
    }
    match &turn.obs.job {
        JobView::Running { .. } => return PASS,
        JobView::Idle | JobView::Finished { .. } if turn.obs.stopping => return PASS,
        JobView::Idle | JobView::Finished { .. } => {}
    }
    turn.wake_in(500);
    if let Some(choice) = in_place::restart(turn)
        .or_else(|| isolation::release_by_agreement(turn))
        .or_else(|| isolation::hold(turn))
    {
        return Some(choice);
    }
    let until = turn.deadline().unwrap_or(turn.obs.now);
    let why = match failsafe::leader_reason(turn) {
        _ if isolation::is_held(turn.obs) => Why::CommitsHeld,
        Some(why) => why,
        None => Why::RenewalUnanswered { until },
    };
    Some((Step::Rest, why))
}

/// Decides while the store does not answer. A primary runs under its lease until `deadline` stops it. The only things that can begin are failsafe
/// mode, holding commits, a restart after a crash and a read-only start.
pub(in crate::ha) fn without_store(turn: &mut Turn<'_>) -> (Step, Why) {
    if turn.paused() {
        return (Step::Rest, Why::StoreSilentPaused);
    }
    if let Some(choice) = in_place::restart(turn).or_else(|| read_only::start(turn)) {
        return choice;
    }
    let writable = lease::may_write(turn);
    match turn.deadline() {
        Some(until) => {
            turn.wake_by(until);
            if let Some(choice) = failsafe::ask(turn)
                .or_else(|| isolation::release_by_agreement(turn))
                .or_else(|| isolation::hold(turn))
            {
                return choice;
            }
            let why = match failsafe::leader_reason(turn) {
                _ if !writable => Why::StoreSilent,
                _ if isolation::is_held(turn.obs) => Why::CommitsHeld,
                Some(why) => why,
                None if turn.obs.is_refused() => Why::StoreRefuses { until },
                None => Why::StoreSilentLeading { until },
            };
            (Step::Rest, why)
        }
        None => (Step::Rest, Why::StoreSilent),
    }
}

/// Writes `initialize` or the dynamic configuration if the store lacks them (spec/ha.md §5.1 rows 4 and 5).
pub(super) fn repair(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    if turn.writes_fail() {
        return PASS;
    }
    let valid = match &cluster.initialize {
        Initialize::Done(_) => true,
        Initialize::Absent | Initialize::InProgress | Initialize::Invalid(_) => false,
    };
    if let Some(system_id) = turn.system_id()
        && !valid
    {
        return Some((
            Step::Write(Write::Initialize(system_id.clone())),
            Why::WritingInitialize,
        ));
    }
    (cluster.config.is_none() && turn.obs.tried.write.is_none())
        .then_some((Step::Write(Write::Config), Why::WritingConfig))
}

/// Watches over a leader's server that may take writes, even if it does not answer the agent or its files cannot be read.
pub(in crate::ha) fn guard_server(turn: &mut Turn<'_>) -> Choice {
    let obs = turn.obs;
    if !turn.leads || obs.postgres.process != Process::Up || !lease::may_write(turn) {
        return PASS;
    }
    isolation::listen(turn);
    obs.settings.watchdog_required.then(|| watchdog(turn))?
}

/// Decides for a leader whose server runs as a primary.
pub(in crate::ha) fn primary(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    timeline: Timeline,
) -> (Step, Why) {
    turn.memory.planned.end_stepping_down();
    if let Some(choice) = watchdog(turn) {
        return choice;
    }
    let choice = availability::replace_primary(turn, cluster)
        .or_else(|| routine_duties(turn, cluster, timeline))
        .or_else(|| serving::switch_over_if_impaired(turn, cluster))
        .or_else(|| sorting::switch_over_if_missorted(turn, cluster));
    choice.unwrap_or_else(|| {
        let me = turn.obs.me.clone();
        let closed = turn
            .memory
            .waits_for_standbys()
            .then_some(Why::AwaitingStandbys);
        let why = sync::overridden(turn)
            .or(closed)
            .unwrap_or(Why::Leading { me });
        (Step::Rest, why)
    })
}

/// The routine duties of a running primary that holds the key. They also apply in a paused cluster.
pub(super) fn routine_duties(turn: &mut Turn<'_>, cluster: &Cluster, timeline: Timeline) -> Choice {
    repair(turn, cluster)
        .or_else(|| switchover::on_request(turn, cluster))
        .or_else(|| history(turn, cluster, timeline))
        .or_else(|| failsafe::publish(turn, cluster))
        .or_else(|| isolation::release(turn))
        .or_else(|| takeover::make_way(turn))
        .or_else(|| takeover::readmit_standbys(turn, cluster))
        .or_else(|| sync::keep(turn, cluster))
        .or_else(|| switchover::waits(turn, cluster))
}

fn history(turn: &Turn<'_>, cluster: &Cluster, timeline: Timeline) -> Choice {
    // At most one write per turn: a document that is still outdated after the write must not keep the turn from ending.
    if turn.obs.tried.write.is_some() {
        return PASS;
    }
    // The leader on a timeline is the member that opened it. An entry that names another member describes another timeline with the same number.
    // That member learns from the new entry that its history has diverged (`histories::has_diverged`).
    let current = match &cluster.history {
        None => timeline == Timeline(1),
        Some(history) => match history.entries.last() {
            None => timeline == Timeline(1),
            Some(last) => {
                last.timeline.0 + 1 == timeline.0
                    && last.timestamp.is_some()
                    && last.new_leader.as_ref() == Some(&turn.obs.me)
            }
        },
    };
    (!current).then_some((Step::Write(Write::History), Why::WritingHistory))
}

/// Arms the watchdog if it is usable. Arming counts as the first keepalive, so it follows a renewal.
fn arm(turn: &mut Turn<'_>) -> Choice {
    let view = turn.obs.watchdog;
    if view.is_ready {
        turn.memory.roles.watchdog_tried = false;
        return PASS;
    }
    if turn.memory.roles.watchdog_tried || !view.usable {
        return PASS;
    }
    if turn.obs.tried.renew.is_none() {
        return Some((Step::Renew, Why::RenewalDue));
    }
    turn.memory.roles.watchdog_tried = true;
    Some((Step::ArmWatchdog, Why::ArmingWatchdog))
}

/// Arms the watchdog again if it fails while a promotion waits for a slow disk, so that it is armed before the server takes writes. If a required
/// watchdog cannot be armed, the promotion is cancelled, unless PostgreSQL has already been told to leave recovery.
pub(super) fn guard_promotion(turn: &mut Turn<'_>, cancelled: bool) -> Choice {
    if turn.paused() {
        return PASS;
    }
    if let Some(choice) = arm(turn) {
        return Some(choice);
    }
    let lacks_required_watchdog =
        turn.obs.settings.watchdog_required && !turn.obs.watchdog.is_ready;
    (lacks_required_watchdog && !cancelled && !turn.promotion_has_begun())
        .then_some((Step::CancelJob, Why::WatchdogFailed))
}

/// Arms the watchdog. If a required watchdog cannot be armed, this member gives up the leadership.
fn watchdog(turn: &mut Turn<'_>) -> Choice {
    if let Some(choice) = arm(turn) {
        return Some(choice);
    }
    if turn.obs.watchdog.is_ready || !turn.obs.settings.watchdog_required {
        return PASS;
    }
    turn.memory
        .election
        .stay_out_until(turn.obs.now + turn.obs.settings.ttl);
    if !lease::may_write(turn) {
        return Some((Step::Release { publish: None }, Why::WatchdogFailed));
    }
    turn.memory.planned.step_down();
    Some((
        stop(StopMode::Immediate, StopPurpose::CannotLead),
        Why::WatchdogFailed,
    ))
}

/// Decides for a leader whose server runs as a standby, which normally means promoting it.
pub(in crate::ha) fn standby(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    if turn.promotion_has_begun() {
        return finish_promotion(turn);
    }
    if let Some(why) = turn.eligibility.bar(Route::Promotion) {
        return (Step::Release { publish: None }, why);
    }
    if let Some(detail) = turn.failed(|job| *job == Job::Promote) {
        if let Some(choice) = timelines::give_back(turn, cluster) {
            return choice;
        }
        // As after a failed `pre_promote` in Patroni, this member leaves the key to others for one `ttl`.
        turn.memory
            .election
            .stay_out_until(turn.obs.now + turn.obs.settings.ttl);
        return (
            Step::Release { publish: None },
            Why::PromotionFailed { detail },
        );
    }
    if let Some(choice) = watchdog(turn) {
        return choice;
    }
    promote(turn, cluster)
}

/// Completes a promotion that an earlier agent began. It cannot be undone, so this member keeps the key until it is done.
pub(super) fn finish_promotion(turn: &mut Turn<'_>) -> (Step, Why) {
    let failed = turn.failed(|job| *job == Job::Promote).is_some();
    let step = if failed {
        turn.wake_in(RETRY_DELAY_MILLIS);
        Step::Rest
    } else {
        Step::Start(Job::Promote)
    };
    (step, Why::PromotionUnderWay)
}

/// Starts the promotion, once it is certain that no commit will be acknowledged with fewer standbys than required.
pub(super) fn promote(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    if let Some(choice) = waypoint::before_promotion(turn, cluster)
        .or_else(|| upgrade::before_promotion(turn, cluster))
        .or_else(|| sync::before_promotion(turn, cluster))
        .or_else(|| timelines::reserve(turn, cluster))
    {
        return choice;
    }
    debug_assert!(turn.leads && matches!(turn.obs.postgres.process, Process::Up));
    // A comparison with an earlier leader does not cover what this server writes from here on.
    turn.memory.history.forget_comparison();
    let why = if turn.memory.roles.acquired {
        Why::PromotedByAcquiring
    } else {
        Why::PromotedWithLock
    };
    (Step::Start(Job::Promote), why)
}
