//! Ways to lose a primary. demos.rs covers the loss of its whole container, for each store.

use std::time::Duration;

use howdah_support::clock;
use testkit::judge::{assert_kept, assert_one_steady_writer, longest_gap};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Store, TIMEOUT};

/// Writes resume, the member that was cut off rejoins, and no acknowledged row is lost.
#[test]
fn network_cut_off() {
    let quorum = ["PATRONI_SYNCHRONOUS_MODE=quorum"];
    let cluster = Cluster::start("partition", Store::LoneEtcd, 3, &quorum);
    let old = cluster.primary();
    cluster.nodes.await_quorum();
    let recorder = Recorder::start(cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    old.container.disconnect(&cluster.lab);
    recorder.written_after(clock::now(), TIMEOUT);
    old.container.connect(&cluster.lab);
    cluster.await_healthy();
    let count = recorder.count();
    crate::docker::wait_until("writes go on", TIMEOUT, || recorder.count() > count + 20);
    let acks = recorder.finish();
    assert_one_steady_writer(&acks);
    assert_kept(&acks, cluster.primary());
}

#[test]
fn agent_killed_costs_no_write() {
    let cluster = Cluster::start("agent", Store::LoneEtcd, 3, &[]);
    let old = cluster.primary().name().to_owned();
    let recorder = Recorder::start(cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    cluster.primary().container.signal_agent("KILL");
    // Wait longer than the `ttl`. A member whose agent was restarted must stay the leader.
    let later = clock::now() + Duration::from_secs(8);
    crate::docker::wait_until("a ttl is over", TIMEOUT, || clock::now() > later);
    assert_eq!(cluster.primary().name(), old);
    let acks = recorder.finish();
    assert!(
        longest_gap(&acks) < Duration::from_secs(1),
        "writes stopped for {:?}",
        longest_gap(&acks)
    );
}

#[test]
fn a_lost_history_is_rewound() {
    let cluster = Cluster::start(
        "rewind",
        Store::Raft,
        3,
        &["PATRONI_POSTGRESQL_USE_PG_REWIND=true"],
    );
    let old = cluster.primary().clone();
    old.sql("create table t (v int)").unwrap();
    // Freeze the standbys' WAL receivers, so that they do not receive the next writes before the primary is killed.
    for other in cluster.others(&old) {
        crate::docker::wait_until("the table arrives", TIMEOUT, || {
            other.sql("select from t").is_ok()
        });
        other
            .container
            .shell("kill -STOP $(pgrep -f '[w]alreceiver')")
            .unwrap();
    }
    old.sql("insert into t select generate_series(1, 1000)")
        .unwrap();
    old.container.kill();
    // With SIGTERM pending, a receiver exits before it reads the rows that wait in its socket.
    for other in cluster.others(&old) {
        let _ = other
            .container
            .shell("all=$(pgrep -f '[w]alreceiver'); kill $all; kill -CONT $all");
    }
    let new = cluster.await_new_primary(&old).clone();
    // The member holds the leader key before its promotion has finished.
    crate::docker::wait_until("the new primary takes writes", TIMEOUT, || {
        new.sql("insert into t values (-1)").is_ok()
    });
    old.container.start();
    old.await_streaming();
    crate::docker::wait_until("the new row arrives", TIMEOUT, || {
        old.sql("select min(v) from t")
            .is_ok_and(|found| found == "-1")
    });
    for node in [&new, &old] {
        assert_eq!(node.sql("select count(*) from t").unwrap(), "1");
    }
    let log = old.container.logs();
    assert!(log.contains("running pg_rewind"), "{log}");
}
