//! New clusters restored from another cluster's backups: recovery targets, and what happens when a target cannot be reached.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use testkit::members::{Member as _, Members as _};

use crate::backups::{at, files, repository};
use crate::cluster::{Cluster, Node, TIMEOUT, give, wait_until};
use crate::restore::restore_in_place;
use crate::small::Small;

/// The timeout for a restore, its recovery and two starts, while other tests do the same.
pub(crate) const RESTORED: Duration = Duration::from_secs(180);

/// Starts a member that is restored from the cluster `demo` in the repository `dir`. Its own backups go to `dir` too.
pub(crate) fn copy_of(dir: &Path, scope: &str, variables: &[(&str, &str)]) -> Cluster {
    let mut cluster = prepare_copy(dir, scope, variables);
    cluster.nodes[0].start();
    cluster
}

/// Like `copy_of`, but does not start the member.
pub(crate) fn prepare_copy(dir: &Path, scope: &str, variables: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let settings = [
        ("PATRONI_SCOPE", scope),
        at(dir),
        ("PATRONI_RESTORE_FROM", dir.to_str().unwrap()),
        ("PATRONI_RESTORE_STANZA", "demo"),
    ];
    for (name, value) in settings.iter().chain(variables) {
        let setting = ((*name).to_owned(), (*value).to_owned());
        node.environment.extend([setting]);
    }
    cluster
}

/// Inserts a row, and returns the server's time right after the commit.
fn write(node: &Node, row: u32) -> String {
    node.query(&format!("INSERT INTO sales VALUES ({row})"));
    node.query("SELECT clock_timestamp()")
}

#[track_caller]
pub(crate) fn archive_everything(node: &Node) {
    let last = node.query("SELECT pg_walfile_name(pg_switch_wal())");
    let archived = format!("SELECT last_archived_wal >= '{last}' FROM pg_stat_archiver");
    wait_until("everything is archived", TIMEOUT, || {
        node.query(&archived) == "t"
    });
}

#[test]
fn a_copy_has_everything_that_is_archived_or_is_none() {
    let dir = repository();
    let source = Cluster::start_with(1, &[at(dir.path())]);
    let node = &source.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE sales (v int)");
    for row in 1..=4 {
        write(node, row);
        archive_everything(node);
    }
    let mut segments = files(&dir.path().join("archive/demo"));
    segments.retain(|path| path.extension().is_some_and(|it| it == "zst"));
    segments.sort();
    let segment = &segments[segments.len() - 2];
    let name = segment.file_name().unwrap().to_str().unwrap()[..24].to_owned();
    let whole = fs::read(segment).unwrap();

    // First the segment is truncated, then it is missing.
    fs::write(segment, &whole[..whole.len() / 2]).unwrap();
    let mut cluster = copy_of(dir.path(), "torn", &[]);
    assert!(!cluster.nodes[0].ended(RESTORED).success());
    cluster.nodes[0].await_log(&format!("could not restore file \"{name}\""));
    fs::remove_file(segment).unwrap();
    let mut cluster = copy_of(dir.path(), "missing", &[]);
    assert!(!cluster.nodes[0].ended(RESTORED).success());
    cluster.nodes[0].await_log("is missing or damaged");

    fs::write(segment, whole).unwrap();
    let cluster = copy_of(dir.path(), "whole", &[]);
    let node = &cluster.nodes[0];
    wait_until("the copy leads", RESTORED, || node.is_primary());
    assert_eq!(node.query("SELECT max(v) FROM sales"), "4");
}

#[test]
fn what_lies_before_a_gap_or_after_the_next_backup_can_be_restored() {
    restores_around_a_gap(&[]);
}

/// This version reports success although a recovery has not reached its target.
#[test]
fn a_gap_does_not_pass_for_the_target_on_postgresql_12() {
    let programs = crate::versions::fetch("12");
    restores_around_a_gap(&[("PATRONI_POSTGRESQL_BIN_DIR", programs.trim())]);
}

