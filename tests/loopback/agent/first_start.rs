//! A client that connects to PostgreSQL's own port at the first moment that it can.

use std::net::TcpStream;

use howdah_config::cluster_secret::ClusterSecret;
use howdah_postgres::directory;
use testkit::members::{Member as _, Members as _};

use crate::best_copy::{ALL, app, await_rows, prepare};
use crate::cluster::{Cluster, Node, TIMEOUT, give, wait_until};
use crate::etcd::Etcd;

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
        let mut cluster = Cluster::prepare(1).without_template();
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
    let mut cluster = Cluster::prepare(1).without_template();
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

#[test]
fn what_a_client_commits_during_an_interrupted_hook_is_set_aside() {
    // Alone, the member bootstraps again. Otherwise it clones the other one.
    for members in [1, 2] {
        let etcd = Etcd::start();
        let (mut cluster, _wires) = Cluster::prepare_over(&etcd, members);
        let node = &mut cluster.nodes[0];
        let [hook, space, hold] = ["hook", "space", "hold"].map(|it| node.dir.join(it));
        std::fs::create_dir(&space).unwrap();
        give(&space);
        // The second run of the hook needs the tablespace's location again.
        let script = format!(
            "psql \"$1\" -c \"CREATE TABLESPACE s LOCATION '{}'\"\n\
             [ -e {hold}.ended ] || touch {hold}\n\
             while [ -e {hold} ]; do sleep 0.1; done\n",
            space.display(),
            hold = hold.display()
        );
        std::fs::write(&hook, script).unwrap();
        node.environment.insert(
            "PATRONI_BOOTSTRAP_POST_BOOTSTRAP".into(),
            format!("/bin/sh -e {}", hook.display()),
        );
        node.start();
        wait_until("the hook runs", TIMEOUT, || hold.exists());
        node.query("CREATE TABLE t TABLESPACE s AS SELECT 1");
        let table = node.query("SELECT pg_relation_filepath('t')");
        let kept = node.data().with_extension("failed").join(table);
        node.kill();
        std::fs::rename(&hold, hold.with_extension("ended")).unwrap();
        for member in (0..members).rev() {
            cluster.nodes[member].start();
            cluster.await_primary();
        }
        cluster.await_healthy();
        assert!(kept.exists(), "{} is gone", kept.display());
    }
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

#[test]
fn systemd_hears_from_the_first_host_before_the_others_run() {
    let mut cluster = prepare(&ClusterSecret::generate());
    let node = &mut cluster.nodes[0];
    let path = node.dir.join("notify");
    let systemd = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    give(&path);
    (node.environment).insert("NOTIFY_SOCKET".to_owned(), path.display().to_string());
    node.start();
    // The unit's TimeoutSec is 30.
    systemd
        .set_read_timeout(Some(std::time::Duration::from_secs(25)))
        .unwrap();
    let mut heard = [0; 64];
    let length = systemd.recv(&mut heard).unwrap();
    assert_eq!(&heard[..length], b"READY=1");
}
