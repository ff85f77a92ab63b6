//! Starts members with either Howdah or Patroni, from the same configuration file.

use std::fs;
use std::path::{Path, PathBuf};

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, give, wait_until};

/// Which implementation runs a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Howdah,
    Patroni,
}

/// A program of the installed Patroni.
pub(crate) fn upstream(program: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("target/interop/patroni/bin")
        .join(program);
    assert!(
        path.exists(),
        "no {program} of Patroni: run tests/support/install/python.sh"
    );
    path
}

/// The member's configuration file, which both daemons and both command lines read.
pub(crate) fn file(node: &Node) -> PathBuf {
    node.dir.join("patroni.yml")
}

/// The store section for an etcd that is reachable on this port.
pub(crate) fn etcd3(port: u16) -> String {
    format!("etcd3:\n  proxy: http://127.0.0.1:{port}\n")
}

/// The text of a member's configuration file. Its `ttl` is the shortest that Patroni accepts.
fn text(node: &Node, store: &str) -> String {
    format!(
        "\
{store}scope: demo
name: {name}
restapi:
  listen: 127.0.0.1:{rest}
  connect_address: 127.0.0.1:{rest}
bootstrap:
  dcs:
    ttl: 20
    loop_wait: 1
    retry_timeout: 3
    maximum_lag_on_failover: 1048576
    postgresql:
      use_pg_rewind: true
      parameters:
        max_connections: 50
  initdb:
  - encoding: UTF8
  - data-checksums
postgresql:
  listen: 127.0.0.1:{port}
  connect_address: 127.0.0.1:{port}
  data_dir: {dir}/data
  bin_dir: {PROGRAMS}
  pgpass: {dir}/pgpass
  authentication:
    superuser: {{username: postgres, password: super}}
    replication: {{username: replicator, password: replication}}
  parameters:
    unix_socket_directories: {dir}
    fsync: 'off'
    shared_buffers: 16MB
  pg_hba:
  - local all all trust
  - host all all 127.0.0.1/32 md5
  - host replication replicator 127.0.0.1/32 md5
",
        name = node.name,
        rest = node.rest,
        port = node.port,
        dir = node.dir.display(),
    )
}

/// Selects the implementation that runs the member from its next start.
pub(crate) fn assign(node: &mut Node, kind: Kind) {
    let program = match kind {
        Kind::Howdah => PathBuf::from(env!("CARGO_BIN_EXE_howdah")),
        Kind::Patroni => upstream("patroni"),
    };
    node.program = Some(vec![program, file(node)]);
}

/// Writes the member's configuration file and selects the implementation that runs it.
pub(crate) fn configure(node: &mut Node, store: &str, kind: Kind) {
    fs::write(file(node), text(node, store)).unwrap();
    give(&file(node));
    assign(node, kind);
}

/// Starts a cluster of these members and waits until it is healthy. `etcd` gives each member's etcd port. The first member bootstraps the cluster.
pub(crate) fn start(kinds: &[Kind], etcd: impl Fn(usize) -> u16) -> Cluster {
    start_over(kinds, |at, _| etcd3(etcd(at)))
}

/// Like `start`, but for any store. `store` returns each member's store section and may add to its environment.
pub(crate) fn start_over(kinds: &[Kind], store: impl Fn(usize, &mut Node) -> String) -> Cluster {
    let mut cluster = Cluster::prepare(kinds.len());
    for (at, node) in cluster.nodes.iter_mut().enumerate() {
        node.environment.clear();
        let store = store(at, node);
        configure(node, &store, kinds[at]);
    }
    cluster.nodes[0].start();
    wait_until("the first member leads", TIMEOUT, || {
        cluster.nodes[0].is_primary()
    });
    for node in &mut cluster.nodes[1..] {
        node.start();
    }
    cluster.await_healthy();
    cluster
}
