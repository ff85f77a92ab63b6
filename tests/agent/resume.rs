//! A pause ends, or is overruled, while the leader cannot learn of it. There is never a second primary without an operator's word.

use crate::cluster::{Cluster, TIMEOUT, short_lease, wait_until};
use crate::etcd::{Etcd, Wire};
use crate::writer::{Writer, assert_one_writer};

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
    assert_eq!(standby.query("SELECT pg_is_in_recovery()"), "t");
    leader.query("CREATE TABLE t ()");

    wires[old].mend();
    leader.signal(rustix::process::Signal::CONT);
    cluster.await_healthy();
    cluster.nodes[cluster.await_primary()].query("TABLE t");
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
    assert!(leader.sql("INSERT INTO t VALUES (3)").is_err());
}

#[test]
fn a_paused_leader_that_does_not_reach_the_store_is_replaced_once_it_has_stopped() {
    short_lease();
    let etcd = Etcd::start();
    let (cluster, wires) = Cluster::start_over(&etcd, 2, &[]);
    let old = cluster.await_primary();
    let mut writer = Writer::start(&cluster);
    cluster.configure(r#"{"pause": true}"#);
    cluster.nodes[old].await_log("PAUSE: no action");
    wires[old].cut();
    cluster.configure_at(1 - old, r#"{"pause": null}"#);
    let new = &cluster.nodes[cluster.await_other(old, TIMEOUT)];
    wait_until("the new leader acknowledges a row", TIMEOUT, || {
        writer.await_write(howdah::clock::now(), TIMEOUT).port == new.port
    });
    assert_one_writer(&writer.finish());
}
