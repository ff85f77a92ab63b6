//! Unplanned failures of members, their data and the store.

use std::time::Duration;

use howdah_support::clock;
use rustix::process::{Signal, kill_process};
use testkit::judge::{assert_kept, assert_one_writer};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, TIMEOUT, TTL, give, short_lease, wait_until};
use crate::etcd::Etcd;
use crate::failsafe::metric;
use crate::read_only::await_reads;

/// Many tests rely on `assert_one_writer`, so this one shows that it can fail. A paused cluster leaves a standby alone that is promoted by hand.
#[test]
#[should_panic(expected = "two primaries at once")]
fn the_writer_notices_a_second_primary() {
    let cluster = Cluster::start(2);
    let recorder = Recorder::on(&cluster);
    let standby = &cluster.nodes[cluster.others(cluster.await_primary())[0]];
    cluster.configure(r#"{"pause": true}"#);
    wait_until("the standby is paused and has the table", TIMEOUT, || {
        standby.about()["pause"] == true && standby.sql("SELECT FROM written").is_ok()
    });
    standby.query("SELECT pg_promote()");
    for node in cluster.nodes.iter().cycle().take(6) {
        wait_until("each server acknowledges in turn", TIMEOUT, || {
            recorder.written_after(clock::now(), TIMEOUT).node == node.name
        });
    }
    assert_one_writer(&recorder.finish());
}

#[test]
fn a_killed_postmaster_and_a_killed_agent_cost_no_failover() {
    let note = r#"/bin/sh -c 'echo "$0 $1 $2" >> callbacks'"#;
    let mut cluster = Cluster::start_with(3, &[("PATRONI_POSTGRESQL_CALLBACKS_ON_START", note)]);
    let recorder = Recorder::on(&cluster);
    let leader = cluster.await_primary();

    let hurt = clock::now();
    kill_process(cluster.nodes[leader].postmaster().unwrap(), Signal::KILL).unwrap();
    let back = recorder.written_after(hurt + Duration::from_millis(20), TIMEOUT);
    println!(
        "postmaster killed: first write after {} ms",
        back.acknowledged.since(hurt).as_millis()
    );
    assert_eq!(
        back.node, cluster.nodes[leader].name,
        "crash recovery in place"
    );
    cluster.await_healthy();

    // Kill the leader's agent. PostgreSQL keeps running, and the next agent adopts it.
    let postmaster = cluster.nodes[leader].postmaster();
    let node = &mut cluster.nodes[leader];
    node.signal(Signal::KILL);
    node.ended(TIMEOUT);
    assert_eq!(node.postmaster(), postmaster);
    let callbacks = node.dir.join("callbacks");
    std::fs::remove_file(&callbacks).unwrap();
    node.start();
    cluster.await_healthy();
    wait_until(
        "the server found running gets its on_start",
        TIMEOUT,
        || {
            std::fs::read_to_string(&callbacks)
                .is_ok_and(|lines| lines == "on_start primary demo\n")
        },
    );
    assert_eq!(cluster.primary(), Some(leader), "the lease was still held");
    assert_eq!(cluster.nodes[leader].postmaster(), postmaster);
    let receivers = |cluster: &Cluster| -> Vec<String> {
        cluster
            .others(leader)
            .iter()
            .map(|at| cluster.nodes[*at].query("SELECT pid FROM pg_stat_wal_receiver"))
            .collect()
    };
    let before = receivers(&cluster);

    // Kill a replica's agent. The replica keeps its postmaster and its WAL receiver.
    let replica = cluster.others(leader)[0];
    let node = &mut cluster.nodes[replica];
    let postmaster = node.postmaster();
    node.signal(Signal::KILL);
    node.ended(TIMEOUT);
    node.start();
    cluster.await_healthy();
    assert_eq!(cluster.nodes[replica].postmaster(), postmaster);
    assert_eq!(
        receivers(&cluster),
        before,
        "the WAL receivers were left alone"
    );

    let acks = recorder.finish();
    assert_one_writer(&acks);
    assert_kept(&acks, &cluster.nodes[leader]);
}

#[test]
fn a_lost_node_is_replaced_and_rejoins() {
    short_lease();
    let mut cluster = Cluster::start(3);
    let recorder = Recorder::on(&cluster);
    let old = cluster.await_primary();
    let lost = clock::now();
    cluster.nodes[old].kill();
    let first = recorder.written_after(lost + Duration::from_millis(200), TIMEOUT);
    let took = first.acknowledged.since(lost);
    println!("node killed: first write after {} ms", took.as_millis());
    let new = cluster.await_other(old, TIMEOUT);
    // The old primary may have written WAL that no standby received.
    cluster.nodes[old].start();
    cluster.await_healthy();
    assert_eq!(
        cluster.primary(),
        Some(new),
        "the old one comes back as a replica"
    );
    let acks = recorder.finish();
    assert_one_writer(&acks);
}

/// PostgreSQL does not notice that its data directory was moved, and would keep taking writes.
#[test]
fn a_leader_whose_data_is_moved_away_is_stopped_before_another_leads() {
    short_lease();
    let cluster = Cluster::start(3);
    let recorder = Recorder::on(&cluster);
    let old = cluster.await_primary();
    let node = &cluster.nodes[old];
    let server = node.postmaster().unwrap();
    let hurt = clock::now();
    std::fs::rename(node.data(), node.dir.join("away")).unwrap();
    let new = cluster.await_other(old, TIMEOUT);
    let runs = std::fs::exists(format!("/proc/{}", server.as_raw_nonzero())).unwrap();
    assert!(!runs, "another leads while the old server runs");
    let first = recorder.written_after(hurt + TTL, TIMEOUT);
    assert_ne!(first.node, cluster.nodes[old].name);
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(new), "the old one is a new copy");
    assert_one_writer(&recorder.finish());
}

