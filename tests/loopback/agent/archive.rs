//! A WAL archive that holds history files of foreign or abandoned timelines.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, give, short_lease, wait_until};
use crate::etcd::Etcd;
use crate::failures::part;

/// The settings of a cluster that archives WAL to `archive` and restores it from there.
fn settings(archive: &Path) -> String {
    let archive = archive.display();
    format!(
        "{{ttl: 5, loop_wait: 1, retry_timeout: 2, maximum_lag_on_failover: 1073741824, postgresql: {{
            use_pg_rewind: true,
            recovery_conf: {{restore_command: 'cp {archive}/%f %p'}},
            parameters: {{archive_mode: 'on', archive_command: 'test ! -e {archive}/%f && cp %p {archive}/%f'}}}}}}"
    )
}

/// The leader fails with commits that its standby lacks. The standby is promoted, archives its timeline history, and is then lost for good.
#[test]
fn the_last_member_leads_again_although_the_archive_knows_a_newer_timeline() {
    short_lease();
    let archive = tempfile::tempdir().unwrap();
    give(archive.path());
    let (_etcd, mut cluster, old, new) = part(&settings(archive.path()), |node| {
        node.query("CHECKPOINT");
    });
    wait_until("the new history is archived", TIMEOUT, || {
        archive.path().join("00000002.history").exists()
    });
    cluster.nodes[new].kill();
    fs::remove_dir_all(cluster.nodes[new].data()).unwrap();
    cluster.nodes[old].start();
    assert_eq!(cluster.await_primary(), old);
    let node = &cluster.nodes[old];
    assert_eq!(node.query("SELECT count(*) FROM kept"), "5");
    wait_until("its history is archived beside the other", TIMEOUT, || {
        archive.path().join("00000003.history").exists()
    });
    cluster.nodes[new].start();
    cluster.await_healthy();
}

