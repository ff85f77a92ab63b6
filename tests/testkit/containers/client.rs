//! Clients of the cluster: plain HTTP, SQL, and a recorder that writes continuously and records what was acknowledged.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::clock;
use crate::safety::Rule;
use howdah_core::types::Moment;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

use super::cluster::Node;
use crate::overlap::{self, Span};

/// Sends one request to the REST API. Returns `None` if there is no HTTP response in time: one second for a GET, otherwise 30.
pub fn http(ip: IpAddr, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
    let wait = Duration::from_secs(if method == "GET" { 1 } else { 30 });
    let mut stream =
        TcpStream::connect_timeout(&SocketAddr::new(ip, 8008), Duration::from_secs(1)).ok()?;
    stream.set_read_timeout(Some(wait)).ok()?;
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let status = answer.split_whitespace().nth(1)?.parse().ok()?;
    let body = answer
        .split_once("\r\n\r\n")
        .map(|(_, body)| body.to_owned())
        .unwrap_or_default();
    Some((status, body))
}

/// Runs one future on a runtime of its own.
pub fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(future)
}

pub async fn connect(
    address: SocketAddr,
    password: &str,
    options: &str,
) -> Result<Client, tokio_postgres::Error> {
    let mut config = Config::new();
    config
        .options(options)
        .host(address.ip().to_string())
        .port(address.port())
        .user("postgres")
        .password(password)
        .dbname("postgres");
    config.connect_timeout(Duration::from_millis(500));
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// The error of [`query`] when a server or proxy accepts the connection but never answers.
pub const SILENCE: &str = "no answer in 10 s";

/// Runs `sql` and returns the first column of every row, one per line.
pub fn query(address: SocketAddr, password: &str, sql: &str) -> Result<String, String> {
    let said = |error: tokio_postgres::Error| match error.as_db_error() {
        Some(error) => format!("{}: {}", error.code().code(), error.message()),
        None => error.to_string(),
    };
    block_on(async {
        let work = async {
            let client = connect(address, password, "").await.map_err(said)?;
            let messages = client.simple_query(sql).await.map_err(said)?;
            let rows = messages.iter().filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(row.get(0).unwrap_or_default().to_owned()),
                _ => None,
            });
            Ok(rows.collect::<Vec<_>>().join("\n"))
        };
        tokio::time::timeout(Duration::from_secs(10), work)
            .await
            .unwrap_or_else(|_| Err(SILENCE.to_owned()))
    })
}

/// One acknowledged write.
#[derive(Debug, Clone)]
pub struct Ack {
    pub node: String,
    pub value: u64,
    pub sent: Moment,
    pub acknowledged: Moment,
    /// Counts the connections to this node.
    session: u64,
}

/// A connection option that keeps rejected writes from flooding a standby's log.
const SILENT: &str = "-c log_min_messages=fatal";

/// The pause between writes to one node. Each write loads all members, and the tests run in parallel.
const PAUSE: Duration = Duration::from_millis(10);

/// Writes to all nodes in parallel, with one connection each, and records the writes that succeed. Each value is sent only once.
pub struct Recorder {
    stop: Arc<AtomicBool>,
    acks: Arc<Mutex<Vec<Ack>>>,
    threads: Vec<JoinHandle<()>>,
}

impl Recorder {
    /// Creates the table on the primary and starts writing.
    pub fn start(primary: &Node, nodes: &[&Node]) -> Recorder {
        Recorder::every(PAUSE, primary, nodes)
    }

    /// Like `start`, but with another pause between the writes.
    pub fn every(pause: Duration, primary: &Node, nodes: &[&Node]) -> Recorder {
        primary
            .sql("create table if not exists recorded (value bigint primary key, node text)")
            .unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let acks = Arc::new(Mutex::new(Vec::new()));
        // Skip the values of earlier recorders. A duplicate key would be rejected, which would look like an outage.
        let first = primary.sql("select coalesce(max(value), 0) + 1 from recorded");
        let next = Arc::new(AtomicU64::new(first.unwrap().parse().unwrap()));
        let threads = nodes
            .iter()
            .map(|node| {
                let (stop, acks, next) = (stop.clone(), acks.clone(), next.clone());
                let node = (*node).clone();
                std::thread::spawn(move || block_on(write(pause, &node, &stop, &acks, &next)))
            })
            .collect();
        Recorder {
            stop,
            acks,
            threads,
        }
    }

    pub fn count(&self) -> usize {
        self.acks.lock().unwrap().len()
    }

    /// The acknowledgements between `from` and `to`, sorted by time and preceded by the last one before `from`.
    pub fn between(&self, from: Moment, to: Moment) -> Vec<Ack> {
        let mut acks = self.acks.lock().unwrap().clone();
        acks.sort_by_key(|ack| ack.acknowledged);
        let first = acks.partition_point(|ack| ack.acknowledged < from);
        let end = acks.partition_point(|ack| ack.acknowledged <= to);
        acks[first.saturating_sub(1)..end].to_vec()
    }

