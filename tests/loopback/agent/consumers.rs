//! A consumer of a logical slot gets every change or an error, and its slot costs the cluster no standby.

use testkit::members::{Member as _, Members as _};

use crate::backups::{at, repository};
use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};
use crate::copies::archive_everything;
use crate::lost::lose;
use crate::restore::{ctl, restore_in_place};
use crate::slots::await_turns;

const PEEK: &str = "SELECT count(*) FROM pg_logical_slot_peek_changes('events', NULL, NULL)";

fn slot(node: &Node, name: &str, column: &str) -> String {
    let query = format!("SELECT {column} FROM pg_replication_slots WHERE slot_name = '{name}'");
    node.sql(&query).unwrap_or_default()
}

#[track_caller]
fn await_alert(node: &Node) {
    let is_lost = |line: &str| {
        line.starts_with("howdah_slot_lost") && line.contains("\"events\"") && line.ends_with(" 1")
    };
    wait_until("the metric shows the lost slot", TIMEOUT, || {
        let page = node.ask("GET", "/metrics", "").unwrap_or_default().1;
        page.lines().any(is_lost)
    });
    wait_until("check names it", TIMEOUT, || {
        let said = ctl(node, &["check"]).unwrap_err();
        said.contains("slot-lost: the logical slot events")
    });
}

