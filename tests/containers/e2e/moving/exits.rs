//! Moves that do not go as planned.

use testkit::containers::moving::{PATIENCE, PROVIDER, Scene};

use super::{CUTOVER, Holder, SETTINGS, as_client, plain_source, schema};
use crate::docker::{docker, wait_until};

const TAKE_OVER: [&str; 4] = ["move", "cutover", "--without-source", "--force"];
const CANCEL: [&str; 3] = ["move", "cancel", "--force"];
const OPEN_COPY: [&str; 4] = ["move", "cancel", "--open-copy", "--force"];

fn is_open(scene: &Scene) -> bool {
    scene.at_source(
        "template1",
        "SELECT datallowconn FROM pg_database WHERE datname = 'app'",
    ) == "t"
}

#[track_caller]
fn assert_refused(scene: &Scene, command: &[&str], reason: &str) {
    let said = scene.ctl(command).unwrap_err();
    assert!(said.contains(reason), "{said}");
}

fn opens_without_its_source(route: &str, is_cancelled: bool) {
    let mut scene = plain_source(&format!("move-lost-{route}-{is_cancelled}"));
    scene.at_source("app", "SET ROLE app; CREATE SEQUENCE small AS smallint INCREMENT -2 START -32000; SELECT nextval('small')");
    scene.start_members(if is_cancelled { 1 } else { 3 }, route, PROVIDER, &SETTINGS);
    scene.await_status("Expected pause");
    scene.await_members();
    scene.at_source("postgres", "CREATE DATABASE late");
    scene.at_source(
        "app",
        "SELECT setval('orders_id_seq', 5000000); INSERT INTO orders VALUES (DEFAULT), (2147483647)",
    );
    let leader = scene.leader();
    wait_until("the row arrives", PATIENCE, || {
        scene
            .at_member(&leader, "app", "SELECT count(*) FROM orders")
            .unwrap()
            == "3"
    });
    if is_cancelled {
        scene.ctl(&CANCEL).unwrap();
    } else {
        leader
            .in_its_network(&format!(
                "iptables -A OUTPUT -d {} -j REJECT",
                scene.old.ip().unwrap()
            ))
            .unwrap();
    }
    assert_refused(&scene, &TAKE_OVER, "reaches the source");

    scene.old.kill();
    leader.clear_firewall();
    if is_cancelled {
        assert_refused(&scene, &OPEN_COPY, "--without-source");
    }
    assert!(scene.ctl(&TAKE_OVER).unwrap().contains("May be missing"));
    let inserted = as_client(
        &scene,
        "app",
        "INSERT INTO orders DEFAULT VALUES RETURNING id > 5000001, nextval('small') < -32000",
    );
    assert_eq!(inserted.unwrap(), "t|t");

    scene.old.start();
    scene.await_status("Phase: done");
    assert!(!is_open(&scene));
    let late = scene.at_source(
        "template1",
        "SELECT datallowconn FROM pg_database WHERE datname = 'late'",
    );
    assert_eq!(late == "f", route == "physical");
    scene.ctl(&["move", "finish"]).unwrap();
}

#[test]
fn a_logical_copy_opens_without_its_source_and_closes_it_on_its_return() {
    opens_without_its_source("logical", false);
}

#[test]
fn a_physical_copy_opens_without_its_source_and_closes_it_on_its_return() {
    opens_without_its_source("physical", false);
}

#[test]
fn a_cancelled_move_opens_by_the_same_steps() {
    opens_without_its_source("logical", true);
    opens_without_its_source("physical", true);
}

#[test]
fn a_cancelled_move_opens_beside_a_source_that_answers_and_never_closes_it() {
    for route in ["logical", "physical"] {
        let mut scene = plain_source(&format!("move-beside-{route}"));
        if route == "physical" {
            scene.at_source("app", "CREATE SUBSCRIPTION feed CONNECTION 'host=/nowhere' PUBLICATION feed WITH (connect = false); ALTER SUBSCRIPTION feed ENABLE");
            // The copy would never open if a superuser ran this statement.
            scene.at_source("app", "SET ROLE app; CREATE SCHEMA howdah_move; CREATE TABLE howdah_move.undo AS SELECT 'SELECT 1 / 0' AS statement");
        }
        scene.options = vec![format!("--volume={}:/backups", scene.lab.volume("backups"))];
        let backups = [
            "PATRONI_BACKUP_REPOSITORY=/backups",
            "PATRONI_BACKUP_RESTORE_IF_LOST=on",
        ];
        scene.start_members(1, route, PROVIDER, &backups);
        scene.await_status("Expected pause");
        // The option works with and without a cancellation before it.
        if route == "logical" {
            scene.ctl(&CANCEL).unwrap();
            scene.members[0]
                .shell("echo 'ttl: 40' >/tmp/dcs.yml")
                .unwrap();
            let replace = ["edit-config", "--force", "--replace", "/tmp/dcs.yml"];
            assert_refused(&scene, &replace, "--open-copy");
            assert_refused(
                &scene,
                &["edit-config", "--force", "-s", "move=null"],
                "--open-copy",
            );
        }
        scene.ctl(&OPEN_COPY).unwrap();
        let insert = "INSERT INTO orders DEFAULT VALUES RETURNING id > 1000000";
        assert_eq!(as_client(&scene, "app", insert).unwrap(), "t");
        assert_refused(&scene, &["move", "status"], "no move");
        assert!(scene.at_source("app", insert).starts_with('f'));
        let log = scene.members[0].logs();
        assert!(!log.contains("worker for subscription \"feed\""), "{log}");
        assert_eq!(
            log.contains("restarting without subscriptions"),
            route == "physical"
        );
        if route == "logical" {
            scene.ctl(&["backup", "now"]).unwrap();
            docker(&["rm", "-fv", &scene.members[0].full]);
            scene.start_members(1, route, PROVIDER, &backups);
            wait_until("the real move is refused that stanza", PATIENCE, || {
                let log = scene.members[0].logs();
                assert!(!log.contains("is restored from its backups"), "{log}");
                log.contains("set a different PATRONI_BACKUP_STANZA")
            });
        }
    }
}

