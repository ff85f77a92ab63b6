//! Named scenarios that reproduce the triggers of bugs in other PostgreSQL managers. The faults are scripted, and only small delays are random. The
//! invariants apply as in every run.
//!
//! These entries of the bug catalogue are covered elsewhere, or cannot be simulated:
//!
//! - a conflicting write between a decision and its write: invariant S5 in every run, and the planted fault "unconditional writes";
//! - the failsafe topology, and a promotion after failsafe mode (B6, B7, B8): `failsafe.rs`;
//! - a watchdog that outlives the stop, children that survive the postmaster, signals while spawning: real processes in `tests/rust/pid1` and
//!   `tests/loopback/postgres`;
//! - two members with the same name: detected before the agent's first turn;
//! - a timeline raised by hand while standbys are cut off, and status queries that time out: `tests/rust/stories`;
//! - logical slots after a promotion: needs real servers;
//! - a full disk: promotions and starts fail at random in every run;
//! - slow clients of the REST API: `src/api`.

use std::time::Duration;

use howdah_core::ha::observation::Synchronous;

use crate::faults::{Fault, Pick};
use crate::invariants;
use crate::store::Dynamic;
use crate::world::{TTL, World};

const QUORUM: Synchronous = Synchronous::Quorum {
    strict: false,
    count: 1,
};
const PRIORITY: Synchronous = Synchronous::Priority {
    strict: true,
    count: 1,
};
/// How many seeds each scenario runs with. The seed changes the delays, not the scripted faults.
const SEEDS: u64 = 3;

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl World {
    /// Advances time by `time` milliseconds, without panicking if an invariant is violated.
    pub(crate) fn after_regardless(&mut self, time: u64) {
        let now = millis(self.now.0) - 1_000_000;
        self.run_until(now + time);
    }

    pub(crate) fn after(&mut self, time: u64) {
        self.after_regardless(time);
        let violation = self.violation.as_ref();
        assert!(
            violation.is_none(),
            "{violation:?}\n{}",
            self.trace.join("\n")
        );
    }

    pub(crate) fn inject(&mut self, fault: Fault) {
        fault.apply(self);
    }

    pub(crate) fn writer(&self) -> Option<usize> {
        (0..self.nodes.len()).find(|node| self.writes(*node))
    }

    pub(crate) fn did(&self, what: &str) -> bool {
        self.trace.iter().any(|line| line.contains(what))
    }

    /// Waits up to `within` milliseconds for a condition.
    #[track_caller]
    pub(crate) fn wait_for(&mut self, within: u64, holds: impl Fn(&World) -> bool) {
        let is_reached = (0..within / 100).any(|_| {
            self.after(100);
            holds(self)
        });
        assert!(
            is_reached,
            "not within {within} ms\n{}",
            self.trace.join("\n")
        );
    }

    /// Waits up to `within` milliseconds for a node other than `old` to accept writes, and returns it.
    #[track_caller]
    pub(crate) fn next_writer(&mut self, old: usize, within: u64) -> usize {
        self.wait_for(within, |world| world.writer().is_some_and(|new| new != old));
        self.writer().expect("a writer")
    }
}

/// Runs `story` on a settled cluster. Then heals all faults and checks that every member has recovered and that nothing was lost.
pub(crate) fn history(nodes: usize, synchronous: Synchronous, story: impl Fn(&mut World, usize)) {
    let dynamic = Dynamic {
        synchronous,
        ..Dynamic::default()
    };
    history_of(nodes, dynamic, story);
}

/// Like `history`, but takes all dynamic settings.
pub(crate) fn history_of(nodes: usize, dynamic: Dynamic, story: impl Fn(&mut World, usize)) {
    for seed in 0..SEEDS {
        let mut world = World::calm(seed, nodes, dynamic);
        world.after(15_000);
        let leader = world.writer().expect("a leader after the beginning");
        story(&mut world, leader);
        world.heal();
        world.after(60_000);
        invariants::at_the_end(&mut world);
        world.after(0);
    }
}

pub(crate) fn other(leader: usize, of: usize) -> usize {
    (0..of).find(|node| *node != leader).unwrap_or(leader)
}

