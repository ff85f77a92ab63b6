//! A client that connects to PostgreSQL's own port at the first moment that it can.

use std::net::TcpStream;

use howdah::config::cluster_secret::ClusterSecret;
use howdah::postgres::directory;

use crate::best_copy::{ALL, app, await_rows, prepare};
use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};

const FIRST_COMMIT: &str = "CREATE TABLE t AS SELECT 1";

#[test]
fn the_first_commit_survives_a_crash_of_all_members() {
    let mut cluster = prepare(&ClusterSecret::generate());
    cluster.nodes.iter_mut().for_each(Node::start);
    let first = await_port(&cluster);
    let node = &mut cluster.nodes[first];
    wait_until("the application commits", TIMEOUT, || {
        // A pause between attempts would miss the first moment.
        (0..100).any(|_| app(node, FIRST_COMMIT).is_ok())
    });
    node.kill();
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::start);
    await_rows(&cluster, &ALL, "1");
}

#[test]
fn no_port_is_open_while_a_crash_would_discard_the_data() {
    let application = [
        ("PATRONI_APPLICATION_USERNAME", "app"),
        ("PATRONI_APPLICATION_PASSWORD", "app"),
    ];
    // The variable of the image `postgres` adds a server for init scripts.
    for (variables, starts) in [(&application[..], 1), (&[("POSTGRES_DB", "orders")], 2)] {
        let mut cluster = Cluster::prepare(1);
        let node = &mut cluster.nodes[0];
        node.environment
            .extend(variables.iter().map(|it| (it.0.into(), it.1.into())));
        node.start();
        let node = &cluster.nodes[await_port(&cluster)];
        assert_eq!(directory::incomplete(&node.data()), None, "{variables:?}");
        cluster.await_healthy();
        // Tools count these lines to know when they can connect.
        let said = node.log().matches("ready to accept connections").count();
        assert_eq!(said, starts, "{variables:?}");
    }
}

#[test]
fn an_open_cluster_is_kept_although_its_agent_cannot_connect() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    // The server has no TLS, so only the agent's connections fail.
    let variables = [
        ("PATRONI_SUPERUSER_SSLMODE", "require"),
        ("PATRONI_POSTGRESQL_USE_UNIX_SOCKET", "false"),
    ];
    node.environment
        .extend(variables.map(|it| (it.0.into(), it.1.into())));
    node.start();
    node.await_log("connect to the new cluster");
    node.query(FIRST_COMMIT);
    node.kill();
    node.environment.remove(variables[0].0);
    node.start();
    assert_eq!(cluster.nodes[cluster.await_primary()].query("TABLE t"), "1");
}

/// Returns the member whose server listens first.
fn await_port(cluster: &Cluster) -> usize {
    let mut first = None;
    wait_until("a server listens", TIMEOUT, || {
        let listens = |node: &Node| TcpStream::connect(("127.0.0.1", node.port)).is_ok();
        first = cluster.nodes.iter().position(listens);
        first.is_some()
    });
    first.unwrap()
}
