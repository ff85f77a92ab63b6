//! An HTTP/1.1 client for the stores with a JSON interface. It talks to one server, reuses connections, and gives each exchange one deadline.
//!
//! It is independent of any store. Its errors make the distinction that matters for a write: either the request was never sent, or it may have been
//! carried out.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_support::clock;
use howdah_support::dial::dial;
use howdah_support::http::{self, Connection, Lines};
use howdah_tls::client::Tls;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{HOST, HeaderMap, HeaderValue, USER_AGENT};
use hyper::{Method, Uri};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::tunnel::Proxy;

/// The maximum size of an answer. A whole cluster's documents take a few kilobytes, so anything larger does not come from a store.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// The maximum number of idle connections that are kept for reuse.
const MAX_IDLE_CONNECTIONS: usize = 2;

/// Why there is no answer.
#[derive(Debug, Clone)]
pub(super) enum NoAnswer {
    /// The server cannot have received the request.
    NotSent(String),
    /// The request may have been carried out.
    Unanswered(String),
}

impl NoAnswer {
    /// Whether the server rejected this client's certificate, in which case it has not processed the request.
    pub(super) fn is_certificate_rejected(&self) -> bool {
        let (NoAnswer::NotSent(text) | NoAnswer::Unanswered(text)) = self;
        howdah_tls::alert::is_certificate_rejected(text)
    }

    fn says(&self, words: &str) -> bool {
        let (NoAnswer::NotSent(text) | NoAnswer::Unanswered(text)) = self;
        text.contains(words)
    }

    pub(super) fn into_text(self) -> String {
        match self {
            NoAnswer::NotSent(text) | NoAnswer::Unanswered(text) => text,
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) method: Method,
    /// Path and query, as they go over the wire.
    pub(super) target: String,
    /// Name and value of each header besides `Host` and the user agent.
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Vec<u8>,
}

impl Request {
    pub(super) fn new(method: Method, target: impl Into<String>) -> Self {
        Request {
            method,
            target: target.into(),
            headers: Vec::new(),
            body: Vec::new(),
        }
    }

    pub(super) fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    pub(super) fn body(mut self, content_type: &str, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self.header("content-type", content_type)
    }
}

/// A complete answer of any status.
#[derive(Debug, Clone)]
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Answer {
    /// A header's value as text.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// A header that is a number.
    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.header(name)?.trim().parse().ok()
    }

    /// The body in one line, for messages.
    pub(super) fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.body);
        let mut line = text.split_whitespace().collect::<Vec<_>>().join(" ");
        if let Some((end, _)) = line.char_indices().nth(300) {
            line.truncate(end);
        }
        line
    }

    /// The body as JSON; `None` when it is none.
    pub(super) fn json(&self) -> Option<serde_json::Value> {
        serde_json::from_slice(&self.body).ok()
    }
}

/// One server and the connections to it.
pub(super) struct Server {
    url: String,
    /// The host name that the server's certificate must match.
    host: String,
    /// The host and port to connect to.
    address: (String, u16),
    authority: HeaderValue,
    /// The proxy to tunnel through, if any.
    proxy: Option<Proxy>,
    tls: Option<Arc<Tls>>,
    idle: Mutex<Vec<Connection>>,
}

impl Server {
    /// Creates a server from `http(s)://host[:port]`, without connecting. `tls` is used only for `https`.
    ///
    /// # Errors
    /// Fails if `url` is not an HTTP or HTTPS URL with a host.
    pub(super) fn new(url: &str, default_port: u16, tls: &Arc<Tls>) -> anyhow::Result<Self> {
        let uri: Uri = url
            .parse()
            .with_context(|| format!("{url:?} is not a URL"))?;
        let host = uri
            .host()
            .with_context(|| format!("{url:?} names no host"))?;
        let tls = match uri.scheme_str() {
            Some("http") => None,
            Some("https") => Some(Arc::clone(tls)),
            _ => anyhow::bail!("{url:?} is not an http(s) URL"),
        };
        let port = uri.port_u16().unwrap_or(default_port);
        Ok(Server {
            url: format!("{}://{host}:{port}", uri.scheme_str().unwrap_or("http")),
            address: (host.trim_matches(['[', ']']).to_owned(), port),
            host: host.trim_matches(['[', ']']).to_owned(),
            authority: HeaderValue::from_str(&format!("{host}:{port}"))?,
            proxy: None,
            tls,
            idle: Mutex::default(),
        })
    }

    /// Connects to this address while keeping the server's name.
    pub(super) fn reached_at(mut self, address: &str, port: u16) -> Self {
        self.url = format!("{} at {address}:{port}", self.url);
        self.address = (address.to_owned(), port);
        self
    }

