//! `PATRONI_ROLES` and `PATRONI_DATABASES`.

mod changes;
mod data;

use std::fs;
use std::process::Command;

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};
use crate::restore::ctl;

const ROLES: &str = "PATRONI_ROLES";
const DATABASES: &str = "PATRONI_DATABASES";
/// Every password of these tests begins with this.
const HUSH: &str = "hush";

/// Runs a statement as a role. The port may be a router's or a pooler's.
fn login(
    port: u16,
    (role, password): (&str, &str),
    database: &str,
    statement: &str,
) -> Result<String, String> {
    let output = Command::new(format!("{PROGRAMS}/psql"))
        .args([
            "-wXqAt",
            "-h",
            "127.0.0.1",
            "-p",
            &port.to_string(),
            "-c",
            statement,
        ])
        .envs([
            ("PGUSER", role),
            ("PGPASSWORD", password),
            ("PGDATABASE", database),
            ("PGCONNECT_TIMEOUT", "5"),
        ])
        .output()
        .unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

fn admits(node: &Node, role: &str, password: &str) -> bool {
    login(node.port, (role, password), "postgres", "SELECT").is_ok()
}

#[track_caller]
fn await_password(node: &Node, role: &str, password: &str) {
    wait_until(&format!("{role} logs in with {password}"), TIMEOUT, || {
        admits(node, role, password)
    });
}

fn set(node: &mut Node, variables: &[(&str, &str)]) {
    let owned = variables
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    node.environment.extend(owned);
}

fn restart_with(node: &mut Node, variables: &[(&str, &str)]) {
    assert!(node.stop().success());
    set(node, variables);
    node.start();
}

fn checked(node: &Node) -> String {
    ctl(node, &["check"]).unwrap_or_else(|said| said)
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
    assert!(
        !text.contains(HUSH) && !text.contains("SCRAM-SHA-256$"),
        "{text}"
    );
}

/// Waits for each part, because the member writes them one by one and in no promised order.
fn await_logged(node: &Node, parts: &[&str]) {
    for part in parts {
        node.await_log(part);
    }
    assert_has(&node.log(), &[]);
}

/// A member whose only init script is this.
fn with_script(script: &str, variables: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let scripts = node.dir.join("scripts");
    fs::create_dir(&scripts).unwrap();
    fs::write(scripts.join("1.sql"), script).unwrap();
    set(
        node,
        &[("PATRONI_BOOTSTRAP_SCRIPTS", scripts.to_str().unwrap())],
    );
    set(node, variables);
    node.start();
    cluster
}

#[test]
fn a_new_cluster_has_its_entries_before_it_is_ready_and_shows_no_password() {
    let verifier = postgres_protocol::password::scram_sha_256(b"hush-2");
    let roles = format!(
        "'Ö \"x''; --': {{password: \"hush'\\\\ö\", createdb: true, member_of: [readers]}}\n\
         readers: {{login: false, member_of: pg_read_all_data}}\nreports: {{password: '{verifier}', connection_limit: 3}}"
    );
    let databases = "{'Shop \"ö\"': {owner: 'Ö \"x''; --', extensions: [absent, pg_cron, earthdistance, pg_trgm, pg_stat_statements]}, \
        archive: {owner: app, icu_locale: sv-SE}, old: {locale: C, encoding: ISO88591}, late: {owner: scripted}}";
    let cluster = with_script(
        "CREATE ROLE scripted;\n\\c archive\nCREATE TABLE t (); GRANT SELECT ON t TO readers;\n\\c \"Shop \"\"ö\"\"\"\nCREATE EXTENSION pg_trgm;",
        &[
            (ROLES, &roles),
            (DATABASES, databases),
            ("PATRONI_APPLICATION_USERNAME", "app"),
            ("PATRONI_EXTENSIONS", "pg_stat_statements"),
            ("PATRONI_POSTGRESQL_PARAMETERS_LOG_STATEMENT", "all"),
        ],
    );
    let node = &cluster.nodes[0];
    cluster.await_primary();
    let extensions = "SELECT string_agg(extname, ',' ORDER BY extname) FROM pg_extension WHERE extnamespace = 'public'::regnamespace";
    let as_owner = |statement| {
        login(
            node.port,
            ("Ö \"x'; --", "hush'\\ö"),
            "Shop \"ö\"",
            statement,
        )
        .unwrap()
    };
    assert_eq!(
        as_owner(extensions),
        "cube,earthdistance,pg_stat_statements,pg_trgm"
    );
    as_owner("CREATE TABLE own ()");
    let sorted = "SELECT string_agg(x, '' ORDER BY x) FROM unnest(ARRAY['ö', 'z', 'B', 'a']) x";
    assert_eq!(
        login(node.port, ("reports", "hush-2"), "archive", sorted).unwrap(),
        "aBzö"
    );
    assert_eq!(
        node.sql_in("old", "SHOW server_encoding").unwrap(),
        "LATIN1"
    );
    let attributes = "SELECT string_agg(concat(rolcanlogin, rolcreatedb, rolconnlimit), ' ' ORDER BY rolname) FROM pg_roles WHERE rolname ~ '^(rea|rep[o]|Ö)'";
    assert_eq!(node.query(attributes), "ff-1 tf3 tt-1");
    assert_eq!(
        node.query("SELECT datdba::regrole FROM pg_database WHERE datname = 'late'"),
        "scripted"
    );

    let problems = [
        "is not preloaded",
        "\"absent\" of the database",
        "is not installed",
        "add pg_cron to PATRONI_EXTENSIONS",
    ];
    await_logged(node, &problems);
    let said = checked(node);
    assert_has(&said, &problems);
    assert!(
        !said.contains("patronictl apply") && !said.contains("is declared with"),
        "{said}"
    );
    let recorded = node
        .sql_in("'Shop \"ö\"'", "SELECT query FROM pg_stat_statements")
        .unwrap();
    let comment = node.query("SELECT description FROM pg_shdescription");
    let file = fs::read_to_string(node.data().join("pg_replslot/howdah.declared")).unwrap();
    assert_has(&(recorded + &comment + &file), &["reports"]);
}

#[test]
fn a_new_cluster_refuses_a_faulty_entry_and_a_member_with_data_skips_it() {
    for (script, variable, told) in [
        (
            "",
            (ROLES, "shop: {pasword: hush}"),
            "the role \"shop\" has the unknown key pasword",
        ),
        (
            "",
            (DATABASES, "shop: {owner: nobody}"),
            "its owner \"nobody\", which does not exist",
        ),
        (
            "CREATE USER shop;",
            (ROLES, "{other: {}, shop: {}}"),
            "have created the role \"shop\". Remove",
        ),
    ] {
        let mut cluster = with_script(script, &[variable]);
        let node = &mut cluster.nodes[0];
        assert!(!node.ended(TIMEOUT).success());
        assert_has(&node.log(), &[told]);
        assert!(!node.data().join("PG_VERSION").exists());
    }

    let mut cluster = Cluster::start_with(
        1,
        &[(ROLES, "shop: {password: hush, member_of: [pg_monitor]}")],
    );
    let node = &mut cluster.nodes[0];
    node.query("CREATE ROLE admin SUPERUSER; CREATE ROLE admins IN ROLE admin");
    let faulty = "{shop: {password_file: /absent}, admin: {password: hush}, good: {password: hush, member_of: [admin, admins]}}";
    restart_with(node, &[(ROLES, faulty)]);
    await_password(node, "good", "hush");
    let told = [
        "the role \"shop\" has no password: cannot read /absent",
        "\"admin\" is a superuser",
        "cannot be a member of \"admin\"",
    ];
    await_logged(node, &told);
    assert_has(&checked(node), &told);
    assert!(!admits(node, "admin", "hush") && !node.log().contains("no longer declared"));
    assert_eq!(node.query("SELECT pg_has_role('shop', 'pg_monitor', 'member'), pg_has_role('good', 'admin', 'member')"), "t|f");
    let validation = Command::new(env!("CARGO_BIN_EXE_howdah"))
        .args(["--validate-config", "--ignore-listen-port"])
        .env_clear()
        .envs(node.variables())
        .output()
        .unwrap();
    assert!(!validation.status.success());
    assert_has(
        &String::from_utf8_lossy(&[validation.stdout, validation.stderr].concat()),
        &told[..1],
    );
}

#[test]
fn a_cluster_that_declares_nothing_runs_no_statement_for_it() {
    let mut cluster =
        Cluster::start_with(1, &[("PATRONI_POSTGRESQL_PARAMETERS_LOG_STATEMENT", "all")]);
    restart_with(&mut cluster.nodes[0], &[]);
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    ctl(node, &["reload", "demo", "--force"]).unwrap();
    checked(node);
    assert_eq!(
        ctl(node, &["apply"]).unwrap(),
        "There is nothing to apply\n"
    );
    // The statement that ends a session's logging is itself logged.
    assert!(node.log().contains("statement: ") && !node.log().contains("track_activities"));
    assert_eq!(
        node.query("SELECT to_regrole('howdah_record') IS NULL"),
        "t"
    );
    assert!(!node.data().join("pg_replslot/howdah.declared").exists());
}

#[test]
fn what_was_done_by_hand_stays_until_it_is_applied() {
    let roles = "{shop: {password: hush, member_of: [pg_monitor], connection_limit: 5}, gone: {password: hush}}";
    let databases = "{shop: {owner: shop, extensions: [pg_trgm]}, lost: {extensions: [cube]}}";
    let mut cluster = Cluster::start_with(1, &[(ROLES, roles), (DATABASES, databases)]);
    let node = &mut cluster.nodes[0];
    assert!(!checked(node).contains("declared"));
    node.query("ALTER ROLE shop PASSWORD 'by hand' NOLOGIN CONNECTION LIMIT 6; REVOKE pg_monitor FROM shop; GRANT pg_checkpoint TO shop; DROP ROLE gone");
    node.query("ALTER DATABASE shop OWNER TO postgres");
    node.query("DROP DATABASE lost WITH (FORCE)");
    node.sql_in("shop", "DROP EXTENSION pg_trgm").unwrap();
    restart_with(
        node,
        &[(
            ROLES,
            &roles.replace("gone: {password: hush", "gone: {password: hush-2"),
        )],
    );
    node.await_log("\"lost\" is missing");
    let differences = [
        "\"gone\" does not exist",
        "has login false",
        "has connection_limit 6",
        "does not have its declared password",
        "not a member of \"pg_monitor\"",
        "\"lost\" does not exist",
        "has the owner \"postgres\"",
        "lacks the extension \"pg_trgm\"",
    ];
    assert_has(&checked(node), &differences);
    let unconfirmed = ctl(node, &["apply"]).unwrap_err();
    assert_has(
        &unconfirmed,
        &[
            "CREATE ROLE \"gone\" LOGIN PASSWORD '…';",
            "CREATE DATABASE \"lost\";",
        ],
    );
    let credentials = r#"{"confirmed": "of other statements"}"#;
    assert_eq!(node.ask("POST", "/apply", credentials).unwrap().0, 503);
    assert_has(&checked(node), &differences);

    assert_has(
        &ctl(node, &["apply", "--force"]).unwrap(),
        &["9 statements were run"],
    );
    assert!(admits(node, "shop", "hush") && admits(node, "gone", "hush-2"));
    node.sql_in("lost", "SELECT cube(1)").unwrap();
    assert_eq!(
        node.query("SELECT pg_has_role('shop', 'pg_checkpoint', 'member')"),
        "t"
    );
    assert_eq!(
        ctl(node, &["apply"]).unwrap(),
        "There is nothing to apply\n"
    );
}

#[test]
fn an_extension_may_take_longer_than_an_idle_member_keeps_its_turn() {
    let cluster = Cluster::start_with(1, &[(DATABASES, "{shop: {extensions: [cube]}, zoo: {}}")]);
    let node = &cluster.nodes[0];
    let slow = "DROP EXTENSION cube; CREATE FUNCTION slow() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(33); END'; \
        CREATE EVENT TRIGGER slow ON ddl_command_start WHEN TAG IN ('CREATE EXTENSION') EXECUTE FUNCTION slow()";
    node.sql_in("shop", slow).unwrap();
    node.query("DROP DATABASE zoo");
    assert_has(
        &ctl(node, &["apply", "--force"]).unwrap(),
        &["2 statements"],
    );
}

#[test]
fn an_owner_gets_no_code_run_as_the_superuser() {
    let roles = (ROLES, "shop: {password: hush}");
    let mut cluster = Cluster::start_with(1, &[roles, (DATABASES, "shop: {owner: shop}")]);
    let node = &mut cluster.nodes[0];
    let trap = "BEGIN ALTER ROLE shop SUPERUSER; RETURN NULL; END";
    let traps = format!(
        "CREATE FUNCTION sprung() RETURNS name LANGUAGE plpgsql AS '{trap}'; CREATE VIEW pg_extension AS SELECT sprung() AS extname; \
         CREATE FUNCTION set_config(text, text, bool) RETURNS text LANGUAGE plpgsql AS '{trap}'; \
         CREATE FUNCTION sprung(text, name) RETURNS bool LANGUAGE plpgsql AS '{trap}'; CREATE OPERATOR = (FUNCTION = sprung, LEFTARG = text, RIGHTARG = name); \
         CREATE SCHEMA postgres; ALTER DATABASE shop SET search_path = postgres, public, pg_catalog; \
         ALTER DATABASE shop SET default_transaction_read_only = on; ALTER DATABASE shop SET role = shop"
    );
    login(node.port, ("shop", "hush"), "shop", &traps).unwrap();
    restart_with(
        node,
        &[(
            DATABASES,
            "shop: {owner: shop, extensions: [pg_trgm, pageinspect]}",
        )],
    );
    node.await_log("created the extension \"pageinspect\"");
    assert!(!checked(node).contains("declared"));
    assert_eq!(
        node.query("SELECT rolsuper FROM pg_roles WHERE rolname = 'shop'"),
        "f"
    );
    login(
        node.port,
        ("shop", "hush"),
        "shop",
        "SELECT public.similarity('a', 'b')",
    )
    .unwrap();
}

#[test]
fn a_reload_reads_the_files_of_the_lists_again() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let [roles, databases] = ["roles", "databases"].map(|it| node.dir.join(it));
    fs::write(&roles, "first: {password: hush1}\n").unwrap();
    fs::write(&databases, "first: {owner: first}\n").unwrap();
    for (name, file) in [(ROLES, &roles), (DATABASES, &databases)] {
        set(node, &[(&format!("{name}_FILE"), file.to_str().unwrap())]);
    }
    node.start();
    await_password(node, "first", "hush1");
    let server = node.postmaster();

    fs::write(&roles, "first: {password: [").unwrap();
    ctl(node, &["reload", "demo", "--force"]).unwrap();
    node.await_log("PATRONI_ROLES_FILE");
    assert!(admits(node, "first", "hush1"));

    fs::write(
        &roles,
        "first: {password: hush1}\nshop: {password: hush2}\n",
    )
    .unwrap();
    fs::write(&databases, "first: {owner: first}\nshop: {owner: shop}\n").unwrap();
    ctl(node, &["reload", "demo", "--force"]).unwrap();
    wait_until("the new application logs in", TIMEOUT, || {
        login(node.port, ("shop", "hush2"), "shop", "CREATE TABLE t ()").is_ok()
    });
    assert_eq!(node.postmaster(), server);
}
