//! A connection to the leader that ends when the last process of its container has ended, and not before (`api::lifeline`).

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Client, Target};

/// The protocol name in the `Upgrade` header.
pub const PROTOCOL: &str = "howdah-lifeline";
/// The leader sends this once the connection would outlive its agent.
pub const HELD_MESSAGE: &[u8] = b"held\n";

const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a failover waits for a connection to a nearby leader's port. The host of a container that has ended refuses it at once, or not at all.
const CONNECT_CHECK_TIMEOUT: Duration = Duration::from_millis(100);
/// The processes of a container whose PID 1 has ended have all closed their sockets within this time.
const RESET_TIMEOUT: Duration = Duration::from_secs(1);
/// The size limit of the response. A longer one is an error.
const MAX_RESPONSE_BYTES: usize = 4096;

/// How a lifeline ended.
#[derive(Debug)]
pub enum End {
    /// Every process of the container has ended.
    Death,
    /// The connection was lost, which proves nothing about the container.
    Lost(String),
}

#[derive(Debug)]
pub struct Lifeline(TcpStream);

impl Lifeline {
    /// Waits for the connection to end. No data is expected on it.
    pub async fn end(mut self, round_trip: impl Fn() -> Duration) -> End {
        let leader = self.0.peer_addr();
        match self.0.read(&mut [0]).await {
            Ok(0) => match leader {
                Ok(leader) if !still_listens(leader, round_trip()).await => End::Death,
                Ok(_) | Err(_) => {
                    End::Lost("it was closed, but the leader's port is still open".to_owned())
                }
            },
            Ok(_) => End::Lost("something was sent on it".to_owned()),
            Err(error) => End::Lost(error.to_string()),
        }
    }
}

/// Whether something accepts a connection at this address and keeps it. The listener of a container that is ending may accept one more
/// connection, and resets it at once.
async fn still_listens(address: SocketAddr, round_trip: Duration) -> bool {
    let limit = CONNECT_CHECK_TIMEOUT + round_trip * 2;
    let Ok(Ok(mut stream)) = timeout(limit, TcpStream::connect(address)).await else {
        return false;
    };
    let reading = timeout(RESET_TIMEOUT, stream.read(&mut [0])).await;
    !matches!(reading, Ok(Ok(0) | Err(_)))
}

impl Client {
    /// Opens a lifeline. It is valid for as long as the member holds the leader key under this store session.
    ///
    /// # Errors
    /// Fails if the member does not answer or offers no lifeline, or if another program has its address.
    pub async fn lifeline(&self, api_url: &str, session: &str) -> Result<Lifeline, String> {
        let opening = async {
            let stranger = self.stranger(api_url, OPEN_TIMEOUT).await;
            if let Some(stranger) = stranger.map_err(|error| error.to_string())? {
                return Err(stranger);
            }
            let target = Target::parse(api_url).ok_or("not an http(s) URL")?;
            let mut stream = self.dial(&target).await?;
            let address = |address: std::io::Result<_>| address.map_err(|it| it.to_string());
            let (from, to) = (address(stream.local_addr())?, address(stream.peer_addr())?);
            let clock = super::end_to_end::clock(&stream).map_err(|it| it.to_string())?;
            let identification: String = (self.identification(true).iter())
                .map(|(name, value)| format!("{name}: {value}\r\n"))
                .collect();
            // On Kubernetes the session contains a time, whose `+` would arrive as a space.
            let session = howdah_core::percent::encoded(session);
            let request = format!(
                "POST /lifeline?session={session}&from={from}&to={to}&clock={clock} HTTP/1.1\r\nHost: {}\r\nConnection: upgrade\r\nUpgrade: {PROTOCOL}\r\nContent-Length: 0\r\n{identification}\r\n",
                target.authority
            );
            if !target.tls {
                ask(&mut stream, &request).await?;
                return Ok(Lifeline(stream));
            }
            let mut encrypted = self.encrypt(&target, stream).await?;
            ask(&mut encrypted, &request).await?;
            // From here on only the underlying TCP connection matters.
            Ok(Lifeline(encrypted.into_inner().0))
        };
        let opened = tokio::time::timeout(OPEN_TIMEOUT, opening).await;
        opened.unwrap_or_else(|_| Err(format!("no answer within {} s", OPEN_TIMEOUT.as_secs())))
    }
}

async fn ask<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    request: &str,
) -> Result<(), String> {
    let to_text = |error: std::io::Error| error.to_string();
    stream
        .write_all(request.as_bytes())
        .await
        .map_err(to_text)?;
    let mut answer = Vec::new();
    while !answer.ends_with(HELD_MESSAGE) {
        let arrived = stream.read_buf(&mut answer).await.map_err(to_text)?;
        let text = String::from_utf8_lossy(&answer);
        let is_over = arrived == 0 || answer.len() > MAX_RESPONSE_BYTES;
        if is_over && text.starts_with("HTTP/1.1 101") {
            return Err(
                "it did not keep the connection, as happens behind a proxy or NAT, or without TCP timestamps".to_owned(),
            );
        }
        if is_over || refusal(&text).is_some() {
            let (status, why) = refusal(&text).unwrap_or((&text, ""));
            return Err(format!("it offers none: {status} {why}")
                .trim_end()
                .to_owned());
        }
    }
    Ok(())
}

/// Returns the status and body of a complete response that is not an upgrade.
fn refusal(answer: &str) -> Option<(&str, &str)> {
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let mut lines = head.lines();
    let status = lines.next()?.split_once(' ')?.1;
    let length = lines.find_map(|line| {
        let (name, value) = line.split_once(':')?;
        let is_content_length = name.eq_ignore_ascii_case("content-length");
        is_content_length
            .then(|| value.trim().parse::<usize>().ok())
            .flatten()
    });
    (!status.starts_with("101") && body.len() >= length.unwrap_or(0)).then_some((status, body))
}
