//! Operations on a healthy cluster: switchovers, configuration changes, restarts, pausing and reinitialization.

use std::fs;
use std::time::Duration;

use howdah_support::clock;
use rustix::process::{Signal, kill_process};
use testkit::judge::{assert_kept, assert_one_writer, longest_gap};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, LONG_TTL, TIMEOUT, give, wait_until};
use crate::etcd::Etcd;

#[test]
fn a_planned_change_of_the_leader_loses_nothing_and_waits_for_no_lease() {
    let cluster = Cluster::start(3);
    let recorder = Recorder::on(&cluster);
    for _ in 0..2 {
        let old = cluster.await_primary();
        let to = cluster.others(old)[0];
        cluster.switchover(to);
        assert_eq!(cluster.await_other(old, TIMEOUT), to);
        cluster.await_healthy();
        recorder.written_after(clock::now(), TIMEOUT);
    }
    let acks = recorder.finish();
    let gap = longest_gap(&acks);
    println!("switchover: no writes for {} ms", gap.as_millis());
    assert!(gap < LONG_TTL / 2, "nobody waits for the lease: {gap:?}");
    assert_one_writer(&acks);
    let leader = cluster.await_primary();
    assert_kept(&acks, &cluster.nodes[leader]);
    // A switchover needs no rewind and no new copy.
    for node in &cluster.nodes {
        assert!(
            !node.log().contains("pg_rewind"),
            "{} was rewound",
            node.name
        );
        let complaint = "contains errors; unaffected changes were applied";
        assert!(!node.log().contains(complaint), "{}", node.name);
    }
}

