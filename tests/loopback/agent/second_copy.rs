//! A production cluster of three acknowledges no commit that only its primary has, unless its operator has asked for that.

use std::time::Duration;

use howdah_config::cluster_secret::ClusterSecret;
use howdah_support::clock;
use rustix::process::{Pid, Signal, kill_process};
use testkit::members::Member as _;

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

/// Cuts one standby off. Its member stays, so the store keeps its majority.
fn with_one_standby_away() -> (Cluster, [usize; 3], Vec<Pid>) {
    let (cluster, [leader, last, away]) = start();
    let receivers = cut_off(&cluster, leader, &[away]);
    let name = &cluster.nodes[last].environment["PATRONI_NAME"];
    wait_until("commits wait for one standby only", TIMEOUT, || {
        let names = app(&cluster.nodes[leader], "SHOW synchronous_standby_names");
        let list = ctl(&cluster.nodes[leader], &["list"]).unwrap_or_default();
        names.is_ok_and(|it| it.contains(name) && !it.contains(','))
            && list.matches("Quorum Standby").count() == 1
    });
    (cluster, [leader, last, away], receivers)
}

/// A standby waits for up to twice `loop_wait` until the leader lets it go. The last one must not, because its container would be killed.
fn stop_promptly(node: &mut Node) {
    let began = clock::now();
    assert!(node.stop().success());
    assert!(clock::now().since(began) < Duration::from_secs(15));
}

#[test]
fn commits_wait_while_the_last_standby_is_stopped() {
    let (mut cluster, [leader, last, away], receivers) = with_one_standby_away();
    stop_promptly(&mut cluster.nodes[last]);
    insert_until(&cluster.nodes[leader], || resume(receivers));
    await_rows(&cluster, &[leader, away], "100");
}

#[test]
fn a_successor_waits_for_the_leader_that_was_stopped() {
    let (mut cluster, [leader, successor, _], receivers) = with_one_standby_away();
    stop_promptly(&mut cluster.nodes[leader]);
    await_leader(&cluster, &[successor]);
    insert_until(&cluster.nodes[successor], || resume(receivers));
}

#[test]
fn patronictl_warns_only_of_stopping_the_last_standby() {
    let (mut cluster, [leader, away, last]) = start();
    let name = cluster.nodes[last].environment["PATRONI_NAME"].clone();
    // Without an answer to its question, the command does nothing.
    let warns = |primary: &Node, command: &str| {
        let said = ctl(primary, &[command, "demo", &name]).unwrap_err();
        assert!(said.contains("Are you sure"), "{said}");
        said.contains("synchronous_mode_strict=false")
    };
    await_both(&cluster.nodes[leader]);
    assert!(!warns(&cluster.nodes[leader], "reinit"));
    cluster.nodes[away].kill();
    let primary = &cluster.nodes[leader];
    wait_until("the command warns", TIMEOUT, || warns(primary, "reinit"));
    ctl(primary, &["reinit", "demo", &name, "--force", "--wait"]).unwrap();
    insert(primary);
    await_rows(&cluster, &[leader, last], "100");

    let alone = "edit-config --force -s synchronous_mode_strict=false";
    ctl(primary, &Vec::from_iter(alone.split(' '))).unwrap();
    wait_until("it warns no more", TIMEOUT, || !warns(primary, "reinit"));
}

#[test]
fn members_that_are_stopped_in_turn_return_without_the_last_standby() {
    let (mut cluster, [leader, first, last]) = start();
    insert(&cluster.nodes[leader]);
    for at in [first, last, leader] {
        stop_promptly(&mut cluster.nodes[at]);
    }
    for at in [first, leader] {
        cluster.nodes[at].start();
    }
    insert(&cluster.nodes[await_leader(&cluster, &[first, leader])]);
    await_rows(&cluster, &[first, leader], "200");
}
