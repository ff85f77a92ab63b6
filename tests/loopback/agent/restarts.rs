//! Restarts that do not go as planned: a server that does not start in time, and a scheduled restart whose conditions do not hold.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

use howdah_support::clock;
use rustix::process::{Signal, kill_process};
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};

/// A `before_stop` command. If the file `slow` exists in the member's directory, it replaces `pg_hba.conf` with a named pipe. The next start then
/// blocks until something is written to the pipe, and reacts to no signal except SIGKILL.
const SLOW: &str =
    "/bin/sh -c 'test ! -e slow || { rm slow; mv data/pg_hba.conf hba; mkfifo data/pg_hba.conf; }'";

fn slow_down(node: &Node) {
    fs::write(node.dir.join("slow"), "").unwrap();
}

/// Restores `pg_hba.conf`, and unblocks a start that is waiting on the pipe.
fn let_go(node: &Node) {
    let (file, pipe) = (node.data().join("pg_hba.conf"), node.dir.join("pipe"));
    let content = node.dir.join("hba");
    if content.exists() {
        fs::rename(&file, &pipe).unwrap();
        fs::rename(&content, &file).unwrap();
    }
    // Opening the pipe fails while it has no reader.
    let reader = OpenOptions::new()
        .write(true)
        .custom_flags(rustix::fs::OFlags::NONBLOCK.bits().cast_signed())
        .open(&pipe);
    if let Ok(mut reader) = reader {
        reader.write_all(&fs::read(&file).unwrap()).unwrap();
    }
}

