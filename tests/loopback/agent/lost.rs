//! A cluster that has lost everything but its backups.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use testkit::members::{Member as _, Members as _};

use crate::backups::{at, files, repository};
use crate::bucket::Bucket;
use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};
use crate::copies::{archive_everything, copy_of, prepare_copy};
use crate::etcd::Etcd;
use crate::stanzas::{WORDS, await_writes, restored, write};

/// Kills the members, and empties their volumes.
pub(crate) fn lose(cluster: &mut Cluster) {
    for node in &cluster.nodes {
        node.signal_all(rustix::process::Signal::STOP);
    }
    for node in &mut cluster.nodes {
        node.kill();
        for path in fs::read_dir(&node.dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
        {
            fs::remove_dir_all(&path)
                .or_else(|_| fs::remove_file(&path))
                .unwrap();
        }
    }
}

fn configuration(node: &Node) -> Value {
    serde_json::from_str(&node.ask("GET", "/config", "").unwrap().1).unwrap()
}

/// The backup task records the configuration before it answers a request for a backup that does not exist.
fn await_record(leader: &Node) {
    wait_until("the configuration is recorded", TIMEOUT * 2, || {
        leader
            .ask("POST", "/keep_backup", r#"{"backup": "none"}"#)
            .is_some_and(|it| it.1.contains("no backup"))
    });
}

/// The harness gives the timings as a variable, and no other setting.
#[test]
fn the_same_members_bring_rows_and_settings_back_twice() {
    short_lease();
    let bucket = Bucket::start(2100, true);
    let mut cluster = bucket.members(
        3,
        &[
            ("PATRONI_BACKUP_PASSPHRASE", "correct horse"),
            ("PATRONI_BACKUP_RESTORE_IF_LOST", "on"),
        ],
    );
    let leader = &cluster.nodes[cluster.await_primary()];
    leader.await_backups(&["full"]);
    leader.query("CREATE TABLE sales (v int)");
    for (round, memory, connections) in [(1, "64MB", 150), (2, "96MB", 200)] {
        let parameters = format!(
            r#"{{"work_mem": "{memory}", "timezone": "Europe/Berlin", "max_connections": {connections}}}"#
        );
        cluster.configure(&format!(
            r#"{{"synchronous_mode": true, "postgresql": {{"parameters": {parameters}}}}}"#
        ));
        let leader = &cluster.nodes[cluster.await_primary()];
        wait_until("the setting applies", TIMEOUT, || {
            leader.query("SHOW work_mem") == memory
        });
        await_record(leader);
        leader.query(&format!("INSERT INTO sales VALUES ({round})"));
        let before = configuration(leader);
        archive_everything(leader);

        lose(&mut cluster);
        cluster.nodes.iter_mut().for_each(Node::start);
        wait_until("the cluster is back", TIMEOUT * 4, || {
            cluster.primary().is_some()
        });
        cluster.await_healthy();
        let leader = &cluster.nodes[cluster.await_primary()];
        assert_eq!(
            leader.query("SELECT count(*) FROM sales"),
            round.to_string()
        );
        assert_eq!(configuration(leader), before);
        let settings = "SELECT current_setting('work_mem'), current_setting('timezone'), current_setting('max_connections')";
        assert_eq!(
            leader.query(settings),
            format!("{memory}|Europe/Berlin|{connections}")
        );
        wait_until("a standby is synchronous", TIMEOUT, || {
            leader.query("SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'")
                == "1"
        });
    }
}

#[test]
fn neither_an_empty_cluster_nor_an_older_source_takes_the_place_of_the_backups() {
    short_lease();
    let dir = repository();
    let source = Cluster::start_with(1, &[at(dir.path())]);
    source.nodes[0].await_backups(&["full"]);
    let mut cluster = copy_of(dir.path(), "second", &[]);
    wait_until("the copy leads", TIMEOUT * 4, || {
        cluster.nodes[0].is_primary()
    });
    cluster.nodes[0].await_backups(&["full"]);
    await_record(&cluster.nodes[0]);
    cluster.nodes[0].query("CREATE TABLE since AS SELECT 1 AS v");
    archive_everything(&cluster.nodes[0]);
    lose(&mut cluster);

    let node = &mut cluster.nodes[0];
    node.start();
    assert!(!node.ended(TIMEOUT).success());
    node.await_log("set PATRONI_BACKUP_RESTORE_IF_LOST=on");
    node.environment
        .insert("PATRONI_BACKUP_RESTORE_IF_LOST".to_owned(), "on".to_owned());
    node.start();
    wait_until("the cluster is back", TIMEOUT * 4, || node.is_primary());
    assert_eq!(node.query("SELECT v FROM since"), "1");

    let mut empty = Cluster::prepare(1);
    let node = &mut empty.nodes[0];
    let (name, place) = at(dir.path());
    node.environment.insert(name.to_owned(), place.to_owned());
    node.start();
    assert!(!node.ended(TIMEOUT).success());
    node.await_log("has backups of demo");
    node.await_log("set PATRONI_BACKUP_START_ANEW=on");
    node.environment
        .insert(START_ANEW.0.to_owned(), START_ANEW.1.to_owned());
    node.start();
    node.await_trouble("belongs to another cluster");
    node.query("CREATE TABLE anew ()");
}

const RESTORE_IF_LOST: (&str, &str) = ("PATRONI_BACKUP_RESTORE_IF_LOST", "on");

#[test]
fn a_repository_that_was_left_out_does_not_stand_in_for_one_that_is_away() {
    use std::os::unix::fs::PermissionsExt as _;

    let (theirs, own) = (repository(), repository());
    let other = Cluster::start_with(1, &[at(theirs.path())]);
    other.nodes[0].await_backups(&["full"]);
    write(&other.nodes[0], "theirs");
    drop(other);
    let mut cluster = Cluster::start_with(1, &[at(own.path()), RESTORE_IF_LOST]);
    let node = &mut cluster.nodes[0];
    node.await_backups(&["full"]);
    node.stop();
    let second = theirs.path().display().to_string();
    (node.environment).insert("PGBACKREST_REPO2_PATH".to_owned(), second);
    node.start();
    await_writes(node);
    write(node, "own");
    node.back_up();

    let mount_point = repository();
    for (place, mode) in [(&own, 0), (&mount_point, 0o700)] {
        lose(&mut cluster);
        let node = &mut cluster.nodes[0];
        fs::set_permissions(place, fs::Permissions::from_mode(mode)).unwrap();
        let (name, value) = at(place.path());
        node.environment.insert(name.to_owned(), value.to_owned());
        node.start();
        wait_until("the member decides", TIMEOUT * 4, || {
            node.is_primary() || node.has_ended()
        });
        assert!(node.has_ended(), "{}", node.query(WORDS));
        assert!(!node.ended(TIMEOUT).success());
        node.await_log("repository 2 has another cluster's data");
    }
    let node = &mut cluster.nodes[0];
    fs::set_permissions(&own, fs::Permissions::from_mode(0o700)).unwrap();
    let (name, value) = at(own.path());
    node.environment.insert(name.to_owned(), value.to_owned());
    node.start();
    wait_until("the cluster is back", TIMEOUT * 4, || node.is_primary());
    assert_eq!(node.query(WORDS), "own");
    assert_eq!(restored(theirs.path(), &[]).unwrap(), "theirs");
}

#[test]
fn a_backup_is_kept_in_both_repositories_and_the_second_outlives_the_first() {
    let (first, second) = (repository(), repository());
    let variables = [
        at(first.path()),
        ("PGBACKREST_REPO2_PATH", second.path().to_str().unwrap()),
        RESTORE_IF_LOST,
    ];
    let mut cluster = Cluster::start_with(1, &variables);
    let node = &cluster.nodes[0];
    wait_until("the second repository has its turn", TIMEOUT * 4, || {
        node.backups()["backups"][0].is_object()
    });
    crate::restore::ctl(node, &["backup", "now", "--keep"]).unwrap();
    let listed = node.backups()["backups"].as_array().unwrap().clone();
    let kept = listed.iter().filter(|it| it["kept"] == true);
    assert_eq!(Vec::from_iter(kept.map(|it| &it["repository"])), [1, 2]);
    write(node, "own");

    lose(&mut cluster);
    for folder in ["backup", "archive"] {
        fs::remove_dir_all(first.path().join(folder)).unwrap();
    }
    let node = &mut cluster.nodes[0];
    node.start();
    wait_until("the cluster is back", TIMEOUT * 4, || node.is_primary());
    assert_eq!(node.query(WORDS), "own");
}

const START_ANEW: (&str, &str) = ("PATRONI_BACKUP_START_ANEW", "on");

/// The files of a stanza, with their contents.
fn stanza(repository: &Path, name: &str) -> BTreeMap<PathBuf, Vec<u8>> {
    let all = ["archive", "backup"].map(|it| files(&repository.join(it).join(name)));
    let read = |path: PathBuf| (path.clone(), fs::read(path).unwrap());
    all.into_iter()
        .flatten()
        .filter(|it| it.is_file())
        .map(read)
        .collect()
}

#[test]
fn a_job_that_starts_anew_leaves_the_last_backups_alone() {
    let dir = repository();
    let (repository, variables) = (dir.path(), &[START_ANEW]);
    let source = Cluster::start_with(1, &[at(repository)]);
    source.nodes[0].await_backups(&["full"]);
    let mut first = copy_of(repository, "nightly", variables);
    first.nodes[0].await_backups(&["full"]);
    await_record(&first.nodes[0]);
    first.nodes[0].query("CREATE TABLE tonight ()");
    archive_everything(&first.nodes[0]);
    assert!(first.nodes[0].stop().success());
    let before = stanza(repository, "nightly");
    for _ in 0..2 {
        let mut night = Cluster::prepare(2);
        for node in &mut night.nodes {
            let copy = prepare_copy(repository, "nightly", variables);
            node.environment.extend(copy.nodes[0].environment.clone());
            node.start();
        }
        wait_until("the copy leads", TIMEOUT * 4, || night.primary().is_some());
        night.await_healthy();
        let at = night.await_primary();
        let (leader, standby) = (&night.nodes[at], &night.nodes[1 - at]);
        leader.query("CREATE TABLE tonight (); SELECT pg_switch_wal()");
        leader.await_log("belongs to an earlier cluster and is left alone");
        leader.await_trouble("archive_mode is off");
        assert_eq!(standby.query("SHOW restore_command"), "");
        standby.await_log("replica has been created using basebackup");
        assert!(
            stanza(repository, "nightly") == before,
            "the stanza was changed"
        );
    }
}

#[test]
fn a_member_that_returns_after_the_restore_keeps_its_unarchived_commits() {
    short_lease();
    let (dir, etcd) = (repository(), Etcd::start());
    let settings = [at(dir.path()), ("PATRONI_BACKUP_RESTORE_IF_LOST", "on")];
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 2);
    for node in &mut cluster.nodes {
        node.environment
            .extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    let [survivor, restored] = &mut cluster.nodes[..] else {
        unreachable!()
    };
    survivor.start();
    survivor.await_backups(&["full"]);
    archive_everything(survivor);
    survivor.query("CREATE TABLE unarchived AS SELECT 1 AS v");
    let file = survivor.query("SELECT pg_relation_filepath('unarchived')");
    survivor.kill();
    etcd.wipe("/service/demo/");
    restored.start();
    wait_until("the cluster is back", TIMEOUT * 4, || {
        restored.is_primary() && restored.sql("CREATE TABLE since ()").is_ok()
    });
    assert!(restored.sql("SELECT v FROM unarchived").is_err());

    survivor.start();
    wait_until("the survivor follows", TIMEOUT * 2, || survivor.streams());
    let entries = fs::read_dir(&survivor.dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut kept = entries.filter(|path| *path != survivor.data());
    assert!(
        kept.any(|path| fs::metadata(path.join(&file)).is_ok_and(|it| it.len() > 0)),
        "{}",
        survivor.log()
    );
}

#[test]
fn a_configuration_that_no_argument_could_hold_comes_back() {
    for encryption in [&[][..], &[("PATRONI_BACKUP_PASSPHRASE", "correct horse")]] {
        let dir = repository();
        let variables = [at(dir.path()), ("PATRONI_BACKUP_RESTORE_IF_LOST", "on")];
        let mut cluster = Cluster::start_with(1, &[&variables, encryption].concat());
        cluster.nodes[0].await_backups(&["full"]);
        cluster.configure(&format!(r#"{{"notes": "{}"}}"#, "x".repeat(150_000)));
        let file = || {
            files(dir.path())
                .into_iter()
                .find(|it| it.to_string_lossy().contains("howdah-configuration"))
        };
        wait_until("the configuration is in the repository", TIMEOUT, || {
            file().is_some()
        });
        await_record(&cluster.nodes[0]);
        assert_eq!(
            fs::read(file().unwrap()).unwrap().is_ascii(),
            encryption.is_empty()
        );
        lose(&mut cluster);
        cluster.nodes[0].start();
        cluster.await_primary();
        assert_eq!(
            configuration(&cluster.nodes[0])["notes"]
                .as_str()
                .map(str::len),
            Some(150_000)
        );
    }
}

#[test]
fn no_cluster_is_created_while_the_repository_cannot_be_read() {
    use std::os::unix::fs::PermissionsExt as _;

    let dir = repository();
    let allow = |mode| fs::set_permissions(&dir, fs::Permissions::from_mode(mode)).unwrap();
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let (name, value) = at(dir.path());
    node.environment.insert(name.to_owned(), value.to_owned());
    allow(0);
    node.start();
    node.await_log("Mend the repository");
    assert!(!node.data().join("PG_VERSION").exists());
    allow(0o700);
    node.await_backups(&["full"]);

    // A member with data does not wait.
    assert!(node.stop().success());
    allow(0);
    node.start();
    wait_until("it leads again", TIMEOUT, || node.is_primary());

    lose(&mut cluster);
    let node = &mut cluster.nodes[0];
    (node.environment).insert("PATRONI_BACKUP_START_ANEW".to_owned(), "on".to_owned());
    node.start();
    wait_until("it starts anew", TIMEOUT, || node.is_primary());
    let said = crate::restore::ctl(node, &["check"]).unwrap_err();
    assert!(said.contains("PATRONI_BACKUP_START_ANEW is on"), "{said}");
}
