//! `patronictl activity`, and the figures about sessions that need no credential.

use serde_json::Value;
use testkit::members::{Member as _, Members as _};
use tokio::runtime::Runtime;
use tokio_postgres::Client;

use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::pooler::{await_pooler, client_of, connect};
use crate::port::free_port;
use crate::restore::ctl;

/// Clients of the role `shop`. Their connections make progress only within its methods.
struct Clients(Runtime, u16);

impl Clients {
    fn at(port: u16) -> Clients {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        Clients(runtime.enable_all().build().unwrap(), port)
    }

    fn open(&self, database: &str, name: &str) -> Result<Client, tokio_postgres::Error> {
        let mut config = client_of(self.1, "shop", "shop", database);
        self.0.block_on(connect(config.application_name(name)))
    }

    fn run(&self, client: &Client, statement: &str) {
        self.0.block_on(client.batch_execute(statement)).unwrap();
    }

    /// Sends a statement, and returns once `node` has this many sessions that wait for a lock.
    fn block(&self, client: Client, statement: &'static str, node: &Node, waiting: usize) {
        self.0
            .spawn(async move { client.batch_execute(statement).await });
        wait_until("the statement waits", TIMEOUT, || {
            self.0.block_on(tokio::task::yield_now());
            let sessions = sessions(node);
            sessions
                .iter()
                .filter(|it| it["lock_wait"].is_object())
                .count()
                == waiting
        });
    }
}

fn sessions(node: &Node) -> Vec<Value> {
    let said = ctl(node, &["activity", "-f", "json"]).unwrap();
    let all: Value = serde_json::from_str(&said).unwrap();
    all["sessions"].as_array().unwrap().clone()
}

