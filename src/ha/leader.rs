//! The holder of the leader key: keeping the lease in step with the store, and what a leader does when all is well
//! (spec/ha.md §5.9, §5.11).

use crate::cluster::{Cluster, Initialize};
use crate::types::Timeline;

use super::decision::{Job, Step, StopMode, StopPurpose, Why, Write};
use super::facts::{histories, lease};
use super::observation::{Directory, JobView, Outcome, Position, Process};
use super::turn::{Choice, PASS, Turn, stop};
use super::{failsafe, isolation, read_only, serving, switchover, sync, takeover, upgrade};

/// After a promotion could not be seen through it is looked at again so much later.
const LOOK_AGAIN_MILLIS: u64 = 1000;

/// Keeps the record of the lease in step with the snapshot, and renews it.
pub(super) fn hold(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let mine = cluster.is_led_by(&obs.me);
    note_namesake(turn, mine, cluster);
    let Some(lease) = &obs.lease else {
        let lost = obs.tried.renew == Some(Outcome::Refused)
            || obs.tried.release.is_some()
            || obs.tried.hand_over.is_some();
        let adopt = mine
            && !lost
            && obs.tried.acquire.is_none()
            && !obs.stopping
            && !turn.memory.key_of_a_namesake
            && failsafe::promise(turn).is_none();
        return adopt.then_some((Step::Adopt, Why::KeyIsMine));
    };
    if let Some(choice) = failsafe::take_back(turn, cluster) {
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
        // Nothing that only a leader may do is begun on a lease of which the last word is doubt; a stop on its way goes on.
        Some(Outcome::Unknown) => unanswered(turn),
    }
}

/// A pod that was deleted by force may run on, as a primary with this key, while a new one has its name. The new one has no data and no
/// member document yet. If it took the key up, it could only release it, and another member would lead beside the old one: the key stays
/// until it expires, when the old one has stopped.
fn note_namesake(turn: &mut Turn<'_>, mine: bool, cluster: &Cluster) {
    let obs = turn.obs;
    let is_new = obs.lease.is_none()
        && matches!(obs.postgres.directory, Directory::Empty)
        && !cluster.members.contains_key(&obs.me);
    let known = turn.memory.key_of_a_namesake;
    turn.memory.key_of_a_namesake = mine && (known || is_new);
}

fn unanswered(turn: &mut Turn<'_>) -> Choice {
    // A frozen leader serves nobody, so it must not keep the members from replacing it.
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
    if let Some(choice) = isolation::release_by_agreement(turn).or_else(|| isolation::hold(turn)) {
        return Some(choice);
    }
    let until = turn.deadline().unwrap_or(turn.obs.now);
    let why = match failsafe::standing(turn) {
        _ if isolation::is_held(turn.obs) => Why::CommitsHeld,
        Some(why) => why,
        None => Why::RenewalUnanswered { until },
    };
    Some((Step::Rest, why))
}

/// The store is silent: the lease covers a primary until `deadline` stops it. Only failsafe mode and a read-only start can begin.
pub(super) fn without_store(turn: &mut Turn<'_>) -> (Step, Why) {
    if turn.paused() {
        return (Step::Rest, Why::StoreSilentPaused);
    }
    if let Some(choice) = read_only::start(turn) {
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
            let why = match failsafe::standing(turn) {
                _ if !writable => Why::StoreSilent,
                _ if isolation::is_held(turn.obs) => Why::CommitsHeld,
                Some(why) => why,
                None if turn.obs.is_refused() => Why::StoreRefuses { until },
                None => Why::StoreSilentLeading { until },
            };
            (Step::Rest, why)
        }
        // The agent was restarted: how much of the lease is left is unknown.
        None if writable && !is_stopping(turn) && !is_bootstrapping(turn) => {
            let job = Job::Stop {
                mode: StopMode::Fast,
                bound: Some(turn.obs.settings.stop_margin / 2),
                checkpoint: false,
                purpose: StopPurpose::StoreSilent,
            };
            (Step::Start(job), Why::PrimaryWithoutLease)
        }
        None => (Step::Rest, Why::StoreSilent),
    }
}

fn is_stopping(turn: &Turn<'_>) -> bool {
    matches!(
        turn.obs.job,
        JobView::Running {
            job: Job::Stop { .. },
            ..
        }
    )
}

fn is_bootstrapping(turn: &Turn<'_>) -> bool {
    use super::memory::Bootstrap;
    match turn.memory.bootstrap.phase {
        Bootstrap::Claimed | Bootstrap::Ready | Bootstrap::Failed => true,
        Bootstrap::None | Bootstrap::Claiming | Bootstrap::InDoubt(_) => false,
    }
}

/// Documents that a leader repairs (spec/ha.md §5.1 rows 4 and 5).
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

/// The leader runs as a primary.
pub(super) fn primary(turn: &mut Turn<'_>, cluster: &Cluster, timeline: Timeline) -> (Step, Why) {
    turn.memory.abdicating = false;
    isolation::listen(turn);
    if let Some(choice) = watchdog(turn) {
        return choice;
    }
    let choice = steady(turn, cluster, timeline).or_else(|| serving::step_down(turn, cluster));
    choice.unwrap_or_else(|| {
        let me = turn.obs.me.clone();
        let why = sync::overridden(turn).unwrap_or(Why::Leading { me });
        (Step::Rest, why)
    })
}

