//! Howdah's and Patroni's members in one cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use howdah_support::clock;
use serde_json::Value;
use testkit::judge::{assert_kept, assert_one_writer, longest_gap};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, TIMEOUT, wait_until};
use crate::etcd::Etcd;
use crate::members::{self, Kind};
use crate::tools::Tools;
use Kind::{Howdah, Patroni};

/// The `ttl` of these clusters plus the time for an election.
const ELECTION: Duration = Duration::from_secs(35);

#[test]
fn two_of_ours_and_one_of_patronis() {
    mixed([Howdah, Howdah, Patroni]);
}

#[test]
fn two_of_patronis_and_one_of_ours() {
    mixed([Patroni, Patroni, Howdah]);
}

/// The first two members run one implementation and the third runs the other. The first member bootstraps the cluster.
fn mixed(kinds: [Kind; 3]) {
    let etcd = Etcd::start();
    let wires: Vec<_> = kinds.iter().map(|_| etcd.wire()).collect();
    let mut cluster = members::start(&kinds, |at| wires[at].port);
    let tools = Tools::new(&members::file(&cluster.nodes[0]));
    tools.same_shape(&["list", "demo"]);
    metrics(&cluster, kinds);
    let recorder = Recorder::on(&cluster);

    // Switch over in both directions. Under each kind of leader, change the configuration and reinitialize a replica of the other kind.
    for (leader, copied, work_mem) in [(2, 0, "6MB"), (0, 2, "7MB")] {
        switchover(&cluster, leader);
        config(&cluster, work_mem);
        reinitialize(&cluster, copied);
    }
    pause(&cluster);
    if cluster.primary() != Some(0) {
        // Another member may have become the leader after the pause, because the primary was stopped manually.
        switchover(&cluster, 0);
    }

    // In both synchronous modes, switch over to a synchronous standby of the other kind and back.
    for (mode, role) in [("true", "Sync Standby"), ("\"quorum\"", "Quorum Standby")] {
        let change = format!(r#"{{"synchronous_mode": {mode}, "synchronous_node_count": 2}}"#);
        cluster.configure(&change);
        for to in [2, 0] {
            synchronous(&cluster, &tools, role, to);
            switchover(&cluster, to);
        }
    }
    cluster.configure(r#"{"synchronous_mode": false}"#);
    wait_until("commits wait for nobody", TIMEOUT, || {
        cluster.nodes[0]
            .sql("SHOW synchronous_standby_names")
            .as_deref()
            == Ok("")
    });

    // Cut off the store for longer than the lease lasts.
    cluster.configure(r#"{"failsafe_mode": true}"#);
    all_are_asked(&cluster);
    for wire in &wires {
        wire.cut();
    }
    let cut = clock::now();
    while clock::now().since(cut) < Duration::from_secs(26) {
        recorder.written_after(clock::now(), Duration::from_secs(5));
        assert_eq!(cluster.primary(), Some(0), "the leader stays");
    }
    for wire in &wires {
        wire.mend();
    }
    // Check the store first. Patroni's `/primary` succeeds until Patroni sees that the key is gone, and then fails until it has acquired it again.
    wait_until("the leader has its key again", TIMEOUT, || {
        assert!(!cluster.nodes[1].is_primary() && !cluster.nodes[2].is_primary());
        with_role(&tools, "Leader") == [cluster.nodes[0].name.as_str()]
    });
    cluster.await_healthy();
    assert_eq!(cluster.nodes[0].query("SELECT pg_is_in_recovery()"), "f");

    // Kill the leader. Its key expires after `ttl`, and the member of the other kind takes over with all acknowledged commits.
    cluster.configure(r#"{"synchronous_mode": "quorum"}"#);
    synchronous(&cluster, &tools, "Quorum Standby", 2);
    assert!(cluster.nodes[1].stop().success());
    wait_until("commits wait for the other kind alone", TIMEOUT, || {
        with_role(&tools, "Quorum Standby") == [cluster.nodes[2].name.as_str()]
    });
    let killed = clock::now();
    cluster.nodes[0].kill();
    assert_eq!(cluster.await_other(0, ELECTION), 2);
    println!(
        "{kinds:?}: killed leader replaced after {} ms",
        clock::now().since(killed).as_millis()
    );
    for node in &mut cluster.nodes[..2] {
        node.start();
    }
    cluster.await_healthy();
    // A Patroni leader adds returning members to the failsafe topology. A member outside it needs an answer from every listed member before it can
    // lead. That still holds for two leases after the mode is turned off, because an isolated leader may not have seen the change.
    all_are_asked(&cluster);
    // A streaming replica may not be recorded as a voter yet. If the leader stopped before that, no member could replace it.
    synchronous(&cluster, &tools, "Quorum Standby", 0);
    // On a clean shutdown, the leader releases the key at once and a member of the other kind takes it.
    assert!(cluster.nodes[2].stop().success());
    cluster.await_other(2, TIMEOUT);
    cluster.nodes[2].start();
    cluster.await_healthy();
    tools.same_shape(&["list", "demo"]);
    tools.same(&["history", "demo"]);

    recorder.written_after(clock::now(), TIMEOUT);
    let acks = recorder.finish();
    assert_one_writer(&acks);
    println!(
        "{kinds:?}: {} rows, longest time without one {} ms",
        acks.len(),
        longest_gap(&acks).as_millis()
    );
    let leader = cluster.await_primary();
    assert_kept(&acks, &cluster.nodes[leader]);
}

/// Waits until every member reports a failsafe topology with all three members.
#[track_caller]
fn all_are_asked(cluster: &Cluster) {
    wait_until("everybody knows the members", TIMEOUT, || {
        cluster.nodes.iter().all(|node| {
            node.ask("GET", "/failsafe", "").is_some_and(|(_, body)| {
                let members: Value = serde_json::from_str(&body).unwrap_or_default();
                members
                    .as_object()
                    .is_some_and(|members| members.len() == 3)
            })
        })
    });
}

/// Checks that Howdah exports each of Patroni's metrics, with the same type.
fn metrics(cluster: &Cluster, kinds: [Kind; 3]) {
    let [ours, theirs] = [Howdah, Patroni].map(|kind| {
        let at = kinds.iter().position(|member| *member == kind).unwrap();
        let (_, page) = cluster.nodes[at].ask("GET", "/metrics", "").unwrap();
        let kinds = page
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE patroni_"));
        kinds.map(str::to_owned).collect::<BTreeSet<_>>()
    });
    assert!(theirs.len() > 20, "{theirs:?}");
    let missing: Vec<_> = theirs.difference(&ours).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[track_caller]
fn switchover(cluster: &Cluster, to: usize) {
    let answer = cluster.switchover(to);
    let name = &cluster.nodes[to].name;
    assert_eq!(answer, format!("Successfully switched over to \"{name}\""));
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(to));
}

#[track_caller]
fn config(cluster: &Cluster, work_mem: &str) {
    cluster.configure(&format!(
        r#"{{"postgresql": {{"parameters": {{"work_mem": "{work_mem}"}}}}}}"#
    ));
    for node in &cluster.nodes {
        wait_until("the setting is taken up", TIMEOUT, || {
            node.sql("SHOW work_mem").as_deref() == Ok(work_mem)
        });
    }
}

#[track_caller]
fn reinitialize(cluster: &Cluster, at: usize) {
    let node = &cluster.nodes[at];
    let before = node.postmaster();
    let (status, answer) = node.ask("POST", "/reinitialize", "{}").unwrap();
    assert_eq!(status, 200, "{answer}");
    wait_until("the new copy streams", TIMEOUT, || {
        node.postmaster().is_some_and(|pid| Some(pid) != before) && node.streams()
    });
    cluster.await_healthy();
}

/// Checks that there is no failover when the primary is stopped manually during a pause.
fn pause(cluster: &Cluster) {
    cluster.configure(r#"{"pause": true}"#);
    wait_until("all know of the pause", TIMEOUT, || {
        cluster
            .nodes
            .iter()
            .all(|node| node.about()["pause"] == true)
    });
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    let postmaster = node.postmaster().expect("it runs");
    rustix::process::kill_process(postmaster, rustix::process::Signal::INT).unwrap();
    wait_until("PostgreSQL is down", TIMEOUT, || {
        node.postmaster().is_none()
    });
    let seen = clock::now();
    while clock::now().since(seen) < Duration::from_secs(3) {
        for other in cluster.others(leader) {
            assert!(
                !cluster.nodes[other].is_primary(),
                "paused, and yet replaced"
            );
        }
    }
    cluster.configure_at(cluster.others(leader)[0], r#"{"pause": null}"#);
    cluster.await_healthy();
}

/// Waits until the store says that commits wait for both standbys.
#[track_caller]
fn synchronous(cluster: &Cluster, tools: &Tools, role: &str, to: usize) {
    wait_until("the standbys are synchronous", TIMEOUT, || {
        with_role(tools, role).len() == 2 && with_role(tools, "Replica").is_empty()
    });
    // Compare only the shape, because the client keeps writing and the WAL positions change between calls.
    let said = tools.same_shape(&["list", "demo"]);
    said.must_contain(&cluster.nodes[to].name);
}

/// The members that the command line shows in this role.
fn with_role(tools: &Tools, role: &str) -> Vec<String> {
    let said = tools.run(Howdah, &["list", "demo", "-f", "json"], "");
    let rows: Value = serde_json::from_str(&said.out).unwrap_or_default();
    let rows = rows.as_array().cloned().unwrap_or_default();
    rows.iter()
        .filter(|row| row["Role"] == role)
        .filter_map(|row| Some(row["Member"].as_str()?.to_owned()))
        .collect()
}