pub(crate) fn ttl() -> u64 {
    millis(TTL)
}

pub(crate) fn number(node: usize) -> Pick {
    Pick::Number(node)
}

#[test]
fn b02_a_starved_agent_wakes_after_somebody_else_has_led() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::Freeze {
            node: number(leader),
            millis: 2 * ttl(),
        });
        let new = world.next_writer(leader, ttl() + 5000);
        world.after(2 * ttl());
        assert_eq!(world.writer(), Some(new), "the one that woke up took over");
    });
}

#[test]
fn b03_members_lead_in_turns_while_the_other_is_dead() {
    history(2, Synchronous::Off, |world, first| {
        let second = 1 - first;
        world.inject(Fault::KillContainer {
            node: number(first),
            back: 60_000,
        });
        world.next_writer(first, ttl() + 5000);
        world.inject(Fault::KillContainer {
            node: number(second),
            back: 60_000,
        });
        world.boot(first, 10);
        world.after(ttl() + 8000);
    });
}

#[test]
fn b04_a_zone_is_cut_off_and_comes_back_with_old_readings() {
    history(5, QUORUM, |world, leader| {
        world.inject(Fault::Isolate {
            node: number(leader),
            millis: 25_000,
        });
        world.inject(Fault::CutStore {
            node: number(leader),
            millis: 25_000,
        });
        let new = world.next_writer(leader, ttl() + 5000);
        world.after(12_000);
        for node in 0..5 {
            world.stop_watch(node, 1500);
        }
        world.after(6000);
        assert_eq!(world.writer(), Some(new), "the new leader was demoted");
    });
}

#[test]
fn b05_watches_are_cancelled_without_a_word() {
    history(3, Synchronous::Off, |world, leader| {
        for node in 0..3 {
            world.inject(Fault::WatchStall {
                node: number(node),
                millis: 60_000,
            });
        }
        world.inject(Fault::KillContainer {
            node: number(leader),
            back: 60_000,
        });
        world.next_writer(leader, ttl() + 6000);
    });
}

#[test]
fn b06_the_store_answers_with_errors_of_no_meaning() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::Errors {
            per_mille: 1000,
            millis: 4000,
        });
        for _ in 0..60 {
            world.after(100);
            assert_eq!(
                world.writer(),
                Some(leader),
                "a healthy primary was demoted"
            );
        }
    });
}

#[test]
fn b07_the_primary_alone_loses_the_store() {
    history(3, QUORUM, |world, leader| {
        world.inject(Fault::CutStore {
            node: number(leader),
            millis: 2 * ttl(),
        });
        world.next_writer(leader, ttl() + 5000);
    });
}

#[test]
fn b09_all_sessions_vanish_at_once() {
    history(3, Synchronous::Off, |world, leader| {
        for node in 0..3 {
            let name = world.nodes[node].name.clone();
            world.store.end_session(&name);
        }
        world.store.changing().leader = None;
        world.notify_all();
        world.after(8000);
        assert!(world.writer().is_some(), "nobody was eligible");
        let _ = leader;
    });
}

#[test]
fn b10_a_reading_of_the_synchronous_state_is_out_of_date() {
    history(4, QUORUM, |world, leader| {
        let standby = other(leader, 4);
        for _ in 0..3 {
            world.stop_watch(leader, 1500);
            world.inject(Fault::KillContainer {
                node: number(standby),
                back: 2500,
            });
            world.after(4000);
        }
    });
}

#[test]
fn b11_store_operations_are_refused_and_the_watch_hangs() {
    history(3, PRIORITY, |world, leader| {
        for node in 0..3 {
            world.inject(Fault::WatchStall {
                node: number(node),
                millis: 20_000,
            });
        }
        world.inject(Fault::Errors {
            per_mille: 500,
            millis: 6000,
        });
        world.after(10_000);
        assert_eq!(
            world.writer(),
            Some(leader),
            "a healthy primary was demoted"
        );
    });
}

