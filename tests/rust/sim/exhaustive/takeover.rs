//! An exhaustive search of the take-over from a silent leader, which may be healthy and still running. Its two standbys cut themselves off, take the
//! leader key and change the synchronous state. Meanwhile the leader commits and changes that state too, and agents restart.

use howdah_core::ha::decision::Decision;
use howdah_core::ha::observation::{Observation, Position};
use howdah_core::ha::{Memory, decide};

use super::{
    ALLOWED, Allowed, Budget, Event, Fate, Found, Model, QUORUM, assert_unsafe, holds_to, search,
};
use crate::takeover::{counts_one_too_few, is_not_the_most_advanced};
use crate::world::Core;

/// Enough events for either standby to take over and be promoted, counted from when both suspect the leader.
const DEPTH: usize = 7;

/// The events that may happen besides the members' own steps.
const BUDGET: Budget = Budget {
    commits: 2,
    doubts: 0,
    losses: 0,
    connections: 0,
    restarts: 1,
    modes: 0,
    moments: 0,
    silences: 2,
};

fn settled() -> Model {
    let allowed = Allowed {
        fast: true,
        ..ALLOWED
    };
    let mut model = Model::settled(QUORUM, &[1, 2], 1, "ANY 1 (n1,n2)", allowed);
    model.budget = BUDGET;
    model
}

/// No standby hears n0. Its last commit was acknowledged with n1's confirmation, and n2 has not received it.
fn silent_leader() -> Model {
    let mut model = settled();
    for event in [
        Event::Commit(0),
        Event::Receive(1),
        Event::Silence,
        Event::Step(1, Fate::Answered),
    ] {
        model.happen(event, decide);
    }
    model
}

fn is_found(core: Core) {
    let Err(Found { what, .. }) = search(silent_leader(), DEPTH, core) else {
        panic!("not found");
    };
    assert!(what.contains("acknowledged"), "{what}");
}

#[test]
fn every_order_of_events_while_a_silent_leader_is_replaced_keeps_what_was_acknowledged() {
    holds_to(silent_leader(), DEPTH, 1000);
}

/// The leader's agent and its other guards stay frozen past the end of the lease, while clients still reach its PostgreSQL.
fn abandoned_primary() -> Model {
    let mut model = settled();
    model.budget.silences = 0;
    model.happen(Event::Abandon, decide);
    model
}

#[test]
fn every_order_of_events_while_an_abandoned_primary_goes_on_keeps_what_was_acknowledged() {
    holds_to(abandoned_primary(), DEPTH, 1000);
}

/// Planted fault: assumes that no server sends WAL once the leader key is free.
fn overlooks_the_last_leader(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    for peer in obs.peers.iter_mut().flatten() {
        if let Some(answer) = &mut peer.answer {
            answer.streaming = false;
        }
    }
    if let Some(Position::Standby { replication, .. }) = &mut obs.postgres.position {
        *replication = None;
    }
    decide(&obs, memory)
}

#[test]
fn the_search_finds_a_last_leader_that_goes_on() {
    let found = search(abandoned_primary(), DEPTH, overlooks_the_last_leader);
    assert_unsafe(found);
}

#[test]
fn the_search_finds_a_successor_that_has_less() {
    is_found(is_not_the_most_advanced);
}

#[test]
fn the_search_finds_a_count_of_too_few() {
    is_found(counts_one_too_few);
}
