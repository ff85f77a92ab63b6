//! Backups enabled by a single variable: WAL archiving, the first and later backups, and their failures. The tests run the real pgBackRest.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use testkit::members::{Member as _, Members as _};
use testkit::processes::backups::BACKUP_TIMEOUT;
use testkit::wait::wait_for;

use crate::cluster::{Cluster, Node, TIMEOUT, give, short_lease, wait_until};
use crate::etcd::Etcd;
use crate::restore::ctl;
use crate::small::Small;
use crate::stanzas::{await_writes, restored, write};

/// A directory that the members may write to.
pub(crate) fn repository() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    give(dir.path());
    dir
}

pub(crate) fn at(dir: &Path) -> (&'static str, &str) {
    ("PATRONI_BACKUP_REPOSITORY", dir.to_str().unwrap())
}

/// Every file below a directory.
pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let below = |path: PathBuf| match path.is_dir() && !path.is_symlink() {
        true => files(&path),
        false => vec![path],
    };
    entries.flat_map(below).collect()
}

const WAITING: &str =
    "SELECT count(*) FROM pg_ls_dir('pg_wal/archive_status') AS name WHERE name LIKE '%.ready'";

#[test]
fn one_variable_is_enough_for_an_archive_and_a_first_backup() {
    let dir = repository();
    let variables = [at(dir.path()), ("PGBACKREST_COMPRESS_TYPE", "none")];
    let cluster = Cluster::start_with(2, &variables);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    node.await_backups(&["full"]);
    let told = node.backups();
    assert_eq!(told["stanza"], "demo");
    assert!(
        told["earliest"].is_string() && told["next"].is_string(),
        "{told}"
    );
    assert_eq!(told["trouble"], Value::Null);

    // The user's own pgBackRest variable also reaches the archiver, so no segment is compressed.
    node.query("SELECT pg_switch_wal()");
    let is_wal = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_str().unwrap();
        path.starts_with(dir.path().join("archive/demo")) && name.starts_with("0000000")
    };
    wait_until("everything is archived", TIMEOUT, || {
        node.query(WAITING) == "0"
    });
    let segments: Vec<PathBuf> = files(dir.path()).into_iter().filter(is_wal).collect();
    assert!(segments.len() > 1, "{segments:?}");
    let is_packed = |path: &PathBuf| path.extension().is_some_and(|it| it == "zst");
    assert!(!segments.iter().any(is_packed), "{segments:?}");

    // The standby also lists the backup, and is configured to restore from the archive.
    let standby = &cluster.nodes[cluster.others(leader)[0]];
    standby.await_backups(&["full"]);
    assert!(
        standby
            .query("SHOW restore_command")
            .contains("archive-get")
    );
    let file = standby.dir.join("data.pgbackrest/pgbackrest.conf");
    let mode = fs::metadata(file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let (status, text) = standby.ask("POST", "/backup", "").unwrap();
    assert_eq!(status, 503, "{text}");
    let (status, text) = node.ask("POST", "/backup", r#"{"type": "diff"}"#).unwrap();
    assert_eq!((status, text.as_str()), (202, "A backup has begun: diff"));
    let (status, text) = node.ask("POST", "/backup", "").unwrap();
    assert_eq!(
        (status, text.as_str()),
        (409, "A backup is already running: diff")
    );
    node.await_backups(&["full", "diff"]);
}

/// pgBackRest's own variables add a second repository. Each repository has its own backups, which do not expire those of the other.
#[test]
fn a_second_repository_has_its_own_backups_and_one_that_is_lost_is_not_missed() {
    let dir = repository();
    let second = repository();
    let variables = [
        at(dir.path()),
        ("PGBACKREST_REPO2_TYPE", "posix"),
        ("PGBACKREST_REPO2_PATH", second.path().to_str().unwrap()),
    ];
    let cluster = Cluster::start_with(1, &variables);
    let node = &cluster.nodes[0];
    node.await_backups(&["full", "full"]);
    let there = || {
        let told = node.backups();
        let backups = told["backups"].as_array().cloned().unwrap_or_default();
        let numbers = backups.iter().map(|made| made["repository"].as_u64());
        numbers.collect::<Vec<_>>()
    };
    assert_eq!(there(), [Some(1), Some(2)]);
    let next = node.backups()["next"].clone();
    assert!(next.as_str() > node.backups()["latest"].as_str(), "{next}");
    let (status, text) = node.ask("POST", "/backup", "").unwrap();
    assert_eq!(status, 202, "{text}");
    node.await_backups(&["full", "full", "incr", "incr"]);

    // When the first repository loses its backups and archive, the restore uses the second.
    node.query("CREATE TABLE kept AS SELECT 1 AS v");
    let then = node.query("SELECT clock_timestamp()");
    node.query("DROP TABLE kept");
    for folder in ["backup", "archive"] {
        fs::remove_dir_all(dir.path().join(folder)).unwrap();
    }
    ctl(node, &["backup", "now", "--new-repository"]).unwrap();
    let wish = format!("{{\"target_time\": \"{then}\"}}");
    wait_until("it is restored from the second", BACKUP_TIMEOUT, || {
        let _refused = node.ask("POST", "/restore", &wish);
        node.sql("SELECT v FROM kept") == Ok("1".to_owned())
    });
}

/// A second cluster with the same name is given the same repository, once it has data.
#[test]
fn a_second_cluster_leaves_the_place_of_the_first_alone_and_serves_all_the_same() {
    let dir = repository();
    let first = Cluster::start_with(1, &[at(dir.path())]);
    first.nodes[0].await_backups(&["full"]);
    let mut second = Cluster::start(1);
    let (name, place) = at(dir.path());
    second.nodes[0].stop();
    second.nodes[0]
        .environment
        .insert(name.to_owned(), place.to_owned());
    second.nodes[0].start();
    second.await_healthy();
    let node = &second.nodes[0];
    node.await_trouble("belongs to another cluster");
    node.await_log("give it its own name with PATRONI_BACKUP_STANZA");
    assert_eq!(
        node.kinds(),
        [""; 0],
        "the first one's backups are not told as its own"
    );
    for _ in 1..=3 {
        node.query("CREATE TABLE IF NOT EXISTS t (v int); INSERT INTO t VALUES (1)");
        node.query("SELECT pg_switch_wal()");
    }
    // WAL that cannot be archived must not pile up, or it would fill the disk.
    wait_until("no WAL is kept for the archive", BACKUP_TIMEOUT, || {
        node.query(WAITING) == "0"
    });
    let node = &first.nodes[0];
    node.query("CREATE TABLE t (v int)");
    node.query("SELECT pg_switch_wal()");
    wait_until("the first one archives as before", TIMEOUT, || {
        node.query(WAITING) == "0"
    });
    assert_eq!(node.kinds(), ["full"]);
}

#[test]
fn a_repository_that_lets_nobody_in_stops_nobody_and_is_used_once_it_does() {
    let dir = repository();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o000)).unwrap();
    let cluster = Cluster::start_with(1, &[at(dir.path()), ("PATRONI_BACKUP_START_ANEW", "on")]);
    let node = &cluster.nodes[0];
    node.await_trouble("Permission denied");
    node.query("CREATE TABLE t (v int)");
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
    node.await_backups(&["full"]);
    assert_eq!(node.backups()["trouble"], Value::Null);
}

