//! A client that inserts rows continuously, and records which server acknowledged each one and when. It tries all members at once, so that a second
//! primary cannot go unnoticed.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::clock;
use crate::safety::Rule;
use howdah_core::types::Moment;
use tokio_postgres::NoTls;

use super::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::overlap::{self, Span};

/// The delay between two rows. It leaves CPU time for the members and the other tests.
const PAUSE: Duration = Duration::from_millis(8);

/// The delay before another attempt on a member that is down or is a standby.
const RETRY_DELAY: Duration = Duration::from_millis(30);

/// One acknowledged row.
#[derive(Debug, Clone, Copy)]
pub struct Ack {
    pub id: i64,
    pub at: Moment,
    pub port: u16,
    sent: Moment,
    session: u64,
}

/// Writes until it is told to stop.
pub struct Writer {
    stop: Arc<AtomicBool>,
    acks: mpsc::Receiver<Ack>,
    seen: Vec<Ack>,
    thread: JoinHandle<()>,
}

impl Writer {
    /// Creates the table, starts writing, and waits for the first acknowledged row.
    pub fn start(cluster: &Cluster) -> Writer {
        let leader = &cluster.nodes[cluster.await_primary()];
        leader.query("CREATE TABLE written (id bigint PRIMARY KEY)");
        let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let (sender, acks) = mpsc::channel();
        let told = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            let next = Cell::new(0);
            let writers = ports.iter().map(|port| write(*port, &told, &sender, &next));
            runtime.block_on(futures_util::future::join_all(writers));
        });
        let mut writer = Writer {
            stop,
            acks,
            seen: Vec::new(),
            thread,
        };
        writer.await_write(clock::now(), TIMEOUT);
        writer
    }

    /// Waits for the first row that is acknowledged after `since`.
    #[track_caller]
    pub fn await_write(&mut self, since: Moment, limit: Duration) -> Ack {
        let began = clock::now();
        loop {
            let left = limit.saturating_sub(clock::now().since(began));
            match self.acks.recv_timeout(left) {
                Ok(ack) => {
                    self.seen.push(ack);
                    if ack.at > since {
                        return ack;
                    }
                }
                Err(error) => panic!("no row was acknowledged within {limit:?}: {error}"),
            }
        }
    }

    /// Stops writing, and returns all acknowledged rows in order.
    pub fn finish(mut self) -> Vec<Ack> {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.join().unwrap();
        self.seen.extend(self.acks.try_iter());
        self.seen
    }
}

/// Writes to one member, in one session after another. `next` is the last id that was sent to any member.
async fn write(port: u16, stop: &AtomicBool, acks: &mpsc::Sender<Ack>, next: &Cell<i64>) {
    for number in (0..).take_while(|_| !stop.load(Ordering::SeqCst)) {
        session(port, number, stop, acks, next).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn session(
    port: u16,
    session: u64,
    stop: &AtomicBool,
    acks: &mpsc::Sender<Ack>,
    next: &Cell<i64>,
) -> Option<()> {
    // The option keeps rejected writes out of a standby's log.
    let text = format!(
        "host=127.0.0.1 port={port} user=postgres password=super dbname=postgres options='-c log_min_messages=fatal'"
    );
    let connecting = tokio_postgres::connect(&text, NoTls);
    let (client, connection) = tokio::time::timeout(Duration::from_millis(500), connecting)
        .await
        .ok()?
        .ok()?;
    tokio::spawn(connection);
    while !stop.load(Ordering::SeqCst) {
        let id = next.get() + 1;
        next.set(id);
        let (insert, sent) = (format!("INSERT INTO written VALUES ({id})"), clock::now());
        let writing = tokio::time::timeout(Duration::from_secs(2), client.batch_execute(&insert));
        if writing.await.ok()?.is_ok() {
            let ack = Ack {
                id,
                at: clock::now(),
                port,
                sent,
                session,
            };
            acks.send(ack).ok()?;
            tokio::time::sleep(PAUSE).await;
        } else if client.is_closed() {
            return None;
        } else {
            // A standby has rejected the write. It may be promoted at any moment.
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    Some(())
}

/// The longest time without an acknowledged row.
pub fn longest_gap(acks: &[Ack]) -> Duration {
    acks.windows(2)
        .map(|pair| pair[1].at.since(pair[0].at))
        .max()
        .unwrap_or_default()
}

/// Acknowledged rows that this node does not have.
pub fn missing(acks: &[Ack], node: &Node) -> Vec<i64> {
    let kept: std::collections::BTreeSet<i64> = node
        .query("SELECT id FROM written")
        .lines()
        .map(|line| line.parse().unwrap())
        .collect();
    acks.iter()
        .map(|ack| ack.id)
        .filter(|id| !kept.contains(id))
        .collect()
}

/// Asserts that no two servers acknowledged rows during the same time.
#[track_caller]
pub fn assert_one_writer(acks: &[Ack]) {
    let writes = acks.iter().map(|ack| Span {
        server: ack.port,
        session: ack.session,
        acknowledged: ack.at,
        sent: ack.sent,
    });
    let found = overlap::two_primaries(writes);
    Rule::OneWriter.check(|| assert!(found.is_none(), "two primaries at once: {found:?}"));
}

/// Asserts that `node` has every acknowledged row.
#[track_caller]
pub fn assert_kept(acks: &[Ack], node: &Node) {
    let lost = missing(acks, node);
    Rule::Kept.check(|| assert!(lost.is_empty(), "acknowledged and lost: {lost:?}"));
}

/// Like `assert_kept`, for a member that may still be replaying.
#[track_caller]
pub fn await_kept(acks: &[Ack], node: &Node) {
    Rule::Kept.check(|| {
        wait_until("no row is acknowledged and lost", TIMEOUT, || {
            missing(acks, node).is_empty()
        })
    });
}
