//! Keeps one connection to each member open between requests, so that a request costs one round trip and not the three or four of a new connection.
//!
//! A connection whose request is abandoned is closed, because it may have silently broken.

use std::collections::HashMap;
use std::sync::Mutex;

use howdah_core::mutex::lock;
use howdah_support::http::Connection;

/// The idle connections, by scheme and authority.
#[derive(Default)]
pub(super) struct KeptConnections(Mutex<HashMap<(bool, String), Connection>>);

impl KeptConnections {
    pub(super) fn take(&self, to: &(bool, String)) -> Option<Connection> {
        lock(&self.0).remove(to)
    }

    pub(super) fn keep(&self, to: (bool, String), connection: Connection) {
        let mut idle = lock(&self.0);
        idle.insert(to, connection);
        idle.retain(|_, it| !it.is_closed());
    }

    pub(super) fn close_all(&self) {
        lock(&self.0).clear();
    }
}