#[test]
fn an_invalidated_slot_gives_errors_on_every_leader_until_it_is_created_again() {
    let settings = "{ttl: 20, loop_wait: 1, retry_timeout: 2, slots: {events: {type: logical, database: postgres, plugin: test_decoding}}, \
        postgresql: {use_pg_rewind: true, parameters: {wal_level: logical, max_slot_wal_keep_size: 48MB, wal_keep_size: 16MB}}}";
    let cluster = Cluster::start_with(2, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
    let leader = cluster.await_primary();
    let (old, new) = (&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    new.await_log("Logical slot events is safe to be used after a failover");
    cluster.await_healthy();
    old.query("CREATE TABLE event ()");
    wait_until("both servers invalidate the slot", TIMEOUT, || {
        old.query("INSERT INTO event DEFAULT VALUES");
        let end = old.query("SELECT pg_switch_wal()");
        old.query("CHECKPOINT");
        let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        wait_until("the standby keeps up", TIMEOUT, || {
            new.sql(&has_replayed).is_ok_and(|it| it == "t")
        });
        let _ = new.sql("CHECKPOINT");
        let copy = slot(new, "events", "wal_status");
        slot(old, "events", "wal_status") == "lost" && ["lost", ""].contains(&copy.as_str())
    });
    old.await_log("PostgreSQL has invalidated the logical slot events");
    await_alert(old);
    assert!(old.sql(PEEK).is_err());

    wait_until("the standby drops its copy", TIMEOUT, || {
        new.sql("SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'events'")
            .is_ok_and(|it| it == "0")
    });
    cluster.await_healthy();
    cluster.switchover(1 - leader);
    new.await_log("the permanent logical slot events did not reach this primary");
    await_alert(new);
    assert!(new.sql(PEEK).is_err());

    new.query("SELECT pg_create_logical_replication_slot('events', 'test_decoding')");
    wait_until("the new slot is copied", TIMEOUT, || {
        slot(old, "events", "wal_status") == "reserved"
    });
    new.query("SELECT pg_drop_replication_slot('events')");
    wait_until("a slot that was dropped is created", TIMEOUT, || {
        new.sql(PEEK).is_ok()
    });
}

#[test]
fn a_restore_loses_the_listed_slots_until_they_are_created_again() {
    let dir = repository();
    let settings =
        "{ttl: 20, loop_wait: 1, retry_timeout: 2, postgresql: {parameters: {wal_level: logical}}}";
    let variables = [
        at(dir.path()),
        ("PATRONI_BOOTSTRAP_DCS", settings),
        ("PATRONI_BACKUP_RESTORE_IF_LOST", "on"),
    ];
    let mut cluster = Cluster::start_with(1, &variables);
    let list = |cluster: &Cluster, name: &str| {
        let entry = r#"{"type": "logical", "database": "postgres", "plugin": "test_decoding"}"#;
        cluster.configure(&format!(r#"{{"slots": {{"{name}": {entry}}}}}"#));
        wait_until("a slot that is new to the list is created", TIMEOUT, || {
            slot(&cluster.nodes[0], name, "confirmed_flush_lsn IS NOT NULL") == "t"
        });
    };
    let is_lost_until_created = |cluster: &Cluster, new: &str| {
        let node = &cluster.nodes[0];
        list(cluster, new);
        assert!(node.sql(PEEK).is_err(), "the slot was created again");
        await_alert(node);
        node.query("SELECT pg_create_logical_replication_slot('events', 'test_decoding')");
        await_turns(node);
        node.query("SELECT pg_drop_replication_slot('events')");
        wait_until("a slot that was dropped is created", TIMEOUT, || {
            node.sql(PEEK).is_ok()
        });
    };
    list(&cluster, "events");
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    node.query("SELECT pg_create_restore_point('here')");
    restore_in_place(node, &["--to-name", "here"]).unwrap();
    is_lost_until_created(&cluster, "second");

    node.await_backups(&["full", "incr"]);
    archive_everything(node);
    lose(&mut cluster);
    cluster.nodes[0].start();
    wait_until("the cluster is back", TIMEOUT * 4, || {
        cluster.primary().is_some()
    });
    // The next agent must know of the loss, whatever this one has published.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    is_lost_until_created(&cluster, "third");
}

#[test]
fn a_switchover_waits_for_the_copy_of_a_new_slot_or_names_it() {
    let settings = "{ttl: 30, loop_wait: 2, retry_timeout: 5, synchronous_mode: quorum, postgresql: {parameters: {wal_level: logical}}}";
    let cluster = Cluster::start_with(2, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
    let leader = cluster.await_primary();
    let (old, new) = (&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    wait_until("the standby confirms commits", TIMEOUT, || {
        new.about()["quorum_standby"] == true
    });
    old.query("CREATE TABLE event ()");
    old.query("SELECT pg_create_logical_replication_slot('events', 'test_decoding')");
    old.query("INSERT INTO event DEFAULT VALUES");
    cluster.switchover(1 - leader);
    assert_eq!(cluster.await_other(leader, TIMEOUT), 1 - leader);
    assert_eq!(
        new.query(&format!("{PEEK} WHERE data LIKE '%INSERT%'")),
        "1"
    );

    // No standby restarts for a copy in a pause.
    wait_until("the former leader has its copy", TIMEOUT, || {
        let about = old.about();
        old.streams() && about["lacking_slots"] == 0 && about["quorum_standby"] == true
    });
    cluster.configure(r#"{"pause": true}"#);
    wait_until("the standby is paused", TIMEOUT, || {
        old.about()["pause"] == true
    });
    new.query("SELECT pg_create_logical_replication_slot('search', 'test_decoding')");
    let request = ["switchover", "--force", "--candidate", &old.name];
    let (Ok(said) | Err(said)) = ctl(new, &request);
    assert!(
        said.contains("no copy of the logical slot search"),
        "{said}"
    );
    assert!(new.is_primary());
}

#[test]
fn a_slot_that_a_consumer_makes_on_a_standby_stays_where_the_cluster_keeps_users_slots() {
    let settings = "{ttl: 20, loop_wait: 1, retry_timeout: 2, keep_user_slots: true, slots: {listed: {type: physical}}}";
    let mut cluster = Cluster::start_with(3, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
    let at = cluster.others(cluster.await_primary())[0];
    let await_slots = |node: &Node, names: &str| {
        let all = "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots WHERE slot_name !~ '^n[0-9]$'";
        wait_until(&format!("the standby has {names:?}"), TIMEOUT, || {
            node.sql(all).is_ok_and(|it| it == names)
        });
    };
    let node = &cluster.nodes[at];
    await_slots(node, "listed");
    node.query("SELECT pg_create_physical_replication_slot('archiver', true)");
    await_turns(node);
    await_slots(node, "archiver listed");

    // The agent has not seen the second slot, and does not see the other one leave the list.
    node.query("SELECT pg_create_physical_replication_slot('just_made', true)");
    cluster.nodes[at].kill();
    cluster.configure(r#"{"slots": null}"#);
    cluster.nodes[at].start();
    await_slots(&cluster.nodes[at], "archiver just_made");

    cluster.configure(r#"{"keep_user_slots": false}"#);
    await_slots(&cluster.nodes[at], "");
}

#[test]
fn standbys_restart_for_a_new_slot_one_at_a_time() {
    let settings = "{ttl: 20, loop_wait: 1, retry_timeout: 2, synchronous_mode: quorum, keep_user_slots: true, \
        postgresql: {parameters: {wal_level: logical}}}";
    let cluster = Cluster::start_with(3, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
    let leader = cluster.await_primary();
    let primary = &cluster.nodes[leader];
    let voters = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
    wait_until("both standbys count", TIMEOUT, || {
        primary.query(voters) == "2"
    });
    primary.query("CREATE TABLE finished ()");
    let session = primary.session();
    let watch = "DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM finished) LOOP PERFORM pg_stat_clear_snapshot(), pg_sleep(0.01); \
        ASSERT EXISTS (SELECT FROM pg_stat_replication WHERE sync_state = 'quorum'), 'no standby'; END LOOP; END $$";
    let watcher = std::thread::spawn(move || session.run(watch));
    primary.query("SELECT pg_create_logical_replication_slot('events', 'pgoutput')");
    for at in cluster.others(leader) {
        wait_until("the slot is copied", TIMEOUT, || {
            slot(&cluster.nodes[at], "events", "plugin") == "pgoutput"
        });
    }
    primary.query("INSERT INTO finished DEFAULT VALUES");
    watcher.join().unwrap().unwrap();
}

#[test]
fn a_consumer_gets_no_commit_that_the_standby_lacks() {
    let programs = crate::versions::fetch("17");
    let settings = "{ttl: 90, loop_wait: 1, retry_timeout: 30, synchronous_mode: quorum, postgresql: {parameters: {wal_level: logical}}}";
    let variables = [
        ("PATRONI_BOOTSTRAP_DCS", settings),
        ("PATRONI_POSTGRESQL_BIN_DIR", programs.trim()),
    ];
    let cluster = Cluster::start_with(2, &variables);
    let leader = cluster.await_primary();
    let (primary, standby) = (&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    primary.query("CREATE TABLE event (v text)");
    let received = primary.dir.join("received");
    let mut consumer = std::process::Command::new(format!("{}/pg_recvlogical", programs.trim()))
        .args([
            "--create-slot",
            "--start",
            "-S",
            "events",
            "-U",
            "postgres",
            "-d",
            "postgres",
            "-h",
            "127.0.0.1",
        ])
        .args([
            "-p",
            &primary.query("SHOW port"),
            "-f",
            received.to_str().unwrap(),
        ])
        .env(
            "PGPASSWORD",
            &primary.variables()["PATRONI_SUPERUSER_PASSWORD"],
        )
        .spawn()
        .unwrap();
    let has = |word: &str| std::fs::read_to_string(&received).is_ok_and(|it| it.contains(word));
    primary.await_log("disconnecting the consumer of the logical slot events once");
    standby.await_log("Logical slot events is safe to be used after a failover");
    wait_until("consumers wait for the standby", TIMEOUT, || {
        primary.query("SHOW synchronized_standby_slots") == standby.name && standby.streams()
    });
    primary.query("INSERT INTO event VALUES ('first')");
    wait_until("the consumer is back", TIMEOUT, || has("first"));

    let receiver = standby.freeze("walreceiver");
    primary.query("SET synchronous_commit = local; INSERT INTO event VALUES ('second')");
    let waits =
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'WaitForStandbyConfirmation'";
    wait_until("its sender waits", TIMEOUT, || primary.query(waits) == "1");
    assert!(!has("second"));
    rustix::process::kill_process(receiver, rustix::process::Signal::CONT).unwrap();
    wait_until("the commit arrives", TIMEOUT, || has("second"));
    consumer.kill().unwrap();
    consumer.wait().unwrap();
}

#[test]
fn a_users_slot_outlasts_its_consumers_absence_unless_the_cluster_has_a_rule_for_slots() {
    for (rule, is_kept) in [
        ("", true),
        ("keep_user_slots: false,", false),
        ("ignore_slots: [{name: other}],", false),
    ] {
        let settings =
            format!("{{loop_wait: 1, {rule} postgresql: {{parameters: {{wal_level: logical}}}}}}");
        let cluster = Cluster::start_with(1, &[("PATRONI_BOOTSTRAP_DCS", &settings)]);
        let node = &cluster.nodes[0];
        // A physical slot decides nothing.
        node.query("SELECT pg_create_physical_replication_slot('stray')");
        wait_until("it is dropped", TIMEOUT, || {
            slot(node, "stray", "1").is_empty()
        });
        node.query("SELECT pg_create_logical_replication_slot('events', 'test_decoding')");
        let is_decided = || {
            ctl(node, &["show-config"])
                .unwrap()
                .contains("keep_user_slots: true")
        };
        wait_until("it is kept or dropped", TIMEOUT, || {
            is_decided() || slot(node, "events", "1").is_empty()
        });
        assert_eq!(
            (is_decided(), slot(node, "events", "1") == "1"),
            (is_kept, is_kept),
            "{rule}"
        );
    }
}

#[test]
fn the_standby_with_the_copy_of_a_slot_becomes_the_leader() {
    for is_planned in [true, false] {
        let settings = "{loop_wait: 1, synchronous_mode: quorum, postgresql: {parameters: {wal_level: logical}}}";
        let mut cluster = Cluster::start_with(3, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
        let leader = cluster.await_primary();
        let [first, last] = cluster.others(leader)[..] else {
            unreachable!()
        };
        // Among equals the first name leads. That member cannot put a copy in place while this file is in the way.
        std::fs::write(cluster.nodes[first].dir.join("data/pg_replslot/events"), "").unwrap();
        cluster.nodes[leader]
            .query("SELECT pg_create_logical_replication_slot('events', 'test_decoding')");
        let end = "SELECT pg_last_wal_replay_lsn()";
        wait_until(
            "both confirm commits, and one has the copy",
            TIMEOUT,
            || {
                let [a, b] = [first, last].map(|at| &cluster.nodes[at]);
                let is_on_duty = |it: &Node, lacking: u8| {
                    let about = it.about();
                    it.streams()
                        && about["quorum_standby"] == true
                        && about["lacking_slots"] == lacking
                };
                is_on_duty(a, 1) && is_on_duty(b, 0) && a.sql(end) == b.sql(end)
            },
        );
        match is_planned {
            true => assert!(cluster.nodes[leader].stop().success()),
            false => cluster.nodes[leader].kill(),
        }
        assert_eq!(
            cluster.await_other(leader, TIMEOUT),
            last,
            "planned: {is_planned}"
        );
        assert_eq!(slot(&cluster.nodes[last], "events", "1"), "1");
    }
}

/// Logical slots and the production mode both turn `hot_standby_feedback` on.
#[test]
fn the_slot_of_an_absent_member_keeps_its_wal_but_no_dead_rows() {
    short_lease();
    let mut cluster = Cluster::start(3);
    cluster.configure(r#"{"postgresql": {"parameters": {"hot_standby_feedback": "on"}}}"#);
    let leader = cluster.await_primary();
    let absent = cluster.others(leader)[0];
    let name = cluster.nodes[absent].name.clone();
    wait_until("its feedback arrives", TIMEOUT, || {
        slot(&cluster.nodes[leader], &name, "xmin IS NOT NULL") == "t"
    });
    cluster.nodes[absent].kill();
    let primary = &cluster.nodes[leader];
    primary.query("CREATE TABLE missed ()");
    let later = primary.query("SELECT pg_current_wal_lsn()");
    primary.query("CHECKPOINT");
    wait_until("vacuum is released", TIMEOUT, || {
        slot(primary, &name, "xmin IS NULL") == "t"
    });
    assert_eq!(
        slot(primary, &name, &format!("restart_lsn < '{later}'")),
        "t"
    );
}
