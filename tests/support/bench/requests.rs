//! Counts the requests of an idle three-member cluster to its store. The counts come from the store's servers, which have no other clients.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use testkit::members::Member as _;

use crate::cluster::{Cluster, Store};
use crate::docker::Container;
use crate::report::Report;
use crate::scene::{USUAL, pass};

/// The wait before counting. The members have sent their one-time requests by then.
const SETTLES: Duration = Duration::from_secs(20);
const SAMPLE: Duration = Duration::from_secs(60);

const STORES: [(Store, &str); 6] = [
    (Store::Etcd, "etcd"),
    (Store::Etcd2, "etcd's API v2"),
    (Store::Consul, "Consul"),
    (Store::Zookeeper, "ZooKeeper"),
    (Store::Kubernetes, "Kubernetes"),
    (Store::Raft, "the embedded store"),
];

pub(crate) fn measure(report: &mut Report, _: usize) {
    let start = |(store, _)| Cluster::start_without_waiting("bench-requests", store, 3, &USUAL);
    let clusters = STORES.map(start);
    for cluster in &clusters {
        cluster.await_healthy();
    }
    pass(SETTLES);
    let before = clusters.each_ref().map(requests);
    pass(SAMPLE);
    let after = clusters.each_ref().map(requests);
    for ((store, name), (before, after)) in STORES.iter().zip(before.into_iter().zip(after)) {
        // ZooKeeper counts each message, even when several are sent together.
        let what = match store {
            Store::Zookeeper => "messages",
            _ => "requests",
        };
        let what = format!("{what} of three idle members to {name}, `loop_wait` 10");
        report.medians(&what, "per minute", vec![after - before]);
    }
}

/// The total number of requests that the store has received.
fn requests(cluster: &Cluster) -> f64 {
    let servers = cluster.servers.iter();
    let metrics = |path: &'static str, port| {
        move |server: &Container| say(server, port, &format!("GET {path} HTTP/1.0\r\n\r\n"))
    };
    match cluster.store {
        Store::Etcd | Store::LoneEtcd => servers
            .map(metrics("/metrics", 2379))
            .map(|text| {
                sum(&text, |name| {
                    name.starts_with("grpc_server_msg_received_total{")
                })
            })
            .sum(),
        Store::Etcd2 => servers
            .map(metrics("/metrics", 2379))
            .map(|text| sum(&text, |name| name.starts_with("etcd_http_received_total{")))
            .sum(),
        Store::Consul => servers
            .map(metrics("/v1/agent/metrics?format=prometheus", 8500))
            .map(|text| {
                sum(&text, |name| {
                    name.starts_with("consul_http_") && name.ends_with("_count")
                })
            })
            .sum(),
        Store::Zookeeper => servers.map(received).sum(),
        // The API server also sends requests to itself, but not for the resources that members use.
        Store::Kubernetes => sum(&cluster.api_server_metrics(), |name| {
            name.starts_with("apiserver_request_total{")
                && ["\"configmaps\"", "\"pods\""]
                    .iter()
                    .any(|it| name.contains(it))
        }),
        // The embedded store runs inside the members, so their own metrics count the requests.
        Store::Raft => cluster
            .nodes
            .iter()
            .map(|node| node.get("/metrics").unwrap().1)
            .map(|text| {
                sum(&text, |name| {
                    name.starts_with("howdah_dcs_request_duration_seconds_count")
                })
            })
            .sum(),
    }
}

/// Sends `words` to a server and reads the response until the server closes the connection.
fn say(server: &Container, port: u16, words: &str) -> String {
    let address = SocketAddr::new(server.ip().unwrap(), port);
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(words.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

/// The number of client messages that a ZooKeeper server has received, without this query.
fn received(server: &Container) -> f64 {
    let answer = say(server, 2181, "srvr");
    let line = answer.lines().find_map(|it| it.strip_prefix("Received: "));
    let count: f64 = line.and_then(|count| count.trim().parse().ok()).unwrap();
    count - 1.0
}

/// Sums the samples whose name, including its labels, satisfies `wanted`.
fn sum(metrics: &str, wanted: impl Fn(&str) -> bool) -> f64 {
    let samples = metrics.lines().filter_map(|line| line.rsplit_once(' '));
    samples
        .filter(|(name, _)| wanted(name))
        .filter_map(|(_, value)| value.parse::<f64>().ok())
        .sum()
}
