//! Databases whose owners are hostile to anyone who connects. No superuser may call their functions, and their settings must not hinder the agent.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use testkit::members::{Member as _, Members as _};

use crate::backups::{at, repository};
use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};
use crate::imports::import_of;
use crate::restore::ctl;

/// Settings that the owner of a database can impose on every session in it.
const SETTINGS: [&str; 10] = [
    "search_path = trap, pg_catalog",
    "role = owner",
    "default_transaction_read_only = on",
    "default_transaction_isolation = serializable",
    "statement_timeout = 1",
    "lock_timeout = 1",
    "idle_session_timeout = 1500",
    "client_encoding = latin1",
    "quote_all_identifiers = on",
    "local_preload_libraries = nothing",
];

/// Session options that override `SETTINGS` for the test's own queries.
const OPTIONS: &str = "-c search_path=public -c role=none -c default_transaction_read_only=off -c statement_timeout=0 -c lock_timeout=0 \
    -c default_transaction_isolation=read\\ committed -c local_preload_libraries=";

/// Gives `database` to an ordinary role, which shadows PostgreSQL's built-in objects with its own. They log each call by a superuser.
pub(crate) fn plant(node: &Node, database: &str) {
    let ask = |statement: &str| {
        node.session()
            .run_with(OPTIONS, database, statement)
            .unwrap()
    };
    if node.query("SELECT count(*) FROM pg_roles WHERE rolname = 'owner'") == "0" {
        ask("CREATE ROLE owner LOGIN");
    }
    ask(&format!("ALTER DATABASE {database} OWNER TO owner"));
    ask(include_str!("owners/plant.sql"));
    ask(&format!(
        "SET ROLE owner; ALTER DATABASE {database} SET {}",
        SETTINGS[0]
    ));
}

/// Like `plant`, but the owner also applies all of `SETTINGS`.
fn plant_and_set(node: &Node, database: &str) {
    plant(node, database);
    let set = SETTINGS.map(|setting| format!("ALTER DATABASE {database} SET {setting};"));
    let statement = format!("SET ROLE owner; {}", set.concat());
    let session = node.session();
    session.run_with(OPTIONS, database, &statement).unwrap();
}

/// Asserts that no superuser has called a planted object.
#[track_caller]
pub(crate) fn assert_uncalled(node: &Node) {
    let log = node.log();
    let calls: Vec<&str> = log.lines().filter(|line| line.contains(CALLED)).collect();
    assert!(calls.is_empty(), "{}: {calls:#?}", node.name);
}

const CALLED: &str = "a superuser has called the planted";

