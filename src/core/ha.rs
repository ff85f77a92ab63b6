//! The decision core: `decide(&Observation, &Memory) -> Decision`. Pure: no I/O, no clock, no randomness, no async, no logs.
//!
//! The core looks at the whole state each time (it is level-triggered) and returns ONE step. The agent carries the step out, observes again and
//! calls again, until the step is [`Step::Rest`]. That sequence is one *turn*. Every decision has a reason ([`Why`]), which the module `wording` puts
//! into words for the log, the API and the history. The same code runs in production and in the simulator.
//!
//! [`decide`] is the entry point. `choose` and `with_store` list the concerns in their order of precedence. Each concern is a function that either
//! returns the step or passes.

pub mod decision;
mod election;
mod eligibility;
pub mod explain;
mod facts;
mod health;
mod history;
pub mod ledger;
mod lifecycle;
mod memory;
pub mod observation;
mod permit;
mod planned;
mod roles;
mod sync;
mod turn;
pub mod waiting_commits;
mod why;
mod wording;
mod work;
mod writing;

pub use decision::{Decision, Step, Why};
pub use election::best_copy::member_state;
pub use election::former_store::is_in_use as is_store_in_use;
pub use election::race::passed_over;
pub use eligibility::{Effect, Eligibility, Reason, Route};
pub use facts::lease::lease_term;
pub use history::waypoint::{
    WalEvidence, is_lacked as lacks_waypoint, next as next_waypoint, valid as valid_waypoint,
};
pub use memory::Memory;
pub use observation::Observation;
pub use permit::{Ground, Permit};
pub use sync::{listed_standbys, standby_count};
pub use writing::consent::{
    FailsafeRequest, Objection, Recipient, is_failover_requested, objection,
};
pub use writing::death::lacks_sessions;
pub use writing::failsafe::ATTEMPTS;
pub use writing::members_lease::{grantors, track_tenure};

use election::{best_copy, former_store, lone, race, takeover};
use health::{availability, crash, disk, serving};
use history::{causes, fork, histories, rejoin, timelines, waypoint};
use lifecycle::{bootstrap, recovery};
use observation::{Directory, Position, Process, StoreView};
use planned::shutdown;
use roles::{jobs, leader, pause, replica, requests, standby};
use sync::admission;
use turn::{Turn, Vacancy};
use writing::{deadline, death, failsafe, isolation, lost_key, members_lease, unfit, unleased};

/// Returns the next step to take, with its reason.
#[must_use]
pub fn decide(observation: &Observation, memory: &Memory) -> Decision {
    let mut turn = Turn::new(observation, memory);
    serving::note(&mut turn);
    health::sorting::note(&mut turn);
    disk::note(&mut turn);
    availability::note(&mut turn);
    failsafe::note(&mut turn);
    jobs::note(&mut turn);
    sync::note(&mut turn);
    timelines::note(&mut turn);
    waypoint::note(&mut turn);
    best_copy::note(&mut turn);
    takeover::note(&mut turn);
    members_lease::note(&mut turn);
    isolation::note(&mut turn);
    admission::note(&mut turn);
    unleased::note(&mut turn);
    turn.permit = Permit::of(&turn, bootstrap::is_creating(&turn));
    turn.vacancy = Vacancy::of(&turn);
    let choice = choose(&mut turn);
    let (step, why) = takeover::keep_key(&mut turn, choice);
    admission::close_for(&mut turn, &step);
    let why = availability::qualify(&turn, why);
    causes::note(&mut turn, &step, &why);
    turn.decide(step, why)
}

fn choose(turn: &mut Turn<'_>) -> (Step, Why) {
    // The end of the lease takes precedence over everything, whatever the store shows (S1).
    if let Some(choice) = deadline::stop_in_time(turn) {
        return choice;
    }
    if let Some(choice) =
        unleased::stop_on_request(turn).or_else(|| failsafe::release_promises(turn))
    {
        return choice;
    }
    let cluster = match &turn.obs.store {
        StoreView::Fresh(cluster) => cluster,
        StoreView::Silent { .. } => {
            return lost_key::without_store(turn)
                .or_else(|| shutdown::without_store(turn))
                .or_else(|| members_lease::without_store(turn))
                .unwrap_or_else(|| leader::without_store(turn));
        }
    };
    // If the key is free and this member has made a failsafe promise, the member that received the promise counts as the leader.
    let promised = failsafe::led_by_promise(turn, cluster);
    let (step, why) = with_store(turn, promised.as_ref().unwrap_or(cluster));
    let why = match promised {
        Some(_) => failsafe::explain(turn, &step, why),
        None => why,
    };
    (step, why)
}

