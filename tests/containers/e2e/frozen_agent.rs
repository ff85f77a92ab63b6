//! Freezes the primary's agent for longer than the lease. Its PostgreSQL must stop accepting writes before another member starts to.

use std::time::Duration;

use howdah_support::clock;
use testkit::judge::assert_kept;
use testkit::members::Member as _;
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Store, TIMEOUT};
use crate::docker::wait_until;

#[test]
fn over_etcd() {
    let cluster = Cluster::start("frozen-etcd", Store::LoneEtcd, 3, &[]);
    let old = cluster.primary().clone();
    let recorder = Recorder::start(&old, &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    old.container.signal_agent("STOP");
    let new = cluster.await_new_primary(&old).clone();
    recorder.written_after(clock::now(), TIMEOUT);
    assert!(
        old.container
            .logs()
            .contains("was not renewed: stopping PostgreSQL"),
        "init stopped it"
    );
    old.container.signal_agent("CONT");
    old.await_streaming();
    let acks = recorder.finish();
    let last_of_old = acks
        .iter()
        .filter(|ack| ack.node == old.name())
        .map(|ack| ack.acknowledged)
        .max()
        .unwrap();
    let first_of_new = acks
        .iter()
        .filter(|ack| ack.node == new.name())
        .map(|ack| ack.acknowledged)
        .min()
        .unwrap();
    assert!(
        last_of_old < first_of_new,
        "two primaries for {:?}",
        last_of_old.since(first_of_new)
    );
    println!(
        "{} ms between the last write here and the first there",
        first_of_new.since(last_of_old).as_millis()
    );
    assert_eq!(cluster.primary().name(), new.name());
    // Asynchronous replication may lose the old primary's last rows, but none that the new primary acknowledged.
    let by_new: Vec<_> = acks
        .iter()
        .filter(|ack| ack.node == new.name())
        .cloned()
        .collect();
    assert_kept(&by_new, &new);
}

#[test]
fn the_only_member_comes_back_by_itself() {
    let cluster = Cluster::start("frozen-single", Store::LoneEtcd, 1, &[]);
    let node = &cluster.nodes[0];
    node.container.signal_agent("STOP");
    wait_until("PostgreSQL is stopped", Duration::from_secs(15), || {
        node.container
            .logs()
            .contains("PostgreSQL is stopped, because")
    });
    assert!(node.sql("select 1").is_err());
    node.container.signal_agent("CONT");
    // The API may still answer from the view that the agent published before it froze, so only a write proves recovery.
    wait_until("it takes writes again", TIMEOUT, || {
        node.sql("create table if not exists t (v int)").is_ok()
    });
}
