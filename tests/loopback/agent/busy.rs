//! Changes of leader on a database with dirty buffers, WAL to replay and sessions in the way.

use rustix::process::{Signal, kill_process};
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};
use crate::restore::ctl;

/// Writes about 100 MB of WAL.
const MUCH_WAL: &str =
    "CREATE TABLE big AS SELECT repeat('x', 1000) FROM generate_series(1, 90000)";

fn await_true(node: &Node, condition: &str) {
    wait_until(condition, TIMEOUT, || {
        node.sql(&format!("SELECT {condition}"))
            .is_ok_and(|it| it == "t")
    });
}

fn await_replay(leader: &Node) {
    await_true(
        leader,
        "bool_and(replay_lsn = pg_current_wal_lsn()) FROM pg_stat_replication",
    );
}

#[test]
fn a_crashed_quorum_primary_fails_over_only_if_that_is_sooner() {
    let cluster = Cluster::start(3);
    cluster.configure(r#"{"synchronous_mode": "quorum"}"#);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    let crash = || {
        await_true(
            node,
            "count(*) = 2 AND current_setting('restart_after_crash') = 'off' FROM pg_stat_replication WHERE sync_state = 'quorum'",
        );
        await_replay(node);
        kill_process(node.server_processes("walwriter")[0], Signal::KILL).unwrap();
    };
    let before = node.postmaster();
    crash();
    wait_until("it has recovered in place", TIMEOUT, || {
        node.postmaster() != before
            && node.is_primary()
            && node.sql("CREATE TABLE IF NOT EXISTS t ()").is_ok()
    });

    node.query(MUCH_WAL);
    crash();
    let next = &cluster.nodes[cluster.await_other(leader, TIMEOUT)];
    node.await_log("a synchronous standby can take over sooner");
    assert_eq!(next.query("SELECT count(*) FROM big"), "90000");
    cluster.await_healthy();
}

