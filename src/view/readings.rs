//! How near a member is to the limits that take a database down: space, connections, transaction IDs and the dates of certificates.
//!
//! The agent takes the readings beside its loop, and `/metrics` answers from the last ones, so neither waits for a disk or a query.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::mutex::lock;
use crate::types::WallTime;

/// One round of readings. What could not be read is left out, because an old value would look like a healthy one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Readings {
    pub volumes: Vec<Volume>,
    /// `None` while PostgreSQL does not run.
    pub server: Option<Usage>,
    /// `None` on a server that does not archive.
    pub backlog: Option<ArchiveBacklog>,
    /// The purpose of each certificate, and when it expires.
    pub certificates: Vec<(&'static str, WallTime)>,
    /// The name of each source, and whether reading it failed.
    pub sources: Vec<(&'static str, bool)>,
}

/// The file system under one of the member's directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// `data`, `wal`, `store` or `tablespace_<oid>`.
    pub name: String,
    pub bytes: Room,
    /// `None` on a file system that has no fixed number of them.
    pub inodes: Option<Room>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// What is left for a user other than root.
    pub free: u64,
    pub total: u64,
}

/// What a running server reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// Sessions of clients, including the agent's.
    pub connections: i64,
    /// The number of sessions at which ordinary users are refused.
    pub connection_limit: i64,
    pub transaction_id_age: i64,
    /// `None` before PostgreSQL 9.5.
    pub multixact_id_age: Option<i64>,
    pub slots: Vec<Slot>,
    /// The server archives WAL in its current role.
    pub archives: bool,
    /// `ssl_cert_file`, if TLS is on.
    pub certificate: Option<PathBuf>,
    /// `ssl_ca_file`, if TLS is on.
    pub authorities: Option<PathBuf>,
}

/// A replication slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    pub name: String,
    pub retained_bytes: i64,
    pub is_active: bool,
    /// PostgreSQL has invalidated the slot, so its consumer cannot continue.
    pub is_lost: bool,
}

/// The WAL that waits for the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArchiveBacklog {
    pub segments: u64,
    /// Since when the oldest segment waits.
    pub since: Option<WallTime>,
}

/// The last readings, shared by the task that takes them and the API.
#[derive(Debug, Clone, Default)]
pub struct Cache(Arc<(Mutex<Arc<Readings>>, Notify)>);

impl Cache {
    /// Returns the last readings at once, and asks for new ones.
    pub(crate) fn scrape(&self) -> Arc<Readings> {
        self.0.1.notify_one();
        Arc::clone(&lock(&self.0.0))
    }

    /// Resolves if there has been a scrape since it last resolved.
    pub(crate) async fn scraped(&self) {
        self.0.1.notified().await;
    }

    pub(crate) fn replace(&self, readings: Readings) {
        *lock(&self.0.0) = Arc::new(readings);
    }
}

impl PartialEq for Cache {
    /// Two handles are equal if they lead to the same readings.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
