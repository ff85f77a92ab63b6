//! The client of every test that asks what became of its commits. It inserts one row at a time, and never sends an id twice.
//!
//! A row is *acknowledged* if its statement has succeeded, with or without a warning. [`crate::judge`] says whether it is lost.

mod routes;
mod sessions;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, LazyLock, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use howdah_core::types::Moment;

use crate::clock;
use crate::judge::Ack;

pub use routes::{Addresses, PRINTED};

pub const CREATE_TABLE: &str =
    "CREATE TABLE IF NOT EXISTS written (id bigint PRIMARY KEY, padding text)";

/// The ids begin with the time, because a table may have rows of an earlier process. A rejected duplicate would look like an outage.
static NEXT_ID: LazyLock<AtomicU64> =
    LazyLock::new(|| AtomicU64::new(clock::wall().0.unsigned_abs() * 1000));

/// Runs a statement, and returns its one value. Once the connection is broken or has timed out, every statement fails.
pub type Session = Box<dyn FnMut(&str) -> Result<String, String>>;

/// One way to a server.
pub struct Route {
    pub connect: Box<dyn Fn() -> Result<Session, String> + Send + Sync>,
    pub habit: Habit,
    /// An SQL expression that tells the server from the others.
    pub server: String,
    /// The size of a row in bytes, besides its id.
    pub padding: usize,
}

/// How a client uses its connections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Habit {
    /// It waits on a standby for a promotion. With such a client on every member, a second primary cannot go unnoticed.
    Stays,
    /// It leaves a standby and connects again.
    Roams,
    /// Each row has its own connection, and does not wait for the row before it.
    ConnectsForEachRow,
}

/// Writes until it is dropped.
pub struct Recorder {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    /// In the order of their acknowledgement.
    acks: Mutex<Vec<Ack>>,
    acknowledged: Condvar,
    /// When each failed attempt of [`Habit::ConnectsForEachRow`] began, and its error.
    failures: Mutex<Vec<(Moment, String)>>,
}

impl Recorder {
    /// Starts a client on each route, which pauses between its statements. The table of [`CREATE_TABLE`] must exist.
    pub fn through(routes: impl IntoIterator<Item = Route>, pause: Duration) -> Recorder {
        let shared = Arc::<Shared>::default();
        let start = |(number, route)| {
            let client = Client {
                shared: Arc::clone(&shared),
                number,
                route,
                pause,
            };
            thread::spawn(move || client.run())
        };
        let threads = routes.into_iter().enumerate().map(start).collect();
        Recorder { shared, threads }
    }

    pub fn count(&self) -> usize {
        self.shared.acks.lock().unwrap().len()
    }

    /// The acknowledgements so far, in order.
    pub fn acks(&self) -> Vec<Ack> {
        self.shared.acks.lock().unwrap().clone()
    }

    pub fn acks_of(&self, route: usize) -> Vec<Ack> {
        let acks = self.shared.acks.lock().unwrap();
        acks.iter()
            .filter(|it| it.route == route)
            .cloned()
            .collect()
    }

    /// The acknowledgements between `from` and `to`, preceded by the last one before `from`.
    pub fn between(&self, from: Moment, to: Moment) -> Vec<Ack> {
        let acks = self.shared.acks.lock().unwrap();
        let first = acks.partition_point(|ack| ack.acknowledged < from);
        let end = acks.partition_point(|ack| ack.acknowledged <= to);
        acks[first.saturating_sub(1)..end].to_vec()
    }

    pub fn failures_since(&self, begin: Moment) -> Vec<(Moment, String)> {
        let failures = self.shared.failures.lock().unwrap();
        failures.iter().filter(|it| it.0 > begin).cloned().collect()
    }

    /// Removes and returns the acknowledgements so far.
    pub fn take(&mut self) -> Vec<Ack> {
        std::mem::take(&mut *self.shared.acks.lock().unwrap())
    }

