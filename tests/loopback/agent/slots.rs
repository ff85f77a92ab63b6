//! Replication slots: they match the settings, and the slots that consumers rely on survive a failover.

use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::etcd::{Etcd, Wire};
use crate::readings;

/// Logical decoding, and one permanent logical slot.
const SETTINGS: &str = "{ttl: 5, loop_wait: 1, retry_timeout: 2, maximum_lag_on_failover: 1048576, \
    slots: {events: {type: logical, database: postgres, plugin: test_decoding}}, \
    postgresql: {use_pg_rewind: true, parameters: {wal_level: logical}}}";

/// Consumes everything that the slot holds.
const CHANGES: &str = "SELECT string_agg(substring(data from 'integer.:([0-9]+)'), ',') \
    FROM pg_logical_slot_get_changes('events', NULL, NULL) WHERE data LIKE '%INSERT%'";

fn slots(cluster: &Cluster, at: usize) -> String {
    let statement = "SELECT coalesce(string_agg(slot_name || coalesce(' ' || plugin, ''), ', ' ORDER BY slot_name), '') \
                     FROM pg_replication_slots WHERE slot_name !~ '^n[0-9]$'";
    cluster.nodes[at].sql(statement).unwrap_or_default()
}

#[track_caller]
fn await_slots(cluster: &Cluster, at: usize, wanted: &str) {
    let what = format!("{} has the slots {wanted:?}", cluster.nodes[at].name);
    wait_until(&what, TIMEOUT, || slots(cluster, at) == wanted);
}

#[test]
fn a_consumer_of_a_logical_slot_misses_nothing_in_a_failover() {
    let mut cluster = Cluster::start_with(3, &[("PATRONI_BOOTSTRAP_DCS", SETTINGS)]);
    let old = cluster.await_primary();
    await_slots(&cluster, old, "events test_decoding");
    for at in cluster.others(old) {
        await_slots(&cluster, at, "events test_decoding");
        let node = &cluster.nodes[at];
        node.await_log("Logical slot events is safe to be used after a failover");
        assert_eq!(node.query("SHOW hot_standby_feedback"), "on");
    }
    cluster.await_healthy();

    let node = &cluster.nodes[old];
    node.query("CREATE TABLE event (id int)");
    node.query("INSERT INTO event SELECT generate_series(1, 10)");
    let consume = "SELECT count(*) FROM pg_logical_slot_get_changes('events', NULL, NULL) WHERE data LIKE '%INSERT%'";
    assert_eq!(node.query(consume), "10");
    let confirmed =
        "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'events'";
    let at_the_leader = node.query(confirmed);
    for at in cluster.others(old) {
        wait_until("the copies move along", TIMEOUT, || {
            cluster.nodes[at]
                .sql(&format!(
                    "SELECT ({confirmed}) >= '{at_the_leader}'::pg_lsn"
                ))
                .is_ok_and(|answer| answer == "t")
        });
    }
    for at in cluster.others(old) {
        assert!(
            !cluster.nodes[at]
                .log()
                .contains("starting logical decoding")
        );
    }
    // These rows are still unconsumed when the leader fails.
    let node = &cluster.nodes[old];
    node.query("INSERT INTO event SELECT generate_series(11, 15)");
    let end = node.query("SELECT pg_current_wal_lsn()");
    for at in cluster.others(old) {
        wait_until("it is received", TIMEOUT, || {
            cluster.nodes[at]
                .sql(&format!(
                    "SELECT pg_last_wal_replay_lsn() >= '{end}'::pg_lsn"
                ))
                .is_ok_and(|answer| answer == "t")
        });
    }
    cluster.nodes[old].kill();
    let new = cluster.await_other(old, TIMEOUT);
    let node = &cluster.nodes[new];
    wait_until("the new leader accepts writes", TIMEOUT, || {
        node.sql("INSERT INTO event VALUES (16)").is_ok()
    });
    assert_eq!(node.query(CHANGES), "11,12,13,14,15,16");
    let made = "created the permanent logical slot";
    assert!(!node.log().contains(made), "the slot was not made anew");

    // The old leader's slot is kept too, although its member key has expired.
    let gone = &cluster.nodes[old].name;
    wait_until("its key expires", TIMEOUT, || {
        let answer = node.ask("GET", "/cluster", "");
        answer.is_some_and(|(_, body)| !body.contains(&format!("\"{gone}\"")))
    });
    await_turns(node);
    let kept = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{gone}'");
    assert_eq!(node.query(&kept), "1");

    cluster.nodes[old].start();
    cluster.await_healthy();
    await_slots(&cluster, old, "events test_decoding");
}