    /// Expects this name in the server's certificate.
    pub(super) fn certified_as(mut self, name: &str) -> Self {
        name.clone_into(&mut self.host);
        self
    }

    /// Connects to the server through a proxy.
    pub(super) fn behind(mut self, proxy: Proxy) -> Self {
        self.proxy = Some(proxy);
        self
    }

    /// Scheme, host and port.
    pub(super) fn url(&self) -> &str {
        &self.url
    }

    /// Sends a request and reads the whole answer. Always returns by `deadline`.
    ///
    /// # Errors
    /// Fails if no complete answer arrives by `deadline`.
    pub(super) async fn ask(
        &self,
        deadline: Moment,
        request: &Request,
    ) -> Result<Answer, NoAnswer> {
        let mut sent = false;
        let exchange = async {
            let (mut sender, response) = self.send(deadline, request, &mut sent).await?;
            let (head, body) = response.into_parts();
            let body = http::read(body, MAX_RESPONSE_BYTES)
                .await
                .map_err(NoAnswer::Unanswered)?;
            if sender.is_reusable().await {
                let mut idle = self.idle();
                if idle.len() < MAX_IDLE_CONNECTIONS {
                    idle.push(sender);
                }
            }
            Ok(Answer {
                status: head.status.as_u16(),
                headers: head.headers,
                body,
            })
        };
        let outcome = tokio::time::timeout(clock::now().until(deadline), exchange).await;
        match outcome {
            Ok(outcome) => outcome.map_err(|error| self.explain(error)),
            Err(_) if sent => Err(NoAnswer::Unanswered("no answer in time".to_owned())),
            Err(_) => Err(NoAnswer::NotSent("no connection in time".to_owned())),
        }
    }

    /// Sends a request whose answer is an endless stream of lines. Returns the status with it. `deadline` applies to the beginning of the answer.
    ///
    /// # Errors
    /// Fails if the answer's headers do not arrive by `deadline`.
    pub(super) async fn listen(
        &self,
        deadline: Moment,
        request: &Request,
    ) -> Result<(u16, Lines), NoAnswer> {
        let mut sent = false;
        let began = self.send(deadline, request, &mut sent);
        let (sender, response) = tokio::time::timeout(clock::now().until(deadline), began)
            .await
            .map_err(|_| NoAnswer::Unanswered("no answer in time".to_owned()))??;
        let (head, body) = response.into_parts();
        Ok((
            head.status.as_u16(),
            sender.into_lines(body, MAX_RESPONSE_BYTES),
        ))
    }

    /// Adds to the error the TLS alert that the server sent about this client's certificate, if any.
    fn explain(&self, error: NoAnswer) -> NoAnswer {
        let alert = self.tls.as_ref().and_then(|tls| tls.take_alert());
        let Some(alert) = alert.filter(|alert| !error.says(alert)) else {
            return error;
        };
        match error {
            NoAnswer::NotSent(text) => NoAnswer::NotSent(format!("{text}: {alert}")),
            NoAnswer::Unanswered(text) => NoAnswer::Unanswered(format!("{text}: {alert}")),
        }
    }

    fn idle(&self) -> std::sync::MutexGuard<'_, Vec<Connection>> {
        // Connections are taken and put back whole, so the list stays valid after a panic elsewhere.
        lock(&self.idle)
    }

    /// Sends the request over an idle connection, or over a new one if there is none or the server has closed them all.
    async fn send(
        &self,
        deadline: Moment,
        request: &Request,
        sent: &mut bool,
    ) -> Result<(Connection, hyper::Response<Incoming>), NoAnswer> {
        let mut message = self
            .message(request)
            .map_err(|error| NoAnswer::NotSent(error.to_string()))?;
        loop {
            let kept = self.idle().pop();
            let fresh = kept.is_none();
            let mut sender = match kept {
                Some(sender) => sender,
                None => self.connect(deadline).await.map_err(NoAnswer::NotSent)?,
            };
            *sent = true;
            match sender.send(message).await {
                Ok(response) => return Ok((sender, response)),
                Err(failure) => match failure.unsent {
                    Some(unsent) if !fresh => {
                        *sent = false;
                        message = *unsent;
                    }
                    Some(_) => return Err(NoAnswer::NotSent(failure.reason)),
                    None => return Err(NoAnswer::Unanswered(failure.reason)),
                },
            }
        }
    }

    fn message(&self, request: &Request) -> anyhow::Result<hyper::Request<Full<Bytes>>> {
        let mut builder = hyper::Request::builder()
            .method(request.method.clone())
            .uri(&request.target)
            .header(HOST, &self.authority)
            .header(USER_AGENT, concat!("Howdah/", env!("CARGO_PKG_VERSION")));
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        Ok(builder.body(Full::new(Bytes::from(request.body.clone())))?)
    }

    async fn connect(&self, deadline: Moment) -> Result<Connection, String> {
        let (host, port) = (&self.address.0, self.address.1);
        let (next, next_port) = match &self.proxy {
            Some(proxy) => (proxy.host.as_str(), proxy.port),
            None => (host.as_str(), port),
        };
        let mut tcp = dial(next, next_port, clock::now().until(deadline))
            .await
            .map_err(|error| error.to_string())?;
        let _ = tcp.set_nodelay(true);
        watch_for_death(&tcp);
        if let Some(proxy) = &self.proxy {
            let leading = proxy.open_tunnel(&mut tcp, host, port);
            leading
                .await
                .map_err(|error| format!("the proxy {next}:{next_port}: {error:#}"))?;
        }
        match &self.tls {
            None => Connection::new(Box::new(tcp)).await,
            Some(tls) => {
                let name =
                    ServerName::try_from(self.host.clone()).map_err(|error| error.to_string())?;
                let stream = TlsConnector::from(tls.config()).connect(name, tcp).await;
                let stream = stream.map_err(|error| error.to_string())?;
                Connection::new(Box::new(tls.record_alerts(stream))).await
            }
        }
    }
}

