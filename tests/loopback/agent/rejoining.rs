//! A former leader rejoins after ordinary mess.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, give, short_lease, wait_until};
use crate::etcd::Etcd;
use crate::restore::ctl;

/// Kills the leader of two members, lets the other take over, calls `mess` with the old and the new leader, and waits until the old one streams
/// again. Returns its index.
fn rejoin_after(cluster: &mut Cluster, mess: impl FnOnce(&Node, &Node)) -> usize {
    let old = cluster.await_primary();
    // The standby misses the last commit, so the old leader has to be rewound.
    cluster.nodes[old].freeze("walsender");
    cluster.nodes[old].query("CREATE TABLE diverged ()");
    cluster.nodes[old].kill();
    let new = cluster.await_other(old, TIMEOUT);
    mess(&cluster.nodes[old], &cluster.nodes[new]);
    cluster.nodes[old].start();
    cluster.await_healthy();
    old
}

#[test]
fn empty_lock_files_do_not_keep_a_former_leader_down() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[]);
    rejoin_after(&mut cluster, |node, _| {
        for path in [
            node.data().join("postmaster.pid"),
            node.dir.join(format!(".s.PGSQL.{}.lock", node.port)),
        ] {
            assert!(path.exists());
            fs::write(path, "").unwrap();
        }
    });
}

/// Settings that leave `use_pg_rewind` to its default.
const BY_DEFAULT: (&str, &str) = (
    "PATRONI_BOOTSTRAP_DCS",
    "{ttl: 5, loop_wait: 1, retry_timeout: 2}",
);

/// The entries of `directory` that are kept for their lost commits.
fn kept_in(directory: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(directory)
        .unwrap()
        .map(|it| it.unwrap().path());
    all.filter(|it| {
        it.file_name()
            .unwrap()
            .to_string_lossy()
            .contains("lost-commits")
    })
    .collect()
}

/// Whether a segment in `directory` has the creation of the table `diverged`.
fn has_the_commit(directory: &Path) -> bool {
    let mut grep = Command::new("grep");
    grep.args(["-rqa", "diverged"]).arg(directory);
    grep.status().unwrap().success()
}

#[test]
fn a_former_asynchronous_leader_keeps_its_lost_commits_although_the_mode_has_changed() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[BY_DEFAULT]);
    let old = rejoin_after(&mut cluster, |_, new| {
        ctl(
            new,
            &["edit-config", "--force", "-s", "synchronous_mode=true"],
        )
        .unwrap();
    });
    let node = &cluster.nodes[old];
    let [kept] = &kept_in(&node.dir)[..] else {
        panic!("{}", node.log())
    };
    assert!(has_the_commit(&kept.join("pg_wal")) && node.sql("TABLE diverged").is_err());
    node.await_log("the cluster lacks 1 commit after");
    wait_until("the check names the copy", TIMEOUT, || {
        ctl(node, &["check"]).is_err_and(|said| said.contains(kept.to_str().unwrap()))
    });
}

#[test]
fn the_diverged_wal_is_kept_through_the_rewind_if_the_data_cannot_be() {
    let etcd = Etcd::start();
    let limit = ("PATRONI_POSTGRESQL_KEEP_DIVERGED_LIMIT", "1MB");
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[BY_DEFAULT, limit]);
    let old = rejoin_after(&mut cluster, |_, _| {});
    let node = &cluster.nodes[old];
    let [kept] = &kept_in(&node.data().join("pg_wal"))[..] else {
        panic!("{}", node.log())
    };
    assert!(has_the_commit(kept) && kept_in(&node.dir).is_empty());
    node.await_log(&format!("Their WAL is kept in {}", kept.display()));
    node.await_log("the rewind discards 1 commit after");
}

