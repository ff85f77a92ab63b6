//! The decision core: `decide(&Observation, &Memory) -> Decision`. Pure: no I/O, no clock, no randomness, no async, no logs.
//!
//! It looks at the whole picture each time (level-triggered) and names ONE step. The agent carries the step out, observes again and
//! asks again, until the step is [`Step::Rest`]; that is one *turn*. Every decision names its reason ([`Why`]); `why` renders it once
//! for log, API and history. The same code runs in production and in the simulator.
//!
//! [`decide`] is the entry point. `choose` and `with_store` list the concerns in their order of precedence.
//! Each is a function that either names the step or passes.

mod bootstrap;
mod deadline;
mod death;
pub mod decision;
mod disk;
pub mod explain;
mod facts;
mod failsafe;
mod isolation;
mod jobs;
mod leader;
pub mod ledger;
mod lost_key;
mod members_lease;
mod memory;
pub mod observation;
mod pause;
mod race;
mod read_only;
mod recovery;
mod rejoin;
mod replica;
mod requests;
mod revive;
mod serving;
mod shutdown;
mod standby;
mod succession;
mod switchover;
mod sync;
mod takeover;
mod turn;
mod upgrade;
mod why;
mod word;
mod work;

pub use death::lacks_sessions;
pub use decision::{Decision, Step, Why};
pub use facts::lease::lease_term;
pub use failsafe::ATTEMPTS;
pub use members_lease::{grantors, track_tenure};
pub use memory::Memory;
pub use observation::Observation;
pub use race::passed_over;
pub use word::{FailsafeRequest, Listener, Objection, objection};

use facts::lease;
use observation::{Directory, Position, Process, StoreView};
use turn::Turn;

/// The one step to take now, and why.
#[must_use]
pub fn decide(observation: &Observation, memory: &Memory) -> Decision {
    let mut turn = Turn::new(observation, memory);
    serving::note(&mut turn);
    disk::note(&mut turn);
    failsafe::note(&mut turn);
    jobs::note(&mut turn);
    sync::note(&mut turn);
    takeover::note(&mut turn);
    members_lease::note(&mut turn);
    let choice = choose(&mut turn);
    let (step, why) = takeover::keep_key(&mut turn, choice);
    turn.decide(step, why)
}

fn choose(turn: &mut Turn<'_>) -> (Step, Why) {
    // The lease's end comes before everything, whatever the store says (S1).
    if let Some(choice) = deadline::stop_in_time(turn) {
        return choice;
    }
    if let Some(choice) = failsafe::free(turn) {
        return choice;
    }
    let cluster = match &turn.obs.store {
        StoreView::Fresh(cluster) => cluster,
        StoreView::Silent { .. } => {
            return shutdown::without_store(turn)
                .or_else(|| members_lease::without_store(turn))
                .unwrap_or_else(|| leader::without_store(turn));
        }
    };
    // Nobody holds the key, and this member has given its word: its leader is whom it gave it to.
    let promised = failsafe::led_by_promise(turn, cluster);
    let vacated = death::vacated(turn, cluster);
    let seen = promised.as_ref().or(vacated.as_ref()).unwrap_or(cluster);
    let choice = with_store(turn, seen);
    let (step, why) = death::succeed(turn, choice);
    let why = match promised {
        Some(_) => failsafe::explain(turn, &step, why),
        None => why,
    };
    (step, why)
}

fn with_store(turn: &mut Turn<'_>, cluster: &crate::cluster::Cluster) -> (Step, Why) {
    takeover::remember(turn, cluster);
    turn.remember(cluster);
    None.or_else(|| leader::hold(turn, cluster))
        .or_else(|| members_lease::give_way(turn, cluster))
        .or_else(|| members_lease::publish(turn, cluster))
        .or_else(|| members_lease::watch(turn, cluster))
        .or_else(|| disk::give_up(turn, cluster))
        .or_else(|| jobs::at_work(turn, cluster))
        .or_else(|| jobs::settle(turn, cluster))
        .or_else(|| shutdown::shut_down(turn, cluster))
        .or_else(|| bootstrap::finish(turn, cluster))
        .or_else(|| requests::serve(turn, cluster))
        .or_else(|| takeover::end(turn, cluster))
        .or_else(|| pause::paused(turn, cluster))
        .or_else(|| disk::await_it(turn))
        .or_else(|| recovery::identity(turn, cluster))
        .unwrap_or_else(|| by_state(turn, cluster))
}

