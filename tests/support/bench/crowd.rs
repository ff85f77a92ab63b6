//! Load on one member's REST API: a crowd of idle or stalled connections, and busy clients with keep-alive connections.

use std::collections::VecDeque;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use howdah_support::clock;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use testkit::members::Member as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::client::block_on;
use crate::cluster::{Node, TIMEOUT};
use crate::docker::{Lab, image, wait_until};
use crate::processes::Processes;
use crate::report::Report;

/// The number of connections that send nothing, and the interval at which the oldest is replaced. Each stays open for about 30 s.
const SILENT: (usize, Duration) = (10_000, Duration::from_millis(3));
/// The number of connections that stall in a request head, and the interval at which the oldest is replaced. As many again stall in the TLS
/// handshake. The server closes both kinds after five seconds.
const STARTED: (usize, Duration) = (200, Duration::from_millis(25));
/// The number of clients that send requests nonstop.
const BUSY: usize = 64;
/// How long to measure once all connections are open.
const STAY: Duration = Duration::from_secs(6);
/// The interval between health checks.
const CHECK: Duration = Duration::from_millis(50);
/// The start of a TLS handshake: the header of a record whose rest is never sent.
const HALF_HELLO: &[u8] = &[0x16, 0x03, 0x01, 0x02, 0x00, 0x01];

/// Measures one member with TLS, under far more callers than its connection limit allows.
pub(crate) fn measure(report: &mut Report, runs: usize) {
    let folder = tempfile::tempdir().unwrap();
    let (certificate, key, connector) = identity();
    // The container's user must be able to read the certificate and key.
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(folder.path().join("node.pem"), certificate + &key).unwrap();
    let lab = Lab::new("bench-crowd");
    let volume = format!("{}:/tls:ro", folder.path().display());
    let options = [
        "-v",
        &volume,
        "-e",
        "PATRONI_SCOPE=b",
        "-e",
        "PATRONI_NAME=one",
        "-e",
        "PATRONI_SUPERUSER_PASSWORD=bench-secret",
        "-e",
        "PATRONI_REPLICATION_PASSWORD=r",
        "-e",
        "PATRONI_RESTAPI_CERTFILE=/tls/node.pem",
    ];
    let container = lab.run("one", &image(), &options, &[]);
    let node = Node {
        container,
        password: "bench-secret".to_owned(),
    };
    wait_until("the first write", TIMEOUT, || {
        node.sql("create table t (v int)").is_ok()
    });
    wait_until("it says that it leads", TIMEOUT, || {
        let question = ["howdah", "healthcheck", "primary"];
        node.container.exec(&question).is_ok()
    });
    let to = SocketAddr::new(node.ip(), 8008);
    let processes = Processes::of(&node.container);
    let check = |_| slowest_check(to, &connector, || processes.memory());
    let (slowest, memory) = (0..runs).map(check).unzip();
    report.medians(
        "slowest TLS health check during a connection flood",
        "ms",
        slowest,
    );
    report.medians("memory of the member meanwhile", "MB", memory);
}

