//! Synchronous replication with real servers: acknowledged commits survive the loss of any one node, and commits wait for the right standbys.

use std::time::Duration;

use howdah_support::clock;
use testkit::judge::{assert_kept, assert_one_writer, await_kept};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};
use crate::etcd::Wire;
use crate::port::free_port;

/// Starts three members, applies the configuration `mode`, and waits until `count` standbys are synchronous.
fn synchronous(mode: &str, count: usize) -> Cluster {
    let cluster = Cluster::start(3);
    cluster.configure(mode);
    await_synchronous(&cluster, count);
    cluster
}

/// The members that `/cluster` shows as synchronous or quorum standbys.
fn sync_standbys(cluster: &Cluster) -> Vec<String> {
    let Some(leader) = cluster.primary() else {
        return Vec::new();
    };
    let answer = cluster.nodes[leader].ask("GET", "/cluster", "");
    let view: serde_json::Value = answer
        .and_then(|(_, body)| serde_json::from_str(&body).ok())
        .unwrap_or_default();
    let members = view["members"].as_array().cloned().unwrap_or_default();
    members
        .iter()
        .filter(|member| member["role"] == "sync_standby" || member["role"] == "quorum_standby")
        .filter_map(|member| member["name"].as_str().map(str::to_owned))
        .collect()
}

#[track_caller]
fn await_synchronous(cluster: &Cluster, count: usize) {
    wait_until("standbys are synchronous", TIMEOUT, || {
        sync_standbys(cluster).len() == count
    });
}

/// Waits until exactly these members are synchronous.
#[track_caller]
pub(crate) fn await_sync_standbys(cluster: &Cluster, names: &[&str]) {
    wait_until(&format!("{names:?} are synchronous"), TIMEOUT, || {
        sync_standbys(cluster) == names
    });
}

fn names(cluster: &Cluster, at: usize) -> String {
    cluster.nodes[at].query("SHOW synchronous_standby_names")
}

/// Kills the leader under load twice, and asserts that no acknowledged row is lost.
fn survives_its_leader(cluster: &mut Cluster, synchronous: usize) {
    let recorder = Recorder::on(cluster);
    for _ in 0..2 {
        await_synchronous(cluster, synchronous);
        recorder.written_after(clock::now(), TIMEOUT);
        let old = cluster.await_primary();
        let lost = clock::now();
        cluster.nodes[old].kill();
        let killed = clock::now();
        let new = cluster.await_other(old, TIMEOUT);
        let first = recorder.written_after(killed + Duration::from_millis(200), TIMEOUT);
        let took = first.acknowledged.since(lost);
        println!("node killed: first write after {} ms", took.as_millis());
        assert_eq!(first.node, cluster.nodes[new].name);
        cluster.nodes[old].start();
        cluster.await_healthy();
        await_synchronous(cluster, synchronous);
        let pending = "SELECT count(*) FROM pg_settings WHERE pending_restart";
        assert_eq!(
            cluster.nodes[new].query(pending),
            "0",
            "a new list of standbys asks for no restart"
        );
    }
    let acks = recorder.finish();
    assert!(acks.len() > 100, "only {} rows", acks.len());
    assert_one_writer(&acks);
    for node in &cluster.nodes {
        await_kept(&acks, node);
    }
}

/// In strict mode, the new leader's first commit waits until the other standby streams from it.
#[test]
fn a_quorum_keeps_what_was_acknowledged_when_its_leader_dies() {
    short_lease();
    let mode = r#"{"synchronous_mode": "quorum", "synchronous_mode_strict": true}"#;
    let mut cluster = synchronous(mode, 2);
    let leader = cluster.await_primary();
    let listed = names(&cluster, leader);
    assert!(listed.starts_with("ANY 1 (n"), "{listed}");
    survives_its_leader(&mut cluster, 2);
}

