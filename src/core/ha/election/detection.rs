//! Finds the reasons against this member as the leader. `eligibility` says what they mean.

use crate::cluster::Cluster;
use crate::ha::decision::Why;
use crate::ha::eligibility::{Eligibility, Reason};
use crate::ha::facts::election;
use crate::ha::history::{histories, waypoint};
use crate::ha::memory::Memory;
use crate::ha::observation::{Observation, Source};
use crate::ha::turn::Turn;
use crate::ha::writing::failsafe;
use crate::types::PgState;

impl Eligibility {
    /// This member's reasons between two decisions. Those that depend on the store are left out.
    #[must_use]
    pub fn local(obs: &Observation, memory: &Memory) -> Eligibility {
        let (postgres, now) = (&obs.postgres, obs.now);
        let barred_until = memory.election.barred_until.filter(|until| now < *until);
        let lacks_watchdog = obs.settings.watchdog_required && !obs.watchdog.usable;
        let found = Eligibility::of_tags(&obs.tags)
            .with(
                Reason::FailedRecently,
                barred_until.map(|until| Why::NoRaceUntil { until }),
            )
            .with(
                Reason::HungDisk,
                memory
                    .health
                    .disk_hangs()
                    .map(|after| Why::DiskHangs { after }),
            )
            .with(
                Reason::Unusable,
                postgres.unusable.clone().map(|mark| Why::Unusable { mark }),
            )
            .with(
                Reason::NoWatchdog,
                lacks_watchdog.then_some(Why::WatchdogUnusable),
            )
            .with(
                Reason::StartFailed,
                (postgres.state == PgState::StartFailed).then_some(Why::FailedToStartLeading),
            );
        problems(memory)
            .into_iter()
            .fold(found, |found, (reason, text)| match reason {
                Reason::LeftBehind => found.with(reason, text.map(|_| Why::LeftBehind)),
                _ => found.with_problem(reason, text),
            })
    }

    /// All of this member's reasons.
    pub(in crate::ha) fn of(turn: &Turn<'_>, cluster: &Cluster) -> Eligibility {
        let (obs, has_own_primary) = (turn.obs, turn.obs.settings.standby_cluster.is_none());
        let is_outsider =
            election::electorate(turn, cluster).is_some_and(|it| !it.may_stand(&obs.me));
        // Existing servers are being adopted, and their primary must come first (spec/ha.md §5.6). A standby cluster has its primary elsewhere, so any
        // of its servers may come first.
        let is_early = !turn.memory.election.may_stand_for_election && has_own_primary;
        let promised = failsafe::promise(turn).map(|it| it.leader.clone());
        let mine = turn.my_timeline();
        let newer = cluster
            .timeline()
            .filter(|newest| has_own_primary && mine < Some(*newest));
        let behind = newer.map(|cluster| Why::BehindTimeline { mine, cluster });
        let bytes = histories::lag(turn, cluster);
        let lags = bytes > election::tolerated_lag(turn, cluster, &obs.me)
            && election::request_in_force(turn, cluster).is_none();
        let failure_report = cluster
            .leader
            .as_ref()
            .and_then(|it| obs.failure_report_on(&it.name));
        let shared = failure_report.filter(|it| it.is_shared && obs.silence.is_none());
        Eligibility::local(obs, &turn.memory)
            .with_problem(
                Reason::NoBetterOff,
                shared.map(|_| "it is no better off than the leader".to_owned()),
            )
            .with(
                Reason::Unidentified,
                turn.system_id().is_none().then_some(Why::DirectoryBroken),
            )
            .with(
                Reason::Diverged,
                histories::costly_divergence(turn, cluster),
            )
            .with(
                Reason::NotSynchronous,
                is_outsider.then_some(Why::NotSynchronous),
            )
            .with(Reason::LacksCommits, waypoint::lacks_commits(turn, cluster))
            .with(
                Reason::BeforePrimary,
                is_early.then_some(Why::StandbyBeforeItsPrimary),
            )
            .with(
                Reason::Promised,
                promised.map(|leader| Why::BoundByFailsafe { leader }),
            )
            .with(Reason::OlderTimeline, behind.clone())
            .with(Reason::Lags, lags.then_some(Why::LagsBehind { bytes }))
            .with(
                Reason::TimelineCheck,
                behind.filter(|_| obs.settings.check_timeline),
            )
            .with(
                Reason::OtherStore,
                super::former_store::awaited(obs, cluster),
            )
            .forced_if(histories::is_forced(turn, cluster))
    }
}

/// The reasons that the peers learn of as `cannot_serve`, each with its text if it applies.
fn problems(memory: &Memory) -> [(Reason, Option<String>); 5] {
    let left_behind = "the cluster has gone on without its data, which may hold acknowledged commits that the cluster lacks";
    let damaged = "its data has pages with wrong checksums";

    let diverged = memory.history.diverged_from().map(|source| match source {
        Source::Member(name) => format!("its history has diverged from {name}'s"),
        Source::Remote { .. } => "its history has diverged from the remote primary's".to_owned(),
    });
    [
        (Reason::NotServing, memory.fails_clients()),
        (
            Reason::LeftBehind,
            memory
                .history
                .is_left_behind()
                .then(|| left_behind.to_owned()),
        ),
        (
            Reason::Damaged,
            memory.health.is_damaged().then(|| damaged.to_owned()),
        ),
        (Reason::FailsChecks, memory.health.lasting_serving_problem()),
        (Reason::OtherHistory, diverged),
    ]
}

impl Memory {
    /// Describes what keeps this member from serving properly. The text appears in its member document and its status.
    #[must_use]
    pub fn cannot_serve(&self) -> Option<String> {
        problems(self).into_iter().find_map(|(_, text)| text)
    }
}
