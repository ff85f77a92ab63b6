//! Scenarios in which a leader is replaced before its lease ends, and a planted fault for each step of the argument that no commit is lost.

use std::time::Duration;

use howdah_core::cluster::WalLink;
use howdah_core::ha::decision::{Decision, Job, Step, Why};
use howdah_core::ha::observation::{Observation, StoreView, Synchronous};
use howdah_core::ha::{Memory, decide};
use howdah_core::types::Lsn;

use crate::catalogue::history;
use crate::faults::{Fault, Pick};
use crate::store::Dynamic;
use crate::world::{TTL, World};
use crate::{is_found_as, planted};

const QUORUM: Synchronous = Synchronous::Quorum {
    strict: false,
    count: 1,
};
const PRIORITY: Synchronous = Synchronous::Priority {
    strict: false,
    count: 1,
};

/// The time limit for a take-over, in milliseconds. It is well below the lease.
const SOON: u64 = 4000;

fn swiftly(world: &mut World) {
    assert!(TTL > Duration::from_millis(SOON) * 2);
    world.allowed.fast = true;
    // Agents read the settings in every turn, and monitor the leader from the next turn on.
    world.after(8000);
}

#[test]
fn a_leader_that_is_gone_is_replaced_at_once() {
    for mode in [QUORUM, PRIORITY] {
        history(3, mode, |world, leader| {
            swiftly(world);
            world.inject(Fault::KillContainer {
                node: Pick::Leader,
                back: 60_000,
            });
            world.next_writer(leader, SOON);
            assert!(world.did("taking the leader lock over"));
        });
    }
}

#[test]
fn a_leader_that_stands_still_is_replaced_and_its_successor_spared() {
    history(3, QUORUM, |world, leader| {
        swiftly(world);
        world.inject(Fault::Halt {
            node: Pick::Leader,
            millis: 20_000,
        });
        let second = world.next_writer(leader, SOON);
        world.after(25_000);
        assert_eq!(world.writer(), Some(second));
        // The successor survives a short stall. Otherwise machines that stall now and then would cause one failover after another.
        world.inject(Fault::Halt {
            node: Pick::Leader,
            millis: 1800,
        });
        world.after(8000);
        assert_eq!(world.writer(), Some(second));
        // A longer one does not cost the whole lease.
        world.inject(Fault::Halt {
            node: Pick::Leader,
            millis: 20_000,
        });
        world.next_writer(second, 2 * SOON);
    });
}

#[test]
fn a_stall_of_half_a_second_and_a_bad_cable_change_nothing() {
    history(3, QUORUM, |world, leader| {
        swiftly(world);
        world.inject(Fault::Halt {
            node: Pick::Leader,
            millis: 500,
        });
        world.after(5000);
        let other = (leader + 1) % 3;
        world.inject(Fault::Isolate {
            node: Pick::Number(other),
            millis: 20_000,
        });
        world.after(25_000);
        assert_eq!(world.writer(), Some(leader));
        assert!(!world.did("taking the leader lock over"));
    });
}

fn fast(world: &mut World) {
    world.allowed.fast = true;
}

/// Stalls the leader of a small cluster, so that it may resume in the middle of a take-over and change the synchronous state first.
fn stalls(world: &mut World) {
    fast(world);
    world.store.dynamic = Dynamic {
        synchronous: QUORUM,
        ..Dynamic::PLAIN
    };
    (world.is_skipped, world.ends_early) = (world.nodes.len() != 3, Some(15_000));
    (world.has_mishaps, world.interrupts_jobs) = (false, false);
    let (most, millis) = (world.rng.between(50, 800), 5000);
    let slow = world.rng.one_of(&[
        Fault::Delay { most, millis },
        Fault::Stragglers { per_mille: 100 },
    ]);
    world.later(8000, slow);
    let (node, millis) = (Pick::Leader, world.rng.between(900, 3000));
    let stall = world.rng.one_of(&[
        Fault::Halt { node, millis },
        Fault::Isolate { node, millis },
    ]);
    world.later(8000, stall);
    for _ in 0..world.rng.below(4) {
        let (node, millis) = (
            Pick::Number(world.rng.one_of(&[0, 1, 2])),
            world.rng.between(500, 6000),
        );
        let fault = world
            .rng
            .one_of(&[Fault::KillAgent { node }, Fault::CutStore { node, millis }]);
        let at = world.rng.between(8000, 11_000);
        world.later(at, fault);
    }
}

