//! Scenarios and a planted fault for disks that hang or come back from a snapshot.

use howdah_core::ha::observation::Synchronous;

use crate::catalogue::{history, number, other, ttl};
use crate::faults::Fault;
use crate::is_found_as;
use crate::planted;
use crate::postgres::Pg;
use crate::world::{Unreadable, World};

#[test]
fn a_leader_whose_disk_hangs_makes_way_and_comes_back() {
    history(3, Synchronous::Off, |world, leader| {
        world.inject(Fault::HangDisk {
            node: number(leader),
            millis: 4 * ttl(),
        });
        let new = world.next_writer(leader, 2 * ttl());
        assert!(world.did("killing PostgreSQL to give the leader key away"));
        world.after(5 * ttl());
        assert_eq!(world.writer(), Some(new));
    });
}

#[test]
fn a_disk_that_stalls_for_a_moment_costs_no_leader_its_place() {
    history(3, Synchronous::Off, |world, leader| {
        for _ in 0..3 {
            world.inject(Fault::HangDisk {
                node: number(leader),
                millis: 3000,
            });
            world.after(ttl());
            assert_eq!(world.writer(), Some(leader));
        }
    });
}

#[test]
fn nobody_else_can_lead_and_the_leader_waits_for_its_disk() {
    history(2, Synchronous::Off, |world, leader| {
        world.inject(Fault::KillContainer {
            node: number(1 - leader),
            back: 6 * ttl(),
        });
        world.inject(Fault::HangDisk {
            node: number(leader),
            millis: 2 * ttl(),
        });
        world.after(2 * ttl() + 1000);
        assert_eq!(world.writer(), Some(leader), "it was killed for nobody");
    });
}

#[test]
fn a_standby_whose_disk_hangs_is_no_candidate() {
    history(3, Synchronous::Off, |world, leader| {
        let hung = (leader + 1) % 3;
        world.inject(Fault::HangDisk {
            node: number(hung),
            millis: 5 * ttl(),
        });
        world.after(ttl());
        world.inject(Fault::KillContainer {
            node: number(leader),
            back: 5 * ttl(),
        });
        assert_ne!(world.next_writer(leader, 2 * ttl()), hung);
    });
}

#[test]
fn a_promotion_that_outlives_its_agent_keeps_the_key() {
    let quorum = Synchronous::Quorum {
        strict: false,
        count: 1,
    };
    history(3, quorum, |world, leader| {
        world.inject(Fault::KillContainer {
            node: number(leader),
            back: 6 * ttl(),
        });
        let promoted = |world: &World| (0..3).find(|node| world.nodes[*node].pg.promoting);
        let next = (0..ttl()).find_map(|_| {
            world.after(2);
            promoted(world)
        });
        let next = next.expect("a successor");
        world.inject(Fault::HangDisk {
            node: number(next),
            millis: ttl(),
        });
        world.inject(Fault::Pause(true));
        world.inject(Fault::KillAgent { node: number(next) });
        for _ in 0..2 * ttl() / 100 {
            world.after(100);
            assert_eq!(world.leader(), Some(next), "it will take writes");
        }
        assert_eq!(world.writer(), Some(next));
    });
}

#[test]
fn planted_release_over_a_server_that_only_waits_is_found() {
    is_found_as(
        "S1 release",
        1,
        planted::gives_up_without_killing,
        among!(HangDisk { .. }),
    );
}

#[test]
fn a_leader_is_not_promoted_on_its_disk_from_when_it_was_a_standby() {
    history(2, Synchronous::Off, |world, first| {
        let snapshot = world.nodes[1 - first].pg.clone();
        world.inject(Fault::Switchover {
            candidate: None,
            leader: true,
            scheduled: None,
        });
        let second = world.next_writer(first, ttl());
        world.after(ttl());
        world.revert(second, snapshot, 300);
        world.next_writer(second, 2 * ttl());
    });
}

#[test]
fn a_paused_leader_keeps_the_key_while_its_control_file_is_unreadable() {
    history(2, Synchronous::Off, |world, leader| {
        world.inject(Fault::Pause(true));
        world.deny_access(leader, Unreadable::ControlFile, 2 * ttl());
        world.after(ttl());
        assert_eq!(world.leader(), Some(leader));
    });
}

#[test]
fn a_new_leader_does_not_start_on_its_disk_from_before_the_last_leader() {
    history(2, Synchronous::Off, |world, first| {
        let snapshot = world.nodes[first].pg.clone();
        let switchover = Fault::Switchover {
            candidate: None,
            leader: true,
            scheduled: None,
        };
        world.inject(switchover.clone());
        let second = world.next_writer(first, ttl());
        world.after(ttl());
        let written = world.nodes[second].pg.clone();
        world.inject(switchover);
        world.wait_for(ttl(), |world| world.leader() == Some(first));
        world.revert(first, snapshot, 300);
        world.wait_for(4 * ttl(), |world| world.writer().is_some());
        assert!(
            written.is_prefix_of(&world.nodes[world.writer().unwrap()].pg),
            "{}",
            world.trace.join("\n")
        );
    });
}