fn with_store(turn: &mut Turn<'_>, cluster: &crate::cluster::Cluster) -> (Step, Why) {
    remember(turn, cluster);
    turn.eligibility = Eligibility::of(turn, cluster);
    None.or_else(|| leader::hold(turn, cluster))
        .or_else(|| members_lease::kill_if_frozen(turn, cluster))
        .or_else(|| lost_key::with_store(turn, cluster))
        .or_else(|| former_store::drop_copied_key(turn, cluster))
        .or_else(|| unleased::keep(turn, cluster))
        .or_else(|| members_lease::publish(turn, cluster))
        .or_else(|| members_lease::watch(turn, cluster))
        .or_else(|| disk::give_up(turn, cluster))
        .or_else(|| jobs::while_job_runs(turn, cluster))
        .or_else(|| jobs::settle(turn, cluster))
        .or_else(|| shutdown::shut_down(turn, cluster))
        .or_else(|| bootstrap::finish(turn, cluster))
        .or_else(|| requests::serve(turn, cluster))
        .or_else(|| takeover::end(turn, cluster))
        .or_else(|| pause::paused(turn, cluster))
        .or_else(|| disk::wait_for_disk(turn))
        .or_else(|| leader::guard_server(turn))
        .or_else(|| recovery::identity(turn, cluster))
        .or_else(|| best_copy::before_resuming(turn, cluster))
        .unwrap_or_else(|| by_state(turn, cluster))
}

/// Records in the memory what later turns need to know about this one, and clears what no longer applies.
fn remember(turn: &mut Turn<'_>, cluster: &crate::cluster::Cluster) {
    election::remember(turn, cluster);
    history::remember(turn, cluster);
    // The two above compare the leader with the last one, which this replaces.
    facts::remember(turn, cluster);
    sync::remember(turn);
    writing::remember(turn, cluster);
    planned::remember(turn, cluster);
    health::remember(turn);
    lifecycle::remember(turn);
    roles::remember(turn);
}

/// Decides by the state of PostgreSQL, when no other concern applies.
fn by_state(turn: &mut Turn<'_>, cluster: &crate::cluster::Cluster) -> (Step, Why) {
    if !turn.leads && turn.is_key_mine(cluster) {
        return (Step::Rest, Why::KeyNotConfirmed);
    }
    match (&turn.obs.postgres.directory, turn.obs.postgres.process) {
        (Directory::Empty, _) => bootstrap::empty(turn, cluster),
        (Directory::Inaccessible(detail), _) => recovery::inaccessible(turn, cluster, detail),
        (Directory::Present { .. }, Process::Starting { since }) => {
            recovery::starting(turn, cluster, since)
        }
        (Directory::Present { .. }, Process::Down { crashed }) => stopped(turn, cluster, crashed),
        (Directory::Present { .. }, Process::Up) => match &turn.obs.postgres.position {
            None => recovery::silent(turn, cluster),
            Some(Position::Primary { .. }) if !turn.leads => (Step::Rest, Why::KeyGone),
            Some(Position::Primary { timeline, .. }) => running_primary(turn, cluster, *timeline),
            Some(Position::Standby { .. }) => running_standby(turn, cluster),
        },
    }
}

/// Decides for a member whose postmaster is not running.
fn stopped(turn: &mut Turn<'_>, cluster: &crate::cluster::Cluster, crashed: bool) -> (Step, Why) {
    let is_stuck =
        |it: &crate::cluster::Member| it.cannot_serve.is_some() && !histories::is_ready(it);
    None.or_else(|| rejoin::unusable(turn, cluster))
        .or_else(|| recovery::pause_after_failure(turn))
        .or_else(|| standby::start(turn, cluster))
        .unwrap_or_else(|| match &cluster.leader {
            _ if turn.leads => recovery::lead(turn, cluster, crashed),
            Some(_) if takeover::has_stopped_receiving(turn, cluster) => {
                rejoin::start_without_upstream(turn)
            }
            // That promotion may never end, and its member gives the key up only to servers that run.
            Some(_) if cluster.leader_member().is_some_and(is_stuck) => {
                rejoin::start_without_upstream(turn)
            }
            Some(leader) => rejoin::as_standby(turn, cluster, &leader.name),
            None => {
                turn.memory.planned.end_stepping_down();
                lone::take_key(turn, cluster)
                    .or_else(|| crash::await_election(turn))
                    .unwrap_or_else(|| rejoin::start_without_upstream(turn))
            }
        })
}

