//! Where the data is stored: WAL and tablespaces on separate volumes, and two members that share a data directory.

use std::fs;
use std::path::{Path, PathBuf};

use howdah_postgres::directory::{self, SetAside};
use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, give, wait_until};
use crate::etcd::Etcd;
use crate::small::Small;

fn volume(node: &Node, name: &str) -> String {
    let path = node.dir.join(name);
    fs::create_dir(&path).unwrap();
    give(&path);
    path.display().to_string()
}

/// A clone puts the WAL and the tablespace where the member's settings say. A reinitialization can reuse those directories.
#[test]
fn wal_and_a_tablespace_on_volumes_of_their_own_are_copied_and_copied_anew() {
    let etcd = Etcd::start();
    let (mut cluster, [wal, table]) = with_places(&etcd);
    cluster.nodes[1].start();
    cluster.await_healthy();
    let node = &cluster.nodes[1];
    let is_in_place = || {
        let linked = fs::read_link(node.data().join("pg_wal"));
        assert_eq!(linked.unwrap(), wal);
        assert_eq!(node.query("SELECT count(*) FROM kept"), "1000");
        assert_eq!(names_in(&table).len(), 1, "{:?}", names_in(&table));
    };
    is_in_place();

    let before = node.postmaster().expect("it runs");
    let (status, answer) = node.ask("POST", "/reinitialize", "{}").unwrap();
    assert_eq!(status, 200, "{answer}");
    wait_until("the copy is made anew", TIMEOUT, || {
        node.postmaster().is_some_and(|pid| pid != before) && node.streams()
    });
    is_in_place();
}

/// Linux distributions keep the configuration apart from the data.
#[test]
fn a_cluster_is_created_with_its_configuration_in_another_directory() {
    let mut cluster = Cluster::prepare(2);
    for node in &mut cluster.nodes {
        let place = node.dir.join("conf").display().to_string();
        let setting = "PATRONI_POSTGRESQL_CONFIG_DIR".to_owned();
        node.environment.insert(setting, place);
        node.start();
    }
    cluster.await_healthy();
    for node in &cluster.nodes {
        let file = node.dir.join("conf/postgresql.conf").display().to_string();
        assert_eq!(node.query("SHOW config_file"), file);
        // The settings that initdb wrote are in effect in the other directory.
        assert_ne!(node.query("SHOW lc_messages"), "");
        assert_eq!(node.query("SHOW log_timezone"), node.query("SHOW timezone"));
    }
}

/// Other images keep neither `postgresql.conf` nor `pg_hba.conf` in the data directory.
#[test]
fn a_data_directory_without_configuration_files_gets_some() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());
    let is_configuration = |name: &str| name.contains(".conf") && !name.contains("auto");
    for name in names_in(&node.data())
        .iter()
        .filter(|name| is_configuration(name))
    {
        fs::remove_file(node.data().join(name)).unwrap();
    }
    node.start();
    cluster.await_healthy();
    assert_eq!(cluster.nodes[0].query("SELECT 1"), "1");
}

/// This happens with a copied configuration, or with containers that see each other's processes. Neither agent may touch the other's server or data.
#[test]
fn a_second_agent_on_a_data_directory_waits_until_the_first_has_gone() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 2);
    let data = cluster.nodes[0].data().display().to_string();
    cluster.nodes[0].start();
    cluster.await_healthy();
    cluster.nodes[0].query("CREATE TABLE kept AS SELECT 1 AS v");
    let before = cluster.nodes[0].postmaster();

    let second = &mut cluster.nodes[1];
    let setting = "PATRONI_POSTGRESQL_DATA_DIR".to_owned();
    second.environment.insert(setting, data.clone());
    second.start();
    second.await_log(&format!("works on {data}"));
    assert_eq!(cluster.nodes[0].postmaster(), before);
    assert!(cluster.nodes[0].is_primary());

    assert!(cluster.nodes[0].stop().success());
    wait_until("the second has taken over", TIMEOUT, || {
        cluster.nodes[1].is_primary()
    });
    assert_eq!(cluster.nodes[1].query("SELECT v FROM kept"), "1");
}

/// The orphaned base backup and the next agent must not write to the data directory at the same time.
#[test]
fn a_copy_that_a_killed_agent_has_left_at_work_is_ended_before_the_next_begins() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 2);
    cluster.nodes[0].start();
    cluster.await_healthy();
    let copying = &mut cluster.nodes[1];
    let slow = ("PATRONI_POSTGRESQL_BASEBACKUP", "[{max-rate: 32k}]");
    copying
        .environment
        .insert(slow.0.to_owned(), slow.1.to_owned());
    copying.start();
    let begun = copying.data().join(".howdah-incomplete");
    wait_until("the copy has begun", TIMEOUT, || begun.exists());
    copying.signal(Signal::KILL);
    copying.ended(TIMEOUT);
    copying.environment.remove(slow.0);
    copying.start();
    copying.await_log("terminating processes that a killed agent left running");
    cluster.await_healthy();
}