/// The member with the highest `failover_priority` may lag by a few bytes when the leader stops.
#[test]
fn a_planned_change_without_a_candidate_goes_to_the_highest_priority() {
    let mut cluster = Cluster::prepare(3);
    let preferred = cluster.nodes.len() - 1;
    let priority = ("PATRONI_TAGS_FAILOVER_PRIORITY".to_owned(), "2".to_owned());
    cluster.nodes[preferred].environment.extend([priority]);
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.await_healthy();
    let recorder = Recorder::on(&cluster);
    for other in [0, 1, 0] {
        if cluster.primary() == Some(preferred) {
            cluster.switchover(other);
            cluster.await_other(preferred, TIMEOUT);
            cluster.await_healthy();
        }
        let old = cluster.await_primary();
        let leader = &cluster.nodes[old];
        let request = format!(r#"{{"leader": "{}"}}"#, leader.name);
        let (status, answer) = leader.ask("POST", "/switchover", &request).unwrap();
        assert_eq!(status, 200, "{answer}");
        assert_eq!(cluster.await_other(old, TIMEOUT), preferred);
        cluster.await_healthy();
        // The member that was passed over logs why, in the words that runbooks for Patroni expect.
        let passed = &cluster.nodes[3 - old - preferred];
        let name = &cluster.nodes[preferred].name;
        let lines = [
            format!(
                "{name} has equally tolerable WAL position and priority 2, while this node has priority 1"
            ),
            format!("Wal position of {name} is ahead of my wal position"),
        ];
        wait_until("it says why another one leads", TIMEOUT, || {
            let log = passed.log();
            lines.iter().any(|line| log.contains(line))
        });
    }
    assert_one_writer(&recorder.finish());
}

/// If the leader stopped first, clients would have no primary until the candidate had connected.
#[test]
fn a_switchover_begins_when_its_candidate_is_connected() {
    let cluster = Cluster::start(2);
    let old = cluster.await_primary();
    let (leader, candidate) = (&cluster.nodes[old], &cluster.nodes[1 - old]);
    let recorder = Recorder::on(&cluster);
    // Only the startup process starts a WAL receiver, so freezing it keeps the candidate disconnected.
    let replay = candidate.server_processes("startup");
    assert_eq!(replay.len(), 1, "{replay:?}");
    kill_process(replay[0], Signal::STOP).unwrap();
    leader.query("SELECT pg_terminate_backend(pid) FROM pg_stat_replication");
    wait_until("nobody receives", TIMEOUT, || {
        leader.query("SELECT count(*) FROM pg_stat_replication") == "0"
    });
    std::thread::scope(|scope| {
        let name = &candidate.name;
        let request = format!(r#"{{"leader": "{}", "candidate": "{name}"}}"#, leader.name);
        let asked = scope.spawn(move || leader.ask("POST", "/switchover", &request));
        leader.await_log(&format!(
            "the switchover waits for {name} to connect; still the leader"
        ));
        let served = recorder.written_after(clock::now(), TIMEOUT);
        assert_eq!(served.node, leader.name);
        kill_process(replay[0], Signal::CONT).unwrap();
        let answer = asked.join().unwrap();
        assert!(answer.as_ref().is_some_and(|it| it.0 == 200), "{answer:?}");
    });
    assert_eq!(cluster.await_other(old, TIMEOUT), 1 - old);
    cluster.await_healthy();
    let acks = recorder.finish();
    let gap = longest_gap(&acks);
    println!("switchover: no writes for {} ms", gap.as_millis());
    assert!(gap < LONG_TTL / 2, "nobody waits for the lease: {gap:?}");
    assert_one_writer(&acks);
    assert_kept(&acks, candidate);
    assert!(!leader.log().contains("pg_rewind"), "it was rewound");
}

#[test]
fn settings_restart_pause_and_reinitialize() {
    let cluster = Cluster::start(3);
    let leader = cluster.await_primary();
    let replica = cluster.others(leader)[0];

    reloadable(&cluster);
    restart_only(&cluster, replica);
    restart_of_the_leader(&cluster, leader);
    pause(&cluster, leader);
    promotion_is_no_restart(&cluster);

    // Reinitialize a replica on request.
    let leader = cluster.await_primary();
    let replica = cluster.others(leader)[0];
    let node = &cluster.nodes[replica];
    let before = node.postmaster().expect("it runs");
    let (status, answer) = node.ask("POST", "/reinitialize", "{}").unwrap();
    assert_eq!(status, 200, "{answer}");
    wait_until("the replica runs again", TIMEOUT, || {
        node.postmaster().is_some_and(|pid| pid != before) && node.streams()
    });
    assert!(node.log().contains("replica has been created"));
    methods_of_a_copy(&cluster, node);
    let (status, answer) = cluster.nodes[leader]
        .ask("POST", "/reinitialize", "{}")
        .unwrap();
    assert_eq!(status, 503, "{answer}");
    cluster.await_healthy();
}

/// The configured replica methods are tried in order. A reinitialization with `from_leader` skips them and takes a base backup.
fn methods_of_a_copy(cluster: &Cluster, node: &crate::cluster::Node) {
    let mark = node.dir.join("method");
    cluster.configure(&format!(
        r#"{{"postgresql": {{
            "create_replica_methods": ["mark", "basebackup"],
            "mark": {{"command": "sh -c 'touch {}; exit 1'", "no_params": true}}
        }}}}"#,
        mark.display()
    ));
    let copy = |how: &str| {
        let before = node.postmaster().expect("it runs");
        let (status, answer) = node.ask("POST", "/reinitialize", how).unwrap();
        assert_eq!(status, 200, "{answer}");
        wait_until("the replica runs again", TIMEOUT, || {
            node.postmaster().is_some_and(|pid| pid != before) && node.streams()
        });
    };
    // Retry, because the new settings may not have reached the member yet.
    wait_until("the configured method is used", TIMEOUT, || {
        copy("{}");
        mark.exists()
    });
    std::fs::remove_file(&mark).unwrap();
    copy(r#"{"from_leader": true}"#);
    assert!(!mark.exists(), "the configured method was used");
}

