//! An exhaustive search for S1 violations after the leader's container exits in an asynchronous cluster. The container may restart at once. The
//! search covers every order in which the old leader and its two standbys take the key and start to accept writes.

use howdah_core::ha::decide;
use howdah_core::ha::observation::Synchronous;

use super::{ALLOWED, Allowed, Budget, Event, Fate, Found, Model, holds_to, search};
use crate::death::{disregards_the_refusal, disregards_the_session};

/// Enough events for the old leader to come back and accept writes, and for a standby to take over after that.
const DEPTH: usize = 10;

fn dead_leader() -> Model {
    let allowed = Allowed {
        fast: true,
        ..ALLOWED
    };
    let mut model = Model::settled(Synchronous::Off, &[], 0, "", allowed);
    model.budget = Budget {
        commits: 1,
        doubts: 0,
        losses: 1,
        connections: 0,
        restarts: 1,
        modes: 0,
        moments: 0,
        silences: 0,
    };
    model.lead(0);
    model.happen(Event::EndContainer, decide);
    model
}

#[test]
fn every_order_of_events_after_the_leaders_container_has_ended_has_one_writer() {
    holds_to(dead_leader(), DEPTH, 500);
}

#[test]
fn either_a_standby_or_the_restarted_leader_can_win() {
    for first in [0, 1] {
        let mut model = dead_leader();
        model.happen(Event::Revive(0), decide);
        for _ in 0..4 {
            model.happen(Event::Step(first, Fate::Answered), decide);
        }
        assert_eq!(model.primaries().collect::<Vec<_>>(), [first]);
    }
}

#[test]
fn the_search_finds_a_takeover_without_the_dead_leaders_session() {
    for core in [disregards_the_refusal, disregards_the_session] {
        let Err(Found { what, .. }) = search(dead_leader(), DEPTH, core) else {
            panic!("not found");
        };
        assert!(what.contains("accept writes"), "{what}");
    }
}
