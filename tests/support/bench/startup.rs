//! Measures how long a new member takes to accept writes, and a new cluster to become healthy.

use howdah_support::clock;
use testkit::members::Member as _;

use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::docker::{Lab, image, wait_until};
use crate::report::Report;

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let name = "`docker run` of one member until the first write";
    report.medians(name, "s", (0..runs).map(first_write).collect());
    let name = "`docker run` of the first member until the other two stream";
    report.medians(name, "s", (0..runs).map(standbys_stream).collect());
}

fn first_write(_: usize) -> f64 {
    let password = "bench-secret";
    let lab = Lab::new("bench-first");
    let secret = format!("PATRONI_SUPERUSER_PASSWORD={password}");
    let begin = clock::now();
    let options = [
        "-e",
        "PATRONI_SCOPE=b",
        "-e",
        "PATRONI_NAME=one",
        "-e",
        &secret,
        "-e",
        "PATRONI_REPLICATION_PASSWORD=r",
    ];
    let container = lab.run("one", &image(), &options, &[]);
    let node = Node {
        container,
        password: password.to_owned(),
    };
    wait_until("the first write", TIMEOUT, || {
        node.sql("create table t (v int)").is_ok()
    });
    clock::now().since(begin).as_secs_f64()
}

fn standbys_stream(_: usize) -> f64 {
    let mut cluster = Cluster::start_without_waiting("bench-clone", Store::Etcd, 0, &[]);
    wait_until("etcd answers", TIMEOUT, || {
        cluster.servers[0]
            .exec(&["etcdctl", "endpoint", "health"])
            .is_ok()
    });
    let begin = clock::now();
    for number in 1..=3 {
        let node = cluster.start_member(number, 3, &[]);
        cluster.nodes.push(node);
    }
    cluster.await_healthy();
    clock::now().since(begin).as_secs_f64()
}
