//! Reads a stream of server-sent events from a member, so that changes arrive without polling.

use std::time::Duration;

use howdah_support::http::{Connection, Lines};
use http_body_util::Full;
use hyper::Request;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};

use super::{Client, Target, address};

/// The timeout for connecting and receiving the head of the response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A member that sends nothing for this long counts as gone. It sends a keepalive every five seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(12);
const MAX_EVENT_BYTES: usize = 4 << 20;
const EVENT_STREAM: &str = "text/event-stream";

/// An open stream of events from a member.
pub struct Events(Lines);

impl Client {
    /// Asks for the events at `/<endpoint>` of the node at `api_url`.
    pub async fn events(&self, api_url: &str, endpoint: &str) -> Result<Events, String> {
        let target =
            Target::parse(api_url).ok_or_else(|| format!("{api_url:?} is not an http(s) URL"))?;
        let opening = async {
            let mut request = Request::get(format!("/{endpoint}")).header(ACCEPT, EVENT_STREAM);
            // The credentials are sent because the server evicts anonymous streams first when too many are open.
            if let Some(known) = self.client_credentials().authorization {
                request = request.header(AUTHORIZATION, known);
            }
            let mut request = request.body(Full::default()).map_err(|it| it.to_string())?;
            address(&target, &mut request)?;
            let mut connection = Connection::new(self.connect(&target).await?).await?;
            let (head, body) = connection
                .send(request)
                .await
                .map_err(|it| it.reason)?
                .into_parts();
            let kind = head.headers.get(CONTENT_TYPE);
            if !kind.is_some_and(|it| it.as_bytes().starts_with(EVENT_STREAM.as_bytes())) {
                return Err(format!("it has no such events ({})", head.status));
            }
            Ok(Events(connection.into_lines(body, MAX_EVENT_BYTES)))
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
            let line = tokio::time::timeout(IDLE_TIMEOUT, self.0.next()).await;
            let line = line.ok()?.ok()??;
            if let Some(data) = String::from_utf8_lossy(&line).strip_prefix("data: ") {
                return Some(data.trim_end().to_owned());
            }
        }
    }
}