#[test]
fn a_leader_that_is_shut_down_serves_during_its_checkpoint_for_a_limited_time() {
    short_lease();
    let mut cluster = Cluster::start(3);
    cluster.configure(r#"{"shutdown_checkpoint_timeout": 4}"#);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    let checkpointer = node.freeze("checkpointer");
    node.signal(Signal::TERM);
    await_true(
        node,
        "count(*) = 1 FROM pg_stat_activity WHERE query = 'CHECKPOINT' AND state = 'active'",
    );
    node.query("CREATE TABLE t AS SELECT 1");
    assert_eq!(node.status_of("/primary"), Some(200));
    assert_eq!(node.status_of("/health"), Some(200));
    node.await_log("the checkpoint before the stop takes more than 4 s");
    wait_until("it is no longer the primary", TIMEOUT, || {
        node.status_of("/primary") == Some(503)
    });
    kill_process(checkpointer, Signal::CONT).unwrap();
    let standby = cluster.await_other(leader, TIMEOUT);
    assert!(cluster.nodes[leader].ended(TIMEOUT).success());
    assert_eq!(cluster.nodes[standby].query("TABLE t"), "1");
}

#[test]
fn a_shutdown_cuts_the_preparation_of_a_switchover_short() {
    // The store must keep its majority when the leader has ended.
    let mut cluster = Cluster::start(3);
    cluster.configure(r#"{"shutdown_checkpoint_timeout": 1}"#);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    let checkpointer = node.freeze("checkpointer");
    let request = format!(r#"{{"leader": "{}"}}"#, node.name);
    std::thread::scope(|scope| {
        scope.spawn(|| node.ask("POST", "/switchover", &request));
        await_true(
            node,
            "count(*) = 1 FROM pg_stat_activity WHERE query = 'CHECKPOINT' AND state = 'active'",
        );
        node.signal(Signal::TERM);
        node.await_log("the checkpoint before the stop takes more than");
        kill_process(checkpointer, Signal::CONT).unwrap();
    });
    assert!(!node.log().contains("takes more than 60 s"));
    cluster.await_other(leader, TIMEOUT);
    assert!(cluster.nodes[leader].ended(TIMEOUT).success());
}

/// Starts three members. A report holds up the replay on the standby that comes first by name. Returns the leader, that standby and the other.
fn with_a_report() -> (Cluster, [usize; 3]) {
    let cluster = Cluster::start(3);
    cluster
        .configure(r#"{"postgresql": {"parameters": {"max_standby_streaming_delay": "10min"}}}"#);
    let leader = cluster.await_primary();
    let standbys = cluster.others(leader);
    let (node, held) = (&cluster.nodes[leader], &cluster.nodes[standbys[0]]);
    node.query("CREATE TABLE report AS SELECT 1");
    await_true(
        held,
        "current_setting('max_standby_streaming_delay') = '10min' FROM report",
    );
    let session = held.session();
    std::thread::spawn(move || session.run("SELECT pg_sleep(600) FROM report"));
    await_true(
        held,
        "count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
    );
    node.query("TRUNCATE report");
    node.query(MUCH_WAL);
    await_true(
        node,
        "bool_and(flush_lsn = pg_current_wal_lsn()) AND bool_or(replay_lsn = flush_lsn) FROM pg_stat_replication",
    );
    (cluster, [leader, standbys[0], standbys[1]])
}

#[test]
fn a_switchover_chooses_the_standby_that_has_replayed() {
    let (cluster, [leader, held, ready]) = with_a_report();
    let node = &cluster.nodes[leader];
    let answer = node.ask(
        "POST",
        "/switchover",
        &format!(r#"{{"leader": "{}"}}"#, node.name),
    );
    assert_eq!(answer.map(|(status, _)| status), Some(200));
    assert_eq!(cluster.await_other(leader, TIMEOUT), ready);
    await_true(
        &cluster.nodes[held],
        "count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
    );
}

#[test]
fn a_named_candidate_catches_up_before_the_leader_stops() {
    let (cluster, [leader, held, _]) = with_a_report();
    cluster.switchover(held);
    cluster.nodes[leader].await_log("to catch up; still the leader");
    let stopped = "replication terminated by primary server";
    cluster.nodes[held].await_log(stopped);
    let log = cluster.nodes[held].log();
    let (before, _) = log.split_once(stopped).unwrap();
    assert!(before.contains("it blocked WAL replay"), "{log}");
}

fn await_listed(node: &Node, texts: &[&str]) {
    wait_until(&format!("the list has {texts:?}"), TIMEOUT, || {
        ctl(node, &["list"]).is_ok_and(|it| texts.iter().all(|text| it.contains(text)))
    });
}

#[test]
fn a_clone_shows_its_progress_and_the_time_left() {
    let mut cluster = Cluster::prepare(2);
    for node in &mut cluster.nodes {
        node.environment.insert(
            "PATRONI_CONFIGURATION".to_owned(),
            "postgresql: {basebackup: {max-rate: 1M, checkpoint: fast}}".to_owned(),
        );
        node.start();
    }
    let leader = &cluster.nodes[cluster.await_primary()];
    await_listed(leader, &[": copying: ", " s left"]);
}

#[test]
fn a_recovery_shows_its_progress() {
    short_lease();
    let (cluster, leader, standby) = Cluster::pair("{}");
    let node = &cluster.nodes[leader];
    node.query(MUCH_WAL);
    kill_process(node.postmaster().unwrap(), Signal::KILL).unwrap();
    let has_wal_open = |pid: &rustix::process::Pid| {
        let open = std::fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()))
            .into_iter()
            .flatten()
            .flatten();
        open.filter_map(|fd| std::fs::read_link(fd.path()).ok())
            .any(|it| it.to_string_lossy().contains("pg_wal/0"))
    };
    // The recovery is short, so this looks without a pause.
    let began = howdah_support::clock::now();
    let startup = loop {
        assert!(
            howdah_support::clock::now().since(began) < TIMEOUT,
            "{}",
            node.log()
        );
        let Some(pid) = node.server_processes("startup recovering").pop() else {
            continue;
        };
        kill_process(pid, Signal::STOP).unwrap();
        if has_wal_open(&pid) {
            break pid;
        }
        kill_process(pid, Signal::CONT).unwrap();
    };
    await_listed(
        &cluster.nodes[standby],
        &[&format!("{}: replaying WAL: ", node.name)],
    );
    kill_process(startup, Signal::CONT).unwrap();
    cluster.await_healthy();
    wait_until("the progress is gone", TIMEOUT, || {
        ctl(node, &["list"]).is_ok_and(|it| !it.contains("replaying WAL"))
    });
}
