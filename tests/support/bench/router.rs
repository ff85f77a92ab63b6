//! Runs `pgbench -S` with 32 clients, alternating between a direct connection, the router and Debian's HAProxy.

use crate::cluster::{Cluster, Node, Store};
use crate::docker::{Container, image, store_image};
use crate::processes::Processes;
use crate::report::Report;

const CLIENTS: &str = "32";
const SECONDS: &str = "5";
const HAPROXY: &str = "defaults
    mode tcp
    timeout connect 1s
    timeout client 30m
    timeout server 30m
listen primary
    bind *:5000
    server node1 node1:5432
";

/// One route to the server, and its measurements.
struct Way {
    name: &'static str,
    host: &'static str,
    port: &'static str,
    /// The processes of the proxy, if the route has one.
    proxy: Option<Processes>,
    rates: Vec<f64>,
    /// The proxy's CPU time per 1,000 transactions, in milliseconds.
    costs: Vec<f64>,
}

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let ways = compare(runs);
    for way in &ways {
        report.medians(way.name, "per second", way.rates.clone());
    }
    for (way, name) in ways[1..].iter().zip(["the router", "HAProxy"]) {
        report.medians(
            &format!("CPU time of {name} per 1,000 queries"),
            "ms",
            way.costs.clone(),
        );
    }
}

/// The row of the part `ratios`. Its runs are short and differ much, so there are more of them.
pub(crate) fn measure_ratio(report: &mut Report, runs: usize) {
    let [_, router, haproxy] = compare(runs.max(5));
    let rates = router.rates.into_iter().zip(haproxy.rates);
    let rates = Vec::from_iter(rates.map(<[f64; 2]>::from));
    report.ratio(
        "selects through the router",
        "per second",
        "HAProxy",
        &rates,
    );
}

fn compare(runs: usize) -> [Way; 3] {
    let cluster = Cluster::start("bench-router", Store::LoneEtcd, 1, &[]);
    let node = &cluster.nodes[0];
    let lab = &cluster.lab;
    let members = [
        "--no-healthcheck",
        "-e",
        "PATRONI_ROUTER_MEMBERS=node1:8008",
    ];
    let router = lab.run("router", &image(), &members, &["howdah", "router"]);
    let script =
        format!("echo '{HAPROXY}' >/tmp/haproxy.cfg; exec haproxy -db -f /tmp/haproxy.cfg");
    let haproxy = lab.run(
        "haproxy",
        &store_image("haproxy"),
        &[],
        &["sh", "-c", &script],
    );
    let client = client(&cluster, node);
    client
        .exec(&["pgbench", "-i", "-q", "-s", "10", "-h", "node1"])
        .unwrap();
    let way = |name, host, port, proxy| Way {
        name,
        host,
        port,
        proxy,
        rates: Vec::new(),
        costs: Vec::new(),
    };
    let mut ways = [
        way("`pgbench -S`, 32 clients, directly", "node1", "5432", None),
        way(
            "the same through the router",
            "router",
            "5000",
            Some(Processes::of(&router)),
        ),
        way(
            "the same through Debian's HAProxy in TCP mode",
            "haproxy",
            "5000",
            Some(Processes::of(&haproxy)),
        ),
    ];
    for _ in 0..runs {
        for way in &mut ways {
            way.take(&client);
        }
    }
    ways
}

/// Starts a container for pgbench in the cluster's network, so that it connects like any other client.
fn client(cluster: &Cluster, node: &Node) -> Container {
    let password = format!("PGPASSWORD={}", node.password);
    let options = ["--no-healthcheck", "-e", &password, "-e", "PGUSER=postgres"];
    let program = ["sleep", "infinity"];
    cluster.lab.run("client", &image(), &options, &program)
}

impl Way {
    fn take(&mut self, client: &Container) {
        let spent = || self.proxy.as_ref().map_or(0.0, Processes::time);
        let before = spent();
        let said = client
            .exec(&[
                "pgbench", "-S", "-n", "-c", CLIENTS, "-j", "2", "-T", SECONDS, "-h", self.host,
                "-p", self.port, "postgres",
            ])
            .unwrap();
        let cost = spent() - before;
        self.rates.push(number(&said, "tps ="));
        let transactions = number(&said, "number of transactions actually processed:");
        self.costs.push(cost / transactions * 1000.0);
    }
}

/// The number after `label` in what pgbench has printed.
pub(crate) fn number(said: &str, label: &str) -> f64 {
    let rest = said.lines().find_map(|line| line.strip_prefix(label));
    let word = rest.and_then(|rest| rest.split_whitespace().next());
    let number = word.and_then(|word| word.split('/').next()?.parse().ok());
    number.unwrap_or_else(|| panic!("no {label:?} in {said}"))
}
