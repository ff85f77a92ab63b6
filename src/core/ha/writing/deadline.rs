//! Stops PostgreSQL before the lease ends (S1). The times are in [`crate::lease`].

use crate::ha::decision::{Job, Step, StopMode, StopPurpose, Why};
use crate::ha::facts::lease;
use crate::ha::observation::{JobView, Outcome, StoreView};
use crate::ha::turn::{Choice, PASS, Turn};
use crate::lease::{TIME_FOR_FAST_STOP, TIME_FOR_IMMEDIATE_STOP, before};

/// Stops PostgreSQL before the lease ends, even in the middle of a job. Does nothing in a paused cluster.
pub(in crate::ha) fn stop_in_time(turn: &mut Turn<'_>) -> Choice {
    let obs = turn.obs;
    let (lease, settings) = (obs.lease?, &obs.settings);
    let silent = matches!(obs.store, StoreView::Silent { .. });
    if obs.now < turn.permit.fence_at(settings.stop_margin)? {
        return PASS;
    }
    let over = obs.now >= lease.expires;
    if !lease::may_write(turn) {
        return over.then_some((Step::ForgetLease, Why::LeaseOver));
    }
    // If the turn is late but the store answers, one quick renewal is better than an outage.
    let renewable = match obs.tried.renew {
        None => {
            !silent
                && !over
                && obs
                    .cluster()
                    .is_some_and(|cluster| cluster.is_led_by(&obs.me))
        }
        Some(Outcome::Done | Outcome::Refused | Outcome::Unknown) => false,
    };
    if renewable {
        return Some((Step::Renew, Why::RenewalDue));
    }
    let left = obs.now.until(lease.expires);
    let last_chance = settings.reset_margin + TIME_FOR_IMMEDIATE_STOP;
    let immediate_from = before(lease.expires, last_chance);
    let may_be_fast = obs.now < immediate_from;
    if let JobView::Running {
        job: Job::Stop { mode, .. },
        shut_down_at,
        ..
    } = &obs.job
    {
        match (shut_down_at, mode) {
            (Some(_), _) | (None, StopMode::Immediate) => {
                return Some((Step::Rest, Why::LeaseEndsStopping));
            }
            (None, StopMode::Fast) if may_be_fast => {
                turn.wake_by(immediate_from);
                return Some((Step::Rest, Why::LeaseEndsStopping));
            }
            (None, StopMode::Fast) => {}
        }
    }
    let purpose = if silent {
        StopPurpose::StoreSilent
    } else {
        StopPurpose::LostLease
    };
    let (mode, bound) = if may_be_fast && left >= TIME_FOR_FAST_STOP {
        (StopMode::Fast, Some(obs.now.until(immediate_from)))
    } else {
        (StopMode::Immediate, None)
    };
    let job = Job::Stop {
        mode,
        bound,
        checkpoint: false,
        purpose,
    };
    Some((
        Step::Start(job),
        Why::LeaseEnds {
            left,
            store_silent: silent,
        },
    ))
}
