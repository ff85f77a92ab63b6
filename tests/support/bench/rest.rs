//! How fast one member's REST API answers.

use std::net::SocketAddr;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::client::block_on;
use crate::cluster::{Cluster, Store};
use crate::crowd;
use crate::report::Report;

const SAMPLE: Duration = Duration::from_secs(3);

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let cluster = Cluster::start("bench-rest", Store::LoneEtcd, 1, &[]);
    let to = SocketAddr::new(cluster.primary().ip(), 8008);
    let checks: Vec<_> = (0..runs).map(|_| ask(to, "/primary", 64)).collect();
    let rates = checks.iter().map(|(times, took)| times.len() as f64 / took);
    report.medians(
        "`GET /primary`, a new connection per request, 64 clients",
        "per second",
        rates.collect(),
    );
    let slowest = checks
        .iter()
        .map(|(times, _)| times[times.len() * 99 / 100]);
    report.medians(
        "response time of those requests, 99th percentile",
        "ms",
        slowest.collect(),
    );
    report.medians(
        "`GET /primary`, connections kept, 64 clients",
        "per second",
        (0..runs).map(|_| crowd::kept_rate(to)).collect(),
    );
    // Monitoring scripts poll this endpoint.
    let status = (0..runs).map(|_| {
        let (times, _) = ask(to, "/patroni", 1);
        times[times.len() / 2]
    });
    report.medians(
        "`GET /patroni`, a new connection per request, one client",
        "ms",
        status.collect(),
    );
}

/// Sends requests like `ab -c CLIENTS`. Returns the sorted latencies in milliseconds, including the connection setup, and the total seconds.
fn ask(to: SocketAddr, path: &str, clients: usize) -> (Vec<f64>, f64) {
    let begin = clock::now();
    let clients = (0..clients).map(|_| ask_until(to, path, begin + SAMPLE));
    let mut times = block_on(futures_util::future::join_all(clients)).concat();
    let took = clock::now().since(begin).as_secs_f64();
    times.sort_by(f64::total_cmp);
    (times, took)
}

/// Sends requests until `end`, each on a new connection, and returns their latencies in milliseconds. It reads until the server closes, because the
/// side that closes first holds its port for a minute, and the client has only 28,000 ports.
async fn ask_until(to: SocketAddr, path: &str, end: Moment) -> Vec<f64> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n");
    let mut times = Vec::new();
    let mut answer = Vec::new();
    loop {
        let begin = clock::now();
        if begin > end {
            return times;
        }
        let mut connection = TcpStream::connect(to).await.unwrap();
        connection.write_all(request.as_bytes()).await.unwrap();
        answer.clear();
        connection.read_to_end(&mut answer).await.unwrap();
        assert!(
            answer.starts_with(b"HTTP/1.1 200") || answer.starts_with(b"HTTP/1.0 200"),
            "{}",
            String::from_utf8_lossy(&answer)
        );
        times.push(clock::now().since(begin).as_secs_f64() * 1000.0);
    }
}
