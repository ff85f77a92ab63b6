//! New clusters that import the databases of a running server.

use std::process::Command;

use testkit::members::Member as _;

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};

/// Starts a member that imports from `source`.
pub(crate) fn import_of(source: &Node, variables: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::prepare(1);
    let address = format!("postgresql://postgres:super@127.0.0.1:{}", source.port);
    let node = &mut cluster.nodes[0];
    let settings = [
        ("PATRONI_SCOPE", "copy"),
        ("PATRONI_IMPORT_FROM", address.as_str()),
        // This differs from the source's password. The new cluster's own credentials must win.
        ("PATRONI_REPLICATION_PASSWORD", "another"),
    ];
    for (name, value) in settings.iter().chain(variables) {
        let setting = ((*name).to_owned(), (*value).to_owned());
        node.environment.extend([setting]);
    }
    node.start();
    cluster
}

#[test]
fn a_cluster_begins_with_the_roles_and_databases_of_a_running_server() {
    let source = Cluster::start(1);
    let old = &source.nodes[0];
    old.query("CREATE ROLE reports");
    old.query("CREATE ROLE \"Ann O'Hara\" LOGIN PASSWORD 'hers' IN ROLE reports");
    old.query("CREATE DATABASE \"shop & stock\" OWNER \"Ann O'Hara\"");
    old.query("ALTER DATABASE \"shop & stock\" SET work_mem = '7MB'");
    old.query("CREATE TABLE in_postgres AS SELECT 1 AS v");
    let shop = "'shop & stock'";
    for statement in [
        "CREATE EXTENSION pg_trgm",
        "CREATE TABLE sales (id bigserial PRIMARY KEY, note text)",
        "INSERT INTO sales (note) SELECT 'sale ' || n FROM generate_series(1, 1000) n",
        "CREATE INDEX ON sales USING gin (note gin_trgm_ops)",
        "GRANT SELECT ON sales TO reports",
        "SELECT lo_from_bytea(4711, 'a large object')",
    ] {
        old.sql_in(shop, statement).unwrap();
    }
    let sums = "SELECT count(*), sum(hashtext(note)), max(id) FROM sales";
    let before = old.sql_in(shop, sums).unwrap();

    let copy = import_of(old, &[("PATRONI_IMPORT_JOBS", "3")]);
    let node = &copy.nodes[0];
    wait_until("the copy leads", TIMEOUT * 2, || node.is_primary());
    let there = |statement: &str| node.sql_in(shop, statement).unwrap();
    assert_eq!(there(sums), before);
    assert_eq!(there("SHOW work_mem"), "7MB");
    assert_eq!(
        there("SELECT convert_from(lo_get(4711), 'UTF8')"),
        "a large object"
    );
    assert_eq!(
        there("INSERT INTO sales (note) VALUES ('next') RETURNING id"),
        "1001",
        "sequences go on"
    );
    assert_eq!(
        there(
            "SELECT pg_has_role('Ann O''Hara', 'reports', 'member') AND has_table_privilege('reports', 'sales', 'select')"
        ),
        "t"
    );
    assert_eq!(node.query("SELECT v FROM in_postgres"), "1");
    assert_eq!(
        there("SELECT reltuples FROM pg_class WHERE relname = 'sales'"),
        "1000",
        "the planner knows the tables"
    );
    assert!(!node.data().join("import").exists());
    assert!(!node.log().contains("hers"), "passwords are no news");
}

#[test]
fn what_cannot_be_imported_is_said_before_anything_is_copied() {
    let source = Cluster::start(1);
    let old = &source.nodes[0];
    let copy = import_of(old, &[("PATRONI_IMPORT_DATABASES", "absent")]);
    let node = &copy.nodes[0];
    node.await_log("there is no database absent");
    assert!(
        !node.log().contains("super@"),
        "the password stays out of it"
    );
}

/// The script that `pg_dumpall` writes for the roles, without the cluster's own passwords and without its random key.
fn roles(node: &Node) -> Vec<String> {
    let dump = Command::new(format!("{PROGRAMS}/pg_dumpall"))
        .args(["-h", "127.0.0.1", "-U", "postgres", "--roles-only"])
        .arg(format!("--port={}", node.port))
        .env("PGPASSWORD", "super")
        .output()
        .unwrap();
    assert!(dump.status.success(), "{dump:?}");
    let dump = String::from_utf8(dump.stdout).unwrap();
    let varies = |line: &&str| line.contains("restrict ") || line.contains(" REPLICATION ");
    let lines = dump.lines().filter(|line| !varies(line));
    lines.map(str::to_owned).collect()
}

#[test]
fn roles_arrive_unchanged_whatever_their_texts_contain() {
    let source = Cluster::start(1);
    let old = &source.nodes[0];
    old.query(
        r#"CREATE ROLE app LOGIN NOINHERIT CREATEDB BYPASSRLS CONNECTION LIMIT 3 PASSWORD 'its' VALID UNTIL '2099-02-01 00:00+00' IN ROLE pg_monitor;
        CREATE ROLE "a ""b" CREATEROLE VALID UNTIL 'infinity' ADMIN app; CREATE ROLE late; GRANT "a ""b" TO late GRANTED BY app;
        ALTER ROLE app SET app.note = E'one\nALTER ROLE postgres WITH two';
        ALTER ROLE app SET default_tablespace = '; CREATE ROLE marker; --';
        ALTER ROLE app SET search_path = "$user", 'a, "b', public; ALTER ROLE late SET search_path = '';
        ALTER ROLE late SET datestyle = sql, dmy; ALTER ROLE postgres SET work_mem = '5MB';
        COMMENT ON ROLE app IS E'it''s \\ \x1f=\nGRANT a TO b GRANTED BY postgres;\n';
        GRANT SET ON PARAMETER log_statement TO late WITH GRANT OPTION; GRANT ALTER SYSTEM ON PARAMETER app.note TO PUBLIC;
        SET ROLE late; GRANT SET ON PARAMETER log_statement TO app"#,
    );
    let copy = import_of(old, &[]);
    let node = &copy.nodes[0];
    wait_until("the copy leads", TIMEOUT * 2, || node.is_primary());
    assert_eq!(roles(node), roles(old));
}

#[test]
fn a_move_is_refused_while_the_source_would_count_it_as_a_synchronous_standby() {
    let source = Cluster::start(1);
    let old = &source.nodes[0];
    let address = format!("postgresql://postgres:super@127.0.0.1:{}", old.port);
    // A commit of the check's own must not wait for those standbys.
    old.query("ALTER ROLE postgres SET synchronous_commit = local");
    let checked = |names: &str| {
        old.query(&format!(
            "ALTER SYSTEM SET synchronous_standby_names = '{names}'"
        ));
        crate::restore::ctl(old, &["move", "check", &address]).unwrap_or_else(|said| said)
    };
    let is_refused = |said: &str, route: &str| {
        let title = format!("The {route} route");
        let part = said.split("\n\n").find(|it| it.starts_with(&title));
        part.is_some_and(|it| {
            !it.contains("is possible") && it.contains("list only the source's own standbys")
        })
    };
    for (names, refused) in [
        ("ANY 1 (a, *)", [true, true]),
        ("a, Howdah_Move", [false, true]),
        (&format!("FIRST 1 (a, {})", old.name), [true, false]),
        ("a, \"b*\"", [false, false]),
    ] {
        let said = checked(names);
        assert_eq!(
            ["physical", "logical"].map(|it| is_refused(&said, it)),
            refused,
            "{names}: {said}"
        );
    }
}
