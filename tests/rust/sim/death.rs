//! Immediate failover when the leader's container has exited, and planted faults for the conditions that make it safe.

use howdah_core::ha::decision::{Decision, Job, Step, Why};
use howdah_core::ha::observation::{JobView, LeaseView, Observation};
use howdah_core::ha::{Memory, decide};

use crate::faults::{Fault, Pick};
use crate::store::Dynamic;
use crate::world::{Planted, World};
use crate::{is_found_as, is_found_outside};

fn fast(world: &mut World) {
    world.allowed.fast = true;
    world.store.dynamic = Dynamic::PLAIN;
    world.on_hosts = false;
}

/// Restarts the leader's container while the store is slow, so that the leader races with its standbys.
fn comes_back_at_once(world: &mut World) {
    fast(world);
    world.ends_early = Some(16_000);
    let (most, millis) = (world.rng.between(100, 1500), 3000);
    world.later(8000, Fault::Delay { most, millis });
    world.later(
        8000,
        Fault::KillContainer {
            node: Pick::Leader,
            back: 30,
        },
    );
}

/// Failover happens long before the lease ends. There is only one writer, even if the old leader's container restarts at once.
#[test]
fn a_dead_leader_is_replaced_at_once() {
    let mut early = 0;
    for seed in 0..40 {
        let mut world = World::calm(seed, 3, Dynamic::PLAIN);
        world.allowed.fast = true;
        world.run_until(20_000);
        let leader = world.leader().expect("somebody leads");
        world.kill_container(leader, if seed % 2 == 0 { 30 } else { 60_000 });
        world.run_until(21_500);
        assert!(world.violation.is_none(), "seed {seed}");
        let next = world.leader().expect("somebody leads");
        early += usize::from(next != leader && world.nodes[next].pg.accepts_writes());
    }
    assert!(early > 20, "{early} of 40");
}

/// Planted fault: applies a leader's death to any later session of the leader key with the same name.
pub(crate) fn disregards_the_session(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    let leader = obs.cluster().and_then(|cluster| cluster.leader.clone());
    if let (Some(death), Some(leader)) = (&mut obs.death, leader)
        && death.of == leader.name
        && let Some(session) = leader.session
    {
        death.session = session;
    }
    decide(&obs, memory)
}

/// Planted fault: promotes after the leader's death without having won the leader key.
pub(crate) fn disregards_the_refusal(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    if let JobView::Running {
        job: Job::Promote, ..
    } = obs.job
    {
        return Decision {
            step: Step::Rest,
            ..decision
        };
    }
    if let Why::LeaderDied { .. } = decision.why {
        return Decision {
            step: Step::Start(Job::Promote),
            ..decision
        };
    }
    decision
}

/// Planted fault: a restarted container continues under its previous lease without adopting the leader key.
fn opens_without_taking_the_key_up(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    let mine = obs
        .cluster()
        .is_some_and(|cluster| cluster.is_led_by(&obs.me));
    if mine && obs.lease.is_none() && obs.tried.acquire.is_none() {
        let expires = obs.now + obs.settings.ttl;
        obs.lease = Some(LeaseView {
            sent: obs.now,
            expires,
        });
    }
    decide(&obs, memory)
}

#[test]
fn planted_disregard_of_the_session_is_found() {
    is_found_as("S1", 9295, disregards_the_session, comes_back_at_once);
}

#[test]
fn planted_promotion_without_the_dead_leaders_key_is_found() {
    is_found_as("S1", 160, disregards_the_refusal, |world| {
        comes_back_at_once(world);
        world.core_alone = true;
    });
}

#[test]
fn planted_start_under_the_lease_of_the_dead_is_found() {
    is_found_as("S1", 10, opens_without_taking_the_key_up, |world| {
        fast(world);
        world.core_alone = true;
    });
}

#[test]
fn planted_belief_in_a_lost_connection_is_found() {
    is_found_outside("S1", 16, Planted::TakesLossForDeath, fast);
}
