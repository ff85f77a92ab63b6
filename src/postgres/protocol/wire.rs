//! The parts of the frontend protocol that the driver lacks: checking whether a server is up, and opening a replication connection with the driver's
//! own client.
//!
//! This module does not implement authentication or queries.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::oneshot;

/// Protocol 3.0, the one every supported server speaks.
const PROTOCOL: [u8; 4] = [0, 3, 0, 0];

/// Where a server listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// Host and port.
    Tcp(String, u16),
    /// Socket directory and port.
    Unix(PathBuf, u16),
}

/// How a server responds to a new connection (spec §2, `pg_isready`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ping {
    /// The server would accept a client with the right credentials.
    Accepting,
    /// The server runs but refuses all connections, because it is starting, stopping, or in recovery without hot standby.
    Rejecting,
    /// The server does not answer.
    NoResponse,
}

/// A TCP or Unix socket connection.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Address {
    pub(crate) async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        Ok(match self {
            Address::Tcp(host, port) => {
                let stream = TcpStream::connect((host.as_str(), *port)).await?;
                stream.set_nodelay(true)?;
                let _is_unsupported = keep_alive(&stream).is_err();
                Box::new(stream)
            }
            Address::Unix(directory, port) => {
                let path = directory.join(format!(".s.PGSQL.{port}"));
                Box::new(UnixStream::connect(path).await?)
            }
        })
    }
}

/// Ends a wait for an answer as soon as the server's host has restarted. A silent host has ten minutes.
fn keep_alive(stream: &TcpStream) -> rustix::io::Result<()> {
    use rustix::net::sockopt;
    const INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

    sockopt::set_tcp_keepidle(stream, INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, 120)?;
    sockopt::set_socket_keepalive(stream, true)
}

/// Asks a server whether it would accept a connection, by the rules of libpq's `PQping`: any answer but "cannot connect
/// now" (SQLSTATE 57P03) proves that it accepts connections. `parameters` are those of the startup message.
pub(crate) async fn ping(address: &Address, parameters: &[(&str, &str)]) -> Ping {
    let ask = async || -> io::Result<Ping> {
        let mut stream = address.connect().await?;
        stream.write_all(&startup(parameters)).await?;
        let mut head = [0_u8; 5];
        stream.read_exact(&mut head).await?;
        if head[0] != b'E' {
            return Ok(Ping::Accepting);
        }
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]);
        let mut body = vec![0; usize::try_from(length.clamp(4, 30_000) - 4).unwrap_or(0)];
        stream.read_exact(&mut body).await?;
        Ok(match error_code(&body) {
            Some("57P03") => Ping::Rejecting,
            _ => Ping::Accepting,
        })
    };
    ask().await.unwrap_or(Ping::NoResponse)
}

/// The SQLSTATE in the body of an error message.
pub(crate) fn error_code(body: &[u8]) -> Option<&str> {
    body.split(|byte| *byte == 0)
        .find(|field| field.first() == Some(&b'C'))
        .and_then(|field| std::str::from_utf8(field.get(1..)?).ok())
}

fn startup(parameters: &[(&str, &str)]) -> Vec<u8> {
    let mut body = PROTOCOL.to_vec();
    for (name, value) in parameters {
        body.extend_from_slice(name.as_bytes());
        body.push(0);
        body.extend_from_slice(value.as_bytes());
        body.push(0);
    }
    body.push(0);
    framed(&body)
}

fn framed(body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 4).unwrap_or(u32::MAX);
    [&length.to_be_bytes(), body].concat()
}

/// A stream that adds the parameter `replication` to the driver's startup message, because the driver has no option for it. Everything else passes unchanged,
/// including a preceding TLS request.
///
/// The driver cannot stream WAL either, so the connection is passed on when the driver lets go of it.
pub(crate) struct Replication {
    inner: Box<dyn Stream>,
    /// The unsent part of the rewritten startup message.
    pending: Vec<u8>,
    /// The parameter's value, until it has been sent.
    wanted: Option<&'static str>,
    heir: Option<Heir>,
}

/// Receives a connection from a driver that has ended.
pub(crate) type Heir = oneshot::Sender<Box<dyn Stream>>;

impl Replication {
    /// Wraps a stream. It is a replication connection only if a value of the parameter is `wanted`.
    pub(crate) fn new(
        inner: Box<dyn Stream>,
        wanted: Option<&'static str>,
        heir: Option<Heir>,
    ) -> Self {
        Replication {
            inner,
            pending: Vec::new(),
            wanted,
            heir,
        }
    }

    /// Takes the parameter and the heir away, for a layer that encrypts this stream.
    pub(crate) fn hand_over(&mut self) -> (Option<&'static str>, Option<Heir>) {
        (self.wanted.take(), self.heir.take())
    }
}

impl Drop for Replication {
    fn drop(&mut self) {
        if let Some(heir) = self.heir.take() {
            let _ = heir.send(std::mem::replace(
                &mut self.inner,
                Box::new(tokio::io::empty()),
            ));
        }
    }
}

/// The startup message with the parameter added; `None` if `bytes` is not exactly one startup message.
fn with_replication(bytes: &[u8], value: &str) -> Option<Vec<u8>> {
    let length = u32::from_be_bytes(bytes.get(..4)?.try_into().ok()?);
    let body = bytes.get(4..)?;
    if usize::try_from(length).ok()? != bytes.len() || !body.starts_with(&PROTOCOL) {
        return None;
    }
    let body = body.strip_suffix(b"\0")?;
    Some(framed(
        &[body, b"replication\0", value.as_bytes(), b"\0\0"].concat(),
    ))
}

impl Replication {
    fn poll_pending(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.pending.is_empty() {
            let sent = ready!(Pin::new(&mut self.inner).poll_write(context, &self.pending))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.pending.drain(..sent);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Replication {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl AsyncWrite for Replication {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_pending(context))?;
        if let Some(value) = self.wanted
            && let Some(message) = with_replication(bytes, value)
        {
            self.wanted = None;
            self.pending = message;
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_pending(context))?;
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_pending(context))?;
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_startup_message_is_changed() {
        let before = startup(&[("user", "me")]);
        let after = with_replication(&before, "true").unwrap();
        assert_eq!(after, startup(&[("user", "me"), ("replication", "true")]));
        assert!(
            with_replication(&[0, 0, 0, 8, 4, 210, 22, 47], "true").is_none(),
            "TLS request"
        );
        assert!(
            with_replication(b"\x16\x03\x01\x02\x00\x01\x00\x01", "true").is_none(),
            "TLS hello"
        );
    }

    #[test]
    fn the_code_in_an_error() {
        assert_eq!(
            error_code(b"SFATAL\0VFATAL\0C57P03\0Mstarting up\0\0"),
            Some("57P03")
        );
        assert_eq!(error_code(b""), None);
    }
}
