//! Bootstrapping a new cluster from a backup, and restoring a running cluster to an earlier point in time.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::process::Command;
use std::time::Duration;

use howdah_support::clock;
use rustix::process::{Signal, kill_process};
use testkit::members::{Member as _, Members as _};

use crate::backups::{at, repository};
use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};

/// The recovery lasts longer than the timeout of an ordinary start. PostgreSQL accepts no connections until it has replayed the archived WAL.
#[test]
fn a_backup_is_recovered_for_as_long_as_it_takes() {
    let mut source = Cluster::start(1);
    source.nodes[0].query("CREATE TABLE kept AS SELECT 1 AS v");
    assert!(source.nodes[0].stop().success());
    let access = source.nodes[0].data().join("pg_hba.conf");
    let rules = fs::read_to_string(&access).unwrap() + "host all all 192.0.2.1/32 scram-sha-256\n";
    fs::write(&access, &rules).unwrap();

    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let go = node.dir.join("go");
    let (backup, data) = (source.nodes[0].data(), node.data());
    let configuration = format!(
        "{{bootstrap: {{method: backup, backup: {{command: cp -a {} {}, no_params: true, recovery_conf: {{
            restore_command: 'until test -e {}; do sleep 0.1; done; false'}}}}}}}}",
        backup.display(),
        data.display(),
        go.display()
    );
    node.environment
        .insert("PATRONI_CONFIGURATION".to_owned(), configuration);
    node.start();
    node.await_log("waiting for end of recovery after bootstrap");
    let since = clock::now();
    wait_until("a start would have been given up", 2 * TIMEOUT, || {
        assert!(!node.log().contains("failed"), "{}", node.log());
        clock::now().since(since) > Duration::from_secs(61)
    });
    fs::write(&go, "").unwrap();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    assert_eq!(node.query("SELECT v FROM kept"), "1");
    wait_until("others are let in as before", TIMEOUT, || {
        fs::read_to_string(node.data().join("pg_hba.conf")).unwrap() == rules
    });
}

/// Runs `patronictl restore --force` through [`ctl`].
pub(crate) fn restore_in_place(node: &Node, arguments: &[&str]) -> Result<String, String> {
    ctl(node, &[&["restore", "--force"], arguments].concat())
}

/// Runs `howdah ctl` and returns its output. On failure, the `Err` also includes its error output.
pub(crate) fn ctl(node: &Node, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(env!("CARGO_BIN_EXE_howdah"))
        .arg("ctl")
        .args(arguments)
        .env_clear()
        .envs(node.variables())
        .output()
        .unwrap();
    let said = String::from_utf8(output.stdout).unwrap();
    match output.status.success() {
        true => Ok(said),
        false => Err(said + &String::from_utf8(output.stderr).unwrap()),
    }
}

