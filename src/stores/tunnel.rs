//! Tunnels a connection to a server through an HTTP proxy, which forwards the bytes without inspecting them.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use howdah_core::percent;
use howdah_core::secret::Secret;
use hyper::client::conn::http1;
use hyper::header::{HOST, PROXY_AUTHORIZATION};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

/// An HTTP proxy that connects clients through to a server (`CONNECT`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Proxy {
    pub(super) host: String,
    pub(super) port: u16,
    /// The value of `Proxy-Authorization`.
    authorization: Option<Secret>,
}

impl Proxy {
    /// Parses `http://[user:password@]host[:port]`.
    ///
    /// # Errors
    /// Fails if `url` is not an `http://` URL with a host.
    pub(super) fn of(url: &str) -> anyhow::Result<Self> {
        let uri: Uri = url.parse().context("not a URL")?;
        anyhow::ensure!(
            uri.scheme_str() == Some("http"),
            "only a proxy at an http:// URL is supported"
        );
        let authority = uri.authority().context("no host in it")?;
        let user = authority.as_str().rsplit_once('@').map(|(user, _)| user);
        Ok(Proxy {
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            port: authority.port_u16().unwrap_or(80),
            authorization: user
                .map(|user| format!("Basic {}", STANDARD.encode(percent::decoded(user))).into()),
        })
    }

    /// Asks the proxy to tunnel `stream`, a new connection to the proxy, to `host` and `port`.
    pub(super) async fn open_tunnel(
        &self,
        stream: &mut TcpStream,
        host: &str,
        port: u16,
    ) -> anyhow::Result<()> {
        let server = match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        };
        let mut request = Request::connect(&server).header(HOST, &server);
        if let Some(authorization) = &self.authorization {
            request = request.header(PROXY_AUTHORIZATION, authorization.expose());
        }
        let mut http = http1::Builder::new();
        let handshake = http
            .title_case_headers(true)
            .handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await?;
        let mut answer = Box::pin(sender.send_request(request.body(String::new())?));
        // The client speaks first in the tunnel, so nothing of the server's is read along with the answer.
        let status = tokio::select! {
            answer = &mut answer => answer?.status(),
            _ = connection.without_shutdown() => answer.await?.status(),
        };
        anyhow::ensure!(status.is_success(), "it refused the tunnel: {status}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_is_named_by_its_url() {
        let proxy = Proxy::of("http://me:p%40ss@[fd00::1]:3128").unwrap();
        assert_eq!((proxy.host.as_str(), proxy.port), ("fd00::1", 3128));
        let credentials = proxy.authorization.unwrap();
        assert_eq!(credentials.expose(), "Basic bWU6cEBzcw==");
        assert_eq!(Proxy::of("http://proxy").unwrap().port, 80);
        for other in ["socks5://proxy:1080", "https://proxy", "proxy:3128"] {
            assert!(Proxy::of(other).is_err(), "{other}");
        }
    }
}
