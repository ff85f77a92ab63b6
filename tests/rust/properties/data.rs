//! The properties behind "a member's data is what its position says".

use howdah_core::cluster::Waypoint;
use howdah_core::ha::decision::{Job, Write};
use howdah_core::ha::observation::Synchronous;
use howdah_core::ha::{Ground, Step, Why};

use crate::case::{Case, Property};

pub(crate) const PROPERTIES: &[Property] = &[
    ("a damaged directory is not started", only_whole_data_starts),
    (
        "a damaged directory is neither elected nor promoted",
        only_whole_data_leads,
    ),
    ("a promotion has a reserved timeline", timeline_is_reserved),
    ("a reserved timeline is new", timeline_is_new),
    (
        "a primary has the WAL that it has published",
        primary_has_its_wal,
    ),
    (
        "an elected standby has the published synchronous commits",
        winner_has_the_commits,
    ),
];

fn only_whole_data_starts(case: &Case<'_>) -> Option<bool> {
    let starts = matches!(
        case.step(),
        Step::Start(
            Job::StartPrimary { .. }
                | Job::StartStandby { .. }
                | Job::CrashRecovery
                | Job::Rewind { .. }
        )
    );
    starts.then_some(case.obs.postgres.unusable.is_none())
}

fn only_whole_data_leads(case: &Case<'_>) -> Option<bool> {
    (case.is_elected() || case.begins_promotion()).then_some(case.obs.postgres.unusable.is_none())
}

fn timeline_is_reserved(case: &Case<'_>) -> Option<bool> {
    case.begins_promotion().then(|| {
        let reserved = case.decision.memory.reserved_timeline();
        let stored = case
            .system_id()
            .and_then(|it| case.known().primaries.timelines.get(it));
        let mine = case
            .obs
            .postgres
            .position
            .as_ref()
            .and_then(|it| it.timeline());
        reserved == stored.copied() && reserved > mine
    })
}

fn timeline_is_new(case: &Case<'_>) -> Option<bool> {
    let (Step::Write(Write::Primaries(written)), Why::ReservingTimeline { .. }) =
        (case.step(), &case.decision.why)
    else {
        return None;
    };
    let (known, system_id) = (case.known(), case.system_id()?);
    let number = written.timelines.get(system_id);
    Some(number > known.primaries.timelines.get(system_id) && number.copied() > known.timeline())
}

/// The published WAL that the local data lacks, unless a restore has gone back on purpose.
fn lacked<'a>(case: &Case<'a>) -> Option<&'a Waypoint> {
    howdah_core::ha::valid_waypoint(case.obs, &case.decision.memory)?;
    let is_own_wal = case.obs.settings.standby_cluster.is_none();
    case.obs.postgres.lacks.as_ref().filter(|_| is_own_wal)
}

fn primary_has_its_wal(case: &Case<'_>) -> Option<bool> {
    let own = lacked(case).filter(|it| it.by == case.obs.me)?;
    let timeline = case
        .obs
        .postgres
        .position
        .as_ref()
        .and_then(|it| it.timeline());
    let serves = matches!(case.decision.why, Why::Leading { .. }) && timeline == Some(own.timeline);
    let starts = matches!(case.step(), Step::Start(Job::StartPrimary { .. }));
    // A new cluster does not continue what an earlier one has left in the store.
    let is_new = matches!(
        case.decision.permit.ground(),
        Some(Ground::Bootstrap | Ground::Pause)
    ) && !case.leads();
    (!is_new).then_some(!serves && !starts)
}

fn winner_has_the_commits(case: &Case<'_>) -> Option<bool> {
    let is_synchronous = case.obs.settings.synchronous != Synchronous::Off;
    (case.is_elected() && is_synchronous && !case.is_forced())
        .then(|| !lacked(case).is_some_and(|it| it.synchronous))
}
