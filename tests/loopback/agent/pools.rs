//! Clients with a connection pool, as in application servers. They keep connections open, check them before use, and replace closed ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use testkit::members::{Member as _, Members as _};
use tokio_postgres::{Client, NoTls};

use crate::router;

/// How long a transaction stays open after its insert. A stop that did not wait for transactions would interrupt one.
const WORK: Duration = Duration::from_millis(60);
/// The idle time between two transactions on a connection.
const REST: Duration = Duration::from_millis(90);
const CLIENTS: i64 = 6;
const SWITCHOVERS: usize = 3;

/// The outcomes of one client's transactions.
#[derive(Default)]
struct Seen {
    committed: Vec<i64>,
    /// The errors of transactions that failed after `BEGIN`.
    broken: Vec<String>,
    /// How many connections were closed between the check and `BEGIN`.
    missed: usize,
}

async fn connect(port: u16) -> Client {
    let settings =
        format!("host=127.0.0.1 port={port} user=postgres password=super dbname=postgres");
    loop {
        if let Ok((client, connection)) = tokio_postgres::connect(&settings, NoTls).await {
            tokio::spawn(connection);
            return client;
        }
    }
}

async fn transact(client: &Client, id: i64) -> Result<(), tokio_postgres::Error> {
    let insert = format!("INSERT INTO used (id) VALUES ({id})");
    client.batch_execute(&insert).await?;
    tokio::time::sleep(WORK).await;
    client.batch_execute("COMMIT").await
}

async fn work(port: u16, number: i64, over: &AtomicBool) -> Seen {
    let mut seen = Seen::default();
    let mut client = connect(port).await;
    let mut id = number;
    while !over.load(Ordering::SeqCst) {
        if client.batch_execute("SELECT 1").await.is_err() {
            client = connect(port).await;
            continue;
        }
        if client.batch_execute("BEGIN").await.is_err() {
            seen.missed += 1;
            continue;
        }
        match transact(&client, id).await {
            Ok(()) => seen.committed.push(id),
            Err(error) => seen.broken.push(error.to_string()),
        }
        id += CLIENTS;
        tokio::time::sleep(REST).await;
    }
    seen
}

#[test]
fn a_planned_switchover_breaks_no_transaction() {
    let (cluster, ports) = router::start(2);
    let leader = cluster.await_primary();
    cluster.nodes[leader].query("CREATE TABLE used (id bigint PRIMARY KEY)");
    let over = Arc::new(AtomicBool::new(false));
    let clients = (0..CLIENTS).map(|number| {
        let (over, port) = (
            Arc::clone(&over),
            ports[number as usize % ports.len()].primary,
        );
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(work(port, number, &over))
        })
    });
    let clients: Vec<_> = clients.collect();
    for _ in 0..SWITCHOVERS {
        let to = cluster.others(cluster.await_primary())[0];
        cluster.switchover(to);
        cluster.await_healthy();
    }
    over.store(true, Ordering::SeqCst);
    let (mut committed, mut missed) = (Vec::new(), 0);
    for client in clients {
        let seen = client.join().unwrap();
        assert_eq!(seen.broken, Vec::<String>::new());
        missed += seen.missed;
        committed.extend(seen.committed);
    }
    assert!(committed.len() > CLIENTS as usize, "hardly anybody worked");
    committed.sort_unstable();
    let rows = cluster.nodes[cluster.await_primary()].query("SELECT id FROM used ORDER BY id");
    let rows: Vec<i64> = rows.lines().map(|id| id.parse().unwrap()).collect();
    assert_eq!(rows, committed);
    println!(
        "{} transactions, {missed} connections ended between the look and the use",
        committed.len()
    );
    // Every switchover closes each client's connection, but rarely between the check and the use.
    assert!(missed < SWITCHOVERS * CLIENTS as usize / 2, "{missed}");
}