/// systemd knows only init, so it could neither stop nor replace an agent that went on alone.
#[test]
fn an_agent_stops_its_server_when_init_is_killed() {
    let mut cluster = Cluster::start_with(1, &[("PATRONI_GUARD", "on")]);
    let node = &mut cluster.nodes[0];
    node.signal(Signal::KILL);
    node.ended(TIMEOUT);
    wait_until("PostgreSQL and the agent have ended", TIMEOUT, || {
        node.postmaster().is_none() && node.status_of("/liveness").is_none()
    });
    node.start();
    cluster.await_primary();
}

#[test]
fn a_frozen_agent_never_leaves_two_primaries() {
    short_lease();
    let cluster = Cluster::start_with(3, &[("PATRONI_GUARD", "on")]);
    let recorder = Recorder::on(&cluster);
    let old = cluster.await_primary();

    // Init replaces a dead agent at once, and the new agent finds PostgreSQL running.
    let postmaster = cluster.nodes[old].postmaster();
    let dead = cluster.nodes[old].guarded_agent();
    kill_process(dead, Signal::KILL).unwrap();
    wait_until("init starts another agent", TIMEOUT, || {
        cluster.nodes[old]
            .find_guarded_agent()
            .is_some_and(|agent| agent != dead)
    });
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(old));
    assert_eq!(cluster.nodes[old].postmaster(), postmaster);

    let agent = cluster.nodes[old].guarded_agent();
    let frozen = clock::now();
    kill_process(agent, Signal::STOP).unwrap();
    let down = {
        let node = &cluster.nodes[old];
        wait_until("the guard stops PostgreSQL", TIMEOUT, || {
            node.postmaster().is_none()
        });
        clock::now()
    };
    assert!(
        down.since(frozen) < TTL,
        "stopped after {:?}",
        down.since(frozen)
    );
    let new = cluster.await_other(old, TIMEOUT);
    let promoted = clock::now();
    println!(
        "frozen agent: PostgreSQL down after {} ms, the next primary after {} ms",
        down.since(frozen).as_millis(),
        promoted.since(frozen).as_millis()
    );
    recorder.written_after(clock::now(), TIMEOUT);
    // Either init replaces the unresponsive agent, or the agent resumes. In both cases the node rejoins.
    let _ = kill_process(agent, Signal::CONT);
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(new));
    assert_one_writer(&recorder.finish());
}