#[test]
fn a_leader_is_rewound_if_it_has_lost_no_commit_or_the_user_has_asked_for_it() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[BY_DEFAULT]);
    let first = cluster.await_primary();
    // The standby must have every commit of the bootstrap.
    cluster.nodes[first].query("CREATE TABLE common ()");
    wait_until("the standby has the table", TIMEOUT, || {
        cluster.nodes[1 - first].sql("TABLE common").is_ok()
    });
    cluster.nodes[first].freeze("walsender");
    cluster.nodes[first].query("BEGIN; CREATE TABLE undone (); ROLLBACK");
    cluster.nodes[first].query("CHECKPOINT");
    cluster.nodes[first].kill();
    cluster.await_other(first, TIMEOUT);
    cluster.nodes[first].start();
    cluster.await_healthy();
    cluster.nodes[first].await_log("the rewind discards 0 commits after");

    let asked = (
        "PATRONI_POSTGRESQL_USE_PG_REWIND".to_owned(),
        "true".to_owned(),
    );
    cluster.nodes[1 - first].environment.extend([asked]);
    let second = rejoin_after(&mut cluster, |_, _| {});
    cluster.nodes[second].await_log("the rewind discards 1 commit after");
    for node in &cluster.nodes {
        assert!(kept_in(&node.dir).is_empty() && kept_in(&node.data().join("pg_wal")).is_empty());
    }
}

#[test]
fn a_former_synchronous_leader_is_rewound_because_nobody_was_told_of_its_last_commit() {
    let etcd = Etcd::start();
    let mode = ("PATRONI_SYNCHRONOUS_MODE", "true");
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[BY_DEFAULT, mode]);
    let old = cluster.await_primary();
    wait_until("the standby may take over", TIMEOUT, || {
        cluster.nodes[1 - old].status_of("/sync") == Some(200)
    });
    cluster.nodes[old].freeze("walsender");
    // This leaves the same WAL as a commit that still waits.
    cluster.nodes[old].query("SET synchronous_commit = local; CREATE TABLE diverged ()");
    cluster.nodes[old].kill();
    cluster.await_other(old, TIMEOUT);
    cluster.nodes[old].start();
    cluster.await_healthy();
    let node = &cluster.nodes[old];
    node.await_log("the rewind discards 1 commit after");
    assert!(kept_in(&node.dir).is_empty() && kept_in(&node.data().join("pg_wal")).is_empty());
}

#[test]
fn a_synchronous_leader_that_has_gone_on_alone_keeps_its_lost_commits() {
    let etcd = Etcd::start();
    let mode = ("PATRONI_SYNCHRONOUS_MODE", "true");
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[BY_DEFAULT, mode]);
    let old = cluster.await_primary();
    wait_until("the standby may take over", TIMEOUT, || {
        cluster.nodes[1 - old].status_of("/sync") == Some(200)
    });
    cluster.nodes[1 - old].kill();
    cluster.nodes[old].query("CREATE TABLE alone ()");
    wait_until("the leader has noted that it is alone", TIMEOUT, || {
        (cluster.nodes[old].data().join(".howdah-asynchronous")).exists()
    });
    cluster.nodes[old].kill();
    cluster.nodes[1 - old].start();
    let new = &cluster.nodes[1 - old];
    wait_until("the failover is accepted", TIMEOUT, || {
        let failover = ["failover", "--force", "--candidate", &new.name];
        let _refused = crate::restore::ctl(new, &failover);
        new.is_primary()
    });
    cluster.nodes[old].start();
    cluster.await_healthy();
    assert_eq!(kept_in(&cluster.nodes[old].dir).len(), 1);
}

/// Makes a checkpoint that ends several segments after its redo point, as on a busy server. Returns the segment of the redo point.
fn spread_a_checkpoint(leader: &Node, standby: &Node) -> String {
    leader.query("CREATE TABLE dirty AS SELECT generate_series(1, 200000)");
    let session = leader.session();
    let checkpoint =
        std::thread::spawn(move || session.run("SELECT pg_backup_start('spread', false)"));
    wait_until("the checkpoint has begun", TIMEOUT, || {
        leader.query(
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'CheckpointWriteDelay'",
        ) == "1"
    });
    for _ in 0..3 {
        leader.query("INSERT INTO dirty VALUES (0)");
        leader.query("SELECT pg_switch_wal()");
    }
    leader.query("ALTER SYSTEM SET checkpoint_completion_target = 0");
    leader.query("SELECT pg_reload_conf()");
    checkpoint.join().unwrap().unwrap();
    leader.query("CREATE TABLE common ()");
    wait_until("the standby has the checkpoint", TIMEOUT, || {
        standby.sql("TABLE common").is_ok()
    });
    leader.query("SELECT redo_wal_file FROM pg_control_checkpoint()")
}

