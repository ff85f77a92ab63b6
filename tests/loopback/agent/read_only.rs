//! A leader that has lost its store, and then its lease, keeps serving reads.

use std::fs;

use howdah_support::clock;
use rustix::process::{Signal, kill_process};
use testkit::judge::{assert_one_writer, await_kept};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, TIMEOUT, TTL, short_lease, wait_until};
use crate::etcd::Etcd;

/// A callback that appends the new role to the file `roles`.
const TOLD: &str = "/bin/sh -c 'echo $1 >> roles'";

/// Waits until the member is a replica in both SQL and the API, and asserts that it rejects writes.
#[track_caller]
pub(crate) fn await_reads(node: &Node) {
    wait_until("it answers reads", TIMEOUT, || {
        node.sql("SELECT pg_is_in_recovery()").as_deref() == Ok("t")
            && node.status_of("/replica") == Some(200)
    });
    for (path, status) in [
        ("/health", 200),
        ("/read-only", 200),
        ("/readiness", 200),
        ("/primary", 503),
    ] {
        assert_eq!(node.status_of(path), Some(status), "{path}");
    }
    let error = node.sql("CREATE TABLE refused ()").unwrap_err();
    assert!(error.contains("read-only transaction"), "{error}");
}

#[test]
fn without_its_store_a_leader_is_read_whatever_happens_to_its_agent() {
    short_lease();
    let etcd = Etcd::start();
    let variables = [
        ("PATRONI_GUARD", "on"),
        ("PATRONI_POSTGRESQL_CALLBACKS_ON_ROLE_CHANGE", TOLD),
    ];
    let (mut cluster, wires) = Cluster::start_over(&etcd, 3, &variables);
    let leader = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    recorder.written_after(clock::now(), TIMEOUT);
    for wire in &wires {
        wire.cut();
    }
    let cut = clock::now();
    let node = &cluster.nodes[leader];
    await_reads(node);
    let took = clock::now().since(cut).as_millis();
    println!("the store is lost: read-only after {took} ms");
    wait_until("its callback is told", TIMEOUT, || {
        let roles = fs::read_to_string(node.dir.join("roles")).unwrap_or_default();
        roles.lines().last() == Some("replica")
    });

    // The guards that stop a primary without a lease must leave the read-only server running.
    let server = node.postmaster();
    let since = clock::now();
    while clock::now().since(since) < TTL * 2 {
        await_reads(node);
        assert_eq!(node.postmaster(), server);
    }
    let dead = node.guarded_agent();
    kill_process(dead, Signal::KILL).unwrap();
    wait_until("init starts another agent", TIMEOUT, || {
        node.find_guarded_agent().is_some_and(|agent| agent != dead)
    });
    await_reads(node);
    assert_eq!(node.postmaster(), server);
    kill_process(server.unwrap(), Signal::KILL).unwrap();
    wait_until("it is another server", TIMEOUT, || {
        node.postmaster() != server
    });
    await_reads(node);

    // The container restarts while the store is still unreachable.
    cluster.nodes[leader].kill();
    cluster.nodes[leader].start();
    await_reads(&cluster.nodes[leader]);
    for node in &cluster.nodes {
        assert!(!node.is_primary());
    }
    for wire in &wires {
        wire.mend();
    }
    cluster.await_healthy();
    recorder.written_after(clock::now(), TIMEOUT);
    let acks = recorder.finish();
    assert_one_writer(&acks);
    for node in &cluster.nodes {
        await_kept(&acks, node);
    }
}

/// On a host, PostgreSQL outlives init, and the service manager starts a new one.
#[test]
fn a_new_init_does_not_leave_an_inherited_primary_running_without_the_store() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, wires) = Cluster::start_over(&etcd, 1, &[("PATRONI_GUARD", "on")]);
    let node = &mut cluster.nodes[0];
    assert!(
        node.data().join("patroni.dynamic.json").exists(),
        "nothing shows that this leader has a lease to lose"
    );
    node.kill_howdah();
    wires[0].cut();
    node.query("CREATE TABLE still_a_primary ()");
    node.start();
    await_reads(node);
}

#[test]
fn the_last_member_of_the_embedded_store_is_read() {
    short_lease();
    let mut cluster = Cluster::start(3);
    let leader = cluster.await_primary();
    cluster.nodes[leader].query("CREATE TABLE t AS SELECT 1 AS id");
    let others = cluster.others(leader);
    for other in &others {
        cluster.nodes[*other].kill();
    }
    let node = &cluster.nodes[leader];
    await_reads(node);
    assert_eq!(node.query("SELECT id FROM t"), "1");
    // The leader held its commits before it was demoted. That setting must be gone.
    assert_eq!(node.query("SHOW synchronous_standby_names"), "");
    for other in &others {
        cluster.nodes[*other].start();
    }
    cluster.await_healthy();
    cluster.nodes[cluster.await_primary()].query("INSERT INTO t VALUES (2)");
}
