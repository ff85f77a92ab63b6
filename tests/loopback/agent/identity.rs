//! Data that is not what its numbers say: abandoned timelines, disks from a snapshot, and directories that are half made.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};

use testkit::safety::Rule;

use crate::best_copy::tool;
use crate::cluster::{Cluster, Node, TIMEOUT, as_database_user, short_lease, wait_until};
use crate::etcd::Etcd;
use crate::synchronous::await_sync_standbys;

const ROWS: &str = "SELECT string_agg(id::text, ',' ORDER BY id) FROM t";

/// Two members over etcd, and the indexes of the leader and the standby. The table `t` has the row 1 on both.
fn pair(etcd: &Etcd, variables: &[(&str, &str)]) -> (Cluster, usize, usize) {
    let (mut cluster, wires) = Cluster::start_over(etcd, 2, variables);
    cluster.mounted.push(Box::new(wires));
    let leader = cluster.await_primary();
    cluster.nodes[leader].query("CREATE TABLE t AS SELECT 1 AS id");
    await_rows(&cluster, "1");
    (cluster, leader, 1 - leader)
}

#[track_caller]
fn await_rows(cluster: &Cluster, rows: &str) {
    for node in &cluster.nodes {
        Rule::Kept.check(|| {
            wait_until(
                &format!("{} has the rows {rows}", node.name),
                TIMEOUT,
                || node.sql(ROWS).as_deref() == Ok(rows),
            )
        });
    }
}

/// Copies the data directory while nothing writes to it, as a snapshot of the disk does.
fn snapshot(node: &Node) -> PathBuf {
    let copy = node.dir.join("snapshot");
    node.signal_all(Signal::STOP);
    let copied = Command::new("cp")
        .arg("-a")
        .args([&node.data(), &copy])
        .status();
    node.signal_all(Signal::CONT);
    assert!(copied.unwrap().success());
    copy
}

fn start_from(node: &mut Node, snapshot: &Path) {
    fs::remove_dir_all(node.data()).unwrap();
    fs::rename(snapshot, node.data()).unwrap();
    node.start();
}

#[test]
fn a_member_that_missed_a_timeline_does_not_use_its_number_again() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, first, second) = pair(&etcd, &[]);
    cluster.nodes[first].kill();
    cluster.await_healthy();
    cluster.nodes[second].query("INSERT INTO t VALUES (2)");
    cluster.nodes[second].kill();

    cluster.nodes[first].start();
    cluster.await_healthy();
    cluster.nodes[first].query("INSERT INTO t VALUES (3)");
    wait_until("the timeline is 3", TIMEOUT, || {
        cluster.nodes[first].about()["timeline"] == 3
    });

    cluster.nodes[second].start();
    cluster.await_healthy();
    await_rows(&cluster, "1,3");
    assert!(cluster.nodes[second].log().contains("running pg_rewind"));

    cluster.switchover(second);
    cluster.await_healthy();
    assert_eq!(cluster.nodes[second].about()["timeline"], 4);
}

/// A standby fetches the history file of a promotion before any of its WAL, and then waits for that timeline alone.
#[test]
fn a_standby_that_has_heard_of_an_abandoned_timeline_follows_the_next() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, first, second) = pair(&etcd, &[]);
    cluster.nodes[first].stop();
    cluster.await_healthy();
    cluster.nodes[second].stop();
    let file = "pg_wal/00000002.history";
    let heard = fs::read_to_string(cluster.nodes[second].data().join(file)).unwrap();
    // A cluster that continues from timeline 1, and a standby of it that has neither leader's WAL.
    fs::remove_dir_all(cluster.nodes[second].data()).unwrap();
    let copy = snapshot(&cluster.nodes[first]);
    fs::rename(copy, cluster.nodes[second].data()).unwrap();
    let standby = &mut cluster.nodes[second];
    standby
        .environment
        .insert("PATRONI_TAGS_NOFAILOVER".to_owned(), "true".to_owned());
    fs::write(standby.data().join(file), heard).unwrap();
    crate::cluster::give(&standby.data().join(file));
    standby.start();
    wait_until("the standby runs", TIMEOUT, || standby.sql(ROWS).is_ok());

    cluster.nodes[first].start();
    cluster.await_healthy();
    cluster.nodes[first].query("INSERT INTO t VALUES (2)");
    await_rows(&cluster, "1,2");
    assert!(
        cluster.nodes[second]
            .log()
            .contains("a timeline that the cluster has abandoned")
    );
}

#[test]
fn a_former_leader_that_is_reverted_gets_the_commits_since_its_snapshot() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, old, new) = pair(&etcd, &[]);
    // With archiving, each shutdown begins a new segment, so the checkpoints of two histories stand in the same place.
    cluster.configure(
        r#"{"postgresql": {"parameters": {"archive_mode": "on", "archive_command": "true"}}}"#,
    );
    wait_until("the leader archives", TIMEOUT, || {
        cluster.nodes[old].ask("POST", "/restart", r#"{"restart_pending": true}"#);
        cluster.nodes[old].sql("SHOW archive_mode").as_deref() == Ok("on")
    });
    cluster.await_healthy();
    let disk = snapshot(&cluster.nodes[old]);
    cluster.nodes[old].query("INSERT INTO t VALUES (2)");
    cluster.switchover(new);
    cluster.await_healthy();

    cluster.nodes[old].stop();
    start_from(&mut cluster.nodes[old], &disk);
    cluster.await_healthy();
    cluster.nodes[new].query("INSERT INTO t VALUES (3)");
    await_rows(&cluster, "1,2,3");
}