/// Enables TCP keepalive, so that a long wait for an answer ends if the server's machine dies.
fn watch_for_death(tcp: &TcpStream) {
    use rustix::net::sockopt;
    // Errors are ignored: without these options the connection still works, and a dead peer is only noticed later.
    let _ = sockopt::set_socket_keepalive(tcp, true);
    let _ = sockopt::set_tcp_keepidle(tcp, Duration::from_secs(5));
    let _ = sockopt::set_tcp_keepintvl(tcp, Duration::from_secs(2));
    let _ = sockopt::set_tcp_keepcnt(tcp, 3);
}

#[cfg(test)]
mod tests {
    use howdah_tls::client::Tls;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Sends a request through a mock proxy that answers `CONNECT` with `conclusion` and then acts as the server. Returns the requests that the proxy
    /// received, and the client's result.
    async fn proxied(conclusion: &str) -> (String, Result<u16, String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://me:secret@{}", listener.local_addr().unwrap());
        let tls = Tls::accepting_any_certificate().unwrap();
        let server = Server::new("http://[fd00::1]:6443", 443, &tls).unwrap();
        let server = server.behind(Proxy::of(&url).unwrap());
        let proxy = async {
            let (mut wire, _) = listener.accept().await.unwrap();
            let mut heads = Vec::new();
            for answer in [conclusion, "204 No Content"] {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    match wire.read_u8().await {
                        Ok(byte) => head.push(byte),
                        Err(_) => return heads.concat(),
                    }
                }
                heads.push(String::from_utf8(head).unwrap());
                let answer = format!("HTTP/1.1 {answer}\r\n\r\n");
                wire.write_all(answer.as_bytes()).await.unwrap();
            }
            heads.concat()
        };
        let deadline = clock::now() + Duration::from_secs(30);
        let request = Request::new(Method::GET, "/version");
        let (asked, answer) = tokio::join!(proxy, server.ask(deadline, &request));
        let answer = answer.map(|answer| answer.status);
        (asked, answer.map_err(NoAnswer::into_text))
    }

    #[tokio::test]
    async fn a_server_is_reached_through_its_proxy() {
        let (asked, answer) = proxied("200 Connection established").await;
        assert_eq!(answer, Ok(204));
        let lines: Vec<&str> = asked.lines().collect();
        assert_eq!(lines[0], "CONNECT [fd00::1]:6443 HTTP/1.1");
        assert_eq!(lines[2], "Proxy-Authorization: Basic bWU6c2VjcmV0");
        assert!(lines.contains(&"GET /version HTTP/1.1"), "{asked}");
        let (_, refused) = proxied("407 Proxy Authentication Required").await;
        assert!(refused.unwrap_err().contains("407"));
    }

    #[test]
    fn a_server_needs_a_whole_url() {
        let tls = Tls::accepting_any_certificate().unwrap();
        let server = Server::new("https://[fd00::1]", 8500, &tls).unwrap();
        assert_eq!(
            (server.url(), server.host.as_str()),
            ("https://[fd00::1]:8500", "fd00::1")
        );
        for bad in ["host:1", "ftp://host", "http://", "http://a b"] {
            assert!(Server::new(bad, 1, &tls).is_err(), "{bad}");
        }
    }
}