/// PostgreSQL looks for a newer timeline once more after it has been told to promote. These commands would pass any change of a restored file on to the
/// archive.
#[test]
fn a_promotion_skips_a_foreign_timeline_that_begins_beyond_its_wal() {
    let archive = tempfile::tempdir().unwrap();
    give(archive.path());
    let etcd = Etcd::start();
    let settings = settings(archive.path())
        .replace("'on'", "always")
        .replace("test ! -e", "true")
        .replace("'cp ", "'ln ");
    let (cluster, _wires) = Cluster::start_over(&etcd, 2, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
    let leader = cluster.await_primary();
    let foreign = "1\t1/0\tno recovery target specified\n";
    let archived = archive.path().join("00000002.history");
    fs::write(&archived, foreign).unwrap();
    give(&archived);
    cluster.nodes[leader].signal_all(Signal::STOP);
    let node = &cluster.nodes[cluster.await_other(leader, TIMEOUT)];
    let history =
        |number: u32| fs::read_to_string(node.data().join(format!("pg_wal/{number:08}.history")));
    wait_until("the promotion ends", TIMEOUT, || {
        node.sql("CREATE TABLE t ()").is_ok()
    });
    let own = history(3).unwrap();
    assert!(
        own.starts_with("1\t0/") && own.trim().lines().count() == 1,
        "{own}"
    );
    wait_until("the standbys can get the skipped history", TIMEOUT, || {
        history(2).is_ok_and(|it| it == foreign)
    });
    assert_eq!(fs::read_to_string(archived).unwrap(), foreign);
}

/// Someone restored a backup as a test, and that server archived its timeline history into the cluster's archive.
#[test]
fn a_restored_copy_that_archives_into_the_same_place_leads_nobody_away() {
    let archive = tempfile::tempdir().unwrap();
    give(archive.path());
    let etcd = Etcd::start();
    let variables = [("PATRONI_BOOTSTRAP_DCS", &*settings(archive.path()))];
    let (mut cluster, _) = Cluster::start_over(&etcd, 3, &variables);
    let leader = cluster.await_primary();
    let (standby, last) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    let node = &cluster.nodes[leader];
    for _ in 1..=3 {
        node.query("CREATE TABLE IF NOT EXISTS t (v int)");
        node.query("SELECT pg_switch_wal()");
    }
    wait_until("the standby is past the copy", TIMEOUT, || {
        cluster.nodes[standby].sql("SELECT * FROM t").is_ok()
    });
    node.query("CHECKPOINT");
    cluster.nodes[standby].query("CHECKPOINT");
    let foreign = "1\t0/2000000\tno recovery target specified\n";
    fs::write(archive.path().join("00000002.history"), foreign).unwrap();
    assert!(cluster.nodes[standby].stop().success());
    cluster.nodes[standby].start();
    cluster.await_healthy();

    // The next timeline must get a number that is not in the archive yet. A standby that lacks WAL from before the failover must still follow it.
    cluster.nodes[last].signal_all(Signal::STOP);
    let node = &cluster.nodes[leader];
    // End the stopped standby's connection, because the kernel may buffer all of the following WAL for it.
    let ended = format!(
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_replication WHERE application_name = '{}'",
        cluster.nodes[last].name
    );
    wait_until("the stopped standby is disconnected", TIMEOUT, || {
        node.query(&ended) == "0"
    });
    node.query("INSERT INTO t SELECT generate_series(1, 400000)");
    let end = node.query("SELECT pg_current_wal_flush_lsn()");
    wait_until("one standby has it", TIMEOUT, || {
        let received = format!("SELECT pg_last_wal_receive_lsn() >= '{end}'");
        cluster.nodes[standby].query(&received) == "t"
    });
    cluster.nodes[leader].kill();
    cluster.nodes[last].signal_all(Signal::CONT);
    assert_eq!(cluster.await_other(leader, TIMEOUT), standby);
    cluster.nodes[leader].start();
    cluster.await_healthy();
    assert_eq!(
        cluster.nodes[last].query("SELECT count(*) FROM t"),
        "400000"
    );
    wait_until("the new history is archived", TIMEOUT, || {
        archive.path().join("00000003.history").exists()
    });
    let kept = fs::read_to_string(archive.path().join("00000002.history")).unwrap();
    assert_eq!(kept, foreign);
}

/// Starts two members without an archive, and keeps the replica down until the leader has removed the WAL that it needs.
/// The returned index is the leader's.
fn away_for_too_long(postgresql: &str) -> (Etcd, Cluster, usize) {
    let etcd = Etcd::start();
    let settings = format!(
        "{{ttl: 5, loop_wait: 1, retry_timeout: 2, postgresql: {{use_slots: false, {postgresql}
            parameters: {{wal_keep_size: 16MB, min_wal_size: 32MB, max_wal_size: 32MB}}}}}}"
    );
    let variables = [("PATRONI_BOOTSTRAP_DCS", settings.as_str())];
    let (mut cluster, _) = Cluster::start_over(&etcd, 2, &variables);
    let leader = cluster.await_primary();
    let away = cluster.others(leader)[0];
    assert!(cluster.nodes[away].stop().success());
    let node = &cluster.nodes[leader];
    node.query("CREATE TABLE t (v int)");
    for v in 1..=8 {
        node.query(&format!("INSERT INTO t VALUES ({v})"));
        node.query("SELECT pg_switch_wal()");
    }
    let first = "SELECT min(name) > '000000010000000000000006' FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'";
    wait_until("the WAL is gone", TIMEOUT, || {
        node.query("CHECKPOINT");
        node.query(first) == "t"
    });
    cluster.nodes[away].start();
    (etcd, cluster, leader)
}

/// Waits until the replica has the rows.
/// Its state is not enough: a WAL receiver counts as streaming once it sends its request, even if the WAL is gone.
fn await_copy(node: &Node) {
    wait_until("the copy has the rows", TIMEOUT, || {
        node.sql("SELECT count(*) FROM t").as_deref() == Ok("8")
    });
}