#[test]
fn b07_an_agent_that_has_just_been_restarted_is_cut_off_from_everybody() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::KillAgent {
            node: number(leader),
        });
        let takes_up = |world: &mut World| {
            world.after(1);
            world.did("taking it up again")
        };
        assert!((0..ttl()).any(|_| takes_up(world)));
        // The new agent's first write to the store is in flight.
        let (node, millis) = (number(leader), 2 * ttl());
        world.inject(Fault::CutStore { node, millis });
        world.inject(Fault::Isolate { node, millis });
        world.after(2 * ttl());
    });
}

#[test]
fn b13_the_postmaster_is_killed_again_and_again() {
    history(3, Synchronous::Off, |world, leader| {
        for _ in 0..3 {
            world.crash_postgres(leader);
            world.after(7000);
        }
        assert!(world.writer().is_some(), "a restart loop");
    });
}

#[test]
fn b15_a_slow_start_in_synchronous_mode_without_synchronous_members() {
    history(3, PRIORITY, |world, leader| {
        for node in (0..3).filter(|node| *node != leader) {
            world.nodes[node].tags.nosync = Some(true);
        }
        world.after(8000);
        world.has_mishaps = true;
        for _ in 0..4 {
            world.crash_postgres(leader);
            world.after(3000);
            // A standby that was published as synchronous has the commits, even if it has been tagged `nosync` since.
            let has_them =
                |node: usize| world.did(&format!("publishing the synchronous standbys: [n{node}]"));
            let new = world.writer().filter(|node| *node != leader);
            assert!(
                new.is_none_or(has_them),
                "a member without the commits was promoted\n{}",
                world.trace.join("\n")
            );
        }
        for node in &mut world.nodes {
            node.tags.nosync = None;
        }
    });
}

#[test]
fn b16_standbys_come_and_go_around_a_switchover() {
    history(4, QUORUM, |world, leader| {
        let standby = other(leader, 4);
        world.inject(Fault::KillContainer {
            node: number(standby),
            back: 600,
        });
        world.after(300);
        world.inject(Fault::Switchover {
            candidate: None,
            leader: true,
            scheduled: None,
        });
        world.after(1500);
        world.inject(Fault::KillContainer {
            node: number(standby),
            back: 600,
        });
        world.after(10_000);
    });
}

#[test]
fn b18_the_source_dies_during_the_rewind() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::Isolate {
            node: number(leader),
            millis: 2 * ttl(),
        });
        world.inject(Fault::CutStore {
            node: number(leader),
            millis: 2 * ttl(),
        });
        let new = world.next_writer(leader, ttl() + 5000);
        for _ in 0..200 {
            world.after(100);
            if world.did("Start(Rewind") {
                break;
            }
        }
        assert!(world.did("Start(Rewind"), "no rewind began");
        world.inject(Fault::KillContainer {
            node: number(new),
            back: 2 * ttl(),
        });
        world.after(5000);
        assert!(
            world.nodes[leader].pg.present,
            "the directory was removed because its source died"
        );
    });
}

#[test]
fn b19_b20_nobody_is_wiped_who_has_not_diverged() {
    history(4, QUORUM, |world, leader| {
        world.inject(Fault::Lag {
            node: number(other(leader, 4)),
            millis: 5000,
        });
        world.inject(Fault::KillContainer {
            node: number(leader),
            back: 3 * ttl(),
        });
        world.next_writer(leader, ttl() + 6000);
        world.after(8000);
        assert!(!world.did("Start(Replace"), "a standby was wiped");
        assert!(!world.did("Start(Rewind"), "a standby was rewound");
    });
}

#[test]
fn b21_the_store_is_gone_for_a_moment() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::Outage {
            millis: 2500,
            extends: false,
        });
        world.after(6000);
        assert_eq!(world.writer(), Some(leader));
        let standbys = world.nodes.iter().filter(|node| node.pg.streaming).count();
        assert_eq!(standbys, 2, "a standby was left without its upstream");
    });
}

#[test]
fn b24_the_store_hangs_for_long() {
    history(3, QUORUM, |world, leader| {
        world.inject(Fault::Outage {
            millis: 3 * ttl(),
            extends: false,
        });
        world.after(ttl());
        for _ in 0..20 {
            world.after(500);
            assert_eq!(world.writer(), None, "n{leader} goes on without the store");
        }
    });
}

