//! In strict quorum mode, no client is told that a row is safe while only the primary has it.

use std::collections::BTreeSet;
use std::thread::JoinHandle;

use rustix::process::{Pid, Signal, kill_process};
use testkit::members::{Member as _, Members as _};

use testkit::safety::Rule;

use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::etcd::{Etcd, Wire};
use crate::synchronous::await_sync_standbys;

const SETTINGS: &str = "{ttl: 16, loop_wait: 2, retry_timeout: 4, synchronous_mode: quorum, synchronous_mode_strict: true, postgresql: {use_pg_rewind: true}}";
const ORDER: &str = "INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING";

/// A cluster of two, and the index of its leader.
fn with_its_standby(etcd: &Etcd) -> (Cluster, Vec<Wire>, usize) {
    let (cluster, wires) = Cluster::start_over(etcd, 2, &[("PATRONI_BOOTSTRAP_DCS", SETTINGS)]);
    let leader = cluster.await_primary();
    await_sync_standbys(&cluster, &[&cluster.nodes[1 - leader].name]);
    cluster.nodes[leader].query("CREATE TABLE t (id int PRIMARY KEY)");
    (cluster, wires, leader)
}

/// The same with a frozen standby.
fn without_its_standby(etcd: &Etcd) -> (Cluster, Vec<Wire>, usize) {
    let (cluster, wires, leader) = with_its_standby(etcd);
    cluster.nodes[1 - leader].signal_all(Signal::STOP);
    (cluster, wires, leader)
}

fn is_frozen(session: Pid) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{}/status", session.as_raw_nonzero()));
    status.unwrap().contains("(stopped)")
}

fn cancel_once_frozen(session: Pid) {
    wait_until("the session is frozen", TIMEOUT, || is_frozen(session));
    // The postmaster sends this signal for a client's cancel request.
    kill_process(session, Signal::INT).unwrap();
}

/// Waits until the agent has asked this often how much its standby has confirmed.
fn await_looks(leader: &Node, count: usize) {
    let last = "SELECT query_start FROM pg_stat_activity WHERE application_name = 'Patroni commits' ORDER BY 1 DESC LIMIT 1";
    let mut looks = BTreeSet::new();
    wait_until("the agent looks at the standby", TIMEOUT, || {
        looks.insert(leader.query(last));
        looks.len() > count
    });
}

fn waiting_commit(leader: &Node) -> (Pid, JoinHandle<Result<String, String>>) {
    waits(leader, ORDER)
}

/// Sends the statement. Returns the session whose commit waits, and a thread that returns what the client is told.
fn waits(leader: &Node, statement: &'static str) -> (Pid, JoinHandle<Result<String, String>>) {
    let session = leader.session();
    let told = std::thread::spawn(move || session.run(statement));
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
    cancel_once_frozen(session);
    Rule::Kept.check(|| told.join().unwrap().unwrap_err());
}

#[test]
fn a_cancelled_commit_is_answered_once_the_standby_has_it() {
    let etcd = Etcd::start();
    let (mut cluster, _wires, at) = with_its_standby(&etcd);
    // Only the server can then say which sessions wait.
    cluster.configure(r#"{"postgresql": {"parameters": {"update_process_title": "off"}}}"#);
    wait_until("the titles are off", TIMEOUT, || {
        cluster.nodes[at].query("SHOW update_process_title") == "off"
    });
    let receiver = cluster.nodes[1 - at].freeze("walreceiver");
    let (session, told) = waiting_commit(&cluster.nodes[at]);
    cancel_once_frozen(session);

    // The next agent takes the frozen session over.
    let leader = &mut cluster.nodes[at];
    leader.signal(Signal::KILL);
    leader.ended(TIMEOUT);
    leader.start();
    await_looks(leader, 20);
    Rule::Kept.check(|| assert!(is_frozen(session) && !told.is_finished()));

    kill_process(receiver, Signal::CONT).unwrap();
    assert_eq!(told.join().unwrap(), Ok(String::new()));
    wait_until("the standby has the row", TIMEOUT, || {
        cluster.nodes[1 - at].sql("TABLE t").as_deref() == Ok("1")
    });
}

#[test]
fn a_frozen_commit_reports_no_success_when_it_is_ended_or_its_postmaster_dies() {
    let etcd = Etcd::start();
    let (cluster, _wires, at) = with_its_standby(&etcd);
    let leader = &cluster.nodes[at];
    let receiver = cluster.nodes[1 - at].freeze("walreceiver");
    let (session, told) = waiting_commit(leader);
    cancel_once_frozen(session);
    kill_process(session, Signal::TERM).unwrap();
    Rule::Kept.check(|| told.join().unwrap().unwrap_err());

    let (session, told) = waits(leader, "INSERT INTO t VALUES (2)");
    cancel_once_frozen(session);
    let file = std::fs::read_to_string(leader.data().join("postmaster.pid")).unwrap();
    let postmaster = Pid::from_raw(file.lines().next().unwrap().parse().unwrap());
    kill_process(postmaster.unwrap(), Signal::KILL).unwrap();
    Rule::Kept.check(|| told.join().unwrap().unwrap_err());
    let _ended = kill_process(receiver, Signal::CONT);
}

#[test]
fn a_commit_that_the_standby_has_is_not_frozen_and_one_that_may_go_alone_is_thawed() {
    let etcd = Etcd::start();
    let (cluster, _wires, at) = with_its_standby(&etcd);
    let (leader, standby) = (&cluster.nodes[at], &cluster.nodes[1 - at]);
    standby.query("SELECT pg_wal_replay_pause()");
    let applied = "SET synchronous_commit = remote_apply; INSERT INTO t VALUES (2)";
    let (session, told) = waits(leader, applied);
    await_looks(leader, 4);
    assert!(!is_frozen(session) && !leader.log().contains("freezing"));
    kill_process(session, Signal::INT).unwrap();
    told.join().unwrap().unwrap();

    let receiver = standby.freeze("walreceiver");
    let (session, told) = waiting_commit(leader);
    cancel_once_frozen(session);
    cluster.configure(r#"{"synchronous_mode": false}"#);
    told.join().unwrap().unwrap();
    kill_process(receiver, Signal::CONT).unwrap();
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
