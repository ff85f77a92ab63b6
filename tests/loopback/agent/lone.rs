//! The only member of a cluster restarts as a plain PostgreSQL does.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use testkit::members::{Member as _, Members as _};

use crate::backups::repository;
use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, as_database_user, give, wait_until};
use crate::copies::archive_everything;
use crate::etcd::Etcd;
use crate::stanzas::await_writes;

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

/// The initial settings of a cluster that archives to this directory with its own command.
fn archiving_to(archive: &Path) -> String {
    format!(
        "{{ttl: 20, loop_wait: 1, retry_timeout: 2, postgresql: {{parameters: {{archive_mode: 'on', archive_command: 'cp %p {}/%f'}}}}}}",
        archive.display()
    )
}

/// Archives the rows 2 and 3 with a restore point between them, and puts back the data from before them as a backup tool would. The member is
/// left stopped.
fn restore_by_hand(cluster: &mut Cluster, archive: &Path, target: &str) {
    let copies = repository();
    let copy = copies.path().join("data");
    cluster.nodes[0].query("CREATE TABLE t AS SELECT 1 AS v");
    restart(cluster, |node| {
        run(Command::new("cp").arg("-a").args([&node.data(), &copy]));
    });
    let node = &mut cluster.nodes[0];
    node.query("INSERT INTO t VALUES (2)");
    node.query("SELECT pg_create_restore_point('between')");
    node.query("INSERT INTO t VALUES (3)");
    archive_everything(node);
    assert!(node.stop().success());
    fs::remove_dir_all(node.data()).unwrap();
    run(Command::new("cp").arg("-a").args([&copy, &node.data()]));
    let command = format!("restore_command = 'cp {}/%f %p'", archive.display());
    configure(node, &format!("{command}\n{target}"));
    fs::write(node.data().join("recovery.signal"), "").unwrap();
    give(&node.data().join("recovery.signal"));
}

fn configure(node: &Node, lines: &str) {
    let path = node.data().join("postgresql.auto.conf");
    let mut file = fs::OpenOptions::new().append(true).open(path).unwrap();
    writeln!(file, "{lines}").unwrap();
}

#[test]
fn a_recovery_that_the_user_has_set_up_pauses_and_ends_at_its_target() {
    let archive = repository();
    let settings = archiving_to(archive.path());
    let mut cluster = Cluster::start_with(1, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
    let target = "recovery_target_name = 'between'";
    restore_by_hand(&mut cluster, archive.path(), target);
    let node = &mut cluster.nodes[0];
    let start_until_paused = |node: &mut Node| {
        node.start();
        wait_until("the recovery pauses", TIMEOUT, || {
            node.sql("SELECT pg_is_wal_replay_paused()") == Ok("t".to_owned())
        });
        assert_eq!(node.query("SELECT sum(v) FROM t"), "3");
    };
    start_until_paused(node);
    assert!(node.stop().success());
    assert_eq!(node.postmaster(), None);
    start_until_paused(node);
    let postmaster = node.postmaster();
    node.query("SELECT pg_wal_replay_resume()");
    await_writes(node);
    assert_eq!(node.postmaster(), postmaster);
    node.query("INSERT INTO t VALUES (10)");
    restart(&mut cluster, |_| {});
    assert_eq!(cluster.nodes[0].query("SELECT sum(v) FROM t"), "13");
}

#[test]
fn a_recovery_that_misses_its_target_opens_nothing_and_can_be_corrected() {
    let archive = repository();
    let settings = archiving_to(archive.path());
    let mut cluster = Cluster::start_with(1, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
    let target = "recovery_target_name = 'never'";
    restore_by_hand(&mut cluster, archive.path(), target);
    let node = &mut cluster.nodes[0];
    node.start();
    assert!(!node.ended(TIMEOUT).success());
    node.await_log("PostgreSQL has ended during the recovery");
    configure(node, "recovery_target_name = ''");
    node.start();
    await_writes(node);
    assert_eq!(node.query("SELECT sum(v) FROM t"), "6");
}

/// Another member may lead, so PostgreSQL must not promote itself.
#[test]
fn a_member_of_a_shared_store_ignores_the_users_recovery() {
    let (archive, etcd) = (repository(), Etcd::start());
    let settings = archiving_to(archive.path());
    let (mut cluster, _wires) =
        Cluster::start_over(&etcd, 1, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
    restore_by_hand(&mut cluster, archive.path(), "");
    let node = &mut cluster.nodes[0];
    node.start();
    wait_until("the server answers", TIMEOUT, || {
        node.sql("SELECT 1").is_ok()
    });
    assert_eq!(node.query("SELECT sum(v) FROM t"), "1");
}
