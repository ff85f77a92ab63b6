//! Keeps one connection to each member open between requests, so that a request costs one round trip and not the three or four of a new connection.
//!
//! A connection whose request is abandoned is closed, because it may have silently broken.

use std::collections::HashMap;
use std::sync::Mutex;

use howdah_core::mutex::lock;
use http_body_util::Full;
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;

use super::{Answer, Stream, receive};

/// The idle connections, by scheme and authority.
#[derive(Default)]
pub(super) struct KeptConnections(Mutex<HashMap<(bool, String), Connection>>);

pub(super) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// The task that reads and writes. It ends with this value.
    _driver: JoinSet<hyper::Result<()>>,
}

impl Connection {
    pub(super) async fn new(stream: Box<dyn Stream>) -> Result<Connection, String> {
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) = handshake.map_err(|error| error.to_string())?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Ok(Connection {
            sender,
            _driver: driver,
        })
    }

    pub(super) async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<Answer, String> {
        self.sender
            .ready()
            .await
            .map_err(|error| error.to_string())?;
        receive(self.sender.send_request(request).await).await
    }
}

impl KeptConnections {
    pub(super) fn take(&self, to: &(bool, String)) -> Option<Connection> {
        lock(&self.0).remove(to)
    }

    pub(super) fn keep(&self, to: (bool, String), connection: Connection) {
        let mut idle = lock(&self.0);
        idle.insert(to, connection);
        idle.retain(|_, it| !it.sender.is_closed());
    }

    pub(super) fn close_all(&self) {
        lock(&self.0).clear();
    }
}