#[test]
fn a_running_cluster_goes_back_to_an_earlier_moment_with_all_its_members() {
    let dir = repository();
    let cluster = Cluster::start_with(2, &[at(dir.path())]);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE kept AS SELECT 1 AS v");
    let then = node.query("SELECT clock_timestamp()");
    node.query("DROP TABLE kept");
    node.query("CREATE TABLE later AS SELECT 1 AS v");

    // A restore to an invalid or unreachable target is refused and changes nothing.
    for (target, reason) in [
        (["--to-time", "2100-01-01 00:00Z"], "cannot be restored"),
        (["--to-time", "2026-01-01 00:00"], "has no time zone"),
        (["--to-name", "no such point"], "was not reached"),
    ] {
        let refused = restore_in_place(node, &target).unwrap_err();
        assert!(refused.contains(reason), "{refused}");
    }
    let elsewhere = ["--to-time", &then, "--timeline", "7"];
    let refused = restore_in_place(node, &elsewhere).unwrap_err();
    assert!(refused.contains("no history of timeline 7"), "{refused}");
    cluster.configure(r#"{"pause": true}"#);
    wait_until("a paused cluster is left alone", TIMEOUT, || {
        let refused = restore_in_place(node, &["--to-time", "2100-01-01 00:00Z"]);
        refused.is_err_and(|reason| reason.contains("the cluster is paused"))
    });
    cluster.configure(r#"{"pause": null}"#);
    cluster.await_healthy();
    assert_eq!(node.query("SELECT v FROM later"), "1");
    let beside = |name: &str| node.dir.join(name);
    assert!(!beside("data.howdah-restoring").exists() && !beside("data.before-restore").exists());

    let said = restore_in_place(node, &["--to-time", &then]).unwrap();
    assert!(said.contains("data.before-restore"), "{said}");
    assert!(beside("data.before-restore/PG_VERSION").exists());
    cluster.await_healthy();
    for member in &cluster.nodes {
        wait_until("every member is back", TIMEOUT, || {
            member.sql("SELECT v FROM kept") == Ok("1".to_owned())
                && member.sql("SELECT to_regclass('later') IS NULL") == Ok("t".to_owned())
        });
    }
    // Replication and backups continue after the restore. A second restore must not remove the data that the first one kept.
    node.query("CREATE TABLE after AS SELECT 1 AS v");
    let replica = &cluster.nodes[cluster.others(leader)[0]];
    wait_until("the replica follows", TIMEOUT, || {
        replica.sql("SELECT v FROM after") == Ok("1".to_owned())
    });
    node.await_backups(&["full", "incr"]);
    let refused = restore_in_place(node, &["--to-time", &then]).unwrap_err();
    assert!(
        refused.contains("is left over from an earlier restore"),
        "{refused}"
    );
    let to = cluster.others(leader)[0];
    cluster.switchover(to);
    cluster.await_healthy();
    assert_eq!(cluster.nodes[to].query("SELECT v FROM after"), "1");
}

/// A caller that has given up does not expect to lose commits later.
#[test]
fn a_restore_whose_request_is_abandoned_does_not_begin() {
    short_lease();
    let dir = repository();
    let cluster = Cluster::start_with(1, &[at(dir.path())]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE kept AS SELECT 1 AS v");
    let then = node.query("SELECT clock_timestamp()");
    node.query("INSERT INTO kept VALUES (2)");

    // The check switches to a new segment and then waits for the archiver.
    let archiver = node.server_processes("archiver")[0];
    kill_process(archiver, Signal::STOP).unwrap();
    let segment = || node.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    let before = segment();
    let body = serde_json::json!({"target_time": then}).to_string();
    let mut caller = TcpStream::connect(("127.0.0.1", node.rest)).unwrap();
    let length = body.len();
    let request = format!("POST /restore HTTP/1.1\r\nContent-Length: {length}\r\n\r\n{body}");
    caller.write_all(request.as_bytes()).unwrap();
    wait_until("the check has begun", TIMEOUT, || segment() != before);
    // A caller that closes its side may still want the response, so the API waits briefly before it abandons the request.
    caller.shutdown(Shutdown::Write).unwrap();
    caller.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut answer = String::new();
    caller.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    kill_process(archiver, Signal::CONT).unwrap();

    node.await_log("the request ended before its check finished");
    assert!(node.backups()["restore"].is_null());
    assert!(!node.dir.join("data.howdah-restoring").exists());
    assert_eq!(node.query("SELECT count(*) FROM kept"), "2");
}

#[test]
fn after_a_backup_has_expired_everything_since_the_next_one_can_be_restored() {
    let dir = repository();
    let variables = [
        at(dir.path()),
        ("PATRONI_BACKUP_KEEP", "1"),
        ("PATRONI_BACKUP_KEEP_DAYS", "0"),
    ];
    let cluster = Cluster::start_with(1, &variables);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    let second = "SELECT date_trunc('second', clock_timestamp())";
    let another_second = || {
        let now = node.query(second);
        wait_until("another second", TIMEOUT, || node.query(second) != now);
    };
    another_second();
    node.query("CREATE TABLE sales AS SELECT 1 AS v");
    let early = node.query("SELECT clock_timestamp()");
    let first = node.backups()["backups"][0]["label"].clone();
    let (status, text) = node.ask("POST", "/backup", r#"{"type": "full"}"#).unwrap();
    assert_eq!(status, 202, "{text}");
    wait_until("the first backup has expired", 3 * TIMEOUT, || {
        let told = node.backups();
        let backups = told["backups"].as_array();
        backups.is_some_and(|all| all.len() == 1 && all[0]["label"] != first)
    });
    another_second();
    node.query("INSERT INTO sales VALUES (2)");
    let late = node.query("SELECT clock_timestamp()");
    node.query("INSERT INTO sales VALUES (3)");
    let refused = restore_in_place(node, &["--to-time", &early]).unwrap_err();
    assert!(
        refused.contains("cannot be restored: the restorable range"),
        "{refused}"
    );
    restore_in_place(node, &["--to-time", &late]).unwrap();
    cluster.await_healthy();
    assert_eq!(node.query("SELECT max(v) FROM sales"), "2");
}

/// Restores to a point between two backups, then restores again, undoes that, and restores to a point on an abandoned timeline.
#[test]
fn a_restored_cluster_can_be_restored_again_and_a_wrong_restore_be_undone() {
    let dir = repository();
    let cluster = Cluster::start_with(1, &[at(dir.path())]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE sales (v text)");
    // Backups and the archive record times only to the second, so return a time that is in a different second than any write.
    let write = |row: &str| {
        node.query(&format!("INSERT INTO sales VALUES ('{row}')"));
        let second = "SELECT date_trunc('second', clock_timestamp())";
        let written = node.query(second);
        wait_until("another second", TIMEOUT, || node.query(second) != written);
        let then = node.query("SELECT clock_timestamp()");
        let written = node.query(second);
        wait_until("another second", TIMEOUT, || node.query(second) != written);
        then
    };
    let rows = || node.query("SELECT string_agg(v, '' ORDER BY v) FROM sales");
    let back = |arguments: &[&str], there: &str| {
        let kept = node.dir.join("data.before-restore");
        if kept.exists() {
            fs::remove_dir_all(kept).unwrap();
        }
        restore_in_place(node, arguments).unwrap();
        cluster.await_healthy();
        assert_eq!(rows(), there, "{arguments:?}");
    };
    let first = write("a");
    write("b");
    assert!(ctl(node, &["backup", "now"]).is_ok());
    let abandoned = write("c");
    write("d");
    back(&["--to-time", &first], "a");
    // A backup follows the restore. Without it, any restore before the next nightly backup would replay WAL from before this one.
    node.await_backups(&["full", "incr", "incr"]);
    let second = write("e");
    write("f");
    back(&["--to-time", &second], "ae");
    back(&["--undo"], "aef");
    back(&["--to-time", &abandoned], "abc");
}

/// The synchronous standbys have to follow the restore too, and the leader is briefly unavailable.
#[test]
fn a_cluster_whose_commits_wait_for_a_quorum_goes_back_as_well() {
    let dir = repository();
    let cluster = Cluster::start_with(3, &[at(dir.path())]);
    cluster.configure(r#"{"synchronous_mode": "quorum"}"#);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    node.await_backups(&["full"]);
    let names = "SELECT current_setting('synchronous_standby_names') <> ''";
    wait_until("commits wait", TIMEOUT, || node.query(names) == "t");
    node.query("CREATE TABLE kept AS SELECT 1 AS v");
    let then = node.query("SELECT clock_timestamp()");
    node.query("DROP TABLE kept");
    restore_in_place(node, &["--to-time", &then]).unwrap();
    wait_until("everybody is back, and commits go on", TIMEOUT, || {
        node.sql("INSERT INTO kept VALUES (2)").is_ok()
    });
    cluster.await_healthy();
    for member in &cluster.nodes {
        wait_until("every member is back", TIMEOUT, || {
            member.sql("SELECT min(v) FROM kept") == Ok("1".to_owned())
        });
    }
    assert_eq!(cluster.primary(), Some(leader));
}

/// The cluster keeps all of its data, and the unfinished restore is removed.
#[test]
fn a_leader_that_is_killed_during_a_restore_leaves_the_cluster_where_it_was() {
    short_lease();
    let dir = repository();
    let mut cluster = Cluster::start_with(3, &[at(dir.path())]);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    node.await_backups(&["full"]);
    let then = node.query("SELECT clock_timestamp()");
    node.query("CREATE TABLE later AS SELECT 1 AS v");
    let other = &cluster.nodes[cluster.others(leader)[0]];
    wait_until("the replica has it", TIMEOUT, || {
        other.sql("SELECT v FROM later") == Ok("1".to_owned())
    });
    let wish = format!("{{\"target_time\": \"{then}\"}}");
    let (status, text) = node.ask("POST", "/restore", &wish).unwrap();
    assert_eq!(status, 202, "{text}");
    cluster.nodes[leader].kill();
    let unfinished = cluster.nodes[leader].dir.join("data.howdah-restoring");
    assert!(unfinished.exists(), "it was killed too late for this test");
    let new = cluster.await_other(leader, TIMEOUT);
    assert_eq!(cluster.nodes[new].query("SELECT v FROM later"), "1");
    cluster.nodes[leader].start();
    cluster.await_healthy();
    let back = &cluster.nodes[leader];
    wait_until("what was unfinished is removed", TIMEOUT, || {
        !unfinished.exists()
    });
    assert!(!back.dir.join("data.before-restore").exists());
    assert_eq!(back.sql("SELECT v FROM later"), Ok("1".to_owned()));
}