#[test]
fn a_full_repository_is_told_and_used_again_once_there_is_room() {
    let dir = repository();
    let small = Small::mount(dir.path(), "size=1m");
    let cluster = Cluster::start_with(1, &[at(dir.path())]);
    let node = &cluster.nodes[0];
    node.await_trouble("unable to write");
    node.query("CREATE TABLE t (v int)");
    let remount = ["-o", "remount,size=200m"];
    let status = Command::new("mount").args(remount).arg(dir.path()).status();
    assert!(status.unwrap().success());
    node.await_backups(&["full"]);
    drop(cluster);
    drop(small);
}

#[test]
fn a_repository_that_is_full_at_the_first_start_gets_a_backup_once_there_is_room() {
    let dir = repository();
    let small = Small::mount(dir.path(), "size=100m");
    let filler = dir.path().join("filler");
    fs::write(&filler, vec![0; 100 << 20]).unwrap();
    let cluster = Cluster::start_with(1, &[at(dir.path())]);
    let node = &cluster.nodes[0];
    node.await_trouble("No space left");
    fs::remove_file(filler).unwrap();
    wait_until("there is a backup", TIMEOUT * 2, || {
        node.kinds() == ["full"]
    });
    drop(cluster);
    drop(small);
}

#[test]
fn a_backup_that_fails_on_its_base_is_followed_by_a_full_one_at_once() {
    let dir = repository();
    let cluster = Cluster::start_with(1, &[at(dir.path())]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    let back_up = || {
        wait_until("no backup runs", TIMEOUT, || {
            node.backups()["running"].is_null()
        });
        ctl(node, &["backup", "now", "--type=incr"]).unwrap()
    };
    back_up();
    assert_eq!(node.kinds(), ["full", "incr"]);
    for name in ["backup.manifest", "backup.manifest.copy"] {
        fs::write(dir.path().join("backup/demo/latest").join(name), "damage").unwrap();
    }
    back_up();
    assert_eq!(node.kinds(), ["full", "incr", "full"]);
    node.await_log("the incr backup has failed");
}

/// While the repository rejects writes, PostgreSQL keeps its WAL until its own disk is full.
#[test]
fn a_disk_that_was_filled_by_waiting_wal_goes_on_with_more_room() {
    let dir = repository();
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let volume = node.dir.join("volume");
    fs::create_dir(&volume).unwrap();
    let small = Small::mount(&volume, "size=200m,mode=700");
    let data = volume.join("data").display().to_string();
    for (name, value) in [at(dir.path()), ("PATRONI_POSTGRESQL_DATA_DIR", &data)] {
        node.environment.insert(name.to_owned(), value.to_owned());
    }
    node.start();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    let allow = |mode: &str| {
        let changing = Command::new("chmod")
            .args(["-R", mode])
            .arg(dir.path())
            .status();
        assert!(changing.unwrap().success());
    };
    allow("a-w");
    node.query("CREATE TABLE t (v int)");
    let mut written = 0;
    wait_until("the disk is full", TIMEOUT, || {
        let done = node.sql(&format!(
            "INSERT INTO t VALUES ({written}); SELECT pg_switch_wal()"
        ));
        written += u32::from(done.is_ok());
        done.is_err_and(|error| error.contains("No space left on device"))
    });
    allow("u+w");
    let remount = ["-o", "remount,size=400m"];
    let status = Command::new("mount").args(remount).arg(&volume).status();
    assert!(status.unwrap().success());
    wait_until("it takes writes", BACKUP_TIMEOUT, || {
        node.sql("INSERT INTO t VALUES (-1)").is_ok()
    });
    let there = node.query("SELECT count(*) FROM t WHERE v >= 0");
    assert!(there.parse::<u32>().unwrap() >= written);
    wait_until("everything is archived", BACKUP_TIMEOUT, || {
        node.query(WAITING) == "0"
    });
    drop(cluster);
    drop(small);
}

/// A backup is due every minute. The next leader reads the time of the last backup from the repository.
#[test]
fn a_leader_that_is_killed_in_the_middle_of_a_backup_leaves_it_to_the_next_one() {
    short_lease();
    let dir = repository();
    let mut cluster = Cluster::prepare(3);
    for node in &mut cluster.nodes {
        let settings = [at(dir.path()), ("PATRONI_BACKUP_SCHEDULE", "* * * * *")];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
        node.environment.extend(settings);
        node.start();
    }
    cluster.await_healthy();
    let old = cluster.await_primary();
    cluster.nodes[old].await_backups(&["full"]);
    // The API shows when pgBackRest is running.
    let is_running = || cluster.nodes[old].backups()["running"].is_object();
    wait_until("the next one begins by itself", BACKUP_TIMEOUT, is_running);
    cluster.nodes[old].kill();
    let new = cluster.await_other(old, TIMEOUT);
    let node = &cluster.nodes[new];
    wait_until("the next leader makes it", BACKUP_TIMEOUT, || {
        let kinds = node.kinds();
        kinds.first().is_some_and(|kind| kind == "full") && kinds.iter().any(|kind| kind == "incr")
    });
    node.await_log("backups: made one, incr");
}

/// The replica restores the last backup, so the leader only has to send the WAL written since.
#[test]
fn a_replica_begins_with_the_last_backup() {
    let dir = repository();
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 2);
    for node in &mut cluster.nodes {
        let (name, place) = at(dir.path());
        node.environment.insert(name.to_owned(), place.to_owned());
    }
    cluster.nodes[0].start();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE later AS SELECT 1 AS v");
    cluster.nodes[1].start();
    cluster.await_healthy();
    let replica = &cluster.nodes[1];
    replica.await_log("replica has been created using backup");
    wait_until("it has what was written since", TIMEOUT, || {
        replica.sql("SELECT v FROM later") == Ok("1".to_owned())
    });
}