/// The rewound member replays from the redo point of the last common checkpoint, whose segment the new leader has removed.
#[test]
fn a_rewind_keeps_the_members_own_wal_log_and_tls_files() {
    let etcd = Etcd::start();
    let settings = "{ttl: 5, loop_wait: 1, retry_timeout: 2, postgresql: {use_pg_rewind: true, use_slots: false, parameters: {wal_keep_size: 16MB}}}";
    let (mut cluster, _wires) =
        Cluster::start_over(&etcd, 2, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
    let leader = cluster.await_primary();
    let redo = spread_a_checkpoint(&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    let files = ["server.crt", "server.key", "log/server.log"];
    for node in &cluster.nodes {
        fs::create_dir(node.data().join("log")).unwrap();
        give(&node.data().join("log"));
        for path in files.map(|name| node.data().join(name)) {
            fs::write(&path, &node.name).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o400)).unwrap();
            give(&path);
        }
    }
    let old = rejoin_after(&mut cluster, |node, new| {
        wait_until("the new leader has removed the segment", TIMEOUT, || {
            new.query("CHECKPOINT");
            !new.data().join("pg_wal").join(&redo).exists()
        });
        let socket = node.data().join(".s.PGSQL.1");
        UnixListener::bind(&socket).unwrap();
        give(&socket);
    });
    let node = &cluster.nodes[old];
    assert!(
        node.log().contains("pg_rewind") && !node.dir.join("data.diverged").exists(),
        "{}",
        node.log()
    );
    for left in ["data.unrewindable", "data.own-wal"] {
        assert!(!node.dir.join(left).exists(), "{left}: {}", node.log());
    }
    assert!(node.sql("TABLE common").is_ok() && node.sql("TABLE diverged").is_err());
    for name in files {
        assert_eq!(
            fs::read_to_string(node.data().join(name)).unwrap(),
            node.name,
            "{name}"
        );
    }
}

#[test]
fn a_linked_data_directory_stays_on_its_volume_through_a_reinitialization() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 2);
    let volume = cluster.nodes[1].dir.join("volume");
    fs::create_dir(&volume).unwrap();
    give(&volume);
    symlink(&volume, cluster.nodes[1].data()).unwrap();
    for at in 0..2 {
        cluster.nodes[at].start();
        cluster.await_healthy();
    }
    let node = &cluster.nodes[1];
    fs::write(volume.join("before"), "").unwrap();
    assert_eq!(node.ask("POST", "/reinitialize", "{}").unwrap().0, 200);
    wait_until("it is cloned again", TIMEOUT, || {
        !node.data().join("before").exists() && node.streams()
    });
    assert_eq!(fs::read_link(node.data()).unwrap(), volume);
}

#[test]
fn a_rewind_waits_for_the_archive_but_not_for_ever() {
    short_lease();
    let settings = r#"{"postgresql": {"use_pg_rewind": true, "recovery_conf": {"restore_command": "cp ARCHIVE/%f %p"}}}"#;
    for does_return in [true, false] {
        let etcd = Etcd::start();
        let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[]);
        let old = cluster.await_primary();
        let (archive, away) = (
            cluster.nodes[old].dir.join("archive"),
            cluster.nodes[old].dir.join("away"),
        );
        cluster.configure(&settings.replace("ARCHIVE", &archive.to_string_lossy()));
        let node = &mut cluster.nodes[old];
        node.freeze("walsender");
        let segment = node.query("SELECT redo_wal_file FROM pg_control_checkpoint()");
        node.query("CREATE TABLE diverged (); SELECT pg_switch_wal(); CHECKPOINT");
        node.kill();
        fs::create_dir(&away).unwrap();
        fs::rename(
            node.data().join("pg_wal").join(&segment),
            away.join(&segment),
        )
        .unwrap();
        cluster.await_other(old, TIMEOUT);
        let node = &mut cluster.nodes[old];
        node.start();
        node.await_log("could not restore file");
        if does_return {
            fs::rename(away, archive).unwrap();
        }
        wait_until("it streams again", TIMEOUT * 2, || node.streams());
        assert_eq!(node.log().contains("running pg_rewind: done"), does_return);
    }
}
