//! A leader of which nothing is heard, which may be well and go on: every order in which its two standbys turn away from it, take the lead
//! and change the synchronous state, while it commits, changes that state itself, and agents are restarted.

use howdah::ha::Memory;
use howdah::ha::decide;
use howdah::ha::decision::Decision;
use howdah::ha::observation::{Observation, Position};

use super::{ALLOWED, Allowed, Budget, Event, Fate, Found, Model, QUORUM, holds_to, search};
use crate::takeover::{counts_one_too_few, is_not_the_most_advanced};
use crate::world::Core;

/// In events, from the moment at which both standbys suspect the leader: enough for either to take over and be promoted.
const DEPTH: usize = 7;

/// What may happen besides the members' own steps.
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

/// Nobody hears n0. It has committed once more than n2 has received, and n1's word was enough to tell the client.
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

/// The agent and whoever would stop PostgreSQL in its place stand still until the lease is over, and its clients still reach the server.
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

/// Takes it for granted that nobody sends WAL any more once nobody leads.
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
    assert!(found.is_err(), "not found");
}

#[test]
fn the_search_finds_a_successor_that_has_less() {
    is_found(is_not_the_most_advanced);
}

#[test]
fn the_search_finds_a_count_of_too_few() {
    is_found(counts_one_too_few);
}
