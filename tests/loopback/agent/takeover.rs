//! In the synchronous modes, a dead or silent leader is replaced long before its lease ends, and no acknowledged commit is lost.

use std::time::Duration;

use howdah_support::clock;
use rustix::process::Signal;
use testkit::judge::{assert_one_writer, await_kept};
use testkit::members::Members as _;
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, TIMEOUT};
use crate::etcd::Etcd;
use crate::synchronous::await_sync_standbys;

/// The lease is so long that a failover that waited for it would fail the test.
const SETTINGS: (&str, &str) = (
    "PATRONI_BOOTSTRAP_DCS",
    "{ttl: 30, loop_wait: 10, retry_timeout: 10, synchronous_mode: quorum, postgresql: {use_pg_rewind: true}}",
);
/// The limit for an outage. It is well below the `ttl`, and leaves room for a busy machine.
const SOON: Duration = Duration::from_secs(15);

/// Freezes the leader, then kills its successor. Writes must resume within `SOON` both times.
fn is_replaced_early(mut cluster: Cluster) {
    let others = |cluster: &Cluster, leader: usize| -> Vec<String> {
        let others = cluster.others(leader);
        others
            .iter()
            .map(|at| cluster.nodes[*at].name.clone())
            .collect()
    };
    let sync_standbys = |cluster: &Cluster, leader| {
        let names = others(cluster, leader);
        await_sync_standbys(
            cluster,
            &names.iter().map(String::as_str).collect::<Vec<_>>(),
        );
    };
    let first = cluster.await_primary();
    sync_standbys(&cluster, first);
    let recorder = Recorder::on(&cluster);
    let outage = |what: &str, cluster: &mut Cluster, harm: &dyn Fn(&mut Cluster)| {
        let began = clock::now();
        harm(cluster);
        // Commits in flight may still be acknowledged just after the fault. Count from when `harm` returns, because it can be slow on a busy machine.
        let harmed = clock::now() + Duration::from_millis(50);
        let write = recorder.written_after(harmed, TIMEOUT);
        let took = write.acknowledged.since(began);
        println!("{what}: first write after {} ms", took.as_millis());
        assert!(took < SOON, "{what}: {took:?}");
        write.node
    };

    let name = outage("standing still", &mut cluster, &|cluster| {
        cluster.nodes[first].signal_all(Signal::STOP);
    });
    let second = cluster.nodes.iter().position(|node| node.name == name);
    let second = second.expect("one of them");
    assert_ne!(second, first);
    cluster.nodes[first].signal_all(Signal::CONT);
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(second));
    sync_standbys(&cluster, second);

    let name = outage("killed", &mut cluster, &|cluster| {
        cluster.nodes[second].kill()
    });
    assert_ne!(name, cluster.nodes[second].name);
    cluster.nodes[second].start();
    cluster.await_healthy();

    let acks = recorder.finish();
    assert_one_writer(&acks);
    for node in &cluster.nodes {
        await_kept(&acks, node);
    }
}

#[test]
fn a_dead_leader_is_replaced_long_before_its_lease_ends_over_etcd() {
    let etcd = Etcd::start();
    let (cluster, _wires) = Cluster::start_over(&etcd, 3, &[SETTINGS]);
    is_replaced_early(cluster);
}

#[test]
fn a_dead_leader_is_replaced_long_before_its_lease_ends_over_the_embedded_store() {
    is_replaced_early(Cluster::start_with(3, &[SETTINGS]));
}