#[test]
fn a_scheduled_restart_comes_on_time_once_and_not_after_another() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[cluster.await_primary()];
    let schedule = |seconds: i64| {
        let at = chrono::DateTime::from_timestamp_millis(clock::wall().0 + seconds * 1000).unwrap();
        let body = format!(r#"{{"schedule": "{}"}}"#, at.to_rfc3339());
        node.ask("POST", "/restart", &body).unwrap()
    };
    let is_scheduled = || !node.about()["scheduled_restart"].is_null();
    let before = node.postmaster().expect("it runs");
    let due = clock::wall().0 + 3000;
    let (status, answer) = schedule(3);
    assert_eq!(status, 202, "{answer}");
    let (status, answer) = schedule(600);
    assert_eq!(status, 409, "{answer}");
    wait_until("PostgreSQL is restarted", TIMEOUT, || {
        node.postmaster().is_some_and(|pid| pid != before)
    });
    assert!(clock::wall().0 >= due, "too early");
    node.await_log("INFO: a restart is scheduled at 20");
    wait_until("nothing is scheduled any more", TIMEOUT, || !is_scheduled());

    // Wait for the restart to finish. A request that arrives earlier joins it instead of starting another.
    node.await_log("INFO: restart: done");

    // A manual restart cancels the scheduled one.
    let (status, answer) = schedule(600);
    assert_eq!(status, 202, "{answer}");
    wait_until("it is shown", TIMEOUT, is_scheduled);
    let (status, answer) = node.ask("POST", "/restart", "{}").unwrap();
    assert_eq!(status, 200, "{answer}");
    node.await_log("the scheduled restart is cancelled");
    wait_until("nothing is scheduled any more", TIMEOUT, || !is_scheduled());
}

#[test]
fn a_scheduled_restart_outlives_the_agent_that_took_it() {
    let mut cluster = Cluster::start(1);
    let at = cluster.await_primary();
    let node = &mut cluster.nodes[at];
    let time = chrono::DateTime::from_timestamp_millis(clock::wall().0 + 600_000).unwrap();
    let body = format!(
        r#"{{"schedule": "{}", "role": "primary"}}"#,
        time.to_rfc3339()
    );
    let (status, answer) = node.ask("POST", "/restart", &body).unwrap();
    assert_eq!(status, 202, "{answer}");
    wait_until("it is published", TIMEOUT, || {
        let cluster = node.ask("GET", "/cluster", "").map(|(_, text)| text);
        cluster.is_some_and(|text| text.contains("scheduled_restart"))
    });
    let before = node.about()["scheduled_restart"].clone();
    let postmaster = node.postmaster();
    node.signal(Signal::KILL);
    node.ended(TIMEOUT);
    node.start();
    wait_until("it leads again", TIMEOUT, || node.is_primary());
    assert_eq!(node.postmaster(), postmaster, "its server went on");
    assert_eq!(node.about()["scheduled_restart"], before);
}

/// The store's password changes, and the member picks up the new one without a restart.
#[test]
fn a_reload_brings_the_new_password_of_the_store() {
    let etcd = Etcd::start();
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let file = node.dir.join("howdah.yml");
    let write = |password: &str| {
        let text = format!(
            "etcd3: {{host: '127.0.0.1:{}', username: root, password: {password}}}\n",
            etcd.port
        );
        fs::write(&file, text).unwrap();
        give(&file);
    };
    write("old");
    node.environment = node.variables();
    node.environment
        .retain(|name, _| !name.starts_with("PATRONI_RAFT_"));
    node.program = Some(vec![env!("CARGO_BIN_EXE_howdah").into(), file.clone()]);
    node.start();
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    etcd.protect("new");
    wait_until("it leads no more", TIMEOUT, || !node.is_primary());
    write("new");
    let (status, answer) = node.ask("POST", "/reload", "").unwrap();
    assert_eq!(status, 202, "{answer}");
    wait_until("it leads again", TIMEOUT, || node.is_primary());
}