/// A trial restore is due every minute.
#[test]
fn a_restore_is_tried_and_tells_a_good_backup_from_a_damaged_one() {
    let dir = repository();
    let variables = [
        at(dir.path()),
        ("PATRONI_BACKUP_TRIAL_SCHEDULE", "* * * * *"),
    ];
    let cluster = Cluster::start_with(1, &variables);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    let trial = || node.backups()["trial"].clone();
    wait_until("a restore was tried", BACKUP_TIMEOUT, || {
        trial().is_object()
    });
    assert_eq!(trial()["failed"], Value::Null, "{}", node.backups());
    let left = node.dir.join("data.pgbackrest/trial");
    assert!(!left.exists(), "the copy is removed");

    let largest = files(&dir.path().join("backup/demo"))
        .into_iter()
        .max_by_key(|path| fs::metadata(path).unwrap().len());
    let largest = largest.unwrap();
    let mut bytes = fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle..middle + 4096].fill(0);
    fs::write(&largest, bytes).unwrap();
    // This takes a while, because pgBackRest retries what it cannot read and runs at low priority.
    wait_until("the next one fails", BACKUP_TIMEOUT, || {
        trial()["failed"].is_string()
    });
    node.await_log("the trial restore failed");
}

/// A network mount hangs like this when its server is gone.
#[test]
fn a_repository_that_hangs_does_not_block_the_loop() {
    short_lease();
    let dir = repository();
    let (variable, path) = at(dir.path());
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    node.environment = node.variables();
    for (name, value) in [
        (variable, path),
        ("HOWDAH_CONTAINER", "1"),
        ("PATRONI_THROWAWAY", "on"),
        ("PATRONI_BACKUP_START_ANEW", "on"),
    ] {
        node.environment.insert(name.to_owned(), value.to_owned());
    }
    let stanza = format!("{path}/archive/demo");
    let tracer = [
        "strace",
        "-DD",
        "-f",
        "--seccomp-bpf",
        "-P",
        path,
        "-P",
        &stanza,
    ];
    let hang = ["--trace=statx", "--inject=statx:delay_enter=90s"];
    let program = [&tracer[..], &hang, &[env!("CARGO_BIN_EXE_howdah")]].concat();
    node.program = Some(program.into_iter().map(PathBuf::from).collect());
    node.start();
    // The tracer logs each call as it begins.
    node.await_log(&format!("statx(AT_FDCWD, \"{path}"));
    wait_until("the member leads", TIMEOUT, || node.is_primary());
    node.kill();
}

