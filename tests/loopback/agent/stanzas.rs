//! Who owns a stanza, and what happens to WAL of another history in it. `tests/containers/archive` has the copies and snapshots of disks.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use testkit::members::{Member as _, Members as _};
use testkit::releases::stored;

use crate::backups::{at, files, repository};
use crate::cluster::{Cluster, Node, TIMEOUT, as_database_user, give, wait_until};
use crate::copies::{archive_everything, copy_of};
use crate::restore::ctl;

pub(crate) const WORDS: &str = "SELECT string_agg(word, ' ' ORDER BY word) FROM words";

pub(crate) fn write(node: &Node, word: &str) {
    node.query(&format!(
        "CREATE TABLE IF NOT EXISTS words (word text); INSERT INTO words VALUES ('{word}')"
    ));
    archive_everything(node);
}

/// The words of a new cluster from the backups, or its log if it is refused.
pub(crate) fn restored(dir: &Path, variables: &[(&str, &str)]) -> Result<String, String> {
    let own = repository();
    let mut copy = copy_of(dir, "copy", &[variables, &[at(own.path())]].concat());
    let node = &mut copy.nodes[0];
    wait_until("the restore ends", TIMEOUT * 4, || {
        node.is_primary() || node.has_ended()
    });
    node.sql(WORDS).map_err(|_| node.log())
}

/// A cluster with its own store, whose data is a standby of `of`.
fn clone_of(of: &Node, dir: &Path) -> Cluster {
    let mut clone = Cluster::prepare(1);
    let node = &mut clone.nodes[0];
    let mut copying = Command::new(format!("{}/pg_basebackup", crate::cluster::PROGRAMS));
    copying
        .args([
            "-h127.0.0.1",
            "-Ureplicator",
            "-cfast",
            &format!("-p{}", of.port),
            "-D",
        ])
        .arg(node.data());
    copying
        .env("PGPASSWORD", "replication")
        .current_dir(&node.dir);
    assert!(as_database_user(&mut copying).status().unwrap().success());
    fs::write(node.data().join("standby.signal"), "").unwrap();
    give(&node.data().join("standby.signal"));
    let (name, value) = at(dir);
    node.environment.insert(name.to_owned(), value.to_owned());
    clone
}

/// Like [`clone_of`], as a restored backup, which is promoted when it starts.
fn restored_clone_of(of: &Node, dir: &Path) -> Cluster {
    let clone = clone_of(of, dir);
    let data = clone.nodes[0].data();
    fs::rename(data.join("standby.signal"), data.join("recovery.signal")).unwrap();
    clone
}

/// Unpacks an archive of `tests/support/released` into a member, which is not started, and into the repository `dir`.
pub(crate) fn stored_member(archive: &str, dir: &Path, variables: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    for (part, place) in [("member", node.dir.as_path()), ("repository", dir)] {
        let mut unpack = Command::new("tar");
        unpack.args(["-xJ", "--strip-components=1", part]);
        unpack.stdin(fs::File::open(stored(archive)).unwrap());
        let unpacked = as_database_user(unpack.current_dir(place)).status();
        assert!(unpacked.unwrap().success());
    }
    for (name, value) in [&[at(dir)], variables].concat() {
        node.environment.insert(name.to_owned(), value.to_owned());
    }
    cluster
}

