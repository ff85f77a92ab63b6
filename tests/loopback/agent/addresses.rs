//! Reused addresses: another cluster's primary answers at the address of a lost member. Both clusters have the same passwords.

use howdah_postgres::directory::former_primary;
use howdah_support::clock;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, give, short_lease};
use crate::etcd::Wire;
use crate::port::free_port;

/// Starts a single-member cluster with a different scope.
fn foreign() -> Cluster {
    let foreign = Cluster::start_with(1, &[("PATRONI_SCOPE", "other")]);
    foreign.nodes[0].query("CREATE TABLE theirs ()");
    foreign
}

/// Forwards connections for the API and PostgreSQL ports of `from` to `to`.
fn hand_over(from: &Node, to: &Node) {
    Wire::at(from.rest, to.rest);
    Wire::at(from.port, to.port);
}

/// Makes a lone member open a timeline, which an ordinary restart does not.
fn restart_as_standby(node: &mut Node) {
    node.stop();
    let signal = node.data().join("standby.signal");
    std::fs::write(&signal, "").unwrap();
    give(&signal);
    node.start();
}

fn timeline(node: &Node) -> u64 {
    node.about()["timeline"].as_u64().unwrap_or_default()
}

#[test]
fn a_member_that_comes_back_under_another_name_keeps_its_data() {
    short_lease();
    let foreign = foreign();
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.query("CREATE TABLE orders AS SELECT generate_series(1, 1000) id");
    // The restart moves the member to a later timeline than the foreign primary's, so their histories look diverged.
    restart_as_standby(node);
    cluster.await_healthy();
    let node = &mut cluster.nodes[0];
    node.query("CHECKPOINT");
    assert!(timeline(node) > timeline(&foreign.nodes[0]));
    node.kill();
    hand_over(node, &foreign.nodes[0]);
    "again".clone_into(&mut node.name);
    (node.port, node.rest) = (free_port(), free_port());
    node.start();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    assert_eq!(node.query("SELECT count(*) FROM orders"), "1000");
    for aside in ["data.unrewindable", "data.diverged"] {
        assert!(!node.dir.join(aside).exists(), "{aside}: {}", node.log());
    }
}

/// If the member were killed in between and came back under another name, it would take its own timeline for another member's and never lead.
#[test]
fn the_data_records_who_opened_a_timeline_before_the_store_does() {
    let mut cluster = Cluster::start(1);
    for opened in 2..=6 {
        let node = &mut cluster.nodes[0];
        restart_as_standby(node);
        // The two records are only milliseconds apart, so poll without a pause.
        let until = clock::now() + TIMEOUT;
        let is_published = || {
            let (_, body) = node.ask("GET", "/history", "")?;
            let entries: Vec<serde_json::Value> = serde_json::from_str(&body).ok()?;
            Some(entries.last()?[0] == opened - 1)
        };
        while is_published() != Some(true) {
            assert!(clock::now() < until, "timeline {opened} is not published");
        }
        let recorded = former_primary::read_opener(&node.data());
        assert_eq!(recorded.map(|(timeline, _)| timeline.0), Some(opened));
        cluster.await_healthy();
    }
}

#[test]
fn a_primary_of_another_cluster_does_not_keep_the_members_from_electing_one() {
    short_lease();
    let foreign = foreign();
    let mut cluster = Cluster::start(3);
    let old = cluster.await_primary();
    cluster.nodes[old].query("CREATE TABLE orders ()");
    cluster.nodes[old].kill();
    hand_over(&cluster.nodes[old], &foreign.nodes[0]);
    let new = cluster.await_other(old, TIMEOUT);
    cluster.await_healthy();
    let node = &cluster.nodes[new];
    let tables = "SELECT count(*) FROM pg_class WHERE relname IN ('orders', 'theirs')";
    assert_eq!(node.query(tables), "1");
    // The lost member returns at a new address and follows the new leader.
    let lost = &mut cluster.nodes[old];
    (lost.port, lost.rest) = (free_port(), free_port());
    lost.start();
    cluster.await_healthy();
    assert_eq!(timeline(&foreign.nodes[0]), 1, "nobody has touched it");
}
