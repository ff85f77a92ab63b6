//! The only member of a cluster restarts as a plain PostgreSQL does.

use std::fs;
use std::process::Command;

use crate::backups::repository;
use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, as_database_user, wait_until};
use crate::etcd::Etcd;

const TIMELINE: &str = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)::int";

fn restart(cluster: &mut Cluster, meanwhile: impl FnOnce(&Node)) {
    assert!(cluster.nodes[0].stop().success());
    meanwhile(&cluster.nodes[0]);
    cluster.nodes[0].start();
    cluster.await_healthy();
}

fn run(command: &mut Command) {
    let output = as_database_user(command).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn keeps_unlogged_rows(cluster: &mut Cluster) {
    cluster.nodes[0].query("CREATE UNLOGGED TABLE cache AS SELECT generate_series(1, 100)");
    restart(cluster, |_| {});
    assert_eq!(cluster.nodes[0].query("SELECT count(*) FROM cache"), "100");
    assert_eq!(cluster.nodes[0].query(TIMELINE), "1");
}

#[test]
fn unlogged_rows_survive_a_restart_a_new_store_and_pg_resetwal() {
    let mut cluster = Cluster::start(1);
    keeps_unlogged_rows(&mut cluster);
    restart(&mut cluster, |node| {
        run(Command::new(format!("{PROGRAMS}/pg_resetwal")).arg(node.data()));
    });
    assert_eq!(cluster.nodes[0].query("SELECT count(*) FROM cache"), "100");

    let node = &mut cluster.nodes[0];
    let store = node.dir.join("another-store").display().to_string();
    (node.environment).insert("PATRONI_RAFT_DATA_DIR".to_owned(), store);
    restart(&mut cluster, |_| {});
    assert_eq!(cluster.nodes[0].query("SELECT count(*) FROM cache"), "100");
}

#[test]
fn unlogged_rows_survive_a_restart_over_etcd() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 1, &[]);
    keeps_unlogged_rows(&mut cluster);
}

/// The store is on the same volume, so it comes back with the data and knows of nothing later.
#[test]
fn a_copy_of_its_volume_replays_the_archive_instead_of_rewriting_it() {
    let (archive, copies) = (repository(), repository());
    let place = archive.path().display();
    let settings = format!(
        "{{ttl: 20, loop_wait: 1, retry_timeout: 2, postgresql: {{recovery_conf: {{restore_command: 'cp {place}/%f %p'}}, \
         parameters: {{archive_mode: 'on', archive_command: 'test ! -e {place}/%f && cp %p {place}/%f'}}}}}}"
    );
    let mut cluster = Cluster::start_with(1, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
    let copy = copies.path().join("volume");
    cluster.nodes[0].query("CREATE TABLE t AS SELECT 1 AS v");
    restart(&mut cluster, |node| {
        run(Command::new("cp").arg("-a").args([&node.dir, &copy]));
    });
    let node = &cluster.nodes[0];
    assert_eq!(node.query(TIMELINE), "1");
    node.query("INSERT INTO t VALUES (2)");
    let last = node.query("SELECT pg_walfile_name(pg_switch_wal())");
    wait_until("the row is archived", TIMEOUT, || {
        archive.path().join(&last).exists()
    });
    restart(&mut cluster, |node| {
        fs::remove_dir_all(&node.dir).unwrap();
        run(Command::new("cp").arg("-a").args([&copy, &node.dir]));
    });
    let node = &cluster.nodes[0];
    assert_eq!(node.query("SELECT sum(v) FROM t"), "3");
    assert_eq!(node.query(TIMELINE), "2");
}

#[test]
fn scripts_hear_of_the_start_and_then_of_the_role() {
    let dir = repository();
    let calls = dir.path().join("calls");
    let script = format!("sh -c 'echo $0 $1 >>{}'", calls.display());
    let names = [
        "PATRONI_POSTGRESQL_CALLBACKS_ON_START",
        "PATRONI_POSTGRESQL_CALLBACKS_ON_ROLE_CHANGE",
    ];
    let mut cluster = Cluster::start_with(1, &names.map(|name| (name, script.as_str())));
    let await_calls = |wanted: &str| {
        wait_until(wanted, TIMEOUT, || {
            fs::read_to_string(&calls).is_ok_and(|it| it == wanted)
        })
    };
    await_calls("on_start primary\n");
    restart(&mut cluster, |_| {});
    await_calls("on_start primary\non_start primary\non_role_change primary\n");
}

#[test]
fn an_earlier_copy_of_its_data_takes_writes() {
    let (mut cluster, copies) = (Cluster::start(1), repository());
    let copy = copies.path().join("data");
    cluster.nodes[0].query("CREATE UNLOGGED TABLE cache AS SELECT 1 AS v");
    restart(&mut cluster, |node| {
        run(Command::new("cp").arg("-a").args([&node.data(), &copy]));
    });
    let finding = "but the server had reached";
    assert!(!cluster.nodes[0].log().contains(finding));
    cluster.nodes[0].query("CREATE TABLE later AS SELECT generate_series(1, 100000)");
    restart(&mut cluster, |node| {
        fs::remove_dir_all(node.data()).unwrap();
        run(Command::new("cp").arg("-a").args([&copy, &node.data()]));
    });
    let node = &cluster.nodes[0];
    node.query("CREATE TABLE later AS TABLE cache");
    assert_eq!(node.query("TABLE later"), "1");
    assert!(node.log().contains(finding), "{}", node.log());
}