/// Loses a segment between two backups, and restores to targets before, in and after it.
fn restores_around_a_gap(variables: &[(&str, &str)]) {
    let dir = repository();
    let source = Cluster::start_with(1, &[variables, &[at(dir.path())]].concat());
    let node = &source.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE sales (v int)");
    let before = write(node, 1);
    node.query("SELECT pg_create_restore_point('before')");
    write(node, 2);
    archive_everything(node);
    let in_gap = node.query("WITH t AS (INSERT INTO sales VALUES (3)) SELECT txid_current()");
    archive_everything(node);
    let segments = files(&dir.path().join("archive/demo"));
    let segments = segments.into_iter();
    let lost = segments.filter(|path| path.extension().is_some_and(|it| it == "zst"));
    let lost = lost.max().unwrap();
    let (status, text) = node.ask("POST", "/backup", "").unwrap();
    assert_eq!(status, 202, "{text}");
    node.await_backups(&["full", "incr"]);
    // The repository records the end of a backup only to the second.
    let second = "SELECT date_trunc('second', clock_timestamp())";
    let ended = node.query(second);
    wait_until("another second", TIMEOUT, || node.query(second) != ended);
    let after = write(node, 4);
    node.query("SELECT pg_create_restore_point('after')");
    write(node, 5);
    archive_everything(node);
    fs::remove_file(lost).unwrap();

    let there = "SELECT string_agg(v::text, ',' ORDER BY v) FROM sales";
    for (name, time, rows) in [("before", &before, "1"), ("after", &after, "1,2,3,4")] {
        let copies = [("TIME", time.as_str()), ("NAME", name)].map(|(kind, target)| {
            let variable = format!("PATRONI_RESTORE_TARGET_{kind}");
            let scope = format!("{name}-{kind}").to_lowercase();
            copy_of(
                dir.path(),
                &scope,
                &[variables, &[(variable.as_str(), target)]].concat(),
            )
        });
        for copy in copies.iter().map(|it| &it.nodes[0]) {
            wait_until("the copy leads", RESTORED, || copy.is_primary());
            assert_eq!(copy.query(there), rows, "{name}");
        }
    }
    let refused = restore_in_place(node, &["--to-xid", &in_gap]).unwrap_err();
    assert!(refused.contains("was not reached"), "{refused}");
    assert_eq!(node.query(there), "1,2,3,4,5");
    restore_in_place(node, &["--to-name", "after"]).unwrap();
    assert_eq!(node.query(there), "1,2,3,4");
    node.await_log("the target was not reached before the missing WAL segment");
}

#[test]
fn a_copy_begins_just_before_or_just_after_what_was_written_at_a_known_time() {
    let dir = repository();
    let source = Cluster::start_with(1, &[at(dir.path())]);
    let node = &source.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE sales (v int)");
    let before = write(node, 1);
    let after = write(node, 2);
    node.query("SELECT pg_create_restore_point('sold')");
    write(node, 3);
    let position = node.query("SELECT pg_current_wal_lsn()");
    let transaction = node.query("WITH t AS (INSERT INTO sales VALUES (4)) SELECT txid_current()");
    write(node, 5);
    archive_everything(node);
    let of_source = || {
        let mut files = files(&dir.path().join("archive/demo"));
        files.sort();
        files
    };
    let archived = of_source();

    let copies = [
        ("before", "TIME", before.as_str(), "1"),
        ("after", "TIME", &after, "1,2"),
        ("named", "NAME", "sold", "1,2"),
        ("position", "LSN", &position, "1,2,3"),
        ("transaction", "XID", &transaction, "1,2,3,4"),
        ("end", "TIMELINE", "latest", "1,2,3,4,5"),
    ];
    // Restore two copies at a time, because each needs a whole CPU.
    for pair in copies.chunks(2) {
        let clusters: Vec<(Cluster, &str)> = pair
            .iter()
            .map(|(scope, target, value, rows)| {
                let target = format!("PATRONI_RESTORE_TARGET_{target}");
                (copy_of(dir.path(), scope, &[(&target, value)]), *rows)
            })
            .collect();
        for (cluster, rows) in &clusters {
            let node = &cluster.nodes[0];
            // The server is restarted once before it leads, so check its health too.
            wait_until("the copy leads", RESTORED, || {
                node.is_primary() && node.status_of("/health") == Some(200)
            });
            node.query("INSERT INTO sales VALUES (6)");
            let there = "SELECT string_agg(v::text, ',' ORDER BY v) FROM sales WHERE v < 6";
            assert_eq!(node.query(there), *rows, "{}", node.name);
        }
        // The copy is an independent cluster, with its own backups and archive in the repository.
        let node = &clusters[0].0.nodes[0];
        node.await_backups(&["full"]);
        archive_everything(node);
        let conf = node.dir.join("data.pgbackrest/source.conf");
        assert!(!conf.exists(), "the source is not needed any more");
    }
    assert_eq!(of_source(), archived);
}