#[test]
fn a_replica_whose_wal_is_gone_is_copied_anew() {
    let (_etcd, cluster, leader) = away_for_too_long("");
    let node = &cluster.nodes[cluster.others(leader)[0]];
    await_copy(node);
    cluster.await_healthy();
    node.await_log("which this member needs next, has been removed there");
    assert!(node.dir.join("data.unrewindable").exists(), "it is kept");
}

#[test]
fn a_replica_whose_wal_is_gone_and_that_may_not_be_replaced_names_the_wal_and_the_remedy() {
    let (_etcd, cluster, leader) = away_for_too_long("keep_diverged: false,");
    let node = &cluster.nodes[cluster.others(leader)[0]];
    node.await_log("reinitialize this member (reinit), or bring the segment back");
    let (status, _) = node.ask("POST", "/reinitialize", "{}").unwrap();
    assert_eq!(status, 200);
    await_copy(node);
    cluster.await_healthy();
}

#[test]
fn a_replica_whose_wal_is_gone_and_that_cannot_be_set_aside_keeps_running() {
    let (_etcd, cluster, leader) = away_for_too_long("keep_diverged_limit: 1MB,");
    let node = &cluster.nodes[cluster.others(leader)[0]];
    node.await_log("is not replaced because it cannot be kept aside");
    let log = node.log();
    assert!(!log.contains("received immediate shutdown"), "{log}");
    assert_eq!(node.query("SELECT pg_is_in_recovery()"), "t");
    // Nothing has asked the server to stop, so its exit counts as a crash.
    let postmaster = node.postmaster().unwrap();
    rustix::process::kill_process(postmaster, rustix::process::Signal::KILL).unwrap();
    node.await_log("It exited unexpectedly");
}

/// The archive has a history file from another cluster, which the standby cluster must ignore.
#[test]
fn a_standby_cluster_goes_where_its_remote_server_goes() {
    let archive = tempfile::tempdir().unwrap();
    give(archive.path());
    let home = Cluster::start_with(1, &[("PATRONI_BOOTSTRAP_DCS", &settings(archive.path()))]);
    let source = &home.nodes[0];
    source.query("CREATE TABLE t (v int)");
    let port = source.port.to_string();
    let restore = format!("cp {}/%f %p", archive.path().display());
    let mut away = Cluster::prepare(1);
    for (name, value) in [
        ("PATRONI_STANDBY_CLUSTER_HOST", "127.0.0.1"),
        ("PATRONI_STANDBY_CLUSTER_PORT", &port),
        ("PATRONI_STANDBY_CLUSTER_RESTORE_COMMAND", &restore),
    ] {
        let variable = (name.to_owned(), value.to_owned());
        away.nodes[0].environment.extend([variable]);
    }
    away.nodes[0].start();
    let streams = |node: &Node| node.about()["replication_state"] == "streaming";
    let standby = &mut away.nodes[0];
    wait_until("the standby cluster streams", TIMEOUT, || streams(standby));

    source.query("CHECKPOINT");
    let redo = source.query("SELECT redo_lsn FROM pg_control_checkpoint()");
    wait_until("it has begun anew after the copy", TIMEOUT, || {
        let replayed = format!("SELECT pg_last_wal_replay_lsn() > '{redo}'");
        standby.sql(&replayed).as_deref() == Ok("t") && standby.sql("CHECKPOINT").is_ok()
    });
    let foreign = "1\t0/2000000\tno recovery target specified\n";
    fs::write(archive.path().join("00000002.history"), foreign).unwrap();
    assert!(standby.stop().success());
    standby.start();
    wait_until("the standby cluster streams again", TIMEOUT, || {
        streams(standby)
    });
    source.query("INSERT INTO t VALUES (1)");
    wait_until("it has what is new", TIMEOUT, || {
        standby.sql("SELECT v FROM t").as_deref() == Ok("1")
    });
}
