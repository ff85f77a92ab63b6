//! Jobs and waits that would keep a cluster without a primary for ever.

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, short_lease, wait_until};
use crate::etcd::Etcd;
use crate::restore::ctl;

#[test]
fn a_promotion_that_hangs_is_given_up() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 3, &[]);
    let leader = cluster.await_primary();
    cluster.nodes[leader].query("CREATE TABLE t AS SELECT 1 AS x");
    let standbys = cluster.others(leader);
    for at in &standbys {
        wait_until("it has the row", TIMEOUT, || {
            cluster.nodes[*at].sql("SELECT x FROM t").is_ok()
        });
    }
    // With nothing left to replay, no sign shows the fault before the promotion.
    for at in &standbys {
        cluster.nodes[*at].freeze("startup");
    }
    cluster.nodes[leader].kill();
    wait_until("a standby takes writes", TIMEOUT * 2, || {
        standbys
            .iter()
            .any(|at| cluster.nodes[*at].sql("INSERT INTO t VALUES (2)").is_ok())
    });
}

#[test]
fn a_switchover_ends_although_a_helper_process_does_not_stop() {
    short_lease();
    let (cluster, leader, standby) = Cluster::pair("{}");
    cluster.nodes[leader].query("CREATE TABLE t AS SELECT 1 AS x");
    cluster.nodes[leader].freeze("logical replication launcher");
    request_switchover(&cluster, leader, standby);
    cluster.nodes[leader].await_log("postgres: demo: logical replication launcher");
    // Without a shutdown checkpoint nothing proves that the candidate has every commit, so the leader starts again.
    cluster.nodes[leader].await_log("starting primary");
    await_write(&cluster, leader);
    cluster.await_healthy();
    cluster.switchover(standby);
}

#[test]
fn a_switchover_ends_although_the_archive_command_hangs() {
    let archiving = "{ttl: 5, loop_wait: 1, retry_timeout: 2, postgresql: {use_pg_rewind: true, parameters: \
        {archive_mode: 'on', archive_command: 'test ! -e ../hangs || sleep 600'}}}";
    let cluster = Cluster::start_with(2, &[("PATRONI_BOOTSTRAP_DCS", archiving)]);
    let leader = cluster.await_primary();
    std::fs::write(cluster.nodes[leader].dir.join("hangs"), "").unwrap();
    cluster.nodes[leader].query("CREATE TABLE t AS SELECT 1 AS x");
    request_switchover(&cluster, leader, 1 - leader);
    await_write(&cluster, 1 - leader);
    cluster.nodes[leader].await_log("the shutdown has made no progress");
    std::fs::remove_file(cluster.nodes[leader].dir.join("hangs")).unwrap();
    cluster.await_healthy();
}

/// The answer is not checked, because the request gives up waiting before such a switchover ends.
fn request_switchover(cluster: &Cluster, from: usize, to: usize) {
    let (from, to) = (&cluster.nodes[from], &cluster.nodes[to]);
    let body = format!(
        r#"{{"leader": "{}", "candidate": "{}"}}"#,
        from.name, to.name
    );
    from.ask("POST", "/switchover", &body).unwrap();
}

#[track_caller]
fn await_write(cluster: &Cluster, at: usize) {
    wait_until("it is a primary", TIMEOUT * 2, || {
        cluster.nodes[at]
            .sql("SELECT pg_is_in_recovery()")
            .as_deref()
            == Ok("f")
    });
    cluster.nodes[at].query("INSERT INTO t VALUES (2)");
    assert_eq!(
        cluster.nodes[at].query("SELECT count(*) FROM t WHERE x = 1"),
        "1"
    );
}

#[test]
fn the_wal_of_a_standby_that_cannot_reach_the_store_is_fetched_from_it() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, wires) = Cluster::start_over(&etcd, 3, &[]);
    let leader = cluster.await_primary();
    let [behind, ahead] = cluster.others(leader)[..] else {
        unreachable!()
    };
    let sender = format!(
        "SELECT pid FROM pg_stat_replication WHERE application_name = '{}'",
        cluster.nodes[behind].name
    );
    let sender =
        rustix::process::Pid::from_raw(cluster.nodes[leader].query(&sender).parse().unwrap())
            .unwrap();
    rustix::process::kill_process(sender, rustix::process::Signal::STOP).unwrap();
    cluster.nodes[leader].query("CREATE TABLE t AS SELECT 1 AS x");
    wait_until("one standby has the row", TIMEOUT, || {
        cluster.nodes[ahead].sql("SELECT x FROM t").is_ok()
    });
    assert!(cluster.nodes[behind].sql("SELECT x FROM t").is_err());
    wires[ahead].cut();
    cluster.nodes[leader].kill();

    await_write(&cluster, behind);
    wires[ahead].mend();
    cluster.await_healthy();
}

#[test]
fn a_restart_of_all_members_stops_at_the_first_that_fails_to_start() {
    let (cluster, leader, _) =
        Cluster::pair(r#"{"postgresql": {"parameters": {"shared_preload_libraries": "missing"}}}"#);
    wait_until("a restart is pending", TIMEOUT, || {
        cluster
            .nodes
            .iter()
            .all(|it| it.about()["pending_restart"] == true)
    });
    let before: Vec<_> = cluster.nodes.iter().map(|it| it.postmaster()).collect();
    let said = ctl(&cluster.nodes[leader], &["restart", "demo", "--force"]).unwrap_err();
    assert!(said.contains("not restarted, because"), "{said}");
    let untouched = cluster
        .nodes
        .iter()
        .zip(before)
        .filter(|(node, before)| node.postmaster() == *before);
    assert_eq!(untouched.count(), 1);
}
