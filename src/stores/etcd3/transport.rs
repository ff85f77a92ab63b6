//! Connects to one etcd node: TCP with keepalive, TLS as Patroni's settings define it, and HTTP/2 on top.
//!
//! Nothing here knows requests. A failure to connect is `tonic::ConnectError`, which proves that no request was sent.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::Context as _;
use howdah_support::dial::dial;
use howdah_tls::client::Tls;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

/// One connection, encrypted or not.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// How long a dead peer may stay unnoticed; from `ttl` (spec/dcs.md §5.3, "TCP keepalive").
#[derive(Debug, Clone, Copy)]
pub(super) struct Timeouts {
    /// The timeout for establishing the connection, including TLS.
    pub(super) connect: Duration,
    /// The timeout for sent data to be acknowledged.
    pub(super) unacknowledged: Duration,
}

/// Makes connections to one node.
#[derive(Clone)]
struct Connector {
    host: String,
    port: u16,
    tls: Option<Arc<Tls>>,
    time_limit: Timeouts,
}

/// A channel to `url` that connects with the first request and again after every loss.
pub(super) fn channel(url: &Uri, tls: &Arc<Tls>, time_limit: Timeouts) -> anyhow::Result<Channel> {
    let host = url.host().context("no host in it")?;
    let port = url.port_u16().unwrap_or(2379);
    let encrypted = url.scheme_str() == Some("https");
    let connector = Connector {
        host: host.trim_matches(['[', ']']).to_owned(),
        port,
        tls: encrypted.then(|| Arc::clone(tls)),
        time_limit,
    };
    // tonic must not add its own TLS, so the endpoint is given as plain HTTP. The origin keeps the real URL for the server.
    let endpoint = Endpoint::from_shared(format!("http://{host}:{port}"))?
        .origin(url.clone())
        .buffer_size(16);
    Ok(endpoint.connect_with_connector_lazy(connector))
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Pin<Box<dyn Stream>>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _url: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let connect = connector.connect();
            match tokio::time::timeout(connector.time_limit.connect, connect).await {
                Ok(stream) => Ok(TokioIo::new(stream?)),
                Err(_) => Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "no connection in time",
                )),
            }
        })
    }
}

impl Connector {
    async fn connect(&self) -> io::Result<Pin<Box<dyn Stream>>> {
        let tcp = dial(&self.host, self.port, self.time_limit.connect).await?;
        tcp.set_nodelay(true)?;
        // Without these options the connection still works, and a dead peer is only noticed later.
        if let Err(error) = self.set_keepalive(&tcp) {
            tracing::debug!(%error, host = self.host, "cannot set TCP keepalive");
        }
        let Some(tls) = &self.tls else {
            return Ok(Box::pin(tcp));
        };
        let name = ServerName::try_from(self.host.clone())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let stream = TlsConnector::from(http2(&tls.config()))
            .connect(name, tcp)
            .await?;
        Ok(Box::pin(tls.record_alerts(stream)))
    }

    fn set_keepalive(&self, tcp: &TcpStream) -> io::Result<()> {
        use rustix::net::sockopt;
        let limit = self.time_limit.unacknowledged;
        let idle = limit * 2 / 3;
        let interval = ((limit - idle) / 3).max(Duration::from_secs(1));
        sockopt::set_socket_keepalive(tcp, true)?;
        sockopt::set_tcp_keepidle(tcp, idle.max(Duration::from_secs(1)))?;
        sockopt::set_tcp_keepintvl(tcp, interval)?;
        sockopt::set_tcp_keepcnt(tcp, 3)?;
        let millis = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX);
        sockopt::set_tcp_user_timeout(tcp, millis)?;
        Ok(())
    }
}

/// A copy of the TLS settings that negotiates HTTP/2.
fn http2(tls: &ClientConfig) -> Arc<ClientConfig> {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(tls)
}
