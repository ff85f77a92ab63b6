//! How near a member is to the limits that take a database down: space, connections, transaction IDs and the dates of certificates.
//!
//! The agent takes the readings beside its loop, and `/metrics` answers from the last ones, so neither waits for a disk or a query.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use howdah_core::mutex::lock;
use howdah_core::types::{Moment, WallTime};
use tokio::sync::{Notify, mpsc, oneshot};

pub use howdah_postgres::inspection::activity::Activity;
pub use howdah_postgres::inspection::usage::{ArchiveBacklog, Room, Slot, Usage, Volume};

/// One round of readings. What could not be read is left out, because an old value would look like a healthy one.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Readings {
    pub volumes: Vec<Volume>,
    /// The size of all databases in bytes.
    pub data_size: Option<u64>,
    /// The rounds of the last minutes, oldest first.
    pub history: VecDeque<Sample>,
    /// `None` while PostgreSQL does not run.
    pub server: Option<Usage>,
    /// `None` on a server that does not archive.
    pub backlog: Option<ArchiveBacklog>,
    /// The purpose of each certificate, and when it expires.
    pub certificates: Vec<(&'static str, WallTime)>,
    /// The name of each source, and whether reading it failed.
    pub sources: Vec<(&'static str, bool)>,
}

/// What the dashboard's graphs show of one round.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sample {
    pub at: Moment,
    /// See [`Usage::transactions`].
    pub transactions: i64,
    /// The bytes that a standby has yet to replay.
    pub lag: Option<u64>,
}

/// Receives the server's activity, or why it cannot be read.
pub type ActivityReply = oneshot::Sender<Result<Arc<Activity>, String>>;

/// A handle to the task that reads the server's activity.
#[derive(Debug, Clone)]
pub struct ActivityRequests(pub mpsc::Sender<ActivityReply>);

impl PartialEq for ActivityRequests {
    /// Two handles are equal if they lead to the same task.
    fn eq(&self, other: &Self) -> bool {
        self.0.same_channel(&other.0)
    }
}

/// The last readings, shared by the task that takes them and the API.
#[derive(Debug, Clone, Default)]
pub struct Cache(Arc<(Mutex<Arc<Readings>>, Notify)>);

impl Cache {
    /// Returns the last readings at once, and asks for new ones.
    pub fn scrape(&self) -> Arc<Readings> {
        self.0.1.notify_one();
        Arc::clone(&lock(&self.0.0))
    }

    /// Resolves if there has been a scrape since it last resolved.
    pub async fn scraped(&self) {
        self.0.1.notified().await;
    }

    pub fn replace(&self, readings: Readings) {
        *lock(&self.0.0) = Arc::new(readings);
    }
}

impl PartialEq for Cache {
    /// Two handles are equal if they lead to the same readings.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
