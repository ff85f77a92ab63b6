//! One HTTP/1.1 connection of a client.
//!
//! Callers keep their connections themselves, because a pooling client cannot say at a deadline whether a write was sent.

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use crate::causes;

/// A connection, encrypted or not.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Why a request has no response.
pub struct Failure {
    pub reason: String,
    /// The request, if none of it was written.
    pub unsent: Option<Box<Request<Full<Bytes>>>>,
}

/// Dropping it closes the connection.
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// The task that reads and writes. It ends with this value.
    _driver: JoinSet<hyper::Result<()>>,
}

impl Connection {
    pub async fn new(stream: Box<dyn Stream>) -> Result<Connection, String> {
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) = handshake.map_err(|error| error.to_string())?;
        let mut _driver = JoinSet::new();
        _driver.spawn(connection);
        Ok(Connection { sender, _driver })
    }

    /// Sends a request, and waits for the head of its response.
    pub async fn send(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, Failure> {
        let sent = self.sender.try_send_request(request).await;
        sent.map_err(|mut error| Failure {
            unsent: error.take_message().map(Box::new),
            reason: causes::chain(&error.into_error()),
        })
    }

    /// Waits until the connection can take another request. Returns `false` if it has closed.
    pub async fn is_reusable(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Reads `body`, a response on this connection, line by line. A line may have `limit` bytes.
    #[must_use]
    pub fn into_lines(self, body: Incoming, limit: usize) -> Lines {
        Lines {
            body,
            buffer: Vec::new(),
            limit,
            _connection: self,
        }
    }
}

/// Reads a whole body of at most `limit` bytes.
pub async fn read(body: Incoming, limit: usize) -> Result<Bytes, String> {
    let body = Limited::new(body, limit).collect().await;
    Ok(body.map_err(|error| error.to_string())?.to_bytes())
}

/// A streamed response. Dropping it ends the response.
pub struct Lines {
    body: Incoming,
    buffer: Vec<u8>,
    limit: usize,
    _connection: Connection,
}

impl Lines {
    /// Returns the next line with its end, or `None` at the end of the response. Cancelling the call loses nothing.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, String> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let rest = self.buffer.split_off(end + 1);
                return Ok(Some(std::mem::replace(&mut self.buffer, rest)));
            }
            if self.buffer.len() > self.limit {
                return Err("a line without end".to_owned());
            }
            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            if let Some(data) = frame.map_err(|error| causes::chain(&error))?.data_ref() {
                self.buffer.extend_from_slice(data);
            }
        }
    }
}