#[test]
fn without_a_majority_of_the_store_nobody_writes() {
    short_lease();
    let mut cluster = Cluster::start(3);
    let leader = cluster.await_primary();
    let others = cluster.others(leader);
    let recorder = Recorder::on(&cluster);
    let lost = clock::now();
    for other in &others {
        cluster.nodes[*other].kill();
    }
    wait_until("writes end before the lease does", TTL, || {
        cluster.nodes[leader].postmaster().is_none()
            || cluster.nodes[leader]
                .sql("SELECT pg_is_in_recovery()")
                .as_deref()
                == Ok("t")
    });
    println!(
        "store lost: no writes after {} ms",
        clock::now().since(lost).as_millis()
    );
    wait_until("/primary says so", TIMEOUT, || {
        !cluster.nodes[leader].is_primary()
    });
    for other in &others {
        cluster.nodes[*other].start();
    }
    cluster.await_healthy();
    recorder.written_after(clock::now(), TIMEOUT);
    let acks = recorder.finish();
    assert_one_writer(&acks);
}

/// Without init, only the next agent can stop the primary. It must not keep waiting for the store while the primary takes writes.
#[test]
fn a_primary_whose_agent_died_is_stopped_by_the_next_one_although_the_store_is_silent() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, wires) = Cluster::start_over(&etcd, 2, &[]);
    let old = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    let node = &mut cluster.nodes[old];
    node.signal(Signal::KILL);
    node.ended(TIMEOUT);
    assert!(node.postmaster().is_some());
    wires[old].cut();
    node.start();
    let new = cluster.await_other(old, TIMEOUT);
    await_reads(&cluster.nodes[old]);
    wires[old].mend();
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(new));
    assert_one_writer(&recorder.finish());
}

/// Makes two members over etcd diverge. The standby is frozen while the leader writes WAL that it never receives. Then `alone` runs, the leader is
/// killed, and the standby is promoted. The returned indices are those of the old and the new leader.
pub(crate) fn part(settings: &str, alone: impl FnOnce(&Node)) -> (Etcd, Cluster, usize, usize) {
    let etcd = Etcd::start();
    let variables = [("PATRONI_BOOTSTRAP_DCS", settings)];
    let (mut cluster, _) = Cluster::start_over(&etcd, 2, &variables);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    cluster.nodes[old].query("CREATE TABLE kept (v int)");
    wait_until("the standby has it", TIMEOUT, || {
        cluster.nodes[new].sql("SELECT * FROM kept").is_ok()
    });
    cluster.nodes[new].signal_all(Signal::STOP);
    let node = &cluster.nodes[old];
    // Write more WAL than the connection's buffers can hold.
    for v in 1..=5 {
        node.query(&format!("INSERT INTO kept VALUES ({v})"));
        node.query("SELECT pg_switch_wal()");
    }
    alone(node);
    cluster.nodes[old].kill();
    cluster.nodes[new].signal_all(Signal::CONT);
    assert_eq!(cluster.await_other(old, TIMEOUT), new);
    wait_until("the new leader accepts writes", TIMEOUT, || {
        cluster.nodes[new]
            .sql("INSERT INTO kept VALUES (0)")
            .is_ok()
    });
    (etcd, cluster, old, new)
}

const ROWS: &str = "SELECT string_agg(v::text, ',' ORDER BY v) FROM kept";