#[test]
fn a_standby_cluster_follows_the_archive_alone_until_it_is_promoted() {
    let dir = repository();
    let source = Cluster::start_with(1, &[at(dir.path())]);
    let node = &source.nodes[0];
    node.await_backups(&["full"]);
    let standby = copy_of(dir.path(), "copy", &[("PATRONI_RESTORE_FOLLOW", "on")]);
    let copy = &standby.nodes[0];
    wait_until("the copy runs as a standby", RESTORED, || {
        copy.status_of("/standby-leader") == Some(200)
    });
    node.query("CREATE TABLE sales AS SELECT 1 AS v");
    archive_everything(node);
    wait_until("what is archived arrives", TIMEOUT, || {
        copy.sql("SELECT v FROM sales") == Ok("1".to_owned())
    });
    standby.configure_at(0, r#"{"standby_cluster": null}"#);
    wait_until("it takes writes", TIMEOUT, || {
        copy.sql("INSERT INTO sales VALUES (2)").is_ok()
    });
    copy.await_backups(&["full"]);
    assert_eq!(copy.backups()["stanza"], "copy");
}

#[test]
fn a_target_that_cannot_be_reached_ends_with_what_can_be_had() {
    let dir = repository();
    let source = Cluster::start_with(1, &[at(dir.path())]);
    let node = &source.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE sales (v int)");
    archive_everything(node);

    let future = [("PATRONI_RESTORE_TARGET_TIME", "2100-01-01 00:00Z")];
    let mut cluster = copy_of(dir.path(), "copy", &future);
    let node = &mut cluster.nodes[0];
    assert!(!node.ended(RESTORED).success());
    let log = node.log();
    assert!(
        log.contains(
            "2100-01-01T00:00:00+00:00 cannot be restored: the restorable range is every moment from"
        ),
        "{log}"
    );
    assert!(!log.contains("restoring demo"), "nothing is copied for it");

    // That a transaction ID is unreachable only shows when recovery reaches the end of the archive.
    let unknown = ("PATRONI_RESTORE_TARGET_XID", "4000000000");
    let mut cluster = copy_of(dir.path(), "copy", &[unknown]);
    let node = &mut cluster.nodes[0];
    assert!(!node.ended(RESTORED).success());
    node.await_log(
        "transaction 4000000000 was not reached: the restorable range is every moment from",
    );
    node.start();
    assert!(!node.ended(RESTORED).success());
    node.await_log("this restore has failed and is not tried again");
    assert_eq!(node.log().matches("restoring demo").count(), 1);
}

#[test]
fn a_lost_passphrase_is_told_before_anything_is_touched() {
    let dir = repository();
    let secret = "PATRONI_BACKUP_PASSPHRASE";
    let mut source = Cluster::start_with(1, &[at(dir.path()), (secret, "correct horse")]);
    source.nodes[0].await_backups(&["full"]);
    let missing = ("PATRONI_RESTORE_TARGET_TIMELINE", "latest");
    let reason = "cannot be decrypted: the passphrase is missing or not the one";
    for (scope, variable) in [("wrong", (secret, "battery staple")), ("missing", missing)] {
        let mut copy = copy_of(dir.path(), scope, &[variable]);
        let node = &mut copy.nodes[0];
        assert!(!node.ended(RESTORED).success());
        node.await_log(reason);
        assert!(!node.data().exists());
    }
    // With a wrong passphrase, the existing cluster keeps running and keeps its WAL.
    let node = &mut source.nodes[0];
    node.stop();
    let wrong = "battery staple".to_owned();
    node.environment.insert(secret.to_owned(), wrong);
    node.start();
    let node = &source.nodes[0];
    node.await_trouble(reason);
    wait_until("it takes writes", TIMEOUT, || {
        node.sql("CREATE TABLE goes_on ()").is_ok()
    });
}

#[test]
fn a_backup_that_is_larger_than_the_disk_is_not_copied() {
    let dir = repository();
    let source = Cluster::start_with(1, &[at(dir.path())]);
    source.nodes[0].await_backups(&["full"]);
    let mut copy = prepare_copy(dir.path(), "copy", &[]);
    let node = &mut copy.nodes[0];
    let volume = node.dir.join("volume");
    fs::create_dir(&volume).unwrap();
    let small = Small::mount(&volume, "size=12m,mode=700");
    let data = volume.join("data");
    let setting = ("PATRONI_POSTGRESQL_DATA_DIR", data.display().to_string());
    node.environment.insert(setting.0.to_owned(), setting.1);
    node.start();
    assert!(!node.ended(RESTORED).success());
    node.await_log("there is no room for the backup");
    assert!(!data.exists());
    drop(copy);
    drop(small);
}

/// The source keeps only one full backup, and makes a new one while the copies are being restored.
#[test]
fn when_its_backup_expires_under_a_copy_the_next_start_takes_another_one() {
    let dir = repository();
    let variables = [
        at(dir.path()),
        ("PATRONI_BACKUP_KEEP", "1"),
        ("PATRONI_BACKUP_KEEP_DAYS", "0"),
    ];
    let source = Cluster::start_with(1, &variables);
    let node = &source.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE sales AS SELECT 1 AS v");
    // Pause one copy just before it restores the files, and the other when its recovery asks for the first WAL segment.
    let named = ("PATRONI_RESTORE_TARGET_NAME", "sold");
    let copies = [
        ("files", "restore", &[][..]),
        ("wal", "0000000?0000*", &[named]),
    ];
    let mut copies = copies.map(|(scope, word, target)| {
        let mut copy = prepare_copy(dir.path(), scope, target);
        stop_at(&mut copy.nodes[0], word);
        copy.nodes[0].start();
        copy
    });
    for copy in &copies {
        let there = copy.nodes[0].dir.join("there");
        wait_until("the copy is being made", RESTORED, || there.exists());
    }
    let first = node.backups()["backups"][0]["label"].clone();
    let (status, text) = node.ask("POST", "/backup", r#"{"type": "full"}"#).unwrap();
    assert_eq!(status, 202, "{text}");
    wait_until("the first backup has expired", RESTORED, || {
        let told = node.backups();
        let backups = told["backups"].as_array();
        backups.is_some_and(|all| all.len() == 1 && all[0]["label"] != first)
    });
    node.query("SELECT pg_create_restore_point('sold')");
    archive_everything(node);
    for copy in &mut copies {
        let node = &mut copy.nodes[0];
        fs::write(node.dir.join("go"), "").unwrap();
        assert!(!node.ended(RESTORED).success());
        node.start();
    }
    for copy in &copies {
        let node = &copy.nodes[0];
        wait_until("the copy leads", RESTORED, || node.is_primary());
        assert_eq!(node.query("SELECT v FROM sales"), "1");
    }
}

/// Makes pgBackRest pause when its command line ends in a match for the shell pattern `word`.
/// It creates the file `there` and waits for the file `go`.
fn stop_at(node: &mut Node, word: &str) {
    let programs = node.dir.join("programs");
    fs::create_dir(&programs).unwrap();
    let program = programs.join("pgbackrest");
    let dir = node.dir.display();
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *\" \"{word}) touch {dir}/there; until test -e {dir}/go; do sleep 0.1; done ;; esac\n\
         exec /usr/bin/pgbackrest \"$@\"\n"
    );
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:/usr/bin:/bin", programs.display());
    node.environment.insert("PATH".to_owned(), path);
}

#[test]
fn tablespaces_come_back_where_they_were_or_where_they_are_sent() {
    let dir = repository();
    let source = Cluster::start_with(1, &[at(dir.path())]);
    let node = &source.nodes[0];
    node.await_backups(&["full"]);
    let space = node.dir.join("space");
    fs::create_dir(&space).unwrap();
    give(&space);
    let make = format!("CREATE TABLESPACE fast LOCATION '{}'", space.display());
    node.query(&make);
    node.query("CREATE TABLE sales TABLESPACE fast AS SELECT 1 AS v");
    let (status, text) = node.ask("POST", "/backup", "").unwrap();
    assert_eq!(status, 202, "{text}");
    node.await_backups(&["full", "incr"]);
    let then = node.query("SELECT clock_timestamp()");
    archive_everything(node);
    let refused = restore_in_place(node, &["--to-time", &then]).unwrap_err();
    assert!(
        refused.contains("is outside the data directory"),
        "{refused}"
    );

    // Without a mapping, the copy would use the tablespace directory of the source, which runs on the same machine.
    let mut copy = copy_of(dir.path(), "taken", &[]);
    assert!(!copy.nodes[0].ended(RESTORED).success());
    copy.nodes[0].await_log("or under PGBACKREST_TABLESPACE_MAP_ALL");
    let elsewhere = node.dir.join("elsewhere");
    let option = "PGBACKREST_TABLESPACE_MAP_ALL";
    let sent = copy_of(dir.path(), "sent", &[(option, elsewhere.to_str().unwrap())]);
    wait_until("the copy leads", RESTORED, || sent.nodes[0].is_primary());
    assert_eq!(sent.nodes[0].query("SELECT v FROM sales"), "1");
    assert!(elsewhere.exists());
    assert_eq!(node.query("SELECT v FROM sales"), "1");
}