    /// Stops writing, and returns the acknowledgements.
    pub fn finish(mut self) -> Vec<Ack> {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|it| it.join().unwrap());
        self.take()
    }

    /// Whether a row that was sent after `moment` has been acknowledged.
    pub fn wrote_after(&self, moment: Moment) -> bool {
        let acks = self.shared.acks.lock().unwrap();
        acks.iter().rev().any(|ack| ack.sent > moment)
    }

    /// Waits for the first acknowledgement of a row that was sent after `moment`.
    #[track_caller]
    pub fn written_after(&self, moment: Moment, limit: Duration) -> Ack {
        self.written("a write is acknowledged", limit, |ack| ack.sent > moment)
    }

    #[track_caller]
    pub fn written(&self, what: &str, limit: Duration, wanted: impl Fn(&Ack) -> bool) -> Ack {
        let found = self.try_written(limit, wanted);
        assert!(found.is_some(), "not within {limit:?}: {what}");
        found.unwrap()
    }

    /// Waits for the first acknowledgement that is `wanted`.
    pub fn try_written(&self, limit: Duration, wanted: impl Fn(&Ack) -> bool) -> Option<Ack> {
        let (mut seen, mut found) = (0, None);
        let is_missing = |acks: &mut Vec<Ack>| {
            found = acks[seen..].iter().find(|it| wanted(it)).cloned();
            seen = acks.len();
            found.is_none()
        };
        drop(self.shared.acknowledged.wait_timeout_while(
            self.shared.acks.lock().unwrap(),
            limit,
            is_missing,
        ));
        found
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ended = thread.join();
        }
    }
}

struct Client {
    shared: Arc<Shared>,
    number: usize,
    route: Route,
    pause: Duration,
}

impl Client {
    /// Pauses, and says whether to go on.
    fn rests(&self, pause: Duration) -> bool {
        thread::sleep(pause);
        !self.shared.is_stopped.load(Ordering::Relaxed)
    }

    fn run(&self) {
        if self.route.habit == Habit::ConnectsForEachRow {
            return thread::scope(|scope| {
                while self.rests(self.pause) {
                    scope.spawn(|| self.visit());
                }
            });
        }
        // A login costs a server more than a statement does.
        while self.rests(self.pause * 5) {
            let _broken = (self.route.connect)().and_then(|session| self.converse(session));
        }
    }

    fn visit(&self) {
        let began = clock::now();
        if let Err(error) = (self.route.connect)().and_then(|mut session| self.insert(&mut session))
        {
            self.shared.failures.lock().unwrap().push((began, error));
        }
    }

    fn converse(&self, mut session: Session) -> Result<(), String> {
        let mut has_written = false;
        while self.rests(self.pause) {
            if has_written || session("SELECT pg_is_in_recovery()")? == "f" {
                has_written = self.insert(&mut session).is_ok();
            } else if self.route.habit == Habit::Roams {
                break;
            }
        }
        Ok(())
    }

    fn insert(&self, session: &mut Session) -> Result<(), String> {
        let (id, sent) = (NEXT_ID.fetch_add(1, Ordering::Relaxed), clock::now());
        let Route {
            server, padding, ..
        } = &self.route;
        let answer = session(&format!(
            "INSERT INTO written VALUES ({id}, repeat('x', {padding})) RETURNING concat_ws('|', {server}, \
             left(pg_walfile_name(pg_current_wal_insert_lsn()), 8), (extract(epoch FROM clock_timestamp()) * 1000)::bigint)"
        ))?;
        // The clock is read under the lock, which keeps the list in order. An answer that cannot be read poisons it, and so fails the test.
        let mut acks = self.shared.acks.lock().unwrap();
        let (wall, acknowledged) = (clock::wall().0, clock::now());
        let [node, timeline, executed] = answer.split('|').collect::<Vec<_>>().try_into().unwrap();
        let ago = Duration::from_millis(wall.abs_diff(executed.parse().unwrap()));
        acks.push(Ack {
            id,
            route: self.number,
            node: node.to_owned(),
            timeline: u32::from_str_radix(timeline, 16).unwrap(),
            sent,
            executed: Moment(acknowledged.0.saturating_sub(ago)).clamp(sent, acknowledged),
            acknowledged,
        });
        self.shared.acknowledged.notify_all();
        Ok(())
    }
}
