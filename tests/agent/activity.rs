//! `patronictl activity`, and the figures about sessions that need no credential.

use serde_json::Value;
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