#[test]
fn an_import_calls_nothing_of_an_owners() {
    let source = Cluster::start(1);
    let old = &source.nodes[0];
    old.query("CREATE DATABASE shop");
    plant_and_set(old, "shop");
    let ask = |node: &Node, statement: &str| {
        let answer = node.session().run_with(OPTIONS, "shop", statement);
        answer.unwrap_or_else(|error| panic!("{statement}: {error}"))
    };
    ask(old, "CREATE TABLE sales AS SELECT '3 €' AS price");
    // Constraints and generated columns run as the role that inserts the row.
    // The owner also revokes its own privileges and lets no other role connect.
    ask(
        old,
        "SET ROLE owner; SET search_path = pg_catalog; CREATE SCHEMA own;
         CREATE DOMAIN own.even AS int CHECK (VALUE % 2 = 0 AND trap.note('domain'));
         CREATE FUNCTION own.twice(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1 * 2 WHERE trap.note(''column'')';
         CREATE TABLE own.checked (v own.even CHECK (trap.note('constraint')), w int GENERATED ALWAYS AS (own.twice(v)) STORED,
             of_constants int GENERATED ALWAYS AS (own.twice(1)) STORED);
         CREATE FUNCTION own.whole(own.checked) RETURNS bool LANGUAGE sql AS 'SELECT trap.note(''constraint on the whole row'')';
         ALTER TABLE own.checked ADD CHECK (own.whole(checked) AND current_setting('is_superuser') = 'off');
         INSERT INTO own.checked VALUES (2), (4); REVOKE INSERT ON own.checked FROM owner; REVOKE USAGE ON SCHEMA own FROM owner;
         REVOKE CONNECT ON DATABASE shop FROM PUBLIC; ALTER DATABASE shop CONNECTION LIMIT 0",
    );

    let copy = import_of(old, &[]);
    let node = &copy.nodes[0];
    wait_until("the copy leads", TIMEOUT * 4, || node.is_primary());
    assert_eq!(ask(node, "SELECT price FROM sales"), "3 €");
    assert_eq!(ask(node, "SELECT sum(v) + sum(w) FROM own.checked"), "18");
    let left = "SELECT datconnlimit || ' ' || (SELECT count(*) FROM pg_roles WHERE rolname LIKE 'howdah%') FROM pg_database \
        WHERE datname = 'shop'";
    assert_eq!(ask(node, left), "0 0");
    let changed = "SELECT count(*) FILTER (WHERE prosecdef) || ' ' || (SELECT count(*) FROM pg_event_trigger) || ' ' \
        || (SELECT count(*) FROM pg_namespace WHERE nspname LIKE 'howdah%') || ' ' || (SELECT count(*) FROM pg_database \
        WHERE datname = 'template0' AND datallowconn) FROM pg_proc WHERE pronamespace IN ('own'::regnamespace, 'trap'::regnamespace)";
    assert_eq!(ask(node, changed), "0 0 0 0");
    assert_uncalled(old);
    assert_uncalled(node);

    // Check the trap itself: a careless query by a superuser is logged.
    let careless = OPTIONS.replace("search_path=public", "search_path=trap,pg_catalog");
    let asked = "SELECT extname FROM pg_extension";
    old.session().run_with(&careless, "shop", asked).unwrap();
    old.await_log(CALLED);
}

/// PostgreSQL builds an index with the rights of its table's owner.
#[test]
fn indexes_are_rebuilt_without_a_call_of_an_owners_function_by_a_superuser() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.query("CREATE DATABASE shop");
    plant_and_set(node, "shop");
    let ask = |statement: &str| {
        let answer = node.session().run_with(OPTIONS, "shop", statement);
        answer.unwrap_or_else(|error| panic!("{statement}: {error}"))
    };
    ask(
        "SET ROLE owner; SET search_path = pg_catalog; CREATE SCHEMA own;
         CREATE FUNCTION own.same(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT $1 WHERE trap.note(''index'')';
         CREATE TABLE own.names AS SELECT 'a'::text AS name;
         CREATE INDEX by_name ON own.names (own.same(name) COLLATE \"en-x-icu\")",
    );
    ask("UPDATE pg_collation SET collversion = '1.0' WHERE collname = 'en-x-icu'");
    let said = ctl(node, &["reindex"]).unwrap();
    assert!(said.contains("Rebuilding own.by_name in shop"), "{said}");
    let left = "SELECT count(*) FROM pg_collation WHERE collversion = '1.0'";
    assert_eq!(ask(left), "0");
    assert_uncalled(node);
}

#[test]
fn the_owner_of_the_agents_own_database_has_no_say_in_what_it_does() {
    const DYNAMIC: &str = "{ttl: 5, loop_wait: 1, retry_timeout: 2, maximum_lag_on_failover: 1048576, \
        postgresql: {use_pg_rewind: true, parameters: {wal_level: logical, default_transaction_read_only: 'on'}}}";
    let dir = repository();
    let variables = [("PATRONI_BOOTSTRAP_DCS", DYNAMIC), at(dir.path())];
    let mut cluster = Cluster::start_with(3, &variables);
    let old = cluster.await_primary();
    cluster.nodes[old].await_backups(&["full"]);
    plant_and_set(&cluster.nodes[old], "postgres");

    let (status, text) = cluster.nodes[old].ask("POST", "/backup", "").unwrap();
    assert_eq!(status, 202, "{text}");
    cluster.nodes[old].await_backups(&["full", "incr"]);
    cluster.configure(
        r#"{"slots": {"events": {"type": "logical", "database": "postgres", "plugin": "test_decoding"}}}"#,
    );
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'events'";
    for node in &cluster.nodes {
        wait_until("the slot is there", TIMEOUT, || {
            let found = node.session().run_with(OPTIONS, "postgres", slots);
            found.is_ok_and(|found| found == "1")
        });
    }
    restore_with_wal_g(&cluster.nodes[old]);

    // The old leader queries the new one to find out whether their timelines have diverged.
    cluster.nodes[old].kill();
    let new = cluster.await_other(old, TIMEOUT);
    cluster.nodes[old].start();
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(new));
    for node in &cluster.nodes {
        assert_uncalled(node);
    }
}

/// `wale-restore` asks the leader how much WAL it has written since the backup.
fn restore_with_wal_g(leader: &Node) {
    let dir = repository();
    let program = dir.path().join("wal-g");
    let list = r#"[{"time": "x", "start_lsn": 0, "uncompressed_size": 1000000000000}]"#;
    let script =
        format!("#!/bin/sh\n[ $1 = backup-list ] && echo '{list}' || mkdir -p \"$2/pg_wal\"\n");
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(dir.path().join("env")).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_howdah"))
        .args(["wale-restore", "--scope=demo", "--retries=0"])
        .arg(format!("--datadir={}", dir.path().join("data").display()))
        .arg(format!("--envdir={}", dir.path().join("env").display()))
        .arg(format!(
            "--connstring=host=127.0.0.1 port={} user=postgres dbname=postgres",
            leader.port
        ))
        .env(
            "PATH",
            format!("{}:{PROGRAMS}:/usr/bin:/bin", dir.path().display()),
        )
        .env("PGPASSWORD", "super")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && said.contains("MB of WAL since"),
        "{said}"
    );
}