/// A reloadable setting takes effect on all members without a restart, and does not interrupt replication.
fn reloadable(cluster: &Cluster) {
    let receivers: Vec<String> = cluster.nodes.iter().map(receiver).collect();
    cluster.configure(r#"{"postgresql": {"parameters": {"work_mem": "7MB"}}}"#);
    for node in &cluster.nodes {
        wait_until("work_mem is changed", TIMEOUT, || {
            node.sql("SHOW work_mem").as_deref() == Ok("7MB")
        });
    }
    for (node, before) in cluster.nodes.iter().zip(receivers) {
        assert_eq!(
            receiver(node),
            before,
            "{} keeps its WAL receiver",
            node.name
        );
        assert!(node.about()["pending_restart"].is_null());
    }
}

fn receiver(node: &crate::cluster::Node) -> String {
    node.query("SELECT pid, slot_name, conninfo FROM pg_stat_wal_receiver")
}

/// A setting that needs a restart is shown as pending. Reverting the setting or restarting clears the flag.
fn restart_only(cluster: &Cluster, replica: usize) {
    let node = &cluster.nodes[replica];
    let pending = || node.about()["pending_restart"] == true;
    cluster.configure(r#"{"postgresql": {"parameters": {"max_connections": 120}}}"#);
    wait_until("the restart is pending", TIMEOUT, pending);
    cluster.configure(r#"{"postgresql": {"parameters": {"max_connections": null}}}"#);
    wait_until("no restart is pending", TIMEOUT, || !pending());
    cluster.configure(
        r#"{"postgresql": {"parameters": {"max_wal_senders": 12, "shared_buffers": "17MB"}}}"#,
    );
    wait_until("the restart is pending", TIMEOUT, pending);
    // Restart the leader first. A standby must not have lower limits than its primary, so until then it is given the leader's values.
    let leader = &cluster.nodes[cluster.await_primary()];
    for node in [leader, node] {
        let before = node.postmaster().expect("it runs");
        let (status, answer) = std::thread::scope(|scope| {
            let restart = scope.spawn(|| node.ask("POST", "/restart", "{}").unwrap());
            wait_until("the restart ends", TIMEOUT, || {
                assert_ne!(node.about()["role"], "demoted", "it keeps its role");
                restart.is_finished()
            });
            restart.join().unwrap()
        });
        assert_eq!((status, answer.as_str()), (200, "restarted successfully"));
        assert_ne!(node.postmaster(), Some(before));
    }
    wait_until("the replica streams", TIMEOUT, || node.streams());
    wait_until("no restart is pending", TIMEOUT, || !pending());
    assert_eq!(node.query("SHOW max_wal_senders"), "12");
    let (status, answer) = node
        .ask("POST", "/restart", r#"{"role": "primary"}"#)
        .unwrap();
    assert_eq!(status, 503, "{answer}");
}

/// A promotion keeps the restart reasons that the member had as a standby. A setting that was reverted is not among them.
fn promotion_is_no_restart(cluster: &Cluster) {
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    let waits_for = |name: &str| {
        let about = cluster.nodes[new].about();
        assert!(about.is_object(), "no answer");
        !about["pending_restart_reason"][name].is_null()
    };
    let (kept, taken_back) = ("max_files_per_process", "max_pred_locks_per_transaction");
    cluster.configure(&format!(
        r#"{{"postgresql": {{"parameters": {{"{kept}": 777, "{taken_back}": 65}}}}}}"#
    ));
    wait_until("both wait for a restart", TIMEOUT, || {
        waits_for(kept) && waits_for(taken_back)
    });
    cluster.configure(&format!(
        r#"{{"postgresql": {{"parameters": {{"{taken_back}": null}}}}}}"#
    ));
    wait_until("one is as before", TIMEOUT, || !waits_for(taken_back));
    cluster.switchover(new);
    assert_eq!(cluster.await_other(old, TIMEOUT), new);
    cluster.await_healthy();
    assert!(waits_for(kept));
}

fn restart_of_the_leader(cluster: &Cluster, leader: usize) {
    assert_eq!(
        cluster.primary(),
        Some(leader),
        "a restart keeps the leader"
    );
}

/// In a paused cluster, a leader that is stopped by hand stays down. It starts again when the cluster is resumed.
fn pause(cluster: &Cluster, leader: usize) {
    cluster.configure(r#"{"pause": true}"#);
    let node = &cluster.nodes[leader];
    wait_until("all know of the pause", TIMEOUT, || {
        cluster
            .nodes
            .iter()
            .all(|node| node.about()["pause"] == true)
    });
    let postmaster = node.postmaster().expect("it runs");
    rustix::process::kill_process(postmaster, rustix::process::Signal::INT).unwrap();
    wait_until("PostgreSQL is down", TIMEOUT, || {
        node.postmaster().is_none()
    });
    wait_until("the key is given back", TIMEOUT, || {
        node.log()
            .contains("PAUSE: removed leader lock because postgres is not running")
    });
    for other in cluster.others(leader) {
        assert!(!cluster.nodes[other].is_primary());
    }
    cluster.configure_at(cluster.others(leader)[0], r#"{"pause": false}"#);
    cluster.await_healthy();
}

/// A standby pauses its replay when the primary's `max_connections` exceeds its own, and the agent then restarts it.
/// The agent leaves a replay alone that an operator has paused.
#[test]
fn a_standby_is_restarted_only_where_it_has_paused_its_replay_itself() {
    let cluster = Cluster::start(2);
    let leader = cluster.await_primary();
    let replica = &cluster.nodes[cluster.others(leader)[0]];
    replica.query("SELECT pg_wal_replay_pause()");
    let since = clock::now();
    wait_until("several turns pass", TIMEOUT, || {
        assert_eq!(replica.query("SELECT pg_is_wal_replay_paused()"), "t");
        clock::now().since(since) > Duration::from_secs(3)
    });
    replica.query("SELECT pg_wal_replay_resume()");

    cluster.configure(r#"{"postgresql": {"parameters": {"max_connections": 150}}}"#);
    let leader = &cluster.nodes[leader];
    wait_until("a restart is pending", TIMEOUT, || {
        leader.about()["pending_restart"] == true
    });
    let answer = leader.ask("POST", "/restart", "{}");
    assert_eq!(answer.unwrap().0, 200);
    wait_until("the standby has as much room", TIMEOUT, || {
        replica.sql("SHOW max_connections").as_deref() == Ok("150")
    });
    cluster.await_healthy();
}

/// In a paused cluster, the standby keeps its lower `max_connections` until it is asked to promote. PostgreSQL would shut down instead of promoting,
/// so the agent must restart it first.
#[test]
fn a_standby_without_room_is_restarted_before_its_promotion() {
    let cluster = Cluster::start(2);
    let old = cluster.await_primary();
    let (leader, new) = (&cluster.nodes[old], cluster.others(old)[0]);
    let change = r#"{"pause": true, "postgresql": {"parameters": {"max_connections": 150}}}"#;
    cluster.configure(change);
    wait_until("all know of the pause", TIMEOUT, || {
        cluster.nodes.iter().all(|it| it.about()["pause"] == true)
    });
    wait_until("a restart is pending", TIMEOUT, || {
        leader.about()["pending_restart"] == true
    });
    assert_eq!(leader.ask("POST", "/restart", "{}").unwrap().0, 200);
    wait_until("the standby has stopped replaying", TIMEOUT, || {
        let paused = cluster.nodes[new].sql("SELECT pg_is_wal_replay_paused()");
        paused.as_deref() == Ok("t")
    });
    cluster.switchover(new);
    assert_eq!(cluster.await_other(old, TIMEOUT), new);
    cluster.await_healthy();
    assert_eq!(cluster.nodes[new].query("SHOW max_connections"), "150");
}

/// A server that is down is not a primary yet, but it must still be started with `parameters_primary`.
#[test]
fn a_primary_starts_with_the_settings_of_a_primary() {
    let cluster = Cluster::start(1);
    cluster.configure(r#"{"postgresql": {"parameters_primary": {"max_files_per_process": 777}}}"#);
    wait_until("a restart is pending", TIMEOUT, || {
        cluster.nodes[0].about()["pending_restart"] == true
    });
    let node = &cluster.nodes[0];
    kill_process(node.postmaster().unwrap(), Signal::KILL).unwrap();
    node.await_log("starting primary: done");
    cluster.await_healthy();
    assert_eq!(node.query("SHOW max_files_per_process"), "777");
    assert!(node.about()["pending_restart"].is_null());
}
