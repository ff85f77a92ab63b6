//! Tunnels a connection to a server through an HTTP proxy, which forwards the bytes without inspecting them.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use howdah_core::percent;
use howdah_core::secret::Secret;
use hyper::Uri;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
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
    /// The maximum number of bytes read of the proxy's response to `CONNECT`.
    const MAX_RESPONSE_HEAD_BYTES: usize = 16 << 10;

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
    ) -> Result<(), String> {
        let host = match host.contains(':') {
            true => format!("[{host}]"),
            false => host.to_owned(),
        };
        let mut request = format!("CONNECT {host}:{port} HTTP/1.1\r\nHost: {host}:{port}\r\n");
        if let Some(authorization) = &self.authorization {
            request += &format!("Proxy-Authorization: {}\r\n", authorization.expose());
        }
        request += "\r\n";
        let exchange = async {
            stream.write_all(request.as_bytes()).await?;
            let mut head = Vec::new();
            // Read byte by byte, because everything after the headers comes from the server.
            while !head.ends_with(b"\r\n\r\n") && head.len() < Self::MAX_RESPONSE_HEAD_BYTES {
                head.push(stream.read_u8().await?);
            }
            Ok::<_, std::io::Error>(head)
        };
        let head = exchange.await.map_err(|error| error.to_string())?;
        let head = String::from_utf8_lossy(&head);
        let first = head.lines().next().unwrap_or_default();
        match first.split(' ').nth(1) {
            Some(status) if status.starts_with('2') => Ok(()),
            _ => Err(format!("it refused the tunnel: {first}")),
        }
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