/// The next leader does not archive its predecessor's WAL. If that left a gap in the archive, no earlier backup could be recovered past it.
#[test]
fn a_lost_leader_archives_what_waited_for_it_before_it_rejoins() {
    let folder = tempfile::tempdir().unwrap();
    give(folder.path());
    let archive = folder.path().display();
    let full = folder.path().join("full");
    std::fs::write(&full, "").unwrap();
    let settings = format!(
        "{{ttl: 5, loop_wait: 1, retry_timeout: 2, maximum_lag_on_failover: 1073741824, postgresql: {{
            use_pg_rewind: true,
            parameters: {{archive_mode: 'on', archive_command: 'test ! -e {archive}/full && cp %p {archive}/%f'}}}}}}"
    );
    let mut waiting = Vec::new();
    let (_etcd, mut cluster, old, _) = part(&settings, |node| waiting = not_archived(node));
    assert!(waiting.len() >= 5, "{waiting:?}");
    std::fs::remove_file(&full).unwrap();
    cluster.nodes[old].start();
    cluster.await_healthy();
    waiting.retain(|name| !folder.path().join(name).exists());
    assert_eq!(waiting, Vec::<String>::new(), "missing in the archive");
}

/// The segments that the server has not archived yet.
fn not_archived(node: &Node) -> Vec<String> {
    let status = std::fs::read_dir(node.data().join("pg_wal/archive_status")).unwrap();
    status
        .filter_map(|entry| {
            let name = entry.unwrap().file_name().into_string().unwrap();
            name.strip_suffix(".ready").map(str::to_owned)
        })
        // Skip the history files of base backups, which have longer names.
        .filter(|name| name.len() == 24)
        .collect()
}

/// Archiving is configured in PostgreSQL's own files, not in the cluster's settings.
/// The agent must still complete the archive and use it for the rewind.
#[test]
fn a_lost_leader_archives_and_restores_by_settings_that_only_its_server_knows() {
    let folder = tempfile::tempdir().unwrap();
    give(folder.path());
    let archive = folder.path().display();
    let (own, full) = (folder.path().join("own.conf"), folder.path().join("full"));
    let text = format!("archive_mode = on\nrestore_command = 'cp {archive}/%f %p'\n");
    std::fs::write(&own, text).unwrap();
    let settings = format!(
        "{{ttl: 5, loop_wait: 1, retry_timeout: 2, maximum_lag_on_failover: 1073741824, postgresql: {{
            use_pg_rewind: true, use_slots: false, custom_conf: '{}', parameters: {{wal_keep_size: 16MB}}}}}}",
        own.display()
    );
    let mut waiting = Vec::new();
    let (_etcd, mut cluster, old, new) = part(&settings, |node| {
        node.query(&format!(
            "ALTER SYSTEM SET archive_command = 'test ! -e {archive}/full && cp %p {archive}/%f'"
        ));
        node.query("SELECT pg_reload_conf()");
        let first = node.data().join("pg_wal/000000010000000000000003");
        wait_until("WAL is in the archive alone", TIMEOUT, || {
            node.query("CHECKPOINT");
            !first.exists()
        });
        std::fs::write(&full, "").unwrap();
        node.query("INSERT INTO kept VALUES (6)");
        node.query("SELECT pg_switch_wal()");
        waiting = not_archived(node);
    });
    assert!(!waiting.is_empty());
    std::fs::remove_file(&full).unwrap();
    cluster.nodes[old].start();
    cluster.await_healthy();
    waiting.retain(|name| !folder.path().join(name).exists());
    assert_eq!(waiting, Vec::<String>::new(), "missing in the archive");
    let node = &cluster.nodes[old];
    assert!(node.log().contains("running pg_rewind from n"));
    assert!(
        !node.log().contains("replica has been created"),
        "no new copy"
    );
    assert_eq!(node.query(ROWS), cluster.nodes[new].query(ROWS));
}