/// Returns a certificate for `node` and its key, both in PEM, and a connector that trusts only this certificate.
fn identity() -> (String, String, TlsConnector) {
    let made = rcgen::generate_simple_self_signed(vec!["node".to_owned()]).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let provider = Arc::new(howdah_tls::provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connector = TlsConnector::from(Arc::new(config));
    (made.cert.pem(), made.signing_key.serialize_pem(), connector)
}

/// Runs health checks under the load. Returns the slowest in milliseconds, and the peak memory use meanwhile.
fn slowest_check(to: SocketAddr, tls: &TlsConnector, memory: impl Fn() -> f64) -> (f64, f64) {
    let files = rustix::process::Resource::Nofile;
    let mut limit = rustix::process::getrlimit(files);
    limit.current = limit.maximum;
    rustix::process::setrlimit(files, limit).unwrap();
    let over = Arc::new(AtomicBool::new(false));
    let (missing, complete) = mpsc::channel();
    let crowd = {
        let (tls, over) = (tls.clone(), over.clone());
        std::thread::spawn(move || block_on(gather(to, &tls, &over, missing)))
    };
    let gathered = complete.recv_timeout(Duration::from_secs(30));
    assert_eq!(gathered, Err(RecvTimeoutError::Disconnected), "no crowd");
    let end = clock::now() + STAY;
    let (mut slowest, mut most) = (0.0_f64, 0.0_f64);
    while clock::now() < end {
        let begin = clock::now();
        block_on(first_answer(to, tls));
        let took = clock::now().since(begin);
        slowest = slowest.max(took.as_secs_f64() * 1000.0);
        most = most.max(memory());
        std::thread::sleep(CHECK.saturating_sub(took));
    }
    over.store(true, Ordering::Relaxed);
    crowd.join().unwrap();
    (slowest, most)
}

/// Generates the load until `over` is set. Each busy client and each group of connections drops its clone of `missing` once it is connected.
async fn gather(to: SocketAddr, tls: &TlsConnector, over: &AtomicBool, missing: Sender<()>) {
    let goes_on = || !over.load(Ordering::Relaxed);
    let busy = (0..BUSY).map(|_| {
        let missing = missing.clone();
        async move {
            let mut stream = first_answer(to, tls).await;
            drop(missing);
            busy(&mut stream, goes_on).await
        }
    });
    let busy = futures_util::future::join_all(busy);
    let (silent, half_hellos) = (missing.clone(), missing.clone());
    tokio::join!(
        hold(SILENT, goes_on, silent, async || passing(to, b"").await),
        hold(STARTED, goes_on, half_hellos, async || {
            passing(to, HALF_HELLO).await
        }),
        hold(STARTED, goes_on, missing, async || {
            endless_head(to, tls).await
        }),
        busy
    );
}

/// The requests per second of the busy clients alone, over keep-alive connections without TLS.
pub(crate) fn kept_rate(to: SocketAddr) -> f64 {
    let begin = clock::now();
    let end = begin + Duration::from_secs(3);
    let clients = (0..BUSY).map(|_| async move {
        let mut stream = TcpStream::connect(to).await.unwrap();
        stream.set_nodelay(true).unwrap();
        busy(&mut stream, || clock::now() < end).await
    });
    let asked: usize = block_on(futures_util::future::join_all(clients))
        .into_iter()
        .sum();
    asked as f64 / clock::now().since(begin).as_secs_f64()
}

/// Keeps `count` connections of one kind open, and replaces the oldest after each `pause`.
async fn hold<T>(
    (count, pause): (usize, Duration),
    goes_on: impl Fn() -> bool,
    missing: Sender<()>,
    another: impl AsyncFn() -> T,
) {
    let mut missing = Some(missing);
    let mut held = VecDeque::new();
    while goes_on() {
        if held.len() >= count {
            missing = None;
            held.pop_front();
            tokio::time::sleep(pause).await;
        }
        held.push_back(another().await);
    }
    drop(missing);
}

/// Opens a connection that sends `says` and nothing more. Closing it frees its port at once. Otherwise later connections would have to search for a
/// port among thousands in `TIME_WAIT`.
async fn passing(to: SocketAddr, says: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.set_zero_linger().unwrap();
    // The server may have closed the connection already.
    let _ = stream.write_all(says).await;
    stream
}

/// Like `passing`, but over TLS, with a head that never ends.
async fn endless_head(to: SocketAddr, tls: &TlsConnector) -> Option<TlsStream<TcpStream>> {
    let stream = passing(to, b"").await;
    let mut stream = tls.connect(name(), stream).await.ok()?;
    let _ = stream.write_all(b"GET /primary HTTP/1.1\r\nX-Slow: ").await;
    let _ = stream.flush().await;
    Some(stream)
}

fn name() -> ServerName<'static> {
    ServerName::try_from("node").unwrap()
}

/// Opens a TLS connection and completes one request on it, without retrying.
async fn first_answer(to: SocketAddr, tls: &TlsConnector) -> TlsStream<TcpStream> {
    let stream = TcpStream::connect(to).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let mut stream = tls.connect(name(), stream).await.unwrap();
    ask(&mut stream).await.unwrap();
    stream
}

async fn busy<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    goes_on: impl Fn() -> bool,
) -> usize {
    let mut asked = 0;
    while goes_on() {
        ask(stream).await.unwrap();
        asked += 1;
    }
    asked
}

/// Sends one `GET /primary` and reads the response. The connection stays open.
async fn ask<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S) -> std::io::Result<()> {
    stream
        .write_all(b"GET /primary HTTP/1.1\r\nHost: node\r\n\r\n")
        .await?;
    // With TLS, the request may still be in the write buffer.
    stream.flush().await?;
    let mut answer = Vec::with_capacity(2048);
    loop {
        let count = stream.read_buf(&mut answer).await?;
        if count == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        let text = String::from_utf8_lossy(&answer);
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        let length = head.lines().find_map(|line| {
            let (name, value) = line.split_once(": ")?;
            let is_length = name.eq_ignore_ascii_case("content-length");
            is_length.then(|| value.parse::<usize>().unwrap())
        });
        if Some(body.len()) == length {
            return Ok(());
        }
    }
}
