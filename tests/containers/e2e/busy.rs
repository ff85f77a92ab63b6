//! What a change of leader needs from real disks and name servers.

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::docker::{image, wait_until};

#[test]
fn a_candidate_reads_the_leaders_buffers_before_a_switchover() {
    let cluster = Cluster::start("prewarm", Store::LoneEtcd, 2, &[]);
    let leader = cluster.primary();
    let standby = cluster.others(leader)[0];
    // Inserts leave their pages in the shared buffers, unlike CREATE TABLE AS.
    leader.sql("CREATE TABLE t (x text); INSERT INTO t SELECT repeat('x', 1000) FROM generate_series(1, 20000)").unwrap();
    wait_until("the standby has the rows", TIMEOUT, || {
        standby
            .sql("SELECT count(*) FROM t")
            .is_ok_and(|it| it == "20000")
    });
    let objects = "SELECT (SELECT count(*) FROM pg_proc) + (SELECT count(*) FROM pg_namespace) + (SELECT count(*) FROM pg_extension)";
    let before = leader.sql(objects);
    leader.sql("CHECKPOINT").unwrap();
    standby.container.restart();
    cluster.await_healthy();
    let file = standby
        .sql("SELECT current_setting('data_directory') || '/' || pg_relation_filepath('t')")
        .unwrap();
    standby
        .container
        .shell(&format!(
            "sync {file} && dd if={file} iflag=nocache count=0"
        ))
        .unwrap();
    wait_until("the leader knows that it streams", TIMEOUT, || {
        leader
            .get("/cluster")
            .is_some_and(|(_, it)| it.contains("streaming"))
    });

    let (status, answer) = leader.post(
        "/switchover",
        &format!(r#"{{"leader": "{}"}}"#, leader.name()),
    );
    assert_eq!(status, 200, "{answer}");
    let log = leader.container.logs();
    let read = log
        .split_once(" has read ")
        .and_then(|(_, rest)| rest.split_once(" MiB")?.0.parse::<f64>().ok());
    assert!(read >= Some(20.0), "{log}");
    assert_eq!(standby.sql(objects), before);
}

fn await_address(standby: &Node, of: &Node) {
    let wanted = format!("hostaddr={} ", of.ip());
    wait_until("the standby streams from that address", TIMEOUT, || {
        standby
            .sql("SELECT conninfo FROM pg_stat_wal_receiver WHERE status = 'streaming'")
            .is_ok_and(|it| it.contains(&wanted))
    });
}

#[test]
fn a_failover_does_not_wait_for_the_name_of_the_dead_leader() {
    let mut cluster = Cluster::start_without_waiting("names", Store::LoneEtcd, 0, &[]);
    // Docker asks this name server about every name that is not a running container's.
    let silent = cluster.lab.run(
        "dns",
        &image(),
        &["--no-healthcheck", "--entrypoint", "sleep"],
        &["infinity"],
    );
    let server = silent.ip().unwrap().to_string();
    silent.drop_packets();
    for number in 1..=3 {
        let node = cluster.start_member_of(
            &image(),
            number,
            3,
            &["PATRONI_SYNCHRONOUS_MODE=quorum", "PATRONI_TTL=60"],
            &["--dns", &server],
        );
        cluster.nodes.push(node);
    }
    cluster.await_healthy();
    cluster.nodes.await_quorum();
    let old = cluster.primary();
    cluster
        .others(old)
        .iter()
        .for_each(|it| await_address(it, old));
    old.container.kill();
    let new = cluster.await_new_primary(old);
    wait_until("it takes writes", TIMEOUT, || {
        new.sql("CREATE TABLE IF NOT EXISTS t ()").is_ok()
    });
    for node in cluster.others(old) {
        let log = node.container.logs();
        assert!(
            !log.contains("may still receive WAL")
                && !log.contains("could not translate host name"),
            "{log}"
        );
    }
}

#[test]
fn a_standby_follows_its_leader_to_a_new_address() {
    let cluster = Cluster::start(
        "moved",
        Store::LoneEtcd,
        2,
        &["PATRONI_TTL=60", "PATRONI_FAST_FAILOVER=false"],
    );
    let leader = cluster.primary();
    let (standby, before) = (cluster.others(leader)[0], leader.ip());
    await_address(standby, leader);
    leader.container.kill();
    cluster.lab.run(
        "squatter",
        &image(),
        &["--no-healthcheck", "--entrypoint", "sleep"],
        &["infinity"],
    );
    leader.container.start();
    assert_ne!(leader.ip(), before);
    await_address(standby, leader);
}
