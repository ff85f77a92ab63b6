//! Migrates a running cluster from Patroni to Howdah and back, member by member, on the same data directories and under write load.

use howdah_support::clock;
use testkit::judge::{assert_one_writer, longest_gap, missing};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;
use testkit::safety::Rule;

use crate::cluster::{Cluster, TIMEOUT};
use crate::etcd::Etcd;
use crate::members::{self, Kind, assign};
use crate::tools::Tools;

#[test]
fn a_running_cluster_moves_to_ours_and_back_and_loses_nothing() {
    let etcd = Etcd::start();
    let mut cluster = members::start(&[Kind::Patroni; 3], |_| etcd.port);
    let identifier = cluster.nodes[0].query("SELECT system_identifier FROM pg_control_system()");
    let tools = Tools::new(&members::file(&cluster.nodes[0]));
    let founder = cluster.nodes[cluster.await_primary()].name.clone();
    for to in [Kind::Howdah, Kind::Patroni] {
        let leader = &cluster.nodes[cluster.await_primary()];
        leader.query("DROP TABLE IF EXISTS written");
        let recorder = Recorder::on(&cluster);
        roll(&mut cluster, to);
        recorder.written_after(clock::now(), TIMEOUT);
        let acks = recorder.finish();
        assert_one_writer(&acks);
        let leader = cluster.await_primary();
        let lost = missing(&acks, &cluster.nodes[leader]);
        println!(
            "all members run {to:?}: {} rows acknowledged, {} lost, longest time without one {} ms",
            acks.len(),
            lost.len(),
            longest_gap(&acks).as_millis()
        );
        Rule::Kept.check(|| assert_eq!(lost, Vec::<u64>::new(), "acknowledged and lost"));
        for node in &cluster.nodes {
            let now = node.query("SELECT system_identifier FROM pg_control_system()");
            assert_eq!(now, identifier, "{} has its old data", node.name);
        }
        tools.same(&["list", "demo"]);
        tools.same(&["history", "demo"]);
        tools.same(&["show-config", "demo"]);
    }
    for node in &cluster.nodes {
        // Each replica keeps its data directory, so only its initial clone may appear in the log.
        let bootstrapped = node.log().matches("replica has been created").count();
        let allowed = usize::from(node.name != founder);
        assert!(bootstrapped <= allowed, "{} was copied again", node.name);
        assert!(
            !node.log().contains("pg_rewind"),
            "{} was rewound",
            node.name
        );
    }
}

/// Migrates the replicas, switches over to one of them, and then migrates the former leader.
fn roll(cluster: &mut Cluster, to: Kind) {
    let leader = cluster.await_primary();
    for at in cluster.others(leader) {
        replace(cluster, at, to);
    }
    let next = cluster.others(leader)[0];
    cluster.switchover(next);
    cluster.await_healthy();
    replace(cluster, leader, to);
}

fn replace(cluster: &mut Cluster, at: usize, to: Kind) {
    let node = &mut cluster.nodes[at];
    assert!(node.stop().success(), "{} ends well", node.name);
    assign(node, to);
    node.start();
    cluster.await_healthy();
}