/// The old leader writes more WAL than it keeps, so the WAL from the point of divergence is only in the archive.
#[test]
fn a_lost_leader_is_rewound_with_wal_from_the_archive() {
    let folder = tempfile::tempdir().unwrap();
    give(folder.path());
    let archive = folder.path().display();
    let settings = format!(
        "{{ttl: 5, loop_wait: 1, retry_timeout: 2, maximum_lag_on_failover: 1073741824, postgresql: {{
            use_pg_rewind: true, use_slots: false,
            recovery_conf: {{restore_command: 'cp {archive}/%f %p'}},
            parameters: {{archive_mode: 'on', archive_command: 'cp %p {archive}/%f', wal_keep_size: 16MB}}}}}}"
    );
    let (_etcd, mut cluster, old, new) = part(&settings, |node| {
        let first = node.data().join("pg_wal/000000010000000000000003");
        wait_until("WAL is in the archive alone", TIMEOUT, || {
            node.query("CHECKPOINT");
            !first.exists()
        });
    });
    cluster.nodes[old].start();
    cluster.await_healthy();
    let node = &cluster.nodes[old];
    assert!(node.log().contains("running pg_rewind from n"));
    assert!(
        !node.log().contains("replica has been created"),
        "no new copy"
    );
    assert_eq!(node.query(ROWS), cluster.nodes[new].query(ROWS));
}

/// Like `a_lost_leader_is_rewound_with_wal_from_the_archive`, but without an archive, so no rewind can ever succeed. The member recovers without an
/// operator, and its old data is kept.
#[test]
fn a_lost_leader_without_the_wal_for_a_rewind_is_kept_aside_and_copied_anew() {
    let settings = "{ttl: 5, loop_wait: 1, retry_timeout: 2, maximum_lag_on_failover: 1073741824, postgresql: {
        use_pg_rewind: true, use_slots: false, parameters: {wal_keep_size: 16MB}}}";
    let (_etcd, mut cluster, old, new) = part(settings, |node| {
        let first = node.data().join("pg_wal/000000010000000000000003");
        wait_until("WAL is gone", TIMEOUT, || {
            node.query("CHECKPOINT");
            !first.exists()
        });
        std::fs::write(node.data().join("mark"), "").unwrap();
    });
    cluster.nodes[old].start();
    cluster.await_healthy();
    let node = &cluster.nodes[old];
    assert!(node.log().contains("running pg_rewind from n"));
    assert_eq!(node.query(ROWS), cluster.nodes[new].query(ROWS));
    assert!(
        node.dir.join("data.unrewindable/mark").exists(),
        "it is kept"
    );
}

/// Diverged data is left alone until an operator allows its replacement. Even then it is kept beside the new data directory.
#[test]
fn diverged_data_is_replaced_only_where_that_is_allowed_and_kept_even_then() {
    let settings = "{ttl: 5, loop_wait: 1, retry_timeout: 2, maximum_lag_on_failover: 1073741824, postgresql: {use_pg_rewind: false}}";
    let (_etcd, mut cluster, old, new) = part(settings, |_| {});
    cluster.nodes[old].start();
    let node = &cluster.nodes[old];
    node.await_log(
        "enable pg_rewind or removal of diverged directories, or reinitialize this member",
    );
    let mark = node.data().join("mark");
    std::fs::write(&mark, "").unwrap();

    cluster.configure(r#"{"postgresql": {"remove_data_directory_on_diverged_timelines": true}}"#);
    cluster.await_healthy();
    assert_eq!(node.query(ROWS), cluster.nodes[new].query(ROWS));
    assert!(!mark.exists(), "it is another directory");
    assert!(node.dir.join("data.diverged/mark").exists(), "it is kept");
}

/// No member is left to copy from. A replica method with `no_leader` restores the data, and the cluster keeps its system identifier.
#[test]
fn a_cluster_that_has_lost_all_its_data_comes_back_from_its_backup() {
    let mut cluster = Cluster::start(1);
    let node = &cluster.nodes[cluster.await_primary()];
    let (data, backup) = (node.data(), node.dir.join("backup"));
    cluster.configure(&format!(
        r#"{{"postgresql": {{
            "create_replica_methods": ["basebackup", "from_backup"],
            "from_backup": {{"command": "cp -a {} {}", "no_params": true, "no_leader": true}}
        }}}}"#,
        backup.display(),
        data.display()
    ));
    node.query("CREATE TABLE kept AS SELECT 1 AS v");
    let system = "SELECT system_identifier FROM pg_control_system()";
    let before = node.query(system);
    assert!(cluster.nodes[0].stop().success());
    std::fs::rename(&data, &backup).unwrap();
    cluster.nodes[0].start();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    assert_eq!(node.query("SELECT v FROM kept"), "1");
    assert_eq!(node.query(system), before);
    node.await_log("replica has been created using from_backup");
}