#[test]
fn a_blocked_migration_is_explained_although_no_connection_is_left() {
    let (mut cluster, router) = (Cluster::prepare(2), free_port());
    let listen = format!("127.0.0.1:{router}");
    (cluster.nodes[0].environment).insert("PATRONI_ROUTER_LISTEN".to_owned(), listen);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_healthy();
    await_pooler(router);
    let leader = cluster.await_primary();
    let (primary, standby) = (&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    primary.query("CREATE ROLE shop LOGIN SUPERUSER PASSWORD 'shop' CONNECTION LIMIT 500");
    primary.query("CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
    primary.query("CREATE TABLE orders ()");
    let quiet = ctl(standby, &["activity"]).unwrap();
    let nobody = format!("No session on {} waits", primary.name);
    assert!(
        quiet.contains(&nobody) && !quiet.contains("pg_terminate"),
        "{quiet}"
    );

    let clients = Clients::at(router);
    let report = clients.open("postgres", "report").unwrap();
    clients.run(&report, "BEGIN; TABLE orders");
    let foreign = clients.open("latin", "foreign").unwrap();
    clients.run(&foreign, r"BEGIN; SELECT 'größer\'");
    let secret = clients.open("postgres", "secret").unwrap();
    clients.run(&secret, "BEGIN");
    clients.run(&secret, "CREATE ROLE ann PASSWORD 'hush'");
    let migration = clients.open("postgres", "migration").unwrap();
    clients.block(migration, "ALTER TABLE orders ADD note text", standby, 1);
    clients.block(
        clients.open("postgres", "web").unwrap(),
        "TABLE orders",
        standby,
        2,
    );
    let crowd = Vec::from_iter(std::iter::from_fn(|| {
        clients.open("postgres", "crowd").ok()
    }));
    assert!(
        primary
            .sql("SELECT")
            .unwrap_err()
            .contains("too many clients")
    );

    let all = sessions(standby);
    let named = |name: &str| all.iter().find(|it| it["application"] == name).unwrap();
    let blocker = |name: &str| &named(name)["lock_wait"]["blocked_by"][0];
    assert_eq!(blocker("migration"), &named("report")["pid"]);
    assert_eq!(blocker("web"), &named("migration")["pid"]);
    let client = named("report")["client"].as_str().unwrap();
    assert!(client.ends_with(" via n1"), "{client}");
    assert!(!client.starts_with(named("report")["address"].as_str().unwrap()));
    assert_eq!(named("secret")["statement"], "CREATE ROLE ann <hidden>");
    assert!(
        named("foreign")["statement"]
            .as_str()
            .unwrap()
            .ends_with(r"er\'")
    );

    let screen = ctl(standby, &["activity"]).unwrap();
    println!("{screen}");
    let ending = format!("SELECT pg_terminate_backend({});", named("report")["pid"]);
    let limit = format!("shop ({} of 500)", crowd.len() + 5);
    for part in [
        "2 sessions on",
        "idle in transaction, open",
        &ending,
        &limit,
    ] {
        assert!(screen.contains(part), "{part}");
    }
    let other = ctl(primary, &["activity", "--member", &standby.name]).unwrap();
    assert!(
        other.contains(&format!("No session on {}", standby.name)),
        "{other}"
    );

    let is_at_least = |name: &str, least| primary.metric(name).is_some_and(|it| it >= least);
    wait_until("the metrics have the wait", TIMEOUT, || {
        is_at_least("howdah_postgres_lock_waits", 2.0)
            && is_at_least("howdah_postgres_longest_lock_wait_seconds", 1.0)
            && is_at_least("howdah_postgres_oldest_transaction_seconds", 1.0)
            && is_at_least("howdah_postgres_data_bytes", 20e6)
    });
    for path in ["/metrics", "/overview"] {
        let (_, open) = primary.ask("GET", path, "").unwrap();
        let mut private = ["shop", "orders", "latin", "migration"].into_iter();
        assert_eq!(private.find(|it| open.contains(it)), None, "{open}");
    }

    clients.run(&crowd[0], &ending);
    wait_until("nobody waits", TIMEOUT, || {
        primary.metric("howdah_postgres_longest_lock_wait_seconds") == Some(0.0)
    });
}

#[test]
fn it_does_not_wait_behind_a_locked_catalog() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.query("CREATE ROLE shop LOGIN SUPERUSER PASSWORD 'shop'");
    let clients = Clients::at(node.port);
    let holder = clients.open("postgres", "holder").unwrap();
    sessions(node);
    clients.run(&holder, "BEGIN; LOCK pg_prepared_xacts");
    let said = ctl(node, &["activity"]).unwrap_err();
    assert!(said.contains("lock timeout"), "{said}");
    clients.run(&holder, "ROLLBACK");
    assert!(!sessions(node).is_empty());
}

/// What `activity` shows once a session waits for a lock to run `statement`. Then `release` must let that session go on.
fn while_blocked(node: &Node, database: &str, statement: &str, release: impl FnOnce(&str)) {
    let session = node.session();
    let (database, statement) = (database.to_owned(), statement.to_owned());
    let waiter = std::thread::spawn(move || session.run_in(&database, &statement));
    wait_until("the statement waits", TIMEOUT, || {
        node.query("SELECT count(*) FROM pg_locks WHERE NOT granted") == "1"
    });
    release(&ctl(node, &["activity", "--member", &node.name]).unwrap());
    wait_until("the statement goes on", TIMEOUT, || waiter.is_finished());
    waiter.join().unwrap().unwrap();
}

#[test]
fn only_a_prepared_transaction_that_provably_blocks_is_to_be_rolled_back() {
    let mut cluster = Cluster::prepare(1);
    let variable = "PATRONI_POSTGRESQL_PARAMETERS_MAX_PREPARED_TRANSACTIONS".to_owned();
    (cluster.nodes[0].environment).insert(variable, "20".to_owned());
    cluster.nodes[0].start();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    node.query("CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
    let run = |statement: &str| node.sql_in("latin", statement).unwrap();
    run("CREATE TABLE stock AS SELECT 1 AS n");
    for n in 0..11 {
        run(&format!(
            "BEGIN; TABLE stock; PREPARE TRANSACTION 'reader-{n}'"
        ));
    }
    run(r"BEGIN; UPDATE stock SET n = 2; PREPARE TRANSACTION E'it''s \\ gr\xf6\xdfer\n'");

    // All twelve have a lock on the table, and the server does not say which of them conflicts.
    while_blocked(
        node,
        "latin",
        "DO $$ BEGIN LOCK stock IN SHARE MODE; EXCEPTION WHEN query_canceled THEN END $$",
        |screen| {
            assert!(
                screen.contains("none is known") && !screen.contains("ROLLBACK"),
                "{screen}"
            );
            run("SELECT pg_cancel_backend(pid) FROM pg_locks WHERE NOT granted");
        },
    );
    while_blocked(node, "latin", "UPDATE stock SET n = 3", |screen| {
        let endings = Vec::from_iter(screen.lines().filter(|it| it.contains("ROLLBACK")));
        assert!(
            matches!(endings[..], [it] if it.ends_with("in the database latin")),
            "{screen}"
        );
        run(endings[0]);
    });
    assert_eq!(run("SELECT count(*) FROM pg_prepared_xacts"), "11");
}

#[test]
fn nothing_is_offered_to_end_replay_or_a_commit_that_waits_for_a_standby() {
    let mut cluster = Cluster::prepare(2);
    for node in &mut cluster.nodes {
        let variable = "PATRONI_POSTGRESQL_PARAMETERS_MAX_PREPARED_TRANSACTIONS".to_owned();
        node.environment.insert(variable, "5".to_owned());
        node.start();
    }
    cluster.await_healthy();
    let leader = cluster.await_primary();
    let (primary, standby) = (&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    primary.query("CREATE TABLE stock AS SELECT 1 AS n");
    let held = (primary.session()).hold("postgres", "BEGIN; LOCK stock; SELECT pg_switch_wal()");
    wait_until("the standby has replayed the lock", TIMEOUT, || {
        standby.query("SELECT count(*) FROM pg_locks WHERE mode = 'AccessExclusiveLock'") == "1"
    });
    while_blocked(standby, "postgres", "TABLE stock", |screen| {
        assert!(
            screen.contains("replays WAL") && !screen.contains("To end"),
            "{screen}"
        );
        drop(held);
        primary.query("CREATE TABLE flushes_the_abort ()");
    });

    primary.query("CREATE TABLE orders AS SELECT 1 AS n");
    primary.query("BEGIN; UPDATE orders SET n = 2; PREPARE TRANSACTION 'decided'");
    cluster.configure(r#"{"postgresql": {"parameters": {"synchronous_standby_names": "absent"}}}"#);
    wait_until("commits wait", TIMEOUT, || {
        primary.query("SHOW synchronous_standby_names") == "absent"
    });
    let waiting =
        "FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND application_name = 'psql'";
    for (commit, table, note) in [
        ("UPDATE stock SET n = 2", "stock", "has committed"),
        ("COMMIT PREPARED 'decided'", "orders", "none is known"),
    ] {
        let session = primary.session();
        let committing = std::thread::spawn(move || session.run(commit));
        wait_until("the commit waits", TIMEOUT, || {
            primary.query(&format!("SELECT count(*) {waiting}")) == "1"
        });
        let update = format!("BEGIN; UPDATE {table} SET n = 3; ROLLBACK");
        while_blocked(primary, "postgres", &update, |screen| {
            assert!(
                screen.contains(note) && !screen.contains("To end"),
                "{screen}"
            );
            primary.query(&format!("SELECT pg_cancel_backend(pid) {waiting}"));
        });
        committing.join().unwrap().unwrap();
    }
}