/// Nothing special is going on: the state of PostgreSQL decides.
fn by_state(turn: &mut Turn<'_>, cluster: &crate::cluster::Cluster) -> (Step, Why) {
    if !turn.leads && cluster.is_led_by(&turn.obs.me) {
        return lost_key::stop_if_unconfirmed(turn, cluster)
            .unwrap_or((Step::Rest, Why::KeyNotConfirmed));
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
            Some(Position::Primary { timeline, .. }) => running_primary(turn, cluster, *timeline),
            Some(Position::Standby { .. }) => running_standby(turn, cluster),
        },
    }
}

/// Decides for a member whose postmaster is not running.
fn stopped(turn: &mut Turn<'_>, cluster: &crate::cluster::Cluster, crashed: bool) -> (Step, Why) {
    None.or_else(|| rejoin::half_rewound(turn, cluster))
        .or_else(|| recovery::pause_after_failure(turn))
        .or_else(|| standby::start(turn, cluster))
        .unwrap_or_else(|| match &cluster.leader {
            _ if turn.leads => recovery::lead(turn, cluster, crashed),
            Some(_) if takeover::is_cut_off(turn, cluster) => rejoin::start_alone(turn),
            Some(leader) => rejoin::as_standby(turn, cluster, &leader.name),
            None => {
                turn.memory.abdicating = false;
                rejoin::start_alone(turn)
            }
        })
}

fn running_primary(
    turn: &mut Turn<'_>,
    cluster: &crate::cluster::Cluster,
    timeline: crate::types::Timeline,
) -> (Step, Why) {
    standby::no_primary_here(turn, cluster).unwrap_or_else(|| match turn.leads {
        true => leader::primary(turn, cluster, timeline),
        false => lost_key::retake_or_stop(turn, cluster, timeline),
    })
}

fn running_standby(turn: &mut Turn<'_>, cluster: &crate::cluster::Cluster) -> (Step, Why) {
    if let Some(choice) = lost_key::stop_if_promoted(turn) {
        return choice;
    }
    replica::make_room(turn).unwrap_or_else(|| match &cluster.leader {
        _ if turn.leads => {
            standby::lead(turn, cluster).unwrap_or_else(|| leader::standby(turn, cluster))
        }
        Some(leader) => takeover::pursue(turn, cluster, leader)
            .unwrap_or_else(|| replica::follow(turn, cluster, &leader.name)),
        None => race::as_standby(turn, cluster),
    })
}

/// Whether PostgreSQL accepts writes here, or may soon without another decision. Doubt counts as yes.
#[must_use]
pub fn may_write(observation: &Observation) -> bool {
    lease::is_or_may_become_primary(observation)
}

/// Whether positions that the leader publishes say anything about the WAL of the standby here.
#[must_use]
pub fn shares_history(
    observation: &Observation,
    memory: &Memory,
    cluster: &crate::cluster::Cluster,
) -> bool {
    facts::histories::are_shared(observation, memory, cluster)
}

/// The leader to which a standby listens, because it could replace that one before its lease ends.
#[must_use]
pub fn watched(observation: &Observation) -> Option<&crate::cluster::Member> {
    takeover::watched(observation)
}

/// The leader whose container this standby watches, to replace that leader at once when it has ended.
#[must_use]
pub fn outlived(observation: &Observation) -> Option<&crate::cluster::Leader> {
    // The synchronous modes need no proof, but it saves them the time of asking whether the leader is there.
    let key = || observation.last_known()?.leader.as_ref();
    death::watched(observation).or_else(|| takeover::watched(observation).and_then(|_| key()))
}

/// Whom a leader listens to (name and api_url), because without a word from any of them, and from the store, its commits are held.
/// Empty: nobody.
#[must_use]
pub fn heartbeat_peers(observation: &Observation) -> Vec<(crate::types::MemberName, String)> {
    isolation::heartbeat_peers(observation)
}
