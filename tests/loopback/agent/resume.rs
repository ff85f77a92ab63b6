//! A pause ends, or is overruled, while the leader cannot learn of it. There is never a second primary without an operator's word.

use std::time::Duration;

use testkit::judge::assert_one_writer;
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;
use testkit::safety::Rule;

use crate::cluster::{Cluster, TIMEOUT, TTL, short_lease, wait_until};
use crate::etcd::{Etcd, Wire};

/// A paused cluster of two whose leader has lost the store and its key, and the index of that leader.
fn paused_and_cut_off(etcd: &Etcd) -> (Cluster, Vec<Wire>, usize) {
    let (cluster, wires) = Cluster::start_over(etcd, 2, &[]);
    let old = cluster.await_primary();
    cluster.configure(r#"{"pause": true}"#);
    cluster.nodes[old].await_log("PAUSE: no action");
    wires[old].cut();
    wait_until("the leader key has expired", TIMEOUT, || {
        let answer = cluster.nodes[1 - old].ask("GET", "/cluster", "");
        answer.is_some_and(|(status, body)| status == 200 && !body.contains("leader"))
    });
    (cluster, wires, old)
}

#[test]
fn nobody_is_elected_while_the_paused_leader_is_silent() {
    short_lease();
    let etcd = Etcd::start();
    let (cluster, wires, old) = paused_and_cut_off(&etcd);
    let (leader, standby) = (&cluster.nodes[old], &cluster.nodes[1 - old]);
    leader.signal(rustix::process::Signal::STOP);
    cluster.configure_at(1 - old, r#"{"pause": null}"#);
    standby.await_log("was the primary during the pause and may still take writes");
    Rule::OneWriter.check(|| assert_eq!(standby.query("SELECT pg_is_in_recovery()"), "t"));
    leader.query("CREATE TABLE t ()");

    wires[old].mend();
    leader.signal(rustix::process::Signal::CONT);
    // Until it has read the store, the woken member still answers as the primary of the pause.
    wait_until("a member has taken the leader key", TIMEOUT, || {
        let answer = standby.ask("GET", "/cluster", "");
        answer.is_some_and(|(status, body)| status == 200 && body.contains("leader"))
    });
    cluster.await_healthy();
    Rule::Kept.check(|| cluster.nodes[cluster.await_primary()].query("TABLE t"));
}

#[test]
fn a_manual_failover_in_a_pause_stops_the_old_primary_first() {
    short_lease();
    let etcd = Etcd::start();
    let (cluster, _wires, old) = paused_and_cut_off(&etcd);
    let (leader, standby) = (&cluster.nodes[old], &cluster.nodes[1 - old]);
    leader.query("CREATE TABLE t AS SELECT 1 AS id");
    standby.ask(
        "POST",
        "/failover",
        &format!(r#"{{"candidate": "{}"}}"#, standby.name),
    );
    wait_until("the standby takes writes", TIMEOUT, || {
        standby.sql("INSERT INTO t VALUES (2)").is_ok()
    });
    Rule::OneWriter.check(|| assert!(leader.sql("INSERT INTO t VALUES (3)").is_err()));
}

#[test]
fn a_paused_leader_that_does_not_reach_the_store_is_replaced_once_it_has_stopped() {
    short_lease();
    let etcd = Etcd::start();
    let (cluster, wires) = Cluster::start_over(&etcd, 2, &[]);
    let old = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    cluster.configure(r#"{"pause": true}"#);
    cluster.nodes[old].await_log("PAUSE: no action");
    wires[old].cut();
    cluster.configure_at(1 - old, r#"{"pause": null}"#);
    let new = &cluster.nodes[cluster.await_other(old, TIMEOUT)];
    wait_until("the new leader acknowledges a row", TIMEOUT, || {
        recorder
            .written_after(howdah_support::clock::now(), TIMEOUT)
            .node
            == new.name
    });
    assert_one_writer(&recorder.finish());
}

/// The leader's agent is shut down in a pause, which leaves its PostgreSQL running.
fn a_synchronous_standby_takes_over(mode: &str, members: usize) {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::start_over(&etcd, members, &[]);
    cluster.configure(&format!(r#"{{"synchronous_mode": "{mode}"}}"#));
    let old = cluster.await_primary();
    let standbys = cluster.others(old);
    let route = if mode == "on" { "/sync" } else { "/quorum" };
    wait_until("the standbys are synchronous", TIMEOUT, || {
        (standbys.iter()).all(|at| cluster.nodes[*at].status_of(route) == Some(200))
    });
    cluster.configure(r#"{"pause": true}"#);
    cluster.nodes[old].await_log("PAUSE: no action");
    assert!(cluster.nodes[old].stop().success());
    cluster.nodes[old].query("CREATE TABLE acknowledged ()");
    cluster.configure_at(standbys[0], r#"{"pause": null}"#);
    // The key expires within one `ttl`, and the rest is for the election on a busy machine.
    let new = cluster.await_other(old, TTL + Duration::from_secs(10));
    Rule::Kept.check(|| cluster.nodes[new].query("TABLE acknowledged"));

    let former = &cluster.nodes[old];
    let session = former.session();
    let waiting = std::thread::spawn(move || session.run("CREATE TABLE unacknowledged ()"));
    wait_until("the former leader's commit waits", TIMEOUT, || {
        former.query("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'") == "1"
    });
    cluster.nodes[old].start();
    Rule::Kept.check(|| assert!(waiting.join().unwrap().is_err()));
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(new));
    let former = &cluster.nodes[old];
    former.await_log("running pg_rewind");
    Rule::Kept.check(|| assert_eq!(former.query("SELECT to_regclass('unacknowledged')"), ""));
}

#[test]
fn the_synchronous_standby_leads_beside_a_primary_without_its_agent() {
    a_synchronous_standby_takes_over("on", 2);
}

#[test]
fn a_quorum_elects_a_leader_beside_a_primary_without_its_agent() {
    a_synchronous_standby_takes_over("quorum", 3);
}