/// Makes an empty directory that the members may write to, as a share leaves one when it is unmounted.
fn mount_point(path: &Path) {
    fs::create_dir(path).unwrap();
    give(path);
}

#[test]
fn a_lost_repository_is_begun_anew_only_on_command_or_under_other_settings() {
    let dir = repository();
    let mounted = dir.path().join("backups");
    mount_point(&mounted);
    let mut cluster = Cluster::start_with(1, &[at(&mounted)]);
    let node = &mut cluster.nodes[0];
    node.await_backups(&["full"]);
    let lose = |node: &mut Node, (name, value): (&str, &Path)| {
        assert!(node.stop().success());
        for folder in ["archive", "backup"] {
            fs::remove_dir_all(mounted.join(folder)).unwrap();
        }
        (node.environment).insert(name.to_owned(), value.display().to_string());
        node.start();
        await_writes(node);
    };
    // A new store does not know the repository, but the member does.
    lose(node, ("PATRONI_RAFT_DATA_DIR", &node.dir.join("new-store")));
    let refusal = ctl(node, &["backup", "now"]).unwrap_err();
    assert!(refusal.contains("is it mounted?"), "{refusal}");
    assert!(files(&mounted).is_empty());
    ctl(node, &["backup", "now", "--new-repository"]).unwrap();
    assert_eq!(node.kinds(), ["full"]);

    lose(node, ("PATRONI_BACKUP_STANZA", Path::new("other")));
    node.await_backups(&["full"]);
}

