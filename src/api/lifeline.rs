//! `POST /lifeline` (not in Patroni): a standby opens a connection that ends when the last process of this container has ended, and not before.
//! Its end proves to the standby that no process writes here any more (`ha::writing::death`).
//!
//! The connection belongs to one grant of the leader key, identified by its store session. A proxy between the members could end the connection
//! by itself. So the lifeline is refused unless both sides see the same addresses and the same TCP clock (`peers::end_to_end`).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{CONNECTION, UPGRADE};
use axum::http::{HeaderValue, Response, StatusCode};
use howdah_init::Lifelines;
use howdah_peers::end_to_end;
use howdah_peers::lifeline::{HELD_MESSAGE, PROTOCOL};
use howdah_view::node::Command;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use super::Api;
use super::actions::{Answer, ask};
use super::health::Query;

const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn post(State(api): State<Arc<Api>>, mut request: Request) -> Answer {
    let query = Query::parse(request.uri().query());
    let address = |name: &str| query.get(name)?.parse::<SocketAddr>().ok();
    let clock = query.get("clock").and_then(|it| it.parse().ok());
    let (Some(session), Some(from), Some(to), Some(clock)) =
        (query.get("session"), address("from"), address("to"), clock)
    else {
        let what = "\"session\" must be the leader key's session, \"from\" and \"to\" the two ends of the connection, and \"clock\" its TCP timestamp";
        return Err(api.text(400, what));
    };
    let session = session.to_owned();
    let caller = Caller { from, to, clock };
    let lifelines = ask(&api, Some(AGENT_TIMEOUT), |reply| Command::Lifelines {
        session,
        reply,
    })
    .await?;
    let Some(lifelines) = lifelines else {
        let why =
            "This node does not lead under that session, or its container may outlive its PID 1";
        return Err(api.text(409, why));
    };
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let held = match upgrade.await {
            Ok(upgraded) => hold(upgraded, caller, &lifelines).await,
            Err(error) => Err(io::Error::other(error)),
        };
        if let Err(error) = held {
            tracing::debug!("no lifeline for {from}: {error}");
        }
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(PROTOCOL));
    Ok(response)
}

/// The connection as the standby sees it.
#[derive(Clone, Copy)]
struct Caller {
    from: SocketAddr,
    to: SocketAddr,
    clock: u32,
}

async fn hold(upgraded: Upgraded, ends: Caller, lifelines: &Lifelines) -> io::Result<()> {
    match upgraded.downcast::<TokioIo<TcpStream>>() {
        Ok(parts) => keep(parts.io.into_inner(), |tcp| tcp, ends, lifelines).await,
        Err(upgraded) => match upgraded.downcast::<TokioIo<TlsStream<TcpStream>>>() {
            Ok(parts) => {
                keep(
                    parts.io.into_inner(),
                    |tls| tls.get_ref().0,
                    ends,
                    lifelines,
                )
                .await
            }
            Err(_) => Err(io::Error::other("an unknown kind of connection")),
        },
    }
}

/// Hands the connection to `lifelines` and then confirms that to the standby. The standby relies on it only after the confirmation, because
/// until then it could end with this process alone.
async fn keep<S: AsyncWrite + Unpin>(
    mut stream: S,
    tcp: fn(&S) -> &TcpStream,
    Caller { from, to, clock }: Caller,
    lifelines: &Lifelines,
) -> io::Result<()> {
    let line = tcp(&stream);
    let seen = (plain(line.peer_addr()?), plain(line.local_addr()?));
    if seen != (plain(from), plain(to)) {
        let (peer, own) = seen;
        return Err(io::Error::other(format!(
            "it arrives from {peer} at {own}: a proxy or NAT is between the members"
        )));
    }
    if !end_to_end::is_opened_by(line, clock) {
        return Err(io::Error::other(
            "its TCP timestamps are not the standby's: a proxy carries it, or they are turned off",
        ));
    }
    // Only the end of this container may end the line, so no timer runs on it.
    sockopt::set_socket_keepalive(line, false)?;
    sockopt::set_tcp_user_timeout(line, 0)?;
    lifelines.hold(line)?;
    stream.write_all(HELD_MESSAGE).await?;
    stream.flush().await
}

/// Normalises an address, because an IPv4 address may be reported as an IPv4-mapped IPv6 one.
fn plain(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use futures_util::FutureExt as _;
    use howdah_core::types::MemberName;
    use howdah_peers::lifeline::End;
    use howdah_peers::{Client, ClientSettings};
    use howdah_support::clock;
    use howdah_view::node::NodeView;
    use tokio::io::AsyncReadExt as _;
    use tokio::sync::{mpsc, watch};

    use super::*;
    use crate::{ApiSettings, TlsSettings, VerifyClient, bind};

    /// Runs a leader that holds its key in session 7. This process plays its agent.
    async fn outlives_the_agent(tls: Option<TlsSettings>) {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let settings = ApiSettings {
            listen: "127.0.0.1:0".to_owned(),
            tls,
            ..ApiSettings::default()
        };
        let (_settings, settings) = watch::channel(Arc::new(settings));
        let view = NodeView::starting(MemberName::new("a").unwrap(), "demo", clock::now());
        let (_view, view) = watch::channel(Arc::new(view));
        let (sender, mut commands) = mpsc::channel(8);
        let bound = bind(settings, view, sender, Arc::new(OnceLock::new()));
        let bound = bound.await.unwrap();
        let address = *bound.address().borrow();
        let serving = tokio::spawn(bound.serve());
        let (lifelines, anchor) = Lifelines::with_anchor().unwrap();
        let agent = tokio::spawn(async move {
            while let Some(command) = commands.recv().await {
                if let Command::Lifelines { session, reply } = command {
                    let lifelines = (session == "7").then(|| lifelines.clone());
                    let _gone = reply.send(lifelines);
                }
            }
        });
        let client = Client::new(&ClientSettings::default()).unwrap();
        let url = format!("{scheme}://localhost:{}/patroni", address.port());
        let refused = client.lifeline(&url, "8").await.unwrap_err();
        assert!(
            refused.contains("does not lead under that session"),
            "{refused}"
        );
        let line = client.lifeline(&url, "7").await.unwrap();
        let mut agents = TcpStream::connect(address).await.unwrap();
        // The connections that the listener owns end with it.
        serving.abort();
        agent.abort();
        let _ended = agents.read(&mut [0]).await;
        let mut end = std::pin::pin!(line.end(|| std::time::Duration::ZERO));
        assert!(end.as_mut().now_or_never().is_none(), "it has not ended");
        drop(anchor);
        let end = end.await;
        assert!(matches!(end, End::Death), "{end:?}");
    }

    #[tokio::test]
    async fn a_lifeline_ends_with_the_container_and_not_with_the_agent() {
        outlives_the_agent(None).await;
        let folder = tempfile::tempdir().unwrap();
        let path = |file: &str| folder.path().join(file).to_str().unwrap().to_owned();
        let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        std::fs::write(path("crt"), made.cert.pem()).unwrap();
        std::fs::write(path("key"), made.signing_key.serialize_pem()).unwrap();
        let tls = TlsSettings {
            certfile: path("crt"),
            keyfile: Some(path("key")),
            keyfile_password: None,
            cafile: None,
            ciphers: None,
            allow_plain: false,
            verify_client: VerifyClient::None,
        };
        outlives_the_agent(Some(tls)).await;
    }
}
