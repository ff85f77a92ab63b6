//! Servers that keep running and do not serve.

use std::fs;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, give, short_lease, wait_until};
use crate::etcd::Etcd;
use crate::restore::ctl;
use crate::serving::sentence;

/// Waits until the member fails its health check at `path`, and its explanation and its metric agree.
#[track_caller]
fn await_not_serving(node: &Node, path: &str, reason: &str) {
    wait_until(&format!("{} says {reason:?}", node.name), TIMEOUT, || {
        node.status_of(path) == Some(503)
            && sentence(node, &node.name).contains(reason)
            && node.metric("howdah_serving") == Some(0.0)
    });
}

/// Kills the checkpointer, which makes the postmaster end all sessions and recover.
fn crash_backend(node: &Node) {
    if let Some(pid) = node.server_processes("checkpointer").first() {
        let _ = kill_process(*pid, Signal::KILL);
    }
}

#[test]
fn a_leader_that_refuses_new_connections_says_so_and_hands_over() {
    short_lease();
    let (cluster, leader, standby) = Cluster::pair(r#"{"primary_answer_timeout": 6}"#);
    let node = &cluster.nodes[leader];
    assert_eq!(node.metric("howdah_serving"), Some(1.0));
    // This is what systemd's `RemoveIPC` does, here only to the segments of this server.
    wait_until("logins fail", TIMEOUT, || {
        for pid in node.server_processes("") {
            let maps = fs::read_to_string(format!("/proc/{}/maps", pid.as_raw_nonzero()))
                .unwrap_or_default();
            for segment in maps
                .split_whitespace()
                .filter(|it| it.starts_with("/dev/shm/PostgreSQL."))
            {
                let _ = fs::remove_file(segment);
            }
        }
        // A login needs a segment only once the statistics have outgrown the main shared memory.
        node.sql("ANALYZE").is_err()
    });
    await_not_serving(node, "/primary", "new connections fail");
    assert_eq!(cluster.await_other(leader, TIMEOUT), standby);
    cluster.await_healthy();
    let cause = format!("{} stepped down: new connections fail", node.name);
    wait_until("the history names the cause", TIMEOUT, || {
        ctl(node, &["history", "--extended"])
            .is_ok_and(|it| it.contains(&cause) && it.contains("no recovery target specified"))
    });
}

#[test]
fn a_leader_whose_commits_hang_says_so_and_hands_over() {
    short_lease();
    // Without `fsync`, PostgreSQL ignores `commit_delay`.
    let parameters = (
        "PATRONI_POSTGRESQL_LOCAL_PARAMETERS",
        "{unix_socket_directories: '', shared_buffers: 16MB}",
    );
    let cluster = Cluster::start_with(2, &[parameters]);
    cluster.configure(r#"{"primary_answer_timeout": 6}"#);
    let leader = cluster.await_primary();
    let (node, standby) = (&cluster.nodes[leader], 1 - leader);
    node.query("CREATE TABLE t (x int)");
    // A session holds the lock for writing WAL while it sleeps for `commit_delay`, so that is where it is frozen.
    let (session, options) = (
        node.session(),
        "-c commit_delay=100000 -c commit_siblings=0",
    );

    let commits = "DO $$ BEGIN LOOP INSERT INTO t VALUES (1); COMMIT; END LOOP; END $$";
    std::thread::spawn(move || session.run_with(options, "postgres", commits));
    let mut holder = None;
    wait_until("the session commits", TIMEOUT, || {
        let pid = node.query(
            "SELECT pid FROM pg_stat_activity WHERE query LIKE 'DO %' AND EXISTS (SELECT FROM t)",
        );
        holder = pid.parse().ok().and_then(Pid::from_raw);
        holder.is_some()
    });
    let holder = holder.unwrap();
    wait_until("another commit hangs", TIMEOUT, || {
        kill_process(holder, Signal::CONT).unwrap();
        kill_process(holder, Signal::STOP).unwrap();
        let session = node.session();
        std::thread::spawn(move || session.run("INSERT INTO t VALUES (2)"));
        node.query("SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'WALWrite' AND wait_event_type = 'LWLock'") == "t"
    });
    await_not_serving(node, "/primary", "commits hang");
    assert_eq!(cluster.await_other(leader, TIMEOUT), standby);
    cluster.await_healthy();
}

#[test]
fn a_crash_recovery_that_does_not_end_costs_the_leader_its_key() {
    short_lease();
    let (cluster, leader, standby) = Cluster::pair(r#"{"primary_start_timeout": 2}"#);
    let node = &cluster.nodes[leader];
    // The postmaster waits five seconds for a process that does not exit. After that, the recovery itself is frozen.
    node.query("CREATE TABLE t AS SELECT generate_series(1, 200000) x");
    node.freeze("walwriter");
    crash_backend(node);
    wait_until("the standby leads", TIMEOUT, || {
        if node.about()["role"] != "replica" {
            for pid in node.server_processes("startup") {
                let _ = kill_process(pid, Signal::STOP);
            }
        }
        cluster.nodes[standby].is_primary()
    });
    node.await_log("PostgreSQL has not started after");
}

#[test]
fn one_crash_is_recovered_in_place_and_a_series_is_not() {
    let (cluster, leader, standby) = Cluster::pair(r#"{"primary_start_timeout": 12}"#);
    let node = &cluster.nodes[leader];
    let before = node.server_processes("checkpointer");
    crash_backend(node);
    wait_until("it has recovered", TIMEOUT, || {
        node.server_processes("checkpointer") != before
            && node.sql("SELECT 1").is_ok()
            && node.is_primary()
    });
    wait_until("the standby leads", TIMEOUT, || {
        if node.is_primary() && node.sql("SELECT 1").is_ok() {
            crash_backend(node);
        }
        cluster.nodes[standby].is_primary()
    });
    cluster.await_healthy();
}

/// A small file system in memory that is unmounted on drop.
struct SmallVolume(String);

impl SmallVolume {
    fn mount(node: &Node, options: &str) -> SmallVolume {
        let place = node.dir.join("volume");
        fs::create_dir(&place).unwrap();
        let volume = SmallVolume(place.display().to_string());
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "tmpfs", &volume.0])
            .status();
        assert!(
            mounted.unwrap().success(),
            "NOT TESTED: a full volume needs the right to mount a tmpfs here"
        );
        give(&place);
        volume
    }
}

impl Drop for SmallVolume {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["-l", &self.0]).status();
    }
}