#[test]
fn a_leader_that_has_never_seen_the_repository_keeps_its_wal_until_that_is_mounted() {
    let (dir, etcd) = (repository(), Etcd::start());
    let (mounted, share) = (dir.path().join("backups"), dir.path().join("share"));
    mount_point(&mounted);
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 2);
    for node in &mut cluster.nodes {
        let (name, value) = at(&mounted);
        node.environment.insert(name.to_owned(), value.to_owned());
    }
    cluster.nodes[0].start();
    cluster.nodes[0].await_backups(&["full"]);
    write(&cluster.nodes[0], "early");
    fs::rename(&mounted, &share).unwrap();
    mount_point(&mounted);
    cluster.nodes[1].start();
    cluster.await_healthy();
    cluster.switchover(1);
    let node = &cluster.nodes[1];
    await_writes(node);
    node.query("INSERT INTO words VALUES ('held')");
    let refusal = ctl(node, &["backup", "now"]).unwrap_err();
    assert!(refusal.contains("is it mounted?"), "{refusal}");
    assert!(files(&mounted).is_empty());

    fs::rename(&share, &mounted).unwrap();
    write(node, "late");
    // The last leader's WAL follows when the member next tries to archive it. Until then a restore is refused.
    let words = wait_for("the archive has no gap", TIMEOUT, || {
        restored(&mounted, &[]).ok()
    });
    assert_eq!(words, "early held late");
}

#[test]
fn the_check_names_a_standby_that_has_another_repository() {
    let (first, second) = (repository(), repository());
    let mut cluster = Cluster::start_with(2, &[at(first.path())]);
    let leader = cluster.await_primary();
    let standby = cluster.others(leader)[0];
    cluster.nodes[leader].await_backups(&["full"]);
    let check = |cluster: &Cluster| ctl(&cluster.nodes[leader], &["check"]).unwrap_err();
    let said = check(&cluster);
    assert!(!said.contains("backup ("), "{said}");

    let node = &mut cluster.nodes[standby];
    assert!(node.stop().success());
    let (name, value) = at(second.path());
    node.environment.insert(name.to_owned(), value.to_owned());
    node.start();
    cluster.await_healthy();
    cluster.switchover(standby);
    cluster.nodes[standby].await_backups(&["full"]);
    let (said, name) = (check(&cluster), &cluster.nodes[leader].name);
    let finding = format!("backup ({name}): this member sees none of the leader's backups");
    assert!(said.contains(&finding), "{said}");
}

/// A member reads the repository as soon as it starts, before it knows its own data. That reading cannot tell that the stanza is missing.
#[test]
fn a_member_that_leads_before_its_first_reading_has_ended_begins_no_second_repository() {
    let dir = repository();
    let mounted = dir.path().join("backups");
    mount_point(&mounted);
    let mut cluster = Cluster::start_with(1, &[at(&mounted)]);
    let node = &mut cluster.nodes[0];
    node.await_backups(&["full"]);
    assert!(node.stop().success());
    fs::rename(&mounted, dir.path().join("unmounted")).unwrap();
    mount_point(&mounted);

    let (program, leads) = (node.dir.join("pgbackrest"), node.dir.join("leads"));
    let slow = format!(
        "#!/bin/sh\ncase $* in *info*) until [ -e {} ]; do sleep 0.05; done ;; esac\nexec /usr/bin/pgbackrest \"$@\"\n",
        leads.display()
    );
    fs::write(&program, slow).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:/usr/bin:/bin", node.dir.display());
    node.environment.insert("PATH".to_owned(), path);
    node.start();
    await_writes(node);
    fs::write(leads, "").unwrap();

    let refusal = ctl(node, &["backup", "now"]).unwrap_err();
    assert!(refusal.contains("is it mounted?"), "{refusal}");
    assert!(files(&mounted).is_empty());
}
