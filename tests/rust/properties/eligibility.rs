//! The properties behind "no barred member claims the key".

use howdah_core::ha::decision::Write;
use howdah_core::ha::{Eligibility, Route, Step, Why};

use crate::case::{Case, Property};

pub(crate) const PROPERTIES: &[Property] = &[
    ("no barred member claims the key", claimant_is_not_barred),
    (
        "a new leader is allowed to lead and has a disk",
        new_leader_is_fit,
    ),
    (
        "only a healthy member takes over early",
        early_successor_is_healthy,
    ),
];

/// The route on which this decision claims the key, if it does.
fn route(case: &Case<'_>) -> Option<Route> {
    let settings = &case.obs.settings;
    Some(match (case.step(), &case.decision.why) {
        (Step::Write(Write::LockInitialize), _) => Route::Bootstrap,
        (Step::Adopt | Step::Take, _)
        | (Step::Acquire, Why::PrimaryTakesFreeKey | Why::FailsafeTakesKeyBack) => Route::Resume,
        (Step::Acquire, Why::StandbyLeaderTakesFreeKey) => Route::StandbyCluster,
        (Step::Acquire, _) if case.is_down() => Route::LoneStart,
        (Step::Acquire, _) if settings.pause => Route::Pause,
        (Step::Acquire, _) if case.is_forced() => Route::Failover,
        (Step::Acquire, Why::RacingAsCandidate) => Route::Switchover,
        (Step::TakeOver, _) if case.known().sync.leader.is_some() => Route::TakeOver,
        (Step::Acquire | Step::TakeOver, _) => Route::Election,
        _ => return None,
    })
}

fn claimant_is_not_barred(case: &Case<'_>) -> Option<bool> {
    let route = route(case)?;
    let eligibility = Eligibility::local(case.obs, &case.decision.memory);
    let is_overridden = route == Route::Pause
        && case.is_forced()
        && eligibility.bar(route) == Some(Why::LeftBehind);
    Some(is_overridden || eligibility.bar(route).is_none())
}

/// This and the next property go by the observation, so that they also find a wrong cell in the table.
fn new_leader_is_fit(case: &Case<'_>) -> Option<bool> {
    let (obs, route) = (case.obs, route(case).filter(|it| *it != Route::Resume)?);
    let hangs_for = obs.disk_hangs_since.map(|since| obs.now.since(since));
    let has_disk = obs.settings.pause || hangs_for < obs.settings.disk_timeout;
    let has_cluster_data = !obs.postgres.is_left_behind
        || case.is_forced()
        || matches!(route, Route::Bootstrap | Route::StandbyCluster);
    Some(!obs.tags.never_leads() && has_disk && has_cluster_data)
}

fn early_successor_is_healthy(case: &Case<'_>) -> Option<bool> {
    let (obs, postgres) = (case.obs, &case.obs.postgres);
    let timeline = postgres.position.as_ref().and_then(|it| it.timeline());
    (route(case)? == Route::TakeOver).then(|| {
        obs.watchdog.usable
            && postgres.malfunction.is_none()
            && !postgres.is_damaged
            && timeline >= case.known().timeline()
    })
}