#[test]
fn a_leader_whose_tablespace_has_no_inodes_or_no_space_hands_over() {
    short_lease();
    let mut cluster = Cluster::prepare(2);
    let volume = SmallVolume::mount(&cluster.nodes[0], "size=200M,nr_inodes=100,mode=700");
    let (place, elsewhere) = (volume.0.clone(), cluster.nodes[1].dir.join("space"));
    cluster.mounted.push(Box::new(volume));
    let etcd = Etcd::start();
    for node in &mut cluster.nodes {
        node.environment.insert(
            "PATRONI_ETCD3_PROXY".to_owned(),
            format!("http://127.0.0.1:{}", etcd.port),
        );
    }
    cluster.nodes[0].start();
    cluster.await_healthy();
    cluster.nodes[0].query(&format!("CREATE TABLESPACE space LOCATION '{place}'"));
    let file = cluster.nodes[1].dir.join("patroni.yml");
    fs::write(
        &file,
        format!(
            "postgresql: {{basebackup: [{{tablespace-mapping: '{place}={}'}}]}}",
            elsewhere.display()
        ),
    )
    .unwrap();
    cluster.nodes[1].file = Some(file);
    cluster.nodes[1].start();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    let problem = || {
        node.about()["cannot_serve"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };

    let filler = format!("{place}/filler");
    assert!(fs::write(&filler, vec![0; 201 << 20]).is_err());
    wait_until("it reports the full tablespace", TIMEOUT, || {
        problem().contains(&place)
    });
    assert_eq!(cluster.await_other(0, TIMEOUT), 1);
    fs::remove_file(&filler).unwrap();
    assert!((0..100).any(|number| fs::write(format!("{filler}{number}"), "").is_err()));
    wait_until("it reports the inodes", TIMEOUT, || {
        problem().contains("has run out of inodes")
    });
}

#[test]
fn a_synchronous_standby_that_confirms_nothing_is_replaced_within_seconds() {
    short_lease();
    let cluster = Cluster::start(3);
    cluster.configure(r#"{"synchronous_mode": true}"#);
    let leader = &cluster.nodes[cluster.await_primary()];
    let synchronous = || {
        leader.query("SELECT application_name FROM pg_stat_replication WHERE sync_state = 'sync'")
    };
    wait_until("a standby is synchronous", TIMEOUT, || {
        !synchronous().is_empty()
    });
    let name = synchronous();
    cluster
        .nodes
        .iter()
        .find(|it| it.name == name)
        .unwrap()
        .freeze("walreceiver");
    let session = leader.session();
    let commit = std::thread::spawn(move || session.run("CREATE TABLE t (x int)"));
    // PostgreSQL itself would wait for `wal_sender_timeout`, which is a minute.
    wait_until(
        "the commit is acknowledged",
        Duration::from_secs(25),
        || commit.is_finished(),
    );
    commit.join().unwrap().unwrap();
    assert_ne!(synchronous(), name);
}

#[test]
fn a_standby_whose_replay_is_stuck_says_so_and_is_restarted() {
    short_lease();
    let (cluster, leader, standby) = Cluster::pair(r#"{"primary_answer_timeout": 6}"#);
    let node = &cluster.nodes[standby];
    node.freeze("startup");
    cluster.nodes[leader].query("CREATE TABLE t AS SELECT 1 AS x");
    await_not_serving(node, "/replica", "WAL replay is stuck");
    wait_until("it serves the row", TIMEOUT, || {
        node.sql("SELECT x FROM t").as_deref() == Ok("1") && node.status_of("/replica") == Some(200)
    });
    assert!(cluster.nodes[leader].is_primary());
}

#[test]
fn a_standby_that_never_starts_another_wal_receiver_is_restarted() {
    short_lease();
    let (cluster, leader, standby) = Cluster::pair(
        r#"{"primary_answer_timeout": 4, "postgresql": {"parameters": {"wal_retrieve_retry_interval": 500}}}"#,
    );
    let node = &cluster.nodes[standby];
    wait_until("the setting applies", TIMEOUT, || {
        node.query("SHOW wal_retrieve_retry_interval") == "500ms"
    });
    node.freeze("startup");
    cluster.nodes[leader].query("SELECT pg_terminate_backend(pid) FROM pg_stat_replication");
    await_not_serving(node, "/replica", "WAL replay is stuck");
    cluster.await_healthy();
}

#[test]
fn standbys_that_name_each_other_in_replicatefrom_get_the_leaders_wal() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 3);
    cluster.nodes[0].start();
    cluster.await_healthy();
    for (at, other) in [(1, "n3"), (2, "n2")] {
        let node = &mut cluster.nodes[at];
        node.environment
            .insert("PATRONI_TAGS_REPLICATEFROM".to_owned(), other.to_owned());
        node.start();
    }
    cluster.await_healthy();
    wait_until("both stream from the leader", TIMEOUT, || {
        cluster.nodes[0].query("SELECT count(*) FROM pg_stat_replication") == "2"
    });
    cluster.nodes[0].query("CREATE TABLE t AS SELECT 1 AS x");
    wait_until("both have the row", TIMEOUT, || {
        cluster
            .nodes
            .iter()
            .all(|it| it.sql("SELECT x FROM t").is_ok())
    });
}

#[test]
fn a_standby_that_is_gone_is_not_shown_as_streaming_while_its_key_lasts() {
    let etcd = Etcd::start();
    let timings = [(
        "PATRONI_BOOTSTRAP_DCS",
        "{ttl: 120, loop_wait: 1, retry_timeout: 10}",
    )];
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &timings);
    let leader = cluster.await_primary();
    let standby = 1 - leader;
    let row = |cluster: &Cluster| {
        let view: Value =
            serde_json::from_str(&cluster.nodes[leader].ask("GET", "/cluster", "").unwrap().1)
                .unwrap();
        view["members"][standby].clone()
    };
    wait_until("it is shown as streaming", TIMEOUT, || {
        row(&cluster)["state"] == "streaming"
    });
    cluster.nodes[standby].kill();
    wait_until("its state is unknown", TIMEOUT, || {
        row(&cluster)["state"] == "unknown"
    });
    let list = ctl(&cluster.nodes[leader], &["list"]).unwrap();
    assert!(
        list.contains("has no replication connection from it"),
        "{list}"
    );
    cluster.nodes[standby].start();
    wait_until("it is shown as streaming again", TIMEOUT, || {
        row(&cluster)["state"] == "streaming"
    });
}
