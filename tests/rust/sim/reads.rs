//! A leader that has lost the store and then its lease serves reads, but no writes.

use howdah_core::ha::decision::{Decision, Job, Step, Why};
use howdah_core::ha::observation::{JobView, Observation, Position, Synchronous};
use howdah_core::ha::{Memory, decide};

use crate::catalogue::{history, number, ttl};
use crate::faults::Fault;
use crate::postgres::Server;
use crate::store::Dynamic;
use crate::world::{Core, TTL, World};

/// Enough milliseconds for the lease to end and the server to start, even if the start is slow or has to be retried.
const SOON: u64 = 30_000;

impl World {
    fn can_be_read(&self, node: usize) -> bool {
        let pg = &self.nodes[node].pg;
        pg.server == Server::Up && pg.recovery
    }

    /// Waits until the former leader serves reads.
    fn await_reads(&mut self, leader: usize) {
        let until = self.now + TTL * 5;
        while !self.can_be_read(leader) {
            self.after(100);
            assert!(self.now < until, "it is down\n{}", self.trace.join("\n"));
        }
    }
}

#[test]
fn a_store_that_is_away_for_everybody_leaves_reads() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::Outage {
            millis: SOON + 3 * ttl(),
            extends: false,
        });
        world.await_reads(leader);
        for _ in 0..20 {
            world.after(ttl() / 10);
            assert_eq!(world.writer(), None);
            for node in 0..3 {
                assert!(
                    world.can_be_read(node),
                    "n{node} is down\n{}",
                    world.trace.join("\n")
                );
            }
        }
    });
}

#[test]
fn its_agent_may_be_another_one_meanwhile() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::Outage {
            millis: 2 * SOON + 3 * ttl(),
            extends: false,
        });
        world.after(ttl() / 2);
        world.inject(Fault::KillAgent {
            node: number(leader),
        });
        world.await_reads(leader);
        world.inject(Fault::KillContainer {
            node: number(leader),
            back: 1000,
        });
        world.after(500);
        world.await_reads(leader);
    });
}

#[test]
fn it_is_compared_with_whoever_leads_by_then() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::CutStore {
            node: number(leader),
            millis: SOON + ttl(),
        });
        let new = world.next_writer(leader, 2 * ttl());
        world.await_reads(leader);
        world.after(SOON + 2 * ttl());
        assert_eq!(world.writer(), Some(new));
        assert!(world.did(&format!("n{leader}: Start(CheckDivergence")));
    });
}

/// Planted fault: leaves a primary running without a lease.
fn needs_no_lease(obs: &Observation, memory: &Memory) -> Decision {
    let mut decision = decide(obs, memory);
    if decision.why == Why::PrimaryWithoutLease {
        decision.step = Step::Rest;
    }
    decision
}

/// Planted fault: starts the server as a primary instead of read-only.
fn starts_a_primary(obs: &Observation, memory: &Memory) -> Decision {
    let mut decision = needs_no_lease(obs, memory);
    if decision.why == Why::ReadOnlyWithoutStore && !obs.postgres.standby_configured {
        let timeout = obs.settings.start_time_limit();
        decision.step = Step::Start(Job::StartPrimary { timeout });
    }
    decision
}

/// Planted fault: promotes the server that it has started read-only.
fn promotes_without_the_store(obs: &Observation, memory: &Memory) -> Decision {
    let mut decision = needs_no_lease(obs, memory);
    let standby = matches!(obs.postgres.position, Some(Position::Standby { .. }));
    if decision.why == Why::StoreSilent && standby && obs.job == JobView::Idle {
        decision.step = Step::Start(Job::Promote);
    }
    decision
}

/// Asserts that a store outage violates S1 with `core`, but not with the real core.
fn only_breaks(core: Core) {
    for (under_test, breaks) in [(decide as Core, false), (core, true)] {
        let mut world = World::calm(1, 3, Dynamic::default());
        world.after(15_000);
        (world.core, world.core_alone) = (under_test, true);
        world.inject(Fault::Outage {
            millis: 2 * SOON,
            extends: false,
        });
        world.after_regardless(2 * SOON);
        let rule = world.violation.as_ref().map(|violation| violation.rule);
        let found = rule.is_some_and(|rule| rule.starts_with("S1"));
        assert_eq!(found, breaks, "{rule:?}\n{}", world.trace.join("\n"));
    }
}

#[test]
fn planted_writes_without_the_store_are_found() {
    only_breaks(starts_a_primary);
}

#[test]
fn planted_promotion_without_the_store_is_found() {
    only_breaks(promotes_without_the_store);
}
