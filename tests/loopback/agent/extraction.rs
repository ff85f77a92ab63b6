//! Getting a part of the data back while the cluster goes on, finding the moment for it, and backups that are kept.

use std::process::Command;

use serde_json::Value;
use testkit::members::Member as _;

use crate::backups::{at, repository};
use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};
use crate::copies::{archive_everything, copy_of};
use crate::restore::{ctl, restore_in_place};

const SHOP: &str = "CREATE TABLE customers (id int PRIMARY KEY);
    CREATE FUNCTION is_harmless() RETURNS bool LANGUAGE sql AS $$SELECT current_user <> 'postgres'$$;
    CREATE TABLE orders (id serial PRIMARY KEY, customer int REFERENCES customers, CHECK (public.is_harmless()));
    CREATE TABLE events (day int) PARTITION BY LIST (day); CREATE TABLE first_day PARTITION OF events FOR VALUES IN (1);
    INSERT INTO customers VALUES (1); INSERT INTO orders (customer) VALUES (1), (1); INSERT INTO events VALUES (1)";

/// A cluster with the database `app`, which belongs to an ordinary role.
fn shop(dir: &std::path::Path) -> Cluster {
    let cluster = Cluster::start_with(1, &[at(dir)]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE ROLE ann");
    node.query("CREATE DATABASE app OWNER ann");
    app(node, &format!("SET ROLE ann; {SHOP}"));
    let earliest = node.backups()["earliest"].as_str().unwrap().to_owned();
    wait_until("the period has begun", TIMEOUT, || {
        node.query(&format!("SELECT clock_timestamp() > '{earliest}'")) == "t"
    });
    cluster
}

#[track_caller]
fn app(node: &Node, statement: &str) -> String {
    node.sql_in("app", statement).unwrap()
}

fn drops(node: &Node) -> Vec<Value> {
    let listed: Value =
        serde_json::from_str(&ctl(node, &["backup", "drops", "--format", "json"]).unwrap())
            .unwrap();
    listed["drops"].as_array().unwrap().clone()
}

#[test]
fn tables_come_back_beside_the_writes_made_since() {
    let dir = repository();
    let cluster = shop(dir.path());
    let node = &cluster.nodes[0];
    app(node, "TRUNCATE orders");
    app(node, "DROP TABLE events");
    app(node, "INSERT INTO customers VALUES (2)");

    let drops = drops(node);
    let what: Vec<&str> = drops
        .iter()
        .map(|it| it["what"].as_str().unwrap())
        .collect();
    assert!(
        matches!(what[..], ["truncated or altered public.orders", gone] if gone.contains("that are gone")),
        "{drops:?}"
    );
    let moment = [
        "extract",
        "--to-lsn",
        drops[0]["lsn"].as_str().unwrap(),
        "--exclusive",
        "--database",
        "app",
    ];
    let extract = |more: &[&str]| ctl(node, &[&moment, more].concat());

    let said = extract(&[
        "--table",
        "orders",
        "--table",
        "public.events",
        "--as",
        "Old one",
    ])
    .unwrap();
    assert!(said.contains("no foreign keys"), "{said}");
    let unchecked = "SELECT count(*) FROM pg_constraint WHERE NOT convalidated";
    assert_eq!(app(node, unchecked), "0");
    let counts = r#"SET ROLE ann; SELECT (SELECT count(*) FROM "Old one".orders), (SELECT count(*) FROM "Old one".events), count(*) FROM customers"#;
    assert_eq!(app(node, counts), "2|1|2");
    let refused = extract(&["--table", "orders", "--as", "Old one"]).unwrap_err();
    assert!(refused.contains("will not be overwritten"), "{refused}");
    let refused = extract(&["--table", "nothing"]).unwrap_err();
    assert!(
        refused.contains("there was no table public.nothing"),
        "{refused}"
    );

    let said = extract(&["--table", "orders", "--dump"]).unwrap();
    let file = said
        .split(' ')
        .find(|word| word.ends_with(".dump"))
        .unwrap();
    let script = Command::new(format!("{PROGRAMS}/pg_restore"))
        .args(["--file=-", file])
        .output()
        .unwrap();
    let script = String::from_utf8(script.stdout).unwrap();
    assert!(
        script.contains("FOREIGN KEY") && script.contains("2\t1\n"),
        "{script}"
    );
    assert!(!node.dir.join("data.pgbackrest/extract").exists());
}

/// PostgreSQL removes the database's files before the commit at which a recovery stops.
#[test]
fn a_dropped_database_comes_back_whole_in_every_way() {
    let dir = repository();
    let cluster = shop(dir.path());
    let node = &cluster.nodes[0];
    let before = node.query("SELECT clock_timestamp()");
    node.query("DROP DATABASE app");
    assert_eq!(drops(node).last().unwrap()["what"], "dropped the database");

    ctl(
        node,
        &[
            "extract",
            "--to-time",
            &before,
            "--database",
            "app",
            "--as",
            "again",
        ],
    )
    .unwrap();
    assert_eq!(
        node.sql_in("again", "SELECT count(*) FROM orders").unwrap(),
        "2"
    );

    archive_everything(node);
    let copy = copy_of(
        dir.path(),
        "copy",
        &[("PATRONI_RESTORE_TARGET_TIME", &before)],
    );
    wait_until("the copy leads", TIMEOUT * 4, || copy.nodes[0].is_primary());
    assert_eq!(app(&copy.nodes[0], "SELECT count(*) FROM orders"), "2");

    restore_in_place(node, &["--to-time", &before]).unwrap();
    assert_eq!(app(node, "SELECT count(*) FROM orders"), "2");
}

#[test]
fn a_kept_backup_outlives_its_neighbours_and_is_restored_as_it_is() {
    let dir = repository();
    let cluster = Cluster::start_with(
        1,
        &[
            at(dir.path()),
            ("PATRONI_BACKUP_KEEP", "1"),
            ("PATRONI_BACKUP_KEEP_DAYS", "0"),
        ],
    );
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE sales AS SELECT 1 AS v");
    ctl(node, &["backup", "now", "--keep"]).unwrap();
    let kept = node.backups()["backups"][0]["label"]
        .as_str()
        .unwrap()
        .to_owned();
    for kind in ["incr", "full", "full"] {
        node.query("INSERT INTO sales VALUES (2)");
        ctl(node, &["backup", "now", "--type", kind]).unwrap();
    }
    let told = node.backups();
    assert_eq!(
        (node.kinds(), &told["backups"][0]["label"]),
        (vec!["full".to_owned(); 2], &kept.as_str().into())
    );
    assert_eq!(
        (
            told["gaps"].as_array().unwrap().len(),
            told["ranges"].as_array().unwrap().len()
        ),
        (0, 1),
        "{told}"
    );

    restore_in_place(node, &["--to-backup", &kept]).unwrap();
    assert_eq!(node.query("SELECT sum(v) FROM sales"), "1");
    wait_until("the backup is released", TIMEOUT * 4, || {
        ctl(node, &["backup", "release", &kept]).is_ok()
    });
    ctl(node, &["backup", "now", "--type", "full"]).unwrap();
    assert_eq!(node.kinds(), ["full"]);
}

#[test]
fn a_failure_shows_its_rows_only_to_a_caller_with_a_credential() {
    let dir = repository();
    let login = [
        ("PATRONI_RESTAPI_USERNAME", "admin"),
        ("PATRONI_RESTAPI_PASSWORD", "chosen"),
    ];
    let cluster = Cluster::start_with(1, &[at(dir.path()), login[0], login[1]]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TYPE address AS (street text); CREATE TABLE people AS SELECT ROW('Confidential Lane')::address AS home");
    node.query("SELECT pg_create_restore_point('then')");
    node.query("ALTER TYPE address ADD ATTRIBUTE town text");
    let extract = [
        "extract",
        "--to-name",
        "then",
        "--database",
        "postgres",
        "--table",
        "people",
    ];
    let refused = ctl(node, &extract).unwrap_err();
    assert!(refused.contains("Confidential"), "{refused}");
    assert!(node.backups()["extraction"]["failed"].is_string());
    for path in [
        "/backups",
        "/backups?details=on",
        "/explain",
        "/patroni",
        "/cluster",
        "/metrics",
    ] {
        let (_, body) = node.ask("GET", path, "").unwrap();
        assert!(!body.contains("Confidential"), "{path}: {body}");
    }
}
