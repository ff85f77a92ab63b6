//! Backups that a replica makes for the leader, through pgBackRest's TLS server and with automatically generated certificates.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};
use testkit::members::{Member as _, Members as _};
use testkit::processes::backups::BACKUP_TIMEOUT;

use crate::backups::{at, repository};
use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};
use crate::port::free_port;

/// Starts a cluster that is configured to take backups from a replica.
fn start(count: usize, dir: &Path, variables: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::prepare(count);
    for node in &mut cluster.nodes {
        let own = [at(dir), ("PATRONI_BACKUP_FROM", "replica")];
        let all = own.iter().chain(variables);
        let all = all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let port = ("PATRONI_BACKUP_PORT".to_owned(), free_port().to_string());
        node.environment.extend([port]);
        node.environment.extend(all);
        node.start();
    }
    cluster.await_healthy();
    cluster
}

/// The member's pgBackRest processes that have `word` as an argument.
fn at_work(node: &Node, word: &str) -> Vec<Pid> {
    let pids = fs::read_dir("/proc").unwrap().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let is_selected = |pid: &i32| {
        let place = fs::read_link(format!("/proc/{pid}/cwd"));
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        place.is_ok_and(|place| place.starts_with(&node.dir))
            && line.split('\0').any(|given| given == "pgbackrest")
            && line.split('\0').any(|given| given == word)
    };
    pids.filter(is_selected).filter_map(Pid::from_raw).collect()
}

/// Whether pgBackRest read the files of the backup `label` from a standby.
fn is_from_replica(dir: &Path, label: &str) -> bool {
    let manifest = dir.join("backup/demo").join(label).join("backup.manifest");
    let manifest = fs::read_to_string(manifest).unwrap();
    manifest.contains("option-backup-standby=true")
}

#[test]
fn a_replica_makes_the_backups_and_they_can_be_restored() {
    let dir = repository();
    let cluster = start(2, dir.path(), &[]);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    let replica = &cluster.nodes[cluster.others(leader)[0]];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE sales AS SELECT 1 AS v");
    // Retry, because the members must first learn each other's certificates.
    let mut label = String::new();
    wait_until("a replica makes one", BACKUP_TIMEOUT, || {
        label = node.back_up();
        is_from_replica(dir.path(), &label)
    });
    replica.await_log(&format!("backups: took a backup for {}, full", node.name));
    let repository = dir.path().to_str().unwrap();
    let variables = [
        ("PATRONI_SCOPE", "copy"),
        ("PATRONI_RESTORE_FROM", repository),
        ("PATRONI_RESTORE_STANZA", "demo"),
        ("PATRONI_RESTORE_BACKUP", &label),
    ];
    let copy = Cluster::start_with(1, &variables);
    assert_eq!(copy.nodes[0].query("SELECT v FROM sales"), "1");
    drop(copy);

    replica.query("SELECT pg_wal_replay_pause()");
    assert!(!is_from_replica(dir.path(), &node.back_up()));
    node.await_log("cannot make it: it applies WAL with a delay, or has paused");
}

/// A replica's backup hangs, and then that replica is promoted.
#[test]
fn a_switchover_ends_a_backup_by_a_replica_and_the_next_leader_has_one_made() {
    short_lease();
    let (dir, second) = (repository(), repository());
    let variables = [
        ("PATRONI_BACKUP_PASSPHRASE", "correct horse"),
        ("PGBACKREST_REPO2_TYPE", "posix"),
        ("PGBACKREST_REPO2_PATH", second.path().to_str().unwrap()),
    ];
    let cluster = start(2, dir.path(), &variables);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    let (leader, replica) = (&cluster.nodes[old], &cluster.nodes[new]);
    leader.await_backups(&["full", "full"]);
    let mut held = Vec::new();
    wait_until("a replica is at work", BACKUP_TIMEOUT, || {
        let _busy = leader.ask("POST", "/backup", r#"{"type": "full"}"#);
        held = at_work(replica, "--backup-standby=y");
        !held.is_empty()
    });
    for pid in held {
        kill_process(pid, Signal::STOP).unwrap();
    }
    assert!(!at_work(leader, "server").is_empty());
    cluster.switchover(new);
    replica.await_log("backups: the full backup is cancelled: this member leads now");
    wait_until("nobody is let in any more", TIMEOUT, || {
        at_work(leader, "server").is_empty()
    });
    cluster.await_healthy();
    let made = format!("backups: took a backup for {}, full", replica.name);
    wait_until(
        "the other one makes the next, in both",
        BACKUP_TIMEOUT,
        || {
            replica.back_up();
            leader.log().matches(&made).count() >= 2
        },
    );

    // A killed agent cannot stop its pgBackRest server, but the server must still exit.
    wait_until("the old leader is let in", BACKUP_TIMEOUT, || {
        let _busy = replica.ask("POST", "/backup", "");
        !at_work(replica, "server").is_empty()
    });
    replica.signal(Signal::KILL);
    // The server forks for each connection. Such a process lasts until the other member misses the leader's polls and cancels the backup.
    wait_until("nobody is let in without an agent", BACKUP_TIMEOUT, || {
        at_work(replica, "server").is_empty()
    });
}

#[test]
fn a_leader_that_can_let_no_replica_in_says_why_and_makes_the_backup_itself() {
    let dir = repository();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let cluster = start(2, dir.path(), &[("PATRONI_BACKUP_PORT", &port)]);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    let mut label = String::new();
    wait_until("a replica is asked", BACKUP_TIMEOUT, || {
        label = node.back_up();
        node.log().contains("(PATRONI_BACKUP_PORT)")
    });
    assert!(!is_from_replica(dir.path(), &label));
    node.await_log("unable to bind socket");

    let alone = repository();
    let cluster = start(1, alone.path(), &[]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    node.await_log("no replica can take the backup, so the leader takes it");
}
