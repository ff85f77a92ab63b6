//! A slow or restarted store. There must be no needless failover, no write without a lease and no lost data, and the cluster must recover by itself.

use std::time::Duration;

use howdah_support::clock;
use testkit::judge::{Ack, assert_kept, assert_one_steady_writer, longest_gap, missing};
use testkit::members::Member as _;
use testkit::recorder::Recorder;
use testkit::safety::Rule;

use crate::cluster::{Cluster, Store, TIMEOUT};
use crate::docker::wait_until;
use testkit::containers::slow_network::DelayProxy;

/// A time that is longer than the lease of these clusters.
const LONGER_THAN_TTL: Duration = Duration::from_secs(8);

fn pass(time: Duration) {
    let end = clock::now() + time;
    wait_until("the time is over", TIMEOUT, || clock::now() > end);
}

/// Whether the row was acknowledged right before the leader stopped. Without synchronous commits a standby may not have received it.
fn is_of_the_last_moment(acks: &[Ack], value: u64) -> bool {
    let outage = acks
        .windows(2)
        .max_by_key(|pair| pair[1].acknowledged.since(pair[0].acknowledged));
    let last = outage.expect("two writes")[0].acknowledged;
    let ack = acks.iter().find(|ack| ack.id == value);
    let at = ack.expect("an acknowledged row").acknowledged;
    at <= last && last.since(at) < Duration::from_millis(500)
}

#[test]
fn a_slow_store_at_the_start_and_later() {
    let mut cluster = Cluster::start_without_waiting("slow-store", Store::Etcd, 0, &[]);
    let ways: Vec<DelayProxy> = cluster
        .servers
        .iter()
        .map(|etcd| DelayProxy::to(&cluster.lab, etcd, 2379))
        .collect();
    let delay = |time| ways.iter().for_each(|way| way.delay(time));
    let addresses: Vec<String> = ways.iter().map(|way| way.address().to_string()).collect();
    let hosts = format!("PATRONI_ETCD3_HOSTS={}", addresses.join(","));
    // Otherwise the members would discover the servers' own addresses and bypass the proxies.
    let extra = [hosts.as_str(), "PATRONI_ETCD3_USE_PROXIES=true"];

    // Every request, including the first, has a round trip of half a second.
    delay(Duration::from_millis(250));
    for number in 1..=2 {
        let node = cluster.start_member(number, 2, &extra);
        cluster.nodes.push(node);
    }
    cluster.await_healthy();
    let leader = cluster.primary().name().to_owned();
    let recorder = Recorder::start(cluster.primary(), &cluster.all());
    pass(LONGER_THAN_TTL);
    assert_eq!(cluster.primary().name(), leader, "slow is not silent");
    recorder.written_after(clock::now(), TIMEOUT);

    // A store whose latency exceeds the lease is as good as unreachable.
    delay(Duration::from_secs(20));
    wait_until("nobody is primary", TIMEOUT, || {
        (cluster.nodes.iter()).all(|it| it.status_of("/primary") == Some(503))
    });
    // The API denies being the primary shortly before the lease ends. PostgreSQL stops only after that.
    wait_until("no node takes a write", TIMEOUT, || {
        cluster.nodes.iter().all(|node| {
            node.sql("create table if not exists never (v int)")
                .is_err()
        })
    });
    delay(Duration::ZERO);
    cluster.await_healthy();
    recorder.written_after(clock::now(), TIMEOUT);
    let acks = recorder.finish();
    assert_one_steady_writer(&acks);
    let lost = missing(&acks, cluster.primary());
    let early = lost
        .iter()
        .find(|value| !is_of_the_last_moment(&acks, **value));
    Rule::Kept.check(|| assert_eq!(early, None, "acknowledged and lost: {lost:?}"));
    for node in &cluster.nodes {
        assert!(!node.container.logs().contains("panicked"));
    }
}

#[test]
fn a_store_that_is_restarted() {
    let cluster = Cluster::start("restarted-store", Store::Etcd, 2, &[]);
    let leader = cluster.primary().name().to_owned();
    let recorder = Recorder::start(cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);

    // A rolling restart, as in an upgrade of etcd, must not cause a failover.
    for etcd in &cluster.servers {
        etcd.restart();
        wait_until("the server is back", TIMEOUT, || {
            etcd.exec(&["etcdctl", "endpoint", "health"]).is_ok()
        });
        recorder.written_after(clock::now(), TIMEOUT);
    }
    assert_eq!(cluster.primary().name(), leader);

    // Kill all servers at once.
    for etcd in &cluster.servers {
        etcd.kill();
    }
    for etcd in &cluster.servers {
        etcd.start();
    }
    cluster.await_healthy();
    recorder.written_after(clock::now(), TIMEOUT);
    let acks = recorder.finish();
    println!("restarted-store: no writes for {:?}", longest_gap(&acks));
    assert_one_steady_writer(&acks);
    assert_kept(&acks, cluster.primary());
}