/// Planted fault: a restarted agent ignores the receive stop marker of the previous agent.
fn forgets_that_it_was_cut_off(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if obs.now.since(obs.agent_since) < Duration::from_secs(10) {
        obs.postgres.receive_stop = None;
    }
    decide(&obs, memory)
}

/// Planted fault: ends the receive stop without waiting for a new revision of `sync`.
fn comes_back_by_itself(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    if let Why::AwaitingReadmission { .. } | Why::TooFewVotes { .. } = decision.why {
        return Decision {
            step: Step::ResumeReceiving,
            ..decision
        };
    }
    decision
}

/// Planted fault: accepts q members where q + 1 are needed.
pub(crate) fn counts_one_too_few(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if let StoreView::Fresh(cluster) = &mut obs.store
        && obs.silence.is_some()
    {
        let sync = &mut std::sync::Arc::make_mut(cluster).sync;
        sync.quorum = sync.quorum.saturating_sub(1);
    }
    decide(&obs, memory)
}

/// Planted fault: promotes although the synchronous state has changed since the votes were counted.
fn disregards_the_revision(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    if let Why::AwaitingPreviousLease { .. } = decision.why {
        return Decision {
            step: Step::Start(Job::Promote),
            ..decision
        };
    }
    decision
}

/// Planted fault: takes over although another member that has stopped receiving has more WAL.
pub(crate) fn is_not_the_most_advanced(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    for peer in obs.peers.iter_mut().flatten() {
        if let Some(answer) = &mut peer.answer
            && matches!(answer.wal_link, WalLink::Stopped(_))
        {
            answer.lsn = answer.lsn.min(Lsn(1));
        }
    }
    decide(&obs, memory)
}

/// Planted fault: counts members as cut off that only suspect the leader and still receive its WAL.
fn counts_who_is_not_cut_off(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    let revision = obs.cluster().and_then(|cluster| cluster.sync.revision);
    for peer in obs.peers.iter_mut().flatten() {
        if let (Some(answer), Some(revision)) = (&mut peer.answer, revision)
            && answer.wal_link != WalLink::Unknown
        {
            answer.wal_link = WalLink::Stopped(revision);
        }
    }
    decide(&obs, memory)
}

#[test]
fn planted_forgotten_cut_is_found() {
    is_found_as("S2", 327, forgets_that_it_was_cut_off, stalls);
}

#[test]
fn planted_cut_that_ends_by_itself_is_found() {
    is_found_as("S2", 154, comes_back_by_itself, stalls);
}

#[test]
fn planted_count_of_too_few_is_found() {
    is_found_as("S2", 149, counts_one_too_few, fast);
}

#[test]
fn planted_disregard_of_the_revision_is_found() {
    is_found_as("S2", 7030, disregards_the_revision, stalls);
}

#[test]
fn planted_candidate_that_has_less_is_found() {
    is_found_as("S2", 85, is_not_the_most_advanced, fast);
}

#[test]
fn planted_count_of_who_still_receives_is_found() {
    is_found_as("S2", 87, counts_who_is_not_cut_off, stalls);
}

#[test]
fn planted_release_of_held_commits_by_a_replaced_leader_is_found() {
    is_found_as("S2", 131, planted::relaxes_without_the_store, |world| {
        fast(world);
        among!(CutStore { .. }, Isolate { .. })(world);
    });
}
