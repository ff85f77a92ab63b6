//! Reads a stream of server-sent events from a member, so that changes arrive without polling.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{Client, Stream, Target};

/// The timeout for connecting and receiving the head of the response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A member that sends nothing for this long counts as gone. It sends a keepalive every five seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(12);
const MAX_EVENT_BYTES: usize = 4 << 20;
/// Marks the end of the response's head.
const HEAD_TERMINATOR: &[u8] = b"\r\n\r\n";

/// An open stream of events from a member.
pub struct Events {
    stream: Box<dyn Stream>,
    read: Vec<u8>,
}

impl Client {
    /// Asks for the events at `/<endpoint>` of the node at `api_url`.
    ///
    /// # Errors
    /// Fails if the node does not answer, or does not answer with an event stream.
    pub async fn events(&self, api_url: &str, endpoint: &str) -> Result<Events, String> {
        let target =
            Target::parse(api_url).ok_or_else(|| format!("{api_url:?} is not an http(s) URL"))?;
        let opening = async {
            let mut stream = self.connect(&target).await?;
            // HTTP/1.0 is used because its response is not chunked.
            // The credentials are sent because the server evicts anonymous streams first when too many are open.
            let known = self.client_credentials().authorization;
            let known = known.map(|known| format!("Authorization: {known}\r\n"));
            let question = format!(
                "GET /{endpoint} HTTP/1.0\r\nHost: {}\r\nAccept: text/event-stream\r\n{}\r\n",
                target.authority,
                known.unwrap_or_default()
            );
            let asked = stream.write_all(question.as_bytes()).await;
            asked.map_err(|error| error.to_string())?;
            let mut read = Vec::with_capacity(4096);
            let head = loop {
                if let Some(at) = find(&read, HEAD_TERMINATOR) {
                    break at;
                }
                match stream.read_buf(&mut read).await {
                    Ok(1..) if read.len() < MAX_EVENT_BYTES => {}
                    Ok(_) => return Err("the answer is none".to_owned()),
                    Err(error) => return Err(error.to_string()),
                }
            };
            let text = String::from_utf8_lossy(&read[..head]).to_lowercase();
            if !text.contains(": text/event-stream") {
                let status = text.lines().next().unwrap_or_default();
                return Err(format!("it has no such events ({status})"));
            }
            read.drain(..head + HEAD_TERMINATOR.len());
            Ok(Events { stream, read })
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, opening).await {
            Ok(opened) => opened.map_err(|error| format!("{}: {error}", target.authority)),
            Err(_) => Err(format!(
                "{}: no answer within {} s",
                target.authority,
                CONNECT_TIMEOUT.as_secs()
            )),
        }
    }
}

impl Events {
    /// Returns the next event's data, or `None` if the member is gone or silent.
    pub async fn next(&mut self) -> Option<String> {
        loop {
            while let Some(end) = find(&self.read, b"\n\n") {
                let event: Vec<u8> = self.read.drain(..end + 2).collect();
                let event = String::from_utf8_lossy(&event);
                if let Some(data) = event.strip_prefix("data: ") {
                    return Some(data.trim_end().to_owned());
                }
            }
            let reading = self.stream.read_buf(&mut self.read);
            match tokio::time::timeout(IDLE_TIMEOUT, reading).await {
                Ok(Ok(1..)) if self.read.len() < MAX_EVENT_BYTES => {}
                _ => return None,
            }
        }
    }
}

fn find(text: &[u8], part: &[u8]) -> Option<usize> {
    text.windows(part.len()).position(|window| window == part)
}
