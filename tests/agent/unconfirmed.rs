//! In strict quorum mode, no client is told that a row is safe while only the primary has it.

use std::thread::JoinHandle;

use rustix::process::{Pid, Signal, kill_process};

use testkit::safety::Rule;

use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::etcd::{Etcd, Wire};
use crate::synchronous::await_sync_standbys;

const SETTINGS: &str = "{ttl: 16, loop_wait: 2, retry_timeout: 4, synchronous_mode: quorum, synchronous_mode_strict: true, postgresql: {use_pg_rewind: true}}";
const ORDER: &str = "INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING";

/// A cluster of two whose standby is frozen, and the index of its leader.
fn without_its_standby(etcd: &Etcd) -> (Cluster, Vec<Wire>, usize) {
    let (cluster, wires) = Cluster::start_over(etcd, 2, &[("PATRONI_BOOTSTRAP_DCS", SETTINGS)]);
    let leader = cluster.await_primary();
    await_sync_standbys(&cluster, &[&cluster.nodes[1 - leader].name]);
    cluster.nodes[leader].query("CREATE TABLE t (id int PRIMARY KEY)");
    cluster.nodes[1 - leader].signal_all(Signal::STOP);
    (cluster, wires, leader)
}

/// Sends [`ORDER`]. Returns the session whose commit waits, and a thread that returns what the client is told.
fn waiting_commit(leader: &Node) -> (Pid, JoinHandle<Result<String, String>>) {
    let session = leader.session();
    let told = std::thread::spawn(move || session.run(ORDER));
    let mut pid = None;
    wait_until("the commit waits", TIMEOUT, || {
        pid = leader
            .query("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
            .parse()
            .ok();
        pid.is_some()
    });
    (pid.and_then(Pid::from_raw).unwrap(), told)
}

#[test]
fn a_commit_that_is_cancelled_on_an_isolated_leader_reports_no_success() {
    let etcd = Etcd::start();
    let (cluster, wires, leader) = without_its_standby(&etcd);
    let (session, told) = waiting_commit(&cluster.nodes[leader]);
    wires[leader].cut();
    let status = format!("/proc/{}/status", session.as_raw_nonzero());
    wait_until("the session is frozen", TIMEOUT, || {
        std::fs::read_to_string(&status)
            .unwrap()
            .contains("(stopped)")
    });
    // The postmaster sends this signal for a client's cancel request.
    kill_process(session, Signal::INT).unwrap();
    Rule::Kept.check(|| told.join().unwrap().unwrap_err());
}

#[test]
fn a_retry_after_a_crash_is_not_acknowledged_before_a_standby_has_the_row() {
    let etcd = Etcd::start();
    let (cluster, _wires, at) = without_its_standby(&etcd);
    let (leader, standby) = (&cluster.nodes[at], &cluster.nodes[1 - at]);
    let (session, told) = waiting_commit(leader);
    kill_process(session, Signal::KILL).unwrap();
    Rule::Kept.check(|| told.join().unwrap().unwrap_err());
    wait_until("the row has become visible", TIMEOUT, || {
        leader.sql("TABLE t").as_deref() == Ok("1")
    });

    let refusal = Rule::Kept.check(|| leader.sql(ORDER).unwrap_err());
    assert!(refusal.contains("read-only transaction"), "{refusal}");
    assert!(!leader.is_primary());

    standby.signal_all(Signal::CONT);
    cluster.await_healthy();
    let leader = &cluster.nodes[cluster.await_primary()];
    wait_until("the retry is acknowledged", TIMEOUT, || {
        leader.sql(ORDER).is_ok()
    });
    Rule::Kept.check(|| {
        wait_until("the standby has the row", TIMEOUT, || {
            standby.sql("TABLE t").as_deref() == Ok("1")
        })
    });
}