#[test]
fn a_successor_whose_disk_hangs_before_its_cut_off_ends_makes_way() {
    let quorum = Synchronous::Quorum {
        strict: false,
        count: 1,
    };
    history(3, quorum, |world, leader| {
        world.allowed.fast = true;
        world.after(ttl());
        world.kill_container(leader, 10 * ttl());
        let next = world.next_writer(leader, ttl());
        world.after(6000);
        assert!(world.nodes[next].receive_stop.is_some());
        world.hang_disk(next, 4 * ttl());
        world.next_writer(next, 3 * ttl());
    });
}

const STRICT_QUORUM: Synchronous = Synchronous::Quorum {
    strict: true,
    count: 1,
};

/// Takes a snapshot of the leader right after it has published a waypoint, so that the store cannot show what the snapshot lacks.
fn snapshot_past_the_waypoint(world: &mut World, leader: usize) -> Pg {
    let published = world.store.cluster.status.waypoint.clone();
    world.wait_for(ttl(), |world| {
        world.store.cluster.status.waypoint != published
    });
    world.nodes[leader].pg.clone()
}

/// Lets only one standby receive the next commits, and returns it.
fn commit_on_one_standby(world: &mut World, leader: usize) -> usize {
    let count = world.nodes.len();
    let holder = other(leader, count);
    for node in (0..count).filter(|it| ![leader, holder].contains(it)) {
        world.inject(Fault::Lag {
            node: number(node),
            millis: 2000,
        });
    }
    let end = world.nodes[leader].pg.end;
    world.wait_for(ttl(), |world| world.nodes[holder].pg.end > end + 1);
    holder
}

/// Silences `holder` for `millis`, and checks that the next writer has its WAL.
fn assert_is_awaited(world: &mut World, holder: usize, millis: u64) {
    let written = world.nodes[holder].pg.clone();
    world.inject(Fault::Isolate {
        node: number(holder),
        millis,
    });
    world.wait_for(millis + 3 * ttl(), |world| world.writer().is_some());
    assert!(written.is_prefix_of(&world.nodes[world.writer().unwrap()].pg));
}

/// Requests a switchover to the member of three that is neither `leader` nor `silent`.
fn switch_to_the_third(world: &mut World, leader: usize, silent: usize) {
    let third = (0..3).find(|it| ![leader, silent].contains(it));
    world.inject(Fault::Switchover {
        candidate: third.and_then(|it| it.try_into().ok()),
        leader: true,
        scheduled: None,
    });
}

#[test]
fn a_reverted_leader_awaits_the_standby_that_has_its_last_commits() {
    // The leader returns within its lease, or after it.
    for (nodes, back) in [(2, 300), (3, 300), (3, 2 * ttl())] {
        history(nodes, STRICT_QUORUM, |world, leader| {
            let snapshot = snapshot_past_the_waypoint(world, leader);
            let holder = commit_on_one_standby(world, leader);
            world.revert(leader, snapshot, back);
            assert_is_awaited(world, holder, back + ttl() * 3 / 4);
        });
    }
}

#[test]
fn a_switchover_from_a_reverted_leader_awaits_the_standby_that_has_its_last_commits() {
    // Beside a silent member, a leader that returns after its lease needs about one `ttl` to be heard as a voter.
    for (back, silence) in [(300, ttl()), (2 * ttl(), ttl() * 3 / 2)] {
        history(3, STRICT_QUORUM, |world, leader| {
            let snapshot = snapshot_past_the_waypoint(world, leader);
            // The reverted leader votes only for a candidate that is not behind it.
            world.wait_for(ttl(), |world| {
                world.nodes.iter().all(|it| it.pg.end > snapshot.end + 1)
            });
            let holder = commit_on_one_standby(world, leader);
            world.revert(leader, snapshot, back);
            switch_to_the_third(world, leader, holder);
            assert_is_awaited(world, holder, back + silence);
        });
    }
}

#[test]
fn a_hand_over_does_not_await_a_silent_standby() {
    history(3, STRICT_QUORUM, |world, leader| {
        let silent = other(leader, 3);
        world.inject(Fault::Isolate {
            node: number(silent),
            millis: 2 * ttl(),
        });
        switch_to_the_third(world, leader, silent);
        world.next_writer(leader, ttl());
        assert!(!world.did("may have commits that the last leader"));
    });
}

#[test]
fn a_restarted_leader_does_not_await_a_silent_standby_for_ever() {
    history(3, STRICT_QUORUM, |world, leader| {
        world.inject(Fault::Isolate {
            node: number(other(leader, 3)),
            millis: 10 * ttl(),
        });
        world.kill_container(leader, 300);
        world.wait_for(3 * ttl(), |world| world.writer().is_some());
    });
}

#[test]
fn a_restarted_leader_does_not_await_standbys_that_answer() {
    history(3, STRICT_QUORUM, |world, leader| {
        world.kill_container(leader, 300);
        world.wait_for(ttl(), |world| world.writer().is_some());
        assert!(!world.did("may have commits that the last leader"));
    });
}