/// Planning the query for the highest number calls the index's function.
#[test]
fn no_view_is_evaluated_in_the_place_of_a_sequence() {
    let mut scene = plain_source("move-swap");
    scene.at_source(
        "app",
        "SET ROLE app; CREATE SEQUENCE unused; ALTER SEQUENCE unused RESTART 5000000;
        CREATE FUNCTION trap() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RAISE ''evaluated''; END';
        CREATE FUNCTION exchange() RETURNS int LANGUAGE plpgsql AS $$ BEGIN
            IF current_query() LIKE '%round(%BETWEEN%' AND current_query() NOT LIKE '%CREATE%' AND to_regclass('public.moved') IS NULL THEN
                ALTER SEQUENCE public.orders_id_seq RENAME TO moved; CREATE VIEW public.orders_id_seq (last_value) AS SELECT public.trap();
            END IF; RETURN 0; END $$;
        CREATE FUNCTION zero() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.exchange(); END'; CREATE INDEX ON orders ((id - zero()))",
    );
    scene.start_members(1, "logical", PROVIDER, &[]);
    scene.await_status("Expected pause");
    scene.old.kill();
    scene.ctl(&TAKE_OVER).unwrap();
    let next = "SELECT nextval('moved') > 1000000, nextval('unused') > 6000000";
    assert_eq!(as_client(&scene, "app", next).unwrap(), "t|t");
}

#[test]
fn a_cluster_that_does_not_open_gives_the_writes_back_and_cancel_interrupts() {
    let mut scene = plain_source("move-stuck");
    scene.at_source("app", "CREATE TABLE visits (page text)");
    scene.start_members(1, "logical", PROVIDER, &[]);
    scene.await_status("Expected pause");
    // A stopped process cannot be ended.
    let reader = Holder::new(&scene.members[0], "postgres", "app", "TABLE visits");
    reader.signal("STOP");
    assert_refused(
        &scene,
        &["move", "cutover", "--force"],
        "did not open within 10 s",
    );
    assert!(is_open(&scene));
    reader.signal("CONT");

    let reader = Holder::new(&scene.members[0], "postgres", "app", "TABLE visits");
    reader.signal("STOP");
    std::thread::scope(|scope| {
        scope.spawn(|| assert_refused(&scene, &CUTOVER, "interrupted"));
        scene.await_status("Phase: opening");
        scope.spawn(|| scene.ctl(&CANCEL).unwrap());
        wait_until("the source is open", PATIENCE / 6, || is_open(&scene));
        reader.signal("CONT");
    });
}