#[test]
fn b25_outages_in_an_order_that_leaves_an_old_standby() {
    for mode in [QUORUM, PRIORITY] {
        history(3, mode, |world, leader| {
            let (one, two) = match leader {
                0 => (1, 2),
                1 => (0, 2),
                _ => (0, 1),
            };
            world.inject(Fault::Isolate {
                node: number(one),
                millis: 6000,
            });
            world.after(5900);
            world.inject(Fault::Isolate {
                node: number(two),
                millis: 3 * ttl(),
            });
            world.inject(Fault::KillContainer {
                node: number(leader),
                back: 3 * ttl(),
            });
            world.after(2 * ttl());
        });
    }
}

#[test]
fn b26_the_primarys_node_is_cut_off_from_everything() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::Isolate {
            node: number(leader),
            millis: 3 * ttl(),
        });
        world.inject(Fault::CutStore {
            node: number(leader),
            millis: 3 * ttl(),
        });
        world.after(ttl() + 100);
        assert!(!world.writes(leader), "it goes on accepting writes");
        world.next_writer(leader, 5000);
    });
}

#[test]
fn b27_the_leader_dies_while_a_standby_is_copied() {
    history(3, QUORUM, |world, leader| {
        let copied = other(leader, 3);
        world.inject(Fault::Ask {
            node: number(copied),
            reinitialize: true,
            force: true,
        });
        world.after(500);
        world.inject(Fault::KillContainer {
            node: number(leader),
            back: 2 * ttl(),
        });
        world.after(ttl() + 6000);
        assert_ne!(world.writer(), Some(copied), "a half copy leads");
    });
}

#[test]
fn b30_a_member_that_does_not_answer_does_not_hold_up_the_election() {
    history(4, Synchronous::Off, |world, leader| {
        world.inject(Fault::Freeze {
            node: number(other(leader, 4)),
            millis: 3 * ttl(),
        });
        world.inject(Fault::KillContainer {
            node: number(leader),
            back: 3 * ttl(),
        });
        world.next_writer(leader, ttl() + 6000);
    });
}

/// Guards against data loss: a member must not take the leader key while a reachable member on a later timeline has acknowledged rows that it lacks.
#[test]
fn a_standby_that_missed_a_timeline_waits_for_the_leader_that_opened_it() {
    history(3, Synchronous::Off, |world, first| {
        let late = other(first, 3);
        let next = 3 - first - late;
        world.inject(Fault::Halt {
            node: number(late),
            millis: 2 * ttl(),
        });
        world.inject(Fault::KillContainer {
            node: number(first),
            back: 6 * ttl(),
        });
        assert_eq!(world.next_writer(first, ttl() + 5000), next);
        world.after(2000);
        world.inject(Fault::Outage {
            millis: 3 * ttl(),
            extends: false,
        });
        world.after(3 * ttl() - 100);
        assert_eq!(world.writer(), None);
        assert_eq!(
            world.next_writer(first, ttl()),
            next,
            "acknowledged rows are lost"
        );
    });
}

#[test]
fn a_leader_that_is_isolated_just_after_a_change_in_the_store_holds_its_commits_in_time() {
    history(3, Synchronous::Off, |world, leader| {
        let (node, millis) = (number(leader), 2 * ttl());
        world.notify_all();
        world.inject(Fault::CutStore { node, millis });
        world.inject(Fault::Isolate { node, millis });
        world.wait_for(3000, |world| world.did("commits wait until they do"));
    });
}

#[test]
fn a_leader_does_not_outlast_a_lower_ttl_that_the_store_has_applied_without_an_answer() {
    let dynamic = Dynamic {
        ttl: 3 * TTL,
        ..Dynamic::PLAIN
    };
    history_of(3, dynamic, |world, leader| {
        world.inject(Fault::Ttl(TTL));
        while world.nodes[leader].settings.ttl != TTL {
            world.after(1);
        }
        let (node, millis) = (number(leader), 4 * ttl());
        world.inject(Fault::Freeze { node, millis });
        world.next_writer(leader, 4 * ttl());
    });
}