fn running_primary(
    turn: &mut Turn<'_>,
    cluster: &crate::cluster::Cluster,
    timeline: crate::types::Timeline,
) -> (Step, Why) {
    unfit::demote_if_standby_cluster(turn)
        .or_else(|| waypoint::stop_if_behind(turn, cluster))
        .or_else(|| fork::leave_timeline(turn, cluster, timeline))
        .or_else(|| fork::restart_for_effects(turn, cluster))
        .unwrap_or_else(|| leader::primary(turn, cluster, timeline))
}

fn running_standby(turn: &mut Turn<'_>, cluster: &crate::cluster::Cluster) -> (Step, Why) {
    if let Some(choice) = rejoin::stop_if_unusable(turn)
        .or_else(|| availability::restart_standby(turn, cluster))
        .or_else(|| fork::restart_for_effects(turn, cluster))
    {
        return choice;
    }
    let vacancy = turn.vacancy.clone();
    replica::restart_with_primary_limits(turn).unwrap_or_else(|| match (vacancy, &cluster.leader) {
        _ if turn.leads => {
            standby::lead(turn, cluster).unwrap_or_else(|| leader::standby(turn, cluster))
        }
        (Some(vacancy), _) => match race::as_standby(turn, cluster, &vacancy) {
            decision @ (Step::Rest, _) => {
                standby::without_leader(turn, cluster).unwrap_or(decision)
            }
            decision => decision,
        },
        (None, Some(leader)) => best_copy::compare_left_behind(turn, cluster)
            .or_else(|| takeover::try_take_over(turn, cluster, leader))
            .unwrap_or_else(|| replica::follow(turn, cluster, &leader.name)),
        (None, None) => (Step::Rest, Why::KeyGone),
    })
}

/// Whether the local standby shares the leader's history, so that the positions that the leader publishes apply to its WAL.
#[must_use]
pub fn shares_history(
    observation: &Observation,
    memory: &Memory,
    cluster: &crate::cluster::Cluster,
) -> bool {
    histories::are_shared(observation, memory, cluster)
}

/// Whether a synchronous mode may make this member confirm commits, so that an election may need its WAL.
#[must_use]
pub fn may_confirm_commits(observation: &Observation) -> bool {
    let settings = &observation.settings;
    settings.synchronous != observation::Synchronous::Off
        && !settings.pause
        && !observation.tags.never_sync()
}

/// The leader that this standby monitors, because it could replace that leader before its lease ends.
#[must_use]
pub fn watched(observation: &Observation) -> Option<&crate::cluster::Member> {
    takeover::watched(observation)
}

/// How long this leader's commits may stand still before it makes way, or `None` if it is not to be judged that quickly.
#[must_use]
pub fn stall_limit(observation: &Observation) -> Option<std::time::Duration> {
    takeover::stall_limit(observation)
}

/// The leader whose container this standby watches, in order to replace that leader as soon as the container has ended.
#[must_use]
pub fn watched_container(observation: &Observation) -> Option<&crate::cluster::Leader> {
    // The synchronous modes need no proof that the container has ended, but it saves them the time to check whether the leader is alive.
    let key = || observation.last_known()?.leader.as_ref();
    // After a pause, nothing else may show that a leader is gone.
    let is_unleased = |key: &&crate::cluster::Leader| {
        let listed = observation.last_known().map(|it| &it.primaries.unleased);
        key.name != observation.me && listed.is_some_and(|it| it.contains_key(&key.name))
    };
    death::watched(observation)
        .or_else(|| takeover::watched(observation).and_then(|_| key()))
        .or_else(|| key().filter(is_unleased))
}

/// The name and `api_url` of the members that a leader monitors. The leader holds its commits if neither they nor the store answer. The list is
/// empty if there is no need to monitor any.
#[must_use]
pub fn heartbeat_peers(observation: &Observation) -> Vec<(crate::types::MemberName, String)> {
    isolation::heartbeat_peers(observation)
}
