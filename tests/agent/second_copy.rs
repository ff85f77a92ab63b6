//! A production cluster of three acknowledges no commit that only its primary has, unless its operator has asked for that.

use howdah_config::cluster_secret::ClusterSecret;
use rustix::process::{Pid, Signal, kill_process};

use crate::best_copy::{ALL, app, await_leader, await_rows, insert, prepare, start};
use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::restore::ctl;

const WAITS: &str = "commits wait for one to return";

/// Ends the replication connections of these standbys, which open no new one until their WAL receivers are continued.
fn cut_off(cluster: &Cluster, leader: usize, standbys: &[usize]) -> Vec<Pid> {
    let frozen = standbys
        .iter()
        .map(|at| cluster.nodes[*at].freeze("walreceiver"));
    let frozen = frozen.collect();
    for sender in cluster.nodes[leader].server_processes("walsender") {
        kill_process(sender, Signal::TERM).unwrap();
    }
    frozen
}

fn await_both(leader: &Node) {
    wait_until("both standbys confirm commits", TIMEOUT, || {
        let list = ctl(leader, &["list"]).unwrap_or_default();
        list.matches("Quorum Standby").count() == 2 && list.matches("streaming").count() == 2
    });
}

fn resume(receivers: Vec<Pid>) {
    for receiver in receivers {
        kill_process(receiver, Signal::CONT).unwrap();
    }
}

/// Inserts rows, and calls `release` once the leader has decided that their commit must wait.
fn insert_until(leader: &Node, release: impl FnOnce()) {
    std::thread::scope(|scope| {
        let inserting = scope.spawn(|| insert(leader));
        wait_until("explain names the way out", TIMEOUT, || {
            assert!(!inserting.is_finished(), "the primary has committed alone");
            let said = ctl(leader, &["explain"]).unwrap_or_else(|it| it);
            said.contains("synchronous_mode_strict=false")
        });
        assert!(
            ctl(leader, &["check"])
                .unwrap_err()
                .contains("commits-wait")
        );
        assert!(!inserting.is_finished());
        release();
    });
}

#[test]
fn commits_wait_for_a_standby_to_return_or_for_the_operator() {
    let (cluster, [leader, a, b]) = start();
    let primary = &cluster.nodes[leader];
    let receivers = cut_off(&cluster, leader, &[a, b]);
    insert_until(primary, || resume(receivers));
    await_rows(&cluster, &ALL, "100");
    assert!(primary.log().contains(WAITS));

    await_both(primary);
    assert!(
        !ctl(primary, &["check"])
            .unwrap_err()
            .contains("commits-wait")
    );
    let receivers = cut_off(&cluster, leader, &[a, b]);
    let alone = [
        "edit-config",
        "--force",
        "-s",
        "synchronous_mode_strict=false",
    ];
    insert_until(primary, || drop(ctl(primary, &alone).unwrap()));
    resume(receivers);
    await_rows(&cluster, &ALL, "200");
}

#[test]
fn a_cluster_that_is_shrunk_to_one_member_goes_on() {
    let mut cluster = prepare(&ClusterSecret::generate());
    // As by default, each node of the store is on its member's host.
    let addresses = ALL.map(|at| format!("127.0.68.{}:{}", at + 1, cluster.nodes[at].raft));
    for (node, address) in cluster.nodes.iter_mut().zip(&addresses) {
        let variables = [
            ("SELF_ADDR", address),
            ("BIND_ADDR", address),
            ("PARTNER_ADDRS", &addresses.join(",")),
        ];
        node.environment
            .extend(variables.map(|(name, it)| (format!("PATRONI_RAFT_{name}"), it.clone())));
        node.start();
    }
    let leader = await_leader(&cluster, &ALL);
    await_both(&cluster.nodes[leader]);
    let (a, b) = ((leader + 1) % 3, (leader + 2) % 3);
    for address in [&addresses[a], &addresses[b]] {
        ctl(&cluster.nodes[leader], &["voters", "remove", address]).unwrap();
    }
    for at in [a, b] {
        cluster.nodes[at].kill();
    }
    wait_until("commits wait for nobody", TIMEOUT, || {
        app(&cluster.nodes[leader], "SHOW synchronous_standby_names").as_deref() == Ok("")
    });
    app(&cluster.nodes[leader], "CREATE TABLE t ()").unwrap();
}

#[test]
fn a_cluster_with_one_possible_standby_goes_on_without_it() {
    let mut cluster = prepare(&ClusterSecret::generate());
    let tags = (
        "PATRONI_TAGS".to_owned(),
        "{nosync: true, nofailover: true}".to_owned(),
    );
    cluster.nodes[2].environment.extend([tags]);
    cluster.nodes.iter_mut().for_each(Node::start);
    let leader = await_leader(&cluster, &ALL);
    let primary = &cluster.nodes[leader];
    wait_until("one standby confirms commits", TIMEOUT, || {
        let list = ctl(primary, &["list"]).unwrap_or_default();
        list.contains("Quorum Standby") && list.matches("streaming").count() == 2
    });
    let receivers = cut_off(&cluster, leader, &[1 - leader]);
    wait_until("commits wait for nobody", TIMEOUT, || {
        app(primary, "SHOW synchronous_standby_names").as_deref() == Ok("")
    });
    assert!(!primary.log().contains(WAITS));
    resume(receivers);
}

#[test]
fn reinitializing_the_last_standby_stops_no_commits() {
    let (mut cluster, [leader, a, b]) = start();
    cluster.nodes[a].kill();
    let (primary, last) = (
        &cluster.nodes[leader],
        &cluster.nodes[b].environment["PATRONI_NAME"],
    );
    wait_until("commits wait for one standby only", TIMEOUT, || {
        let names = app(primary, "SHOW synchronous_standby_names");
        names.is_ok_and(|it| it.contains(last) && !it.contains(','))
    });
    ctl(primary, &["reinit", "demo", last, "--force", "--wait"]).unwrap();
    insert(primary);
    await_rows(&cluster, &[leader, b], "100");
    assert!(!primary.log().contains(WAITS));
}

#[test]
fn a_successor_waits_for_a_leader_that_was_killed_but_not_for_one_that_was_stopped() {
    for is_planned in [true, false] {
        let (mut cluster, [leader, successor, away]) = start();
        // Its member stays, so the store keeps its majority.
        let receivers = cut_off(&cluster, leader, &[away]);
        wait_until("commits wait for one standby only", TIMEOUT, || {
            let list = ctl(&cluster.nodes[leader], &["list"]).unwrap_or_default();
            list.matches("Quorum Standby").count() == 1
        });
        if is_planned {
            assert!(cluster.nodes[leader].stop().success());
        } else {
            cluster.nodes[leader].kill();
        }
        await_leader(&cluster, &[successor]);
        let primary = &cluster.nodes[successor];
        if is_planned {
            wait_until("commits wait for nobody", TIMEOUT, || {
                app(primary, "SHOW synchronous_standby_names").as_deref() == Ok("")
            });
            resume(receivers);
        } else {
            insert_until(primary, || resume(receivers));
        }
    }
}