/// Expects three unconsumed rows in the slot. Switches over, writes a fourth row, and asserts that the slot delivers all four.
#[track_caller]
fn nothing_is_missing_after_a_switchover(cluster: &Cluster, old: usize, new: usize) {
    cluster.switchover(new);
    assert_eq!(cluster.await_other(old, TIMEOUT), new);
    let node = &cluster.nodes[new];
    wait_until("the new leader accepts writes", TIMEOUT, || {
        node.sql("INSERT INTO event VALUES (4)").is_ok()
    });
    assert_eq!(node.query(CHANGES), "1,2,3,4");
}

/// The standby is reinitialized after the slot was created, so its WAL begins after the slot's position.
#[test]
fn a_logical_slot_is_older_than_the_standby_that_copies_it() {
    let cluster = Cluster::start_with(2, &[("PATRONI_BOOTSTRAP_DCS", SETTINGS)]);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    await_slots(&cluster, new, "events test_decoding");
    cluster.await_healthy();
    let leader = &cluster.nodes[old];
    leader.query("CREATE TABLE event (id int)");
    for id in 1..=3 {
        leader.query(&format!("INSERT INTO event VALUES ({id})"));
        leader.query("SELECT pg_switch_wal()");
    }
    leader.query("CHECKPOINT");

    let node = &cluster.nodes[new];
    let before = node.postmaster().expect("it runs");
    let (status, answer) = node.ask("POST", "/reinitialize", "{}").unwrap();
    assert_eq!(status, 200, "{answer}");
    wait_until("the standby is another", TIMEOUT, || {
        node.postmaster().is_some_and(|pid| pid != before)
            && node.log().contains("replica has been created")
    });
    await_slots(&cluster, new, "events test_decoding");
    cluster.await_healthy();
    nothing_is_missing_after_a_switchover(&cluster, old, new);
    // Copying the slot leaves no temporary files behind.
    let node = &cluster.nodes[new];
    let left = "SELECT count(*) FROM pg_ls_dir('pg_wal') AS name WHERE name LIKE 'xlogtemp.%'";
    assert_eq!(node.query(left), "0");
}