#[test]
fn a_leader_that_is_reverted_within_its_lease_does_not_lead_with_old_data() {
    revert_within_lease(start_from);
}

#[test]
fn a_reverted_leader_that_runs_read_only_is_not_promoted() {
    revert_within_lease(|node, disk| {
        fs::remove_dir_all(node.data()).unwrap();
        fs::rename(disk, node.data()).unwrap();
        // These name the killed postmaster, which may not have been reaped yet.
        fs::remove_file(node.data().join("postmaster.pid")).unwrap();
        fs::remove_file(node.dir.join(format!(".s.PGSQL.{}.lock", node.port))).unwrap();
        let mut touch = Command::new("touch");
        touch.arg(node.data().join("standby.signal"));
        assert!(as_database_user(&mut touch).status().unwrap().success());
        tool("pg_ctl", node, &["start", "-l", "read-only.log"]);
        node.start();
    });
}

fn revert_within_lease(start: fn(&mut Node, &Path)) {
    let timings = "{ttl: 20, loop_wait: 1, retry_timeout: 5, postgresql: {use_pg_rewind: true}}";
    let etcd = Etcd::start();
    let (mut cluster, old, other) = pair(&etcd, &[("PATRONI_BOOTSTRAP_DCS", timings)]);
    let disk = snapshot(&cluster.nodes[old]);
    cluster.nodes[old].query("INSERT INTO t VALUES (2)");
    await_rows(&cluster, "1,2");

    cluster.nodes[old].kill();
    start(&mut cluster.nodes[old], &disk);
    wait_until("a member takes writes", TIMEOUT, || {
        (cluster.nodes.iter())
            .any(|node| node.sql("SELECT pg_is_in_recovery()").as_deref() == Ok("f"))
    });
    Rule::Kept.check(|| assert_eq!(cluster.await_primary(), other));
    cluster.await_healthy();
    await_rows(&cluster, "1,2");
}

#[test]
fn a_reverted_leader_awaits_its_silent_synchronous_standby() {
    // Rare renewals keep the published position before the snapshot.
    let settings = "{ttl: 60, loop_wait: 20, retry_timeout: 5, synchronous_mode: true, postgresql: {use_pg_rewind: true}}";
    let etcd = Etcd::start();
    let (mut cluster, old, other) = pair(&etcd, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
    await_sync_standbys(&cluster, &[&cluster.nodes[other].name]);
    let disk = snapshot(&cluster.nodes[old]);
    cluster.nodes[old].query("INSERT INTO t VALUES (2)");

    cluster.nodes[other].signal_all(Signal::STOP);
    cluster.nodes[old].kill();
    start_from(&mut cluster.nodes[old], &disk);
    wait_until("the leader holds back", TIMEOUT, || {
        let log = cluster.nodes[old].log();
        log.contains("waiting for the position of") || log.contains("this data lacks WAL")
    });
    cluster.nodes[other].signal_all(Signal::CONT);
    assert_eq!(cluster.await_other(old, TIMEOUT), other);
    await_rows(&cluster, "1,2");
}

#[test]
fn a_member_that_is_made_from_a_copy_of_the_primarys_disk_follows() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, leader, other) = pair(&etcd, &[]);
    cluster.nodes[other].stop();
    let disk = snapshot(&cluster.nodes[leader]);
    fs::remove_file(disk.join("postmaster.pid")).unwrap();
    cluster.nodes[leader].query("INSERT INTO t VALUES (2)");
    start_from(&mut cluster.nodes[other], &disk);
    cluster.await_healthy();
    await_rows(&cluster, "1,2");
}

/// Removes a member's data, and starts it with a clone that takes minutes.
fn start_slow_clone(node: &mut Node) {
    node.kill();
    fs::remove_dir_all(node.data()).unwrap();
    let file = node.dir.join("slow.yml");
    fs::write(&file, "postgresql: {basebackup: {max-rate: 100k}}").unwrap();
    node.file = Some(file);
    node.start();
}

#[test]
fn a_member_that_is_killed_early_in_a_clone_clones_again() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, _, other) = pair(&etcd, &[]);
    let node = &mut cluster.nodes[other];
    start_slow_clone(node);
    // Any delay would let the agent put its mark into the directory.
    let deadline = howdah_support::clock::now() + TIMEOUT;
    while !node.data().join("pg_wal").exists() {
        assert!(
            howdah_support::clock::now() < deadline,
            "the clone does not begin"
        );
        std::thread::yield_now();
    }
    node.kill();
    node.file = None;
    node.start();
    cluster.await_healthy();
    await_rows(&cluster, "1");
}

#[test]
fn a_clone_is_no_synchronous_standby() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, leader, other) = pair(&etcd, &[]);
    cluster.configure(r#"{"synchronous_mode": "quorum", "synchronous_mode_strict": true}"#);
    await_sync_standbys(&cluster, &[&cluster.nodes[other].name]);
    start_slow_clone(&mut cluster.nodes[other]);
    let leader = &cluster.nodes[leader];
    wait_until("the clone streams WAL", TIMEOUT, || {
        leader.query("SELECT string_agg(state, ',' ORDER BY state) FROM pg_stat_replication")
            == "backup,streaming"
    });
    assert_eq!(
        leader.query("SELECT max(sync_priority) FROM pg_stat_replication"),
        "0"
    );
}
