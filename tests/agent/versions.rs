//! The versions of PostgreSQL that have no image, from conda-forge: synchronous commits, a switchover, a failover, a rewind and a new clone.

use std::process::Command;

use rustix::process::Signal;

use crate::cluster::{Cluster, TIMEOUT, wait_until};

fn works_on(version: &str) {
    let fetch = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/conda.sh"))
        .args([
            format!("postgresql-{version}"),
            format!("postgresql={version}"),
        ])
        .output()
        .unwrap();
    assert!(fetch.status.success(), "{fetch:?}");
    let programs = String::from_utf8(fetch.stdout).unwrap();
    let variables = [
        ("PATRONI_POSTGRESQL_BIN_DIR", programs.trim()),
        ("PATRONI_SYNCHRONOUS_MODE", "true"),
        // Every version has this method.
        (
            "PATRONI_BOOTSTRAP_PG_HBA",
            "[host replication replicator 127.0.0.1/32 md5, host all all 127.0.0.1/32 md5]",
        ),
    ];
    let mut cluster = Cluster::start_with(3, &variables);
    let settle = |cluster: &Cluster, row: u32| {
        cluster.await_healthy();
        let leader = cluster.await_primary();
        let mut synchronous = None;
        wait_until("a standby is synchronous", TIMEOUT, || {
            synchronous = cluster
                .nodes
                .iter()
                .position(|node| node.status_of("/sync") == Some(200));
            synchronous.is_some()
        });
        cluster.nodes[leader].query(&format!(
            "CREATE TABLE IF NOT EXISTS t (id int); INSERT INTO t VALUES ({row})"
        ));
        for node in &cluster.nodes {
            wait_until(
                "it is ready, and has exactly the acknowledged rows",
                TIMEOUT,
                || {
                    node.status_of("/readiness") == Some(200)
                        && node.sql("SELECT count(*) FROM t") == Ok(row.to_string())
                },
            );
        }
        (leader, synchronous.unwrap())
    };
    let (leader, synchronous) = settle(&cluster, 1);
    assert!(
        cluster.nodes[leader]
            .query("SHOW server_version")
            .starts_with(version)
    );
    cluster.switchover(synchronous);

    let (old, _) = settle(&cluster, 2);
    let node = &mut cluster.nodes[old];
    for sender in node.query("SELECT pid FROM pg_stat_replication").lines() {
        let sender = rustix::process::Pid::from_raw(sender.parse().unwrap()).unwrap();
        rustix::process::kill_process(sender, Signal::STOP).unwrap();
    }
    node.query("SET synchronous_commit = local; INSERT INTO t VALUES (0)");
    node.kill();
    cluster.await_other(old, TIMEOUT);
    cluster.nodes[old].start();
    settle(&cluster, 3);
    assert!(cluster.nodes[old].log().contains("running pg_rewind"));

    let left_over = cluster.nodes[old].data().join("left-over");
    std::fs::write(&left_over, "").unwrap();
    cluster.nodes[old].ask("POST", "/reinitialize", r#"{"force": true}"#);
    wait_until("it is cloned again", TIMEOUT, || !left_over.exists());
    settle(&cluster, 4);
    for node in &cluster.nodes {
        let log = node.log();
        let is_unknown = |line: &&str| {
            let is_error = line.contains("ERROR:  ");
            (is_error
                && ["syntax error", "function", "column", "unrecognized"]
                    .iter()
                    .any(|it| line.contains(it)))
                || (version.starts_with('9') && line.contains("/pg_wal"))
        };
        assert_eq!(log.lines().find(is_unknown), None);
    }
}

#[test]
fn postgresql_9_5() {
    works_on("9.5");
}

#[test]
fn postgresql_9_6() {
    works_on("9.6");
}

#[test]
fn postgresql_10() {
    works_on("10");
}

#[test]
fn postgresql_11() {
    works_on("11");
}

#[test]
fn postgresql_12() {
    works_on("12");
}

#[test]
fn postgresql_13() {
    works_on("13");
}

#[test]
fn postgresql_14() {
    works_on("14");
}

#[test]
fn postgresql_16() {
    works_on("16");
}