#[test]
fn a_leader_that_is_not_back_in_time_from_a_restart_is_replaced() {
    short_lease();
    let cluster = Cluster::start_with(2, &[("PATRONI_POSTGRESQL_BEFORE_STOP", SLOW)]);
    let old = cluster.await_primary();
    let node = &cluster.nodes[old];
    slow_down(node);
    let asked = clock::now();
    let answer = node.ask("POST", "/restart", r#"{"timeout": 2}"#);
    assert_eq!(answer, Some((503, "postgres is still starting".to_owned())));
    let new = cluster.await_other(old, TIMEOUT);
    let took = clock::now().since(asked);
    println!(
        "restart of 2 s: another leads after {} ms",
        took.as_millis()
    );
    assert!(took >= Duration::from_secs(2), "it had its time");
    node.await_log("PostgreSQL has not started after 2 s and another member can lead");
    wait_until("the old leader is back as a standby", TIMEOUT, || {
        let_go(node);
        node.streams()
    });
    assert_eq!(cluster.primary(), Some(new));
}

/// A `before_stop` command. If the file `waits` exists in the member's directory, it creates the file `stops` and waits for the file `go`.
const WAITS: &str = "/bin/sh -c 'test ! -e waits || { rm waits; echo > stops; until test -e go; do sleep 0.05; done; }'";

/// The agent restarts the standby on its own, because the primary's `max_connections` was raised.
#[test]
fn who_asks_for_a_restart_that_is_under_way_gets_that_one() {
    short_lease();
    let cluster = Cluster::start_with(2, &[("PATRONI_POSTGRESQL_BEFORE_STOP", WAITS)]);
    let leader = cluster.await_primary();
    cluster.await_healthy();
    let node = &cluster.nodes[cluster.others(leader)[0]];
    cluster.configure(r#"{"postgresql": {"parameters": {"max_connections": 120}}}"#);
    wait_until("the restart is pending", TIMEOUT, || {
        cluster.nodes[leader].about()["pending_restart"] == true
    });
    fs::write(node.dir.join("waits"), "").unwrap();
    let restarted = (200, "restarted successfully".to_owned());
    let answer = cluster.nodes[leader].ask("POST", "/restart", "{}");
    assert_eq!(answer.as_ref(), Some(&restarted));
    wait_until("the standby restarts", TIMEOUT, || {
        node.dir.join("stops").exists()
    });
    std::thread::scope(|scope| {
        let asked = scope.spawn(|| node.ask("POST", "/restart", "{}"));
        // The API answers during the restart. This round trip gives the restart request time to arrive.
        wait_until("the API answers", TIMEOUT, || {
            node.about()["state"] != "running"
        });
        fs::write(node.dir.join("go"), "").unwrap();
        assert_eq!(asked.join().unwrap(), Some(restarted));
    });
    wait_until("the standby streams", TIMEOUT, || node.streams());
    assert_eq!(node.query("SHOW max_connections"), "120");
}

/// The agent resumes its restart job after another member has become the leader.
#[test]
fn a_leader_that_was_frozen_in_the_middle_of_a_restart_does_not_start_as_a_primary() {
    short_lease();
    let variables = [
        ("PATRONI_GUARD", "on"),
        ("PATRONI_POSTGRESQL_BEFORE_STOP", WAITS),
    ];
    let cluster = Cluster::start_with(3, &variables);
    let old = cluster.await_primary();
    let node = &cluster.nodes[old];
    let agent = node.guarded_agent();
    let opened = || {
        node.log()
            .matches("database system is ready to accept connections")
            .count()
    };
    let before = opened();
    fs::write(node.dir.join("waits"), "").unwrap();
    std::thread::scope(|scope| {
        let asked = scope.spawn(|| node.ask("POST", "/restart", "{}"));
        wait_until("the restart is under way", TIMEOUT, || {
            node.dir.join("stops").exists()
        });
        kill_process(agent, Signal::STOP).unwrap();
        cluster.await_other(old, TIMEOUT);
        assert_eq!(node.postmaster(), None, "init has stopped it");
        fs::write(node.dir.join("go"), "").unwrap();
        kill_process(agent, Signal::CONT).unwrap();
        let answer = asked.join().unwrap();
        assert_eq!(answer, Some((503, "restart failed".to_owned())));
    });
    cluster.await_healthy();
    assert_eq!(opened(), before, "it was a primary again");
}

/// A syntax error in `postgresql.auto.conf` makes every start and every crash recovery fail at once.
#[test]
fn what_fails_at_once_is_tried_less_and_less_often() {
    short_lease();
    let mut cluster = Cluster::start(3);
    let old = cluster.await_primary();
    cluster.nodes[old].kill();
    let conf = cluster.nodes[old].data().join("postgresql.auto.conf");
    fs::write(&conf, "= =\n").unwrap();
    cluster.await_other(old, TIMEOUT);
    let node = &mut cluster.nodes[old];
    node.start();
    let failed = |node: &Node| {
        // Crash recovery comes first only if the histories have diverged.
        let jobs = [
            "in a single user mode: failed",
            "starting as a secondary: failed",
        ];
        jobs.map(|line| node.log().matches(line).count())
            .iter()
            .sum::<usize>()
    };
    wait_until("a first attempt", TIMEOUT, || failed(node) >= 1);
    let first = clock::now();
    wait_until("three more", TIMEOUT, || failed(node) >= 4);
    let took = clock::now().since(first);
    println!("four attempts within {} ms", took.as_millis());
    assert!(took > Duration::from_secs(6), "{took:?}");
    fs::write(&conf, "").unwrap();
    cluster.await_healthy();
}

#[test]
fn a_leader_that_nobody_can_replace_has_all_the_time_it_needs() {
    short_lease();
    let cluster = Cluster::start_with(1, &[("PATRONI_POSTGRESQL_BEFORE_STOP", SLOW)]);
    let node = &cluster.nodes[cluster.await_primary()];
    slow_down(node);
    let answer = node.ask("POST", "/restart", r#"{"timeout": 1}"#);
    assert_eq!(answer, Some((503, "postgres is still starting".to_owned())));
    let server = node.postmaster();
    node.await_log("PostgreSQL is still starting up, but nobody else can lead");
    let_go(node);
    cluster.await_healthy();
    assert_eq!(node.postmaster(), server, "the same start");
}

#[test]
fn a_scheduled_restart_whose_condition_does_not_hold_is_dropped_when_its_time_comes() {
    short_lease();
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[cluster.await_primary()];
    let server = node.postmaster();
    let schedule = |condition: &str| {
        let at = chrono::DateTime::from_timestamp_millis(clock::wall().0 + 1500).unwrap();
        let body = format!(r#"{{"schedule": "{}", {condition}}}"#, at.to_rfc3339());
        let (status, answer) = node.ask("POST", "/restart", &body).unwrap();
        assert_eq!(status, 202, "{answer}");
    };
    let dropped = || {
        node.log()
            .matches("the scheduled restart is skipped: its conditions are not met")
            .count()
    };
    let unmet = [
        r#""restart_pending": true"#,
        r#""postgres_version": "15.0""#,
        r#""role": "replica""#,
    ];
    for (before, condition) in unmet.into_iter().enumerate() {
        schedule(condition);
        wait_until("its time has come", TIMEOUT, || dropped() > before);
        assert_eq!(node.postmaster(), server, "{condition}");
        wait_until("nothing is scheduled any more", TIMEOUT, || {
            node.about()["scheduled_restart"].is_null()
        });
    }

    cluster.configure(r#"{"postgresql": {"parameters": {"max_connections": 120}}}"#);
    wait_until("a restart is pending", TIMEOUT, || {
        node.about()["pending_restart"] == true
    });
    schedule(unmet[0]);
    wait_until("PostgreSQL is restarted", TIMEOUT, || {
        node.sql("SHOW max_connections").as_deref() == Ok("120")
    });
}
