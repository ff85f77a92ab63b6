//! The versions of PostgreSQL that Debian does not package, from conda-forge: synchronous commits, a switchover, a failover, a rewind and a new clone.

use std::process::Command;

use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, short_lease, wait_until};
use crate::restore::ctl;

/// The directory of this version's programs.
pub(crate) fn fetch(version: &str) -> String {
    let fetch = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/support/install/conda.sh"
    ))
    .args([
        format!("postgresql-{version}"),
        format!("postgresql={version}"),
    ])
    .output()
    .unwrap();
    assert!(fetch.status.success(), "{fetch:?}");
    String::from_utf8(fetch.stdout).unwrap()
}

fn works_on(version: &str) {
    let programs = fetch(version);
    let variables = [
        ("PATRONI_POSTGRESQL_BIN_DIR", programs.trim()),
        ("PATRONI_SYNCHRONOUS_MODE", "true"),
        (
            "PATRONI_ROLES",
            "{shop: {password: hush, member_of: [readers]}, readers: {login: false}}",
        ),
        (
            "PATRONI_DATABASES",
            "shop: {owner: shop, locale: C, extensions: [plpgsql]}",
        ),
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
    let node = &cluster.nodes[leader];
    node.sql_in("shop", "SET ROLE shop; CREATE SCHEMA own")
        .unwrap();
    assert_eq!(
        ctl(node, &["apply"]).unwrap(),
        "There is nothing to apply\n"
    );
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
    short_lease();
    works_on("9.5");
}

#[test]
fn postgresql_9_6() {
    short_lease();
    works_on("9.6");
}

#[test]
fn postgresql_10() {
    short_lease();
    works_on("10");
}

#[test]
fn postgresql_11() {
    short_lease();
    works_on("11");
}

#[test]
fn postgresql_12() {
    short_lease();
    works_on("12");
}

#[test]
fn postgresql_13() {
    short_lease();
    works_on("13");
}

#[test]
fn postgresql_14() {
    short_lease();
    works_on("14");
}

#[test]
fn postgresql_16() {
    short_lease();
    works_on("16");
}

#[test]
fn copies_of_slots_outlive_the_idle_timeout_of_postgresql_18() {
    let programs = fetch("18");
    let settings = "{ttl: 10, loop_wait: 1, retry_timeout: 3, slots: {cdc: {type: logical, database: postgres, plugin: pgoutput}}, \
        postgresql: {parameters: {wal_level: logical}}}";
    let cluster = Cluster::start_with(
        2,
        &[
            ("PATRONI_POSTGRESQL_BIN_DIR", programs.trim()),
            ("PATRONI_BOOTSTRAP_DCS", settings),
        ],
    );
    let leader = &cluster.nodes[cluster.await_primary()];
    let standby = &cluster.nodes[1 - cluster.await_primary()];
    let valid = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc' AND invalidation_reason IS NULL";
    wait_until("the standby has the slot", TIMEOUT, || {
        standby.sql(valid).as_deref() == Ok("1") && standby.streams()
    });
    let postmaster = standby.postmaster();
    standby.query("ALTER SYSTEM SET idle_replication_slot_timeout = 6");
    standby.query("SELECT pg_reload_conf()");
    // PostgreSQL invalidates idle slots at a restartpoint.
    let began = standby.query("SELECT now()");
    wait_until("twice the timeout has passed", TIMEOUT, || {
        leader.query("CHECKPOINT");
        standby.query("CHECKPOINT");
        assert_eq!(standby.query(valid), "1");
        standby.query(&format!(
            "SELECT now() > '{began}'::timestamptz + interval '12 s'"
        )) == "t"
    });
    assert_eq!(standby.postmaster(), postmaster);
}