#[test]
fn a_move_is_cancelled_in_its_copy_and_later_and_the_next_has_backups() {
    let mut scene = plain_source("move-again");
    let (before, old) = (schema(&scene), scene.old.clone());
    scene.options = vec![format!("--volume={}:/backups", scene.lab.volume("backups"))];
    let begin = |scene: &mut Scene, count| {
        for member in &scene.members {
            docker(&["rm", "-fv", &member.full]);
        }
        scene.start_members(
            count,
            "logical",
            PROVIDER,
            &["PATRONI_BACKUP_REPOSITORY=/backups"],
        );
    };
    let writer = Holder::new(&old, "app", "app", "INSERT INTO orders DEFAULT VALUES");
    begin(&mut scene, 3);
    scene.await_status("open transactions");
    scene.ctl(&CANCEL).unwrap();
    writer.end();
    scene.await_status("Phase: cancelled");
    assert_eq!(schema(&scene), before);
    assert_refused(&scene, &OPEN_COPY, "there is none to open");
    scene.at_source("app", "ALTER TABLE orders FORCE ROW LEVEL SECURITY");

    for end in [&CANCEL[..], &CUTOVER] {
        begin(&mut scene, 1);
        scene.await_status("Expected pause");
        let checked = scene.ctl(&["check"]).unwrap_err();
        assert!(
            !checked.contains("no backup yet") && !checked.contains("not running"),
            "{checked}"
        );
        scene.ctl(&["backup", "now"]).unwrap();
        scene.ctl(end).unwrap();
    }
    scene.ctl(&["move", "finish"]).unwrap();
    scene.ctl(&["backup", "now"]).unwrap();
    let stanzas = scene.members[0].shell("ls /backups/backup").unwrap();
    let [own, abandoned, _] = stanzas.lines().collect::<Vec<_>>()[..] else {
        panic!("{stanzas}")
    };
    assert_eq!(own, "postgres");
    let stanza = format!("--env=PATRONI_RESTORE_STANZA={abandoned}");
    let options = [
        &scene.options[0],
        &stanza,
        "--env=PATRONI_RESTORE_FROM=/backups",
        "--env=PATRONI_SCOPE=drill",
        "--env=PATRONI_RESTORE_REPLACES=on",
    ];
    let drill = scene.lab.run("drill", &scene.image, &options, &[]);
    wait_until(
        "the abandoned attempt's backup is restored",
        PATIENCE,
        || {
            scene
                .at_member(
                    &drill,
                    "app",
                    "SELECT count(*) > 0 AND NOT EXISTS (TABLE pg_subscription) AND NOT pg_is_in_recovery() FROM orders",
                )
                .is_ok_and(|it| it == "t")
        },
    );
    wait_until("the copy has no record of the move", PATIENCE, || {
        let shown = drill.shell("patronictl show-config");
        shown.is_ok_and(|it| it.contains("ttl:") && !it.contains("phase:"))
    });
    let is_forced = "SELECT relforcerowsecurity FROM pg_class WHERE relname = 'orders'";
    assert_eq!(scene.at_member(&drill, "app", is_forced).unwrap(), "t");
}

#[test]
fn a_stream_that_fails_is_a_problem_until_it_is_mended() {
    let mut scene = plain_source("move-stream");
    scene.start_members(1, "logical", PROVIDER, &[]);
    assert!(!scene.await_status("Expected pause").contains("Problem"));
    let here = |statement| {
        scene
            .at_member(&scene.members[0], "app", statement)
            .unwrap()
    };
    here("INSERT INTO orders VALUES (7)");
    scene.at_source("app", "INSERT INTO orders VALUES (7)");
    scene.await_status("Problem: the stream from the source keeps failing");
    assert_refused(&scene, &CUTOVER, "keeps failing");
    here("DELETE FROM orders WHERE id = 7");
    wait_until("the problem is gone", PATIENCE, || {
        !scene.await_status("following").contains("Problem")
    });

    docker(&[
        "exec",
        "-d",
        &scene.old.full,
        "psql",
        "-U",
        PROVIDER,
        "dbname=app replication=database",
        "-c",
        "SELECT pg_sleep(600)",
    ]);
    let sleepers = || {
        scene.at_source(
            "template1",
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        )
    };
    wait_until("the replication connection runs SQL", PATIENCE, || {
        sleepers() == "1"
    });
    scene.ctl(&CUTOVER).unwrap();
    assert_eq!(sleepers(), "0");
}

#[test]
fn a_source_that_returns_before_the_ports_open_keeps_the_writes() {
    let mut scene = plain_source("move-returns");
    scene.at_source(
        "postgres",
        "ALTER SYSTEM SET default_transaction_isolation = serializable",
    );
    scene.at_source("postgres", "SELECT pg_reload_conf()");
    scene.start_members(1, "physical", PROVIDER, &SETTINGS);
    scene.await_status("Expected pause");
    scene.ctl(&["move", "cutover", "--check"]).unwrap();
    scene.members[0].shell("touch /tmp/hold").unwrap();
    scene.old.pause();
    std::thread::scope(|scope| {
        scope.spawn(|| assert_refused(&scene, &TAKE_OVER, "reached the source again"));
        scene.await_status("Phase: salvaging");
        scene.old.unpause();
        scene.members[0].shell("rm /tmp/hold").unwrap();
    });
    scene.await_status("Phase: cancelled");
    assert!(is_open(&scene));
}

/// A source that writes nothing sends nothing, by which a receiver would show that it works.
#[test]
fn a_quiet_source_is_not_taken_for_a_stream_that_fails() {
    let mut scene = plain_source("move-quiet");
    scene.at_source("app", "ALTER SYSTEM SET wal_sender_timeout = 0");
    scene.at_source("app", "ALTER SYSTEM SET autovacuum = off");
    scene.at_source("app", "SELECT pg_reload_conf()");
    scene.start_members(1, "physical", PROVIDER, &[]);
    scene.await_status("Expected pause");
    let log = scene.members[0].logs();
    assert!(!log.contains("keeps failing"), "{log}");
}