/// Promotes a clone without Howdah, and lets it archive a word and a backup, as a server that knows nothing of the stanza's owner does.
fn write_beside(clone: &Node, dir: &Path, word: &str) {
    let (home, data) = (clone.dir.display(), clone.data());
    let settings = [
        ("PGDATA", data.display().to_string()),
        ("PGHOST", home.to_string()),
        ("PGPORT", clone.port.to_string()),
        ("PGUSER", "postgres".to_owned()),
        ("PGBACKREST_STANZA", "demo".to_owned()),
        ("PGBACKREST_REPO1_PATH", dir.display().to_string()),
        ("PGBACKREST_PG1_PATH", data.display().to_string()),
        ("PGBACKREST_PG1_SOCKET_PATH", home.to_string()),
        ("PGBACKREST_PG1_PORT", clone.port.to_string()),
        ("PGBACKREST_PG1_USER", "postgres".to_owned()),
        ("PGBACKREST_LOCK_PATH", home.to_string()),
        ("PGBACKREST_LOG_LEVEL_FILE", "off".to_owned()),
    ];
    let script = format!(
        r#"PATH=$0:$PATH
        echo 'local all all trust' >$PGDATA/pg_hba.conf
        pg_ctl start -l server.log -o "-k $PGHOST -p $PGPORT -c hba_file=$PGDATA/pg_hba.conf -c archive_command='pgbackrest archive-push %p'"
        pg_ctl promote
        psql -Xc "INSERT INTO words VALUES ('{word}')"
        pgbackrest backup --type=full --start-fast --no-expire-auto
        pg_ctl stop"#
    );
    let mut shell = Command::new("sh");
    shell.args(["-ec", &script, crate::cluster::PROGRAMS]);
    shell.envs(settings).current_dir(&clone.dir);
    let output = as_database_user(&mut shell).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

pub(crate) fn await_writes(node: &Node) {
    wait_until("the member takes writes", TIMEOUT, || {
        node.is_primary() && node.sql("SELECT txid_current()").is_ok()
    });
}

fn take(node: &Node) {
    assert_eq!(node.ask("POST", "/take_stanza", "").unwrap().0, 200);
}

fn await_foreign(node: &Node, count: u8) {
    wait_until("the metric counts the foreign histories", TIMEOUT, || {
        node.backups();
        node.metric("howdah_archive_foreign_histories") == Some(count.into())
    });
}

/// Archives a copy of a segment that differs in one place.
fn forge(node: &Node, segment: &str, offset: u64) {
    let forged = node.dir.join(segment);
    fs::copy(node.data().join("pg_wal").join(segment), &forged).unwrap();
    let file = fs::OpenOptions::new().write(true).open(&forged).unwrap();
    file.write_all_at(b"leftovers", offset).unwrap();
    give(&forged);
    let mut push = Command::new("pgbackrest");
    push.arg(format!(
        "--config={}.pgbackrest/pgbackrest.conf",
        node.data().display()
    ));
    push.args(["--stanza=demo", "archive-push"])
        .arg(forged)
        .current_dir(node.data());
    assert!(as_database_user(&mut push).status().unwrap().success());
}

#[test]
fn a_stanza_that_two_clusters_of_a_release_have_shared_is_sorted_out() {
    let dir = repository();
    let dir = dir.path();
    let mut cluster = stored_member("1b3dd43/shared-stanza.tar.xz", dir, &[]);
    let (production, label) = (&mut cluster.nodes[0], "20270105-041424F");

    let refusal = restored(dir, &[]).unwrap_err();
    assert!(
        refusal.contains("timeline 1 (last") && refusal.contains("timeline 2 (last"),
        "{refusal}"
    );

    production.start();
    await_writes(production);
    write(production, "upgraded");
    await_foreign(production, 1);
    take(production);
    await_foreign(production, 0);
    assert!(!production.backups()["backups"].to_string().contains(label));
    assert_eq!(restored(dir, &[]).unwrap(), "before later upgraded");
    assert_eq!(
        restored(dir, &[("PATRONI_RESTORE_TARGET_TIMELINE", "2")]).unwrap(),
        "before staging too"
    );
}

#[test]
fn neither_a_follower_nor_expiry_takes_a_foreign_timeline_for_the_owners() {
    let dir = repository();
    let dir = dir.path();
    let cluster = Cluster::start_with(
        1,
        &[
            at(dir),
            ("PATRONI_BACKUP_KEEP", "2"),
            ("PATRONI_BACKUP_KEEP_DAYS", "0"),
        ],
    );
    let production = &cluster.nodes[0];
    production.await_backups(&["full"]);
    write(production, "before");
    let follower = copy_of(dir, "follower", &[("PATRONI_RESTORE_FOLLOW", "on")]);
    let has = |words: &str| {
        wait_until("the follower has the owner's rows", TIMEOUT * 2, || {
            follower.nodes[0].sql(WORDS).is_ok_and(|it| it == words)
        });
    };
    has("before");
    assert!(
        follower.nodes[0]
            .data()
            .join("howdah.newest_history")
            .exists()
    );
    let staging = clone_of(production, dir);
    write_beside(&staging.nodes[0], dir, "staging");
    await_foreign(production, 1);
    write(production, "later");
    has("before later");
    assert_eq!(restored(dir, &[]).unwrap(), "before later");
    production.back_up();
    assert_eq!(production.kinds(), ["full", "full"]);
    assert_eq!(production.backups()["gaps"], serde_json::json!([]));
}

#[test]
fn a_second_cluster_keeps_its_wal_until_it_is_told_to_take_the_stanza() {
    let dir = repository();
    let first = Cluster::start_with(1, &[at(dir.path())]);
    let first = &first.nodes[0];
    first.await_backups(&["full"]);
    write(first, "before");
    let mut second = restored_clone_of(first, dir.path());
    let second = &mut second.nodes[0];
    second.start();
    second.await_trouble("patronictl backup take");
    assert_eq!(second.metric("howdah_archive_contested"), Some(1.0));
    second.query("INSERT INTO words VALUES ('held'); SELECT pg_switch_wal()");
    write(first, "first");
    assert_eq!(first.metric("howdah_archive_contested"), Some(0.0));
    assert!(
        files(dir.path())
            .iter()
            .all(|it| !it.to_string_lossy().contains("/00000002"))
    );
    take(second);
    first.await_trouble("patronictl backup take");
    write(second, "second");
    assert_eq!(restored(dir.path(), &[]).unwrap(), "before held second");
}

#[test]
fn two_sites_hand_one_stanza_back_and_forth() {
    let dir = repository();
    let first = Cluster::start_with(1, &[at(dir.path())]);
    first.nodes[0].await_backups(&["full"]);
    write(&first.nodes[0], "a");
    let follow = |site: &Cluster| {
        format!(
            r#"{{"loop_wait": 1, "standby_cluster": {{"host": "127.0.0.1", "port": {}}}}}"#,
            site.nodes[0].port
        )
    };
    let mut second = clone_of(&first.nodes[0], dir.path());
    second.nodes[0].environment.extend([
        ("PATRONI_STANDBY_CLUSTER_HOST".into(), "127.0.0.1".into()),
        (
            "PATRONI_STANDBY_CLUSTER_PORT".into(),
            first.nodes[0].port.to_string(),
        ),
    ]);
    second.nodes[0].start();
    for (old, new, word) in [(&first, &second, "b"), (&second, &first, "c")] {
        let leads_standbys =
            |site: &Cluster| site.nodes[0].status_of("/standby-leader") == Some(200);
        wait_until("the standby site streams", TIMEOUT, || {
            leads_standbys(new)
                && new.nodes[0].status_of("/config") == Some(200)
                && new.nodes[0].about()["replication_state"] == "streaming"
                && new.nodes[0].sql(WORDS) == old.nodes[0].sql(WORDS)
        });
        old.configure_at(0, &follow(new));
        wait_until("the old site is demoted", TIMEOUT, || leads_standbys(old));
        new.configure_at(0, r#"{"standby_cluster": null}"#);
        await_writes(&new.nodes[0]);
        write(&new.nodes[0], word);
        await_foreign(&new.nodes[0], 0);
    }
    assert_eq!(restored(dir.path(), &[]).unwrap(), "a b c");
}

#[test]
fn only_a_difference_within_the_history_is_a_fork() {
    let dir = repository();
    let cluster = Cluster::start_with(3, &[at(dir.path())]);
    let first = cluster.await_primary();
    let node = &cluster.nodes[first];
    node.await_backups(&["full"]);
    for to in [cluster.others(first)[0], first] {
        cluster.switchover(to);
        cluster.await_healthy();
    }
    let last = node.query(r"SELECT '00000001' || right(pg_walfile_name(split_part(pg_read_file('pg_wal/00000002.history'), E'\t', 2)::pg_lsn), 16)");
    forge(node, &last, 16_000_000);
    // A checkpoint does this when it wants the file gone.
    fs::write(
        node.data()
            .join(format!("pg_wal/archive_status/{last}.ready")),
        "",
    )
    .unwrap();
    write(node, "before");
    node.await_log("differs only beyond the end of its timeline");
    await_foreign(node, 0);

    node.query("INSERT INTO words VALUES ('forked')");
    let current = node.query("SELECT pg_walfile_name(pg_create_restore_point('in the fork'))");
    assert!(current.starts_with("00000003"));
    forge(node, &current, 16_000_000);
    node.query("INSERT INTO words VALUES ('later'); SELECT pg_switch_wal()");
    node.await_backups(&["full", "full"]);
    await_foreign(node, 1);
    assert!(
        node.dir
            .join("data.pgbackrest/forked")
            .join(current)
            .exists()
    );
    write(node, "new");
    cluster.await_healthy();
    assert_eq!(
        restored(dir.path(), &[]).unwrap(),
        "before forked later new"
    );
    let across = restored(
        dir.path(),
        &[("PATRONI_RESTORE_TARGET_NAME", "in the fork")],
    );
    assert!(across.unwrap_err().contains("was not reached"));
}

#[test]
fn a_damaged_record_is_replaced_in_its_own_repository_alone() {
    let repositories = [repository(), repository()];
    let variables = [
        at(repositories[0].path()),
        ("PATRONI_BACKUP_PASSPHRASE", "correct horse"),
        (
            "PGBACKREST_REPO2_PATH",
            repositories[1].path().to_str().unwrap(),
        ),
        ("PGBACKREST_ARCHIVE_PUSH_QUEUE_MAX", "1GiB"),
    ];
    let cluster = Cluster::start_with(1, &variables);
    cluster.nodes[0].await_backups(&["full", "full"]);
    let [first, second] = repositories.each_ref().map(|dir| {
        files(dir.path())
            .into_iter()
            .find(|it| it.ends_with("howdah-owner.json"))
            .unwrap()
    });
    for (damaged, other) in [(&first, &second), (&second, &first)] {
        let written = || fs::metadata(other).unwrap().modified().unwrap();
        let before = written();
        fs::write(damaged, "damage").unwrap();
        wait_until("the record is replaced", TIMEOUT, || {
            fs::read(damaged).unwrap() != b"damage"
        });
        write(&cluster.nodes[0], "after");
        assert_eq!(written(), before);
    }
}

#[test]
fn no_wal_reaches_a_share_that_is_mounted_over_a_copys_own_stanza() {
    let (share, root) = (repository(), repository());
    let production = Cluster::start_with(1, &[at(share.path())]);
    production.nodes[0].await_backups(&["full"]);
    let mount_point = root.path().join("backups");
    fs::create_dir(&mount_point).unwrap();
    give(&mount_point);
    let mut clone = restored_clone_of(&production.nodes[0], &mount_point);
    let copy = &mut clone.nodes[0];
    copy.start();
    copy.await_backups(&["full"]);
    write(copy, "before");

    copy.query("INSERT INTO words VALUES ('after')");
    fs::rename(&mount_point, root.path().join("covered")).unwrap();
    std::os::unix::fs::symlink(share.path(), &mount_point).unwrap();
    let segment = copy.query("SELECT pg_walfile_name(pg_switch_wal())");
    wait_until("the stanza is contested", TIMEOUT * 2, || {
        copy.backups()["contested"] == true
    });
    let is_segment = |it: &std::path::PathBuf| it.to_string_lossy().contains(&segment);
    assert_eq!(files(share.path()).into_iter().find(is_segment), None);
}

#[test]
fn a_stanza_whose_creation_was_interrupted_is_created_again_unless_it_has_wal() {
    let dir = repository();
    let mut cluster = Cluster::start_with(1, &[at(dir.path())]);
    let node = &mut cluster.nodes[0];
    node.await_backups(&["full"]);
    assert!(node.stop().success());
    let archive = dir.path().join("archive/demo");
    fs::remove_dir_all(dir.path().join("backup/demo")).unwrap();
    let info = fs::read(archive.join("archive.info")).unwrap();
    let begin_anew = |node: &mut Node| {
        node.start();
        node.await_trouble("--new-repository");
        ctl(node, &["backup", "now", "--new-repository"])
    };
    let refusal = begin_anew(node).unwrap_err();
    assert!(refusal.contains("backup.info is missing"), "{refusal}");
    assert_eq!(fs::read(archive.join("archive.info")).unwrap(), info);

    assert!(node.stop().success());
    fs::remove_dir_all(archive.join("15-1")).unwrap();
    begin_anew(node).unwrap();
    assert_eq!(node.kinds(), ["full"]);
}