/// A transaction is open at the slot's position. Decoding from there needs the snapshot that the leader has saved. Without it, decoding would begin
/// after that transaction and miss the commits in between.
#[test]
fn a_logical_slot_is_copied_with_its_snapshot() {
    let settings = SETTINGS.replace("slots:", "ignore_slots: [{name: events}], later:");
    let cluster = Cluster::start_with(2, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    cluster.await_healthy();
    let leader = &cluster.nodes[old];
    leader.query("CREATE TABLE event (id int)");
    leader.query("SELECT pg_create_logical_replication_slot('events', 'test_decoding')");
    let session = leader.session();
    let long =
        std::thread::spawn(move || session.run("SELECT txid_current(); SELECT pg_sleep(600)"));
    let at_work = "SELECT count(*) FROM pg_stat_activity WHERE backend_xid IS NOT NULL AND query LIKE '%pg_sleep(600)%' AND pid <> pg_backend_pid()";
    wait_until("it runs", TIMEOUT, || leader.query(at_work) == "1");
    let position = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'events'";
    let here = leader.query("SELECT pg_current_wal_lsn()");
    wait_until("the slot has moved on", TIMEOUT, || {
        leader.query("CHECKPOINT");
        leader.query(CHANGES);
        leader.query(&format!("SELECT ({position}) > '{here}'::pg_lsn")) == "t"
    });
    leader.query("INSERT INTO event SELECT generate_series(1, 3)");
    cluster.configure(
        r#"{"ignore_slots": null, "slots": {"events": {"type": "logical", "database": "postgres", "plugin": "test_decoding"}}}"#,
    );
    await_slots(&cluster, new, "events test_decoding");
    cluster.await_healthy();
    nothing_is_missing_after_a_switchover(&cluster, old, new);
    assert!(long.join().unwrap().is_err(), "it was ended");
}

/// A query blocks the standby's replay, so the slot's position is ahead of it.
/// If the standby had the slot, its consumer would miss the first changes after a promotion.
#[test]
fn a_logical_slot_is_not_put_in_place_ahead_of_the_replay() {
    let settings = SETTINGS.replace("slots:", "later:").replace(
        "wal_level: logical",
        "wal_level: logical, max_standby_streaming_delay: -1",
    );
    let cluster = Cluster::start_with(2, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    cluster.await_healthy();
    let (leader, standby) = (&cluster.nodes[old], &cluster.nodes[new]);
    leader.query("CREATE TABLE event (id int)");
    leader.query("CREATE TABLE held (id int)");
    wait_until("the tables are there", TIMEOUT, || {
        standby.sql("SELECT count(*) FROM held").is_ok()
    });
    let session = standby.session();
    let long =
        std::thread::spawn(move || session.run("SELECT count(*) FROM held; SELECT pg_sleep(600)"));
    // The mode leaves out the startup process, which waits for a lock on the same table.
    let holder = "SELECT coalesce(max(pid), 0) FROM pg_locks WHERE relation = 'held'::regclass AND mode = 'AccessShareLock' AND pid <> pg_backend_pid()";
    wait_until("it holds its lock", TIMEOUT, || {
        standby.query(holder) != "0"
    });
    leader.query("TRUNCATE held");

    let before = standby.postmaster();
    cluster.configure(
        r#"{"slots": {"events": {"type": "logical", "database": "postgres", "plugin": "test_decoding"}}}"#,
    );
    await_slots(&cluster, old, "events test_decoding");
    standby.await_log("not replayed up to the position of the slots' consumers");
    assert_eq!(slots(&cluster, new), "");
    assert_eq!(standby.postmaster(), before, "nothing was stopped for it");

    standby.query(&format!("SELECT pg_terminate_backend(({holder}))"));
    assert!(long.join().unwrap().is_err(), "it was ended");
    await_slots(&cluster, new, "events test_decoding");
    cluster.await_healthy();
    leader.query("INSERT INTO event SELECT generate_series(1, 3)");
    nothing_is_missing_after_a_switchover(&cluster, old, new);
}

#[test]
fn slots_are_what_the_settings_say_and_others_are_left_alone() {
    let settings = SETTINGS.replace(
        "wal_level: logical",
        "wal_level: logical, archive_mode: 'on'",
    );
    let cluster = Cluster::start_with(2, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
    let leader = cluster.await_primary();
    let replica = cluster.others(leader)[0];
    await_slots(&cluster, replica, "events test_decoding");

    cluster.configure(
        r#"{"ignore_slots": [{"name": "theirs", "type": "logical", "plugin": "pgoutput"}, {"name": "forgotten"}],
            "slots": {"backup": {"type": "physical"}}}"#,
    );
    for at in [leader, replica] {
        await_slots(&cluster, at, "backup, events test_decoding");
    }
    let node = &cluster.nodes[leader];
    node.query("SELECT pg_create_logical_replication_slot('theirs', 'pgoutput')");
    node.query("SELECT pg_create_physical_replication_slot('stray')");
    let rest = "backup, events test_decoding, theirs pgoutput";
    await_slots(&cluster, leader, rest);
    node.await_log("the replication slot stray belongs to no member");
    assert!(node.log().contains("edit-config -s keep_user_slots=true"));

    // Changing the plugin recreates the slot on both the leader and the standby.
    cluster.configure(r#"{"slots": {"events": {"plugin": "pgoutput"}}}"#);
    await_slots(&cluster, leader, "backup, events pgoutput, theirs pgoutput");
    await_slots(&cluster, replica, "backup, events pgoutput");

    // No slot is dropped while the cluster is paused.
    cluster.configure(r#"{"pause": true}"#);
    wait_until("the cluster is paused", TIMEOUT, || {
        cluster.nodes[leader].about()["pause"] == true
            && cluster.nodes[replica].about()["pause"] == true
    });
    cluster.configure(r#"{"slots": null}"#);
    cluster.nodes[leader].query("SELECT pg_create_physical_replication_slot('stray')");
    await_turns(&cluster.nodes[leader]);
    assert_eq!(
        slots(&cluster, leader),
        "backup, events pgoutput, stray, theirs pgoutput"
    );
    cluster.configure(r#"{"pause": false}"#);
    await_slots(&cluster, leader, "theirs pgoutput");
    await_slots(&cluster, replica, "");

    let (leader, replica) = (&cluster.nodes[leader], &cluster.nodes[replica]);
    readings::metrics_show_what_the_primary_uses(leader);
    readings::metrics_show_what_the_standby_uses(replica, leader);
}

/// Waits for three turns of the agent's loop, by which time it has seen any earlier change.
#[track_caller]
pub(crate) fn await_turns(node: &Node) {
    let turns = || {
        let (_, text) = node.ask("GET", "/metrics", "")?;
        let line = text
            .lines()
            .find(|line| line.starts_with("howdah_loop_turns"))?;
        line.rsplit(' ').next()?.parse::<f64>().ok()
    };
    let seen = turns().expect("it counts its turns");
    wait_until("a few more turns", TIMEOUT, || {
        turns().is_some_and(|now| now >= seen + 3.0)
    });
}

/// A short `member_slots_ttl`.
const SHORT_LIVED: &str = "{ttl: 5, loop_wait: 1, retry_timeout: 2, member_slots_ttl: 8, postgresql: {use_pg_rewind: true}}";

#[test]
fn the_slot_of_a_lost_member_is_kept_for_its_time() {
    let mut cluster = Cluster::start_with(3, &[("PATRONI_BOOTSTRAP_DCS", SHORT_LIVED)]);
    let leader = cluster.await_primary();
    let lost = cluster.others(leader)[0];
    let other = cluster.others(leader)[1];
    let has_slot = |cluster: &Cluster, at: usize| {
        let name = &cluster.nodes[lost].name;
        cluster.nodes[at].query(&format!(
            "SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{name}'"
        )) == "1"
    };
    for at in [leader, other] {
        wait_until("there is a slot for every member", TIMEOUT, || {
            has_slot(&cluster, at)
        });
    }
    cluster.nodes[lost].kill();
    let gone = cluster.nodes[lost].name.clone();
    wait_until("its key expires", TIMEOUT, || {
        let answer = cluster.nodes[leader].ask("GET", "/cluster", "");
        answer.is_some_and(|(_, body)| !body.contains(&format!("\"{gone}\"")))
    });
    assert!(has_slot(&cluster, leader) && has_slot(&cluster, other));
    let expired =
        format!("Replication slot '{gone}' for absent cluster member is expired after 8 sec.");
    cluster.nodes[leader].await_log(&expired);
    for at in [leader, other] {
        wait_until("its slot is dropped", TIMEOUT, || !has_slot(&cluster, at));
    }
}

#[test]
fn the_slot_of_a_member_that_streams_no_more_is_kept_for_its_time() {
    let mut cluster = Cluster::start_with(2, &[("PATRONI_BOOTSTRAP_DCS", SHORT_LIVED)]);
    let leader = cluster.await_primary();
    let replica = cluster.others(leader)[0];
    let name = cluster.nodes[replica].name.clone();
    let count = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{name}'");
    assert_eq!(cluster.nodes[leader].query(&count), "1");
    // The leader keeps the slots of members that it has seen streaming.
    await_turns(&cluster.nodes[leader]);

    let node = &mut cluster.nodes[replica];
    node.signal(Signal::KILL);
    node.ended(TIMEOUT);
    let tags = ("PATRONI_TAGS".to_owned(), "{nostream: true}".to_owned());
    node.environment.extend([tags]);
    node.start();
    let node = &cluster.nodes[replica];
    wait_until("it receives nothing any more", TIMEOUT, || {
        node.sql("SELECT count(*) FROM pg_stat_wal_receiver")
            .as_deref()
            == Ok("0")
    });
    let leader = &cluster.nodes[leader];
    assert_eq!(leader.query(&count), "1", "it may change its mind");
    leader.await_log(&format!(
        "Replication slot '{name}' for absent cluster member is expired after 8 sec."
    ));
    wait_until("its slot is dropped", TIMEOUT, || {
        leader.query(&count) == "0"
    });
    assert_eq!(node.status_of("/health"), Some(200), "it is still a member");
}

#[test]
fn a_slot_that_the_server_refuses_to_make_is_complained_of_once() {
    let cluster = Cluster::start_with(1, &[("PATRONI_BOOTSTRAP_DCS", SETTINGS)]);
    await_slots(&cluster, 0, "events test_decoding");
    let slot = |plugin| {
        format!(
            r#"{{"slots": {{"more": {{"type": "logical", "database": "postgres", "plugin": "{plugin}"}}}}}}"#
        )
    };
    cluster.configure(&slot("no_such_plugin"));
    let node = &cluster.nodes[0];
    let refusal = "the logical slot more could not be created: PostgreSQL: ";
    node.await_log(refusal);
    // The words of the error differ between minor versions.
    let is_refusal = |line: &&str| line.contains("ERROR:  ") && line.contains("no_such_plugin");
    let tries = || node.log().lines().filter(is_refusal).count();
    // PostgreSQL logs each failed attempt itself.
    let before = tries();
    wait_until("it was tried again", TIMEOUT, || tries() > before + 2);
    assert_eq!(node.log().matches(refusal).count(), 1);
    cluster.configure(&slot("pgoutput"));
    await_slots(&cluster, 0, "events test_decoding, more pgoutput");
}

/// PostgreSQL limits a slot's name to 63 characters.
#[test]
fn members_with_long_names_have_a_slot_each() {
    let mut cluster = Cluster::prepare(3);
    for (at, node) in cluster.nodes.iter_mut().enumerate() {
        node.name = format!("{}{at}", "long-".repeat(13));
        node.start();
    }
    cluster.await_healthy();
    for _ in 0..2 {
        let leader = cluster.await_primary();
        let node = &cluster.nodes[leader];
        let active = "SELECT count(*) FROM pg_replication_slots WHERE active";
        wait_until("both standbys use a slot", TIMEOUT, || {
            node.sql(active).as_deref() == Ok("2")
        });
        cluster.switchover(cluster.others(leader)[0]);
        cluster.await_other(leader, TIMEOUT);
        cluster.await_healthy();
    }
}

#[test]
fn slots_without_room_are_one_line_in_the_log() {
    let slots: Vec<String> = (0..12)
        .map(|slot| format!("spare_{slot}: {{type: physical}}"))
        .collect();
    let settings = format!(
        "{{ttl: 5, loop_wait: 1, retry_timeout: 2, slots: {{{}}}, postgresql: {{parameters: {{max_replication_slots: 4}}}}}}",
        slots.join(", ")
    );
    let cluster = Cluster::start_with(1, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
    let node = &cluster.nodes[cluster.await_primary()];
    node.await_log("raise max_replication_slots");
    await_turns(node);
    await_turns(node);
    let lines = node.log().matches("raise max_replication_slots").count();
    assert!(lines <= 2, "{}", node.log());
    let without: Vec<String> = (0..12)
        .map(|slot| format!("\"spare_{slot}\": null"))
        .collect();
    cluster.configure(&format!(r#"{{"slots": {{{}}}}}"#, without.join(", ")));
    node.await_log("all replication slots are in order again");
}

/// A consumer may connect some time after its slot was created, and must be able to continue after a failover.
#[test]
fn what_a_user_makes_on_the_primary_stays_where_the_cluster_keeps_it() {
    let settings = SETTINGS.replace("slots:", "keep_user_slots: true, slots:");
    let cluster = Cluster::start_with(2, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    let node = &cluster.nodes[old];
    node.query("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')");
    node.query("SELECT pg_create_physical_replication_slot('by_hand', true)");
    await_slots(&cluster, new, "cdc test_decoding, events test_decoding");
    let all = "by_hand, cdc test_decoding, events test_decoding";
    assert_eq!(slots(&cluster, old), all);
    let said = "the logical replication slot cdc was created by a user";
    assert_eq!(node.log().matches(said).count(), 1);
    cluster.nodes[new].await_log("Logical slot cdc is safe to be used after a failover");
    cluster.await_healthy();
    node.query("CREATE TABLE event (id int)");
    node.query("INSERT INTO event VALUES (1)");

    cluster.switchover(new);
    assert_eq!(cluster.await_other(old, TIMEOUT), new);
    let node = &cluster.nodes[new];
    wait_until("the new leader accepts writes", TIMEOUT, || {
        node.sql("INSERT INTO event VALUES (2)").is_ok()
    });
    assert_eq!(node.query(&CHANGES.replace("events", "cdc")), "1,2");
    cluster.nodes[old].await_log("the replication slot by_hand belongs to no member");

    // When the user drops the slot, the agent does not recreate it.
    await_turns(node);
    node.query("SELECT pg_drop_replication_slot('cdc')");
    await_slots(&cluster, old, "events test_decoding");
    await_turns(node);
    assert_eq!(slots(&cluster, new), "events test_decoding");
    node.query("SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')");
    await_slots(&cluster, old, "cdc pgoutput, events test_decoding");

    // A slot that came from the settings is still dropped when it is removed from them.
    cluster.configure(r#"{"slots": {"events": null}}"#);
    for at in [old, new] {
        await_slots(&cluster, at, "cdc pgoutput");
    }
}

/// A leader and a standby that both use all of their four slots: one for the other member, and `a`, `b` and `c`.
fn pair_at_the_limit(etcd: &Etcd) -> (Cluster, Vec<Wire>, usize, usize) {
    let settings = "{ttl: 20, loop_wait: 1, retry_timeout: 5, keep_user_slots: true, \
        postgresql: {parameters: {wal_level: logical, max_replication_slots: 4}}}";
    let (cluster, wires) = Cluster::start_over(etcd, 2, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
    let leader = cluster.await_primary();
    cluster.nodes[leader].query("SELECT count(pg_create_logical_replication_slot(it, 'pgoutput')) FROM unnest('{a,b,c}'::name[]) AS it");
    await_slots(&cluster, 1 - leader, "a pgoutput, b pgoutput, c pgoutput");
    cluster.await_healthy();
    (cluster, wires, leader, 1 - leader)
}

/// Replaces the slots `b` and `c` with `d` and `e`.
fn replace_two_slots(leader: &Node) {
    leader.query(
        "SELECT pg_drop_replication_slot('b'), pg_drop_replication_slot('c'), \
         pg_create_logical_replication_slot('d', 'pgoutput'), pg_create_logical_replication_slot('e', 'pgoutput')",
    );
    leader.await_log("the logical replication slot e was created by a user");
    await_turns(leader);
}

#[test]
fn at_the_limit_old_copies_go_before_new_ones_come() {
    let etcd = Etcd::start();
    let (mut cluster, _wires, leader, standby) = pair_at_the_limit(&etcd);
    assert!(cluster.nodes[standby].stop().success());
    replace_two_slots(&cluster.nodes[leader]);
    cluster.nodes[standby].start();
    await_slots(&cluster, standby, "a pgoutput, d pgoutput, e pgoutput");
    cluster.await_healthy();
    let node = &cluster.nodes[standby];
    assert_eq!(node.query("SHOW max_replication_slots"), "4");
    assert!(!node.log().contains("there is no room"), "{}", node.log());
}

#[test]
fn a_standby_with_copies_beyond_the_limit_starts_and_drops_the_old_ones() {
    let etcd = Etcd::start();
    let (mut cluster, _wires, leader, standby) = pair_at_the_limit(&etcd);
    assert!(cluster.nodes[standby].stop().success());
    replace_two_slots(&cluster.nodes[leader]);
    let [from, to] = [leader, standby].map(|at| cluster.nodes[at].data().join("pg_replslot"));
    let mut copy = std::process::Command::new("cp");
    copy.arg("-a").args([from.join("d"), from.join("e"), to]);
    assert!(copy.status().unwrap().success());
    cluster.nodes[standby].start();
    await_slots(&cluster, standby, "a pgoutput, d pgoutput, e pgoutput");
    cluster.await_healthy();
}

/// The standby has a slot to advance in every turn, because it never replays as far as the published positions.
#[test]
fn a_standby_that_keeps_advancing_slots_creates_and_drops_others() {
    let cluster = Cluster::start_with(2, &[]);
    let leader = cluster.await_primary();
    let (leader, standby) = (&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    standby.query("SELECT pg_wal_replay_pause()");
    let recorder = testkit::recorder::Recorder::on(&cluster);
    recorder.written_after(
        howdah_support::clock::now() + std::time::Duration::from_secs(4),
        TIMEOUT,
    );
    for (slot, count) in [(r#"{"type": "physical"}"#, "1"), ("null", "0")] {
        let change = format!(r#"{{"slots": {{"late": {slot}}}}}"#);
        assert_eq!(leader.ask("PATCH", "/config", &change).unwrap().0, 200);
        wait_until("the standby follows the setting", TIMEOUT, || {
            standby.query("SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'late'")
                == count
        });
    }
}