/// What a running primary with the key does besides serving; also in pause.
pub(super) fn steady(turn: &mut Turn<'_>, cluster: &Cluster, timeline: Timeline) -> Choice {
    repair(turn, cluster)
        .or_else(|| switchover::on_request(turn, cluster))
        .or_else(|| history(turn, cluster, timeline))
        .or_else(|| failsafe::publish(turn, cluster))
        .or_else(|| isolation::release(turn))
        .or_else(|| takeover::take_back(turn, cluster))
        .or_else(|| sync::keep(turn, cluster))
        .or_else(|| switchover::waits(turn, cluster))
}

fn history(turn: &Turn<'_>, cluster: &Cluster, timeline: Timeline) -> Choice {
    // Once per turn: a document that stays behind although it was written must not keep the turn from its rest.
    if turn.obs.tried.write.is_some() {
        return PASS;
    }
    // Whoever leads on a timeline has opened it. An entry that names somebody else tells of another timeline of the same number;
    // its opener learns from ours that its history is not this one's (`histories::verdict`).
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

/// Arms the device if it may be had. Arming is the first keepalive, so it follows a renewal.
fn arm(turn: &mut Turn<'_>) -> Choice {
    let view = turn.obs.watchdog;
    if view.armed {
        turn.memory.tenure.watchdog_tried = false;
        return PASS;
    }
    if turn.memory.tenure.watchdog_tried || !view.usable {
        return PASS;
    }
    if turn.obs.tried.renew.is_none() {
        return Some((Step::Renew, Why::RenewalDue));
    }
    turn.memory.tenure.watchdog_tried = true;
    Some((Step::ArmWatchdog, Why::ArmingWatchdog))
}

/// A promotion may wait long for its disk, and the device fail meanwhile: it guards again before the server takes writes. Without a required
/// one the server is not told to leave recovery, if that has not been done yet.
pub(super) fn guard_promotion(turn: &mut Turn<'_>, cancelled: bool) -> Choice {
    if turn.paused() {
        return PASS;
    }
    if let Some(choice) = arm(turn) {
        return Some(choice);
    }
    let is_bare = turn.obs.settings.watchdog_required && !turn.obs.watchdog.armed;
    (is_bare && !cancelled && !turn.promotion_has_begun())
        .then_some((Step::CancelJob, Why::WatchdogFailed))
}

/// Arms the device; without a required one this node does not lead.
fn watchdog(turn: &mut Turn<'_>) -> Choice {
    if let Some(choice) = arm(turn) {
        return Some(choice);
    }
    if turn.obs.watchdog.armed || !turn.obs.settings.watchdog_required {
        return PASS;
    }
    turn.memory.retry.race = Some(turn.obs.now + turn.obs.settings.ttl);
    match turn.obs.postgres.position {
        Some(Position::Primary { .. }) | None => {
            turn.memory.abdicating = true;
            Some((
                stop(StopMode::Immediate, StopPurpose::CannotLead),
                Why::WatchdogFailed,
            ))
        }
        Some(Position::Standby { .. }) => {
            Some((Step::Release { publish: None }, Why::WatchdogFailed))
        }
    }
}

/// The leader runs as a standby: promote it.
pub(super) fn standby(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    if turn.promotion_has_begun() {
        return see_through(turn);
    }
    if let Some(why) = histories::must_not_lead(turn, cluster) {
        return (Step::Release { publish: None }, why);
    }
    if let Some(detail) = turn.failed(|job| *job == Job::Promote) {
        // Parity with upstream's pre_promote: somebody else's turn for one ttl.
        turn.memory.retry.race = Some(turn.obs.now + turn.obs.settings.ttl);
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

/// An earlier agent has told PostgreSQL to leave recovery, which cannot be taken back: the key stays here until that is done.
pub(super) fn see_through(turn: &mut Turn<'_>) -> (Step, Why) {
    let failed = turn.failed(|job| *job == Job::Promote).is_some();
    let step = if failed {
        turn.wake_in(LOOK_AGAIN_MILLIS);
        Step::Rest
    } else {
        Step::Start(Job::Promote)
    };
    (step, Why::PromotionUnderWay)
}

/// Starts the promotion, once commits cannot be acknowledged to fewer than they should.
pub(super) fn promote(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    if let Some(choice) =
        upgrade::before_promotion(turn, cluster).or_else(|| sync::before_promotion(turn, cluster))
    {
        return choice;
    }
    debug_assert!(turn.leads && matches!(turn.obs.postgres.process, Process::Up));
    // A comparison with an earlier leader says nothing of what is written here from now on.
    turn.memory.history.compared_with = None;
    let why = if turn.memory.acquired {
        Why::PromotedByAcquiring
    } else {
        Why::PromotedWithLock
    };
    (Step::Start(Job::Promote), why)
}