/// `max_standby_streaming_delay` must not delay a promotion, or the outage would last as long as the report's query.
#[test]
fn a_report_that_holds_up_the_replay_does_not_hold_up_a_failover() {
    let etcd = Etcd::start();
    let settings = "{ttl: 5, loop_wait: 1, retry_timeout: 2, postgresql: {
        parameters: {max_standby_streaming_delay: -1, hot_standby_feedback: 'off'}}}";
    let (mut cluster, _) = Cluster::start_over(&etcd, 2, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    for name in ["other", "kept"] {
        let table = format!("CREATE TABLE {name} AS SELECT generate_series(1, 1000) AS v");
        cluster.nodes[old].query(&table);
    }
    wait_until("the standby has them", TIMEOUT, || {
        cluster.nodes[new].sql("SELECT * FROM kept").is_ok()
    });
    // One report holds a lock, and the other only a snapshot.
    let reports = [
        "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM kept; SELECT pg_sleep(600)",
        "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1; SELECT pg_sleep(600)",
    ];
    let reports = reports.map(|report| {
        let session = cluster.nodes[new].session();
        std::thread::spawn(move || session.run(report))
    });
    wait_until("the reports run", TIMEOUT, || {
        let count = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        cluster.nodes[new].query(count) == "2"
    });
    let node = &cluster.nodes[old];
    node.query("DROP TABLE kept");
    node.query("DELETE FROM other");
    node.query("VACUUM other");
    node.query("CREATE TABLE last AS SELECT 1 AS v");
    let end = node.query("SELECT pg_current_wal_flush_lsn()");
    wait_until("the standby has received it", TIMEOUT, || {
        let received = format!("SELECT pg_last_wal_receive_lsn() >= '{end}'");
        cluster.nodes[new].query(&received) == "t"
    });
    assert!(
        cluster.nodes[new].sql("SELECT v FROM last").is_err(),
        "the replay waits"
    );
    cluster.nodes[old].kill();
    wait_until("it takes writes", TTL * 4, || {
        cluster.nodes[new]
            .sql("INSERT INTO last VALUES (2)")
            .is_ok()
    });
    for report in reports {
        assert!(report.join().unwrap().is_err(), "it was ended");
    }
}

/// An operator redirects the standby with `ALTER SYSTEM`, which overrides the configuration file.
#[test]
fn a_standby_whose_primary_conninfo_was_changed_by_hand_comes_back() {
    let cluster = Cluster::start(3);
    let standby = &cluster.nodes[cluster.others(cluster.await_primary())[0]];
    standby.query("ALTER SYSTEM SET primary_conninfo = 'host=127.0.0.1 port=1 user=nobody'");
    standby.query("SELECT pg_reload_conf()");
    standby.await_log("differ from the expected ones: applying them again");
    cluster.await_healthy();
    assert!(
        standby
            .query("SHOW primary_conninfo")
            .contains("application_name=n")
    );
}

#[test]
fn writes_that_a_full_store_rejects_count_as_failures() {
    let etcd = Etcd::start();
    let (cluster, _wires) = Cluster::start_over(&etcd, 1, &[]);
    let node = &cluster.nodes[0];
    let failures = || metric(node, "howdah_dcs_failures_total").unwrap();
    let before = failures();
    let alarm = r#"{"action": "ACTIVATE", "alarm": "NOSPACE"}"#;
    etcd.post("/v3/maintenance/alarm", alarm);
    // The leader has a new WAL position to publish.
    node.query("CREATE TABLE news ()");
    node.await_log("the store refuses the status key");
    wait_until("the rejection is counted", TIMEOUT, || failures() > before);
}