    /// Stops writing and returns all acknowledgements, sorted by time.
    pub fn finish(mut self) -> Vec<Ack> {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().unwrap();
        }
        let mut acks = std::mem::take(&mut *self.acks.lock().unwrap());
        acks.sort_by_key(|ack| ack.acknowledged);
        acks
    }

    /// Waits until a write that was sent after `moment` has been acknowledged, and returns its acknowledgement.
    pub fn written_after(&self, moment: Moment, limit: Duration) -> Ack {
        self.written("a write is acknowledged", limit, |ack| ack.sent > moment)
    }

    /// Waits for an acknowledgement that satisfies `wanted`, and returns the latest one.
    pub fn written(&self, what: &str, limit: Duration, wanted: impl Fn(&Ack) -> bool) -> Ack {
        super::docker::wait_for(what, limit, || {
            let acks = self.acks.lock().unwrap();
            acks.iter().rev().find(|ack| wanted(ack)).cloned()
        })
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// A connection that fails within this time was refused, not ignored.
const REFUSAL: Duration = Duration::from_millis(50);
/// How long the address of a container that refuses connections is used without asking Docker.
const IP_TRUSTED: Duration = Duration::from_millis(500);

async fn write(
    pause: Duration,
    node: &Node,
    stop: &AtomicBool,
    acks: &Mutex<Vec<Ack>>,
    next: &AtomicU64,
) {
    let mut session: Option<Client> = None;
    let mut sessions = 0;
    let mut ip = node.container.ip();
    let mut ip_confirmed = clock::now();
    while !stop.load(Ordering::Relaxed) {
        let Some(client) = &session else {
            let began = clock::now();
            sessions += 1;
            session = match ip {
                Some(ip) => connect((ip, 5432).into(), &node.password, SILENT)
                    .await
                    .ok(),
                None => None,
            };
            if session.is_none() {
                let was_refused = ip.is_some() && clock::now().since(began) < REFUSAL;
                tokio::time::sleep(Duration::from_millis(20)).await;
                // A restarted container may have another address. Asking Docker takes processor time from the failover that is being measured. A
                // container that refuses connections still has its address, so it is looked up rarely.
                if !was_refused || clock::now().since(ip_confirmed) > IP_TRUSTED {
                    ip = node.container.ip();
                    ip_confirmed = clock::now();
                }
            }
            continue;
        };
        let value = next.fetch_add(1, Ordering::Relaxed);
        let sent = clock::now();
        ip_confirmed = sent;
        let sql = format!(
            "insert into recorded values ({value}, '{}')",
            node.container.name
        );
        match tokio::time::timeout(Duration::from_secs(3), client.batch_execute(&sql)).await {
            Ok(Ok(())) => {
                let ack = Ack {
                    node: node.container.name.clone(),
                    value,
                    sent,
                    acknowledged: clock::now(),
                    session: sessions,
                };
                acks.lock().unwrap().push(ack);
                tokio::time::sleep(pause).await;
            }
            // A standby rejects the write. Keep the connection, because it may be promoted at any moment.
            Ok(Err(error)) if error.as_db_error().is_some() && !client.is_closed() => {
                tokio::time::sleep(pause).await;
            }
            _ => session = None,
        }
    }
}

/// The longest gap between two acknowledgements. `acks` must be sorted by that time.
pub fn longest_gap(acks: &[Ack]) -> Duration {
    let gaps = acks
        .windows(2)
        .map(|pair| pair[1].acknowledged.since(pair[0].acknowledged));
    gaps.max().unwrap_or_default()
}

/// Acknowledged values that the primary does not have.
pub fn missing(acks: &[Ack], primary: &Node) -> Vec<u64> {
    let there: BTreeSet<u64> = primary
        .sql("select value from recorded")
        .unwrap()
        .lines()
        .map(|line| line.parse().unwrap())
        .collect();
    acks.iter()
        .map(|ack| ack.value)
        .filter(|value| !there.contains(value))
        .collect()
}

/// Asserts that no two nodes acknowledged writes during the same time, and that the writer changed at most six times. `acks` must be sorted by time.
pub fn assert_one_writer(acks: &[Ack]) {
    let writes = acks.iter().map(|ack| Span {
        server: ack.node.as_str(),
        session: ack.session,
        acknowledged: ack.acknowledged,
        sent: ack.sent,
    });
    let found = overlap::two_primaries(writes);
    Rule::OneWriter.check(|| assert!(found.is_none(), "two primaries at once: {found:?}"));
    let changes = acks.windows(2).filter(|pair| pair[0].node != pair[1].node);
    let finished: Vec<&str> = changes.map(|pair| pair[0].node.as_str()).collect();
    // Frequent changes would mean that the leader flaps.
    assert!(
        finished.len() <= 6,
        "the writer changed {} times: {finished:?}",
        finished.len()
    );
}

/// Asserts that `node` has every acknowledged row.
#[track_caller]
pub fn assert_kept(acks: &[Ack], node: &Node) {
    let lost = missing(acks, node);
    Rule::Kept.check(|| assert!(lost.is_empty(), "acknowledged and lost: {lost:?}"));
}