#[test]
fn a_synchronous_standby_keeps_what_was_acknowledged_when_its_leader_dies() {
    short_lease();
    let mut cluster = synchronous(r#"{"synchronous_mode": true}"#, 1);
    survives_its_leader(&mut cluster, 1);
}

#[test]
fn commits_go_on_without_the_synchronous_standby_and_another_takes_over() {
    short_lease();
    let mut cluster = synchronous(r#"{"synchronous_mode": true}"#, 1);
    let leader = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    let duty = sync_standbys(&cluster);
    let lost = cluster
        .nodes
        .iter()
        .position(|node| duty.contains(&node.name))
        .unwrap();
    let killed = clock::now();
    cluster.nodes[lost].kill();
    wait_until("another standby is on duty", TIMEOUT, || {
        let now = sync_standbys(&cluster);
        now.len() == 1 && now != duty
    });
    let taken = clock::now();
    recorder.written_after(taken, TIMEOUT);
    println!(
        "synchronous standby killed: another on duty after {} ms",
        taken.since(killed).as_millis()
    );
    // Replace the last standby with the one that was lost first. Without strict mode, commits need not wait for it.
    let last = cluster
        .others(leader)
        .into_iter()
        .find(|at| *at != lost)
        .unwrap();
    cluster.nodes[last].kill();
    cluster.nodes[lost].start();
    await_synchronous(&cluster, 1);
    cluster.configure(r#"{"synchronous_mode": false}"#);
    wait_until("the list is empty", TIMEOUT, || {
        names(&cluster, leader).is_empty()
    });
    assert_eq!(sync_standbys(&cluster), Vec::<String>::new());
    recorder.written_after(clock::now(), TIMEOUT);
    let acks = recorder.finish();
    assert_kept(&acks, &cluster.nodes[leader]);
    cluster.nodes[last].start();
    cluster.await_healthy();
}

#[test]
fn strict_commits_wait_until_a_standby_is_back() {
    short_lease();
    let mut cluster = synchronous(
        r#"{"synchronous_mode": "quorum", "synchronous_mode_strict": true}"#,
        2,
    );
    let leader = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    let others = cluster.others(leader);
    // One standby is enough for the quorum, and the store keeps its majority.
    cluster.nodes[others[0]].kill();
    wait_until("the lost standby is off duty", TIMEOUT, || {
        sync_standbys(&cluster).len() == 1
    });
    recorder.written_after(clock::now(), TIMEOUT);
    // Stop PostgreSQL on the last standby. The pause keeps it down while its agent keeps running.
    cluster.configure(r#"{"pause": true}"#);
    let alone = others[1];
    wait_until("the pause is known", TIMEOUT, || {
        cluster.nodes[alone].about()["pause"] == true
    });
    let postmaster = cluster.nodes[alone].postmaster().unwrap();
    rustix::process::kill_process(postmaster, rustix::process::Signal::INT).unwrap();
    cluster.nodes[leader].await_log("commits are delayed");
    let waiting = clock::now();
    let listed = names(&cluster, leader);
    assert_eq!(listed, format!("ANY 1 ({})", cluster.nodes[alone].name));
    let blocked = "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query_start < now() - interval '1 s'";
    wait_until("a commit has waited for a second", TIMEOUT, || {
        cluster.nodes[leader].query(blocked) == "t"
    });
    let resumed = clock::now();
    cluster.nodes[others[0]].start();
    cluster.configure(r#"{"pause": false}"#);
    recorder.written_after(resumed, TIMEOUT);
    cluster.await_healthy();
    let acks = recorder.finish();
    let between: Vec<_> = acks
        .iter()
        .filter(|ack| ack.acknowledged > waiting && ack.acknowledged < resumed)
        .collect();
    assert!(between.is_empty(), "acknowledged alone: {between:?}");
    let log = cluster.nodes[leader].log();
    let warning = "WARNING: No standbys available! No active replication connections from Patroni members and synchronous_mode_strict is requested";
    assert_eq!(log.matches(warning).count(), 1, "{log}");
    for node in &cluster.nodes {
        await_kept(&acks, node);
    }
}

#[test]
fn a_switchover_goes_to_a_synchronous_standby_only() {
    let cluster = synchronous(r#"{"synchronous_mode": true}"#, 1);
    let recorder = Recorder::on(&cluster);
    let leader = cluster.await_primary();
    let duty = sync_standbys(&cluster);
    let (mut inside, mut outside) = (leader, leader);
    for at in cluster.others(leader) {
        if duty.contains(&cluster.nodes[at].name) {
            inside = at;
        } else {
            outside = at;
        }
    }
    let ask = |to: usize| {
        let names = (&cluster.nodes[leader].name, &cluster.nodes[to].name);
        let body = format!(r#"{{"leader": "{}", "candidate": "{}"}}"#, names.0, names.1);
        cluster.nodes[leader]
            .ask("POST", "/switchover", &body)
            .expect("an answer")
    };
    let refused = ask(outside);
    assert!(refused.0 >= 400, "{refused:?}");
    assert_eq!(cluster.primary(), Some(leader));
    let done = ask(inside);
    assert_eq!(done.0, 200, "{done:?}");
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(inside));
    await_synchronous(&cluster, 1);
    let acks = recorder.finish();
    assert_one_writer(&acks);
    for node in &cluster.nodes {
        await_kept(&acks, node);
    }
}

/// PostgreSQL truncates an `application_name` to 63 bytes and replaces non-ASCII characters.
#[test]
fn a_member_with_a_name_that_postgres_would_change_is_a_synchronous_standby() {
    let settings = "{ttl: 5, loop_wait: 1, retry_timeout: 2, synchronous_mode: true}";
    let mut cluster = Cluster::prepare(3);
    let names = ["köln".to_owned(), "a".repeat(70), "b".repeat(70)];
    for (node, name) in cluster.nodes.iter_mut().zip(&names) {
        let environment = &mut node.environment;
        environment.insert("PATRONI_NAME".to_owned(), name.clone());
        environment.insert("PATRONI_BOOTSTRAP_DCS".to_owned(), settings.to_owned());
        node.start();
    }
    cluster.await_healthy();
    let synchronous = || {
        let of = |node: &Node| node.status_of("/synchronous") == Some(200);
        cluster.nodes.iter().filter(|node| of(node)).count()
    };
    wait_until("one standby is synchronous", TIMEOUT, || synchronous() == 1);
    let leader = &cluster.nodes[cluster.await_primary()];
    let shown = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'";
    assert_eq!(leader.query(shown), "1");
}

/// PostgreSQL notices the dead connection only after a minute, and commits would wait that long.
#[test]
fn commits_go_on_when_a_nat_has_forgotten_the_connections_of_the_standby() {
    let mut cluster = Cluster::prepare(2);
    let mut wires = Vec::new();
    for node in &mut cluster.nodes {
        for (name, port) in [("POSTGRESQL", node.port), ("RESTAPI", node.rest)] {
            let wire = Wire::at(free_port(), port);
            let address = format!("127.0.0.1:{}", wire.port);
            let name = format!("PATRONI_{name}_CONNECT_ADDRESS");
            node.environment.insert(name, address);
            wires.push(wire);
        }
        node.start();
    }
    cluster.await_healthy();
    cluster.configure(r#"{"synchronous_mode": "quorum"}"#);
    await_synchronous(&cluster, 1);
    let leader = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    for _ in 0..2 {
        recorder.written_after(clock::now(), TIMEOUT);
        wires.iter().for_each(Wire::forget);
        // Skip commits that were in flight, which may still have been acknowledged.
        let later = clock::now() + Duration::from_millis(500);
        recorder.written_after(later, Duration::from_secs(20));
        assert_eq!(cluster.primary(), Some(leader), "it was replaced");
        await_synchronous(&cluster, 1);
    }
    let acks = recorder.finish();
    assert_kept(&acks, &cluster.nodes[leader]);
}

/// No other commit follows that would make the second standby speak.
#[test]
fn a_waiting_commit_completes_as_soon_as_another_standby_is_listed() {
    let cluster = synchronous(r#"{"synchronous_mode": true}"#, 1);
    let leader = &cluster.nodes[cluster.await_primary()];
    let listed = sync_standbys(&cluster);
    // The background writer logs a snapshot every 15 s.
    leader.freeze("background writer");
    cluster
        .nodes
        .iter()
        .find(|it| it.name == listed[0])
        .unwrap()
        .freeze("walreceiver");
    let began = clock::now();
    leader.query("CREATE TABLE t ()");
    assert!(clock::now().since(began) < Duration::from_secs(9));
}