/// Starts a leader with a tablespace, and prepares a second member without starting it. Also returns that member's WAL and tablespace directories.
fn with_places(etcd: &Etcd) -> (Cluster, [PathBuf; 2]) {
    let (mut cluster, _wires) = Cluster::prepare_over(etcd, 2);
    let source = volume(&cluster.nodes[0], "table");
    cluster.nodes[0].start();
    cluster.await_healthy();
    cluster.nodes[0].query(&format!("CREATE TABLESPACE apart LOCATION '{source}'"));
    cluster.nodes[0].query("CREATE TABLE kept TABLESPACE apart AS SELECT generate_series(1, 1000)");
    let node = &mut cluster.nodes[1];
    let (wal, table) = (volume(node, "wal"), volume(node, "table"));
    node.environment.insert(
        "PATRONI_POSTGRESQL_BASEBACKUP".to_owned(),
        format!("[{{waldir: '{wal}'}}, {{tablespace-mapping: '{source}={table}'}}]"),
    );
    (cluster, [PathBuf::from(wal), PathBuf::from(table)])
}

fn names_in(place: &Path) -> Vec<String> {
    let entries = fs::read_dir(place).unwrap();
    let mut names: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// The data volume is lost, but the WAL and tablespace volumes are not. Another cluster also has files in the tablespace directory.
#[test]
fn a_member_that_has_lost_its_data_directory_alone_is_copied_beside_what_is_left() {
    let etcd = Etcd::start();
    let (mut cluster, [wal, table]) = with_places(&etcd);
    cluster.nodes[1].start();
    cluster.await_healthy();
    let own = names_in(&table);
    assert_eq!(own.len(), 1, "{own:?}");
    for name in ["lost+found", "PG_9.6_201608131"] {
        fs::create_dir(table.join(name)).unwrap();
        fs::write(table.join(name).join("theirs"), "").unwrap();
    }
    let node = &mut cluster.nodes[1];
    assert!(node.stop().success());
    let waited = names_in(&wal);
    fs::remove_dir_all(node.data()).unwrap();
    node.start();
    cluster.await_healthy();
    let node = &cluster.nodes[1];
    assert_eq!(node.query("SELECT count(*) FROM kept"), "1000");
    assert_eq!(fs::read_link(node.data().join("pg_wal")).unwrap(), wal);
    assert_eq!(names_in(&wal.join("howdah-remains")), waited);
    assert_eq!(names_in(&table.join("howdah-remains")), own);

    // A reinitialization removes only this member's files.
    let before = node.postmaster();
    let (status, answer) = node.ask("POST", "/reinitialize", "{}").unwrap();
    assert_eq!(status, 200, "{answer}");
    wait_until("the copy is made anew", TIMEOUT, || {
        node.postmaster().is_some_and(|pid| Some(pid) != before) && node.streams()
    });
    assert_eq!(node.query("SELECT count(*) FROM kept"), "1000");
    for name in ["lost+found", "PG_9.6_201608131"] {
        assert!(table.join(name).join("theirs").exists(), "{name}");
    }
}

/// Two members run on one machine, and the second has no tablespace mapping.
#[test]
fn a_copy_does_not_touch_the_tablespace_of_its_source() {
    let etcd = Etcd::start();
    let (mut cluster, _) = with_places(&etcd);
    cluster.nodes[1].environment.clear();
    let proxy = cluster.nodes[0].environment["PATRONI_ETCD3_PROXY"].clone();
    let setting = "PATRONI_ETCD3_PROXY".to_owned();
    cluster.nodes[1].environment.insert(setting, proxy);
    cluster.nodes[1].start();
    cluster.nodes[1].await_log("/table is in use by another server");
    let leader = &cluster.nodes[0];
    assert_eq!(leader.query("SELECT count(*) FROM kept"), "1000");
    leader.query("CHECKPOINT");
    assert_eq!(names_in(&leader.dir.join("table")).len(), 1);
}

#[test]
fn a_directory_that_cannot_be_set_aside_leaves_the_older_copy_whole() {
    let root = tempfile::tempdir().unwrap();
    let [data, wal, older, older_wal] =
        ["data", "wal", "data.diverged", "wal.diverged"].map(|name| root.path().join(name));
    for place in [&data, &wal, &older, &older_wal] {
        fs::create_dir(place).unwrap();
    }
    let _volume = Small::mount(&data, "size=1m");
    std::os::unix::fs::symlink(&wal, data.join("pg_wal")).unwrap();
    let files = [older.join("PG_VERSION"), older_wal.join("segment")];
    for file in &files {
        fs::write(file, "").unwrap();
    }
    let SetAside::NotKept { reason } = directory::set_aside_diverged(&data, u64::MAX, true) else {
        panic!("a mount point was renamed");
    };
    assert!(files.iter().all(|file| file.exists()), "{reason}");
    assert!(reason.contains("mount point"), "{reason}");
}
