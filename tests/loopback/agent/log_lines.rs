//! The log lines and levels that classifiers, operators' tests and runbooks rely on, checked on a real cluster. Rare lines are tested where they
//! occur: in `src/member/agent/publish.rs`, `synchronous` and `bad_input`.

use rustix::process::{Signal, kill_process};
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};
use crate::etcd::Etcd;

/// How many log lines at `level` contain `text`.
fn count(node: &Node, level: &str, text: &str) -> usize {
    let level = format!(" {level}: ");
    let log = node.log();
    let lines = log.lines().filter(|line| line.contains(&level));
    lines.filter(|line| line.contains(text)).count()
}

#[track_caller]
fn says(node: &Node, lines: &[(&str, &str)]) {
    for (level, text) in lines {
        let what = format!("{} says {text:?} as {level}", node.name);
        wait_until(&what, TIMEOUT, || count(node, level, text) > 0);
    }
}

#[test]
fn tools_find_the_lines_that_they_look_for() {
    short_lease();
    let etcd = Etcd::start();
    let (cluster, wires) = Cluster::start_over(&etcd, 2, &[("PATRONI_LOG_LEVEL", "DEBUG")]);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    let (first, second) = (&cluster.nodes[old], &cluster.nodes[new]);
    let (a, b) = (&first.name, &second.name);
    says(
        first,
        &[
            ("INFO", "trying to bootstrap a new cluster"),
            ("INFO", "initialized a new cluster"),
        ],
    );
    says(
        second,
        &[
            ("INFO", &format!("trying to bootstrap from leader '{a}'")),
            ("INFO", "replica has been created using basebackup"),
            ("INFO", &format!("bootstrapped from leader '{a}'")),
        ],
    );
    for node in &cluster.nodes {
        assert!(!node.log().contains("after failure"), "{}", node.log());
    }

    cluster.switchover(new);
    cluster.await_healthy();
    let asked = format!("received switchover request with leader={a} candidate={b}");
    says(
        first,
        &[
            ("INFO", &format!("{asked} scheduled_at=None")),
            ("INFO", "Demoting self (graceful)"),
            ("INFO", "Leader key released"),
        ],
    );
    says(
        second,
        &[("INFO", "promoted self to leader by acquiring session lock")],
    );

    // Delete the key right after a renewal. A renewal that finds no key would demote the leader before the store reports the deletion.
    let asked = second.log().matches("renewing the lock").count();
    wait_until("the lock is renewed", TIMEOUT, || {
        let log = second.log();
        let done = |(_, since): (&str, &str)| since.contains("the leader with the lock");
        log.matches("renewing the lock").count() > asked
            && log.rsplit_once("renewing the lock").is_some_and(done)
    });
    etcd.delete("/service/demo/leader");
    says(second, &[("INFO", "acquired session lock as a leader")]);

    let postmaster = second.postmaster().expect("it runs");
    kill_process(postmaster, Signal::KILL).unwrap();
    says(second, &[("WARNING", "Postgresql is not running.")]);
    cluster.await_healthy();
    let leader = &cluster.nodes[cluster.await_primary()];

    for wire in &wires {
        wire.cut();
    }
    says(
        leader,
        &[
            ("ERROR", "failed to update leader lock"),
            ("ERROR", "Error communicating with DCS"),
            ("WARNING", "Loop time exceeded"),
            ("INFO", "Demoting self (offline)"),
        ],
    );
    for wire in &wires {
        wire.mend();
    }
    leader.await_log("the store answers again");
    assert_eq!(count(leader, "ERROR", "Error communicating with DCS"), 1);
    cluster.await_healthy();
}
