//! Changes to the dynamic configuration reach all members of a running cluster.

use testkit::members::Member as _;

use crate::cluster::{Cluster, Store, TIMEOUT};
use crate::docker::wait_until;

#[test]
fn a_parameter_reaches_every_member() {
    let cluster = Cluster::start("settings", Store::Raft, 2, &[]);
    let standby = cluster.others(cluster.primary())[0].clone();
    let (status, answer) = standby.patch(
        "/config",
        r#"{"postgresql": {"parameters": {"work_mem": "7MB"}}}"#,
    );
    assert_eq!(status, 200, "{answer}");
    for node in &cluster.nodes {
        wait_until(&format!("{} uses it", node.name()), TIMEOUT, || {
            node.sql("show work_mem").is_ok_and(|found| found == "7MB")
        });
    }
}

/// From PostgreSQL 17 on, a primary delays logical replication until the slots in `synchronized_standby_slots` have the changes. A primary has no
/// slot for itself, so its own name must be left out.
#[test]
fn logical_replication_goes_on_after_a_switchover() {
    let settings = "PATRONI_BOOTSTRAP_DCS={postgresql: {parameters: {wal_level: logical, synchronized_standby_slots: 'node1,node2'}}}";
    let cluster = Cluster::start("awaited-slots", Store::Raft, 2, &[settings]);
    let old = cluster.primary();
    let (status, answer) = old.post("/switchover", &format!(r#"{{"leader": "{}"}}"#, old.name()));
    assert_eq!(status, 200, "{answer}");
    let new = cluster.await_new_primary(old);
    cluster.await_healthy();
    let awaited = new.sql("show synchronized_standby_slots").unwrap();
    assert_eq!(awaited, old.name());
    new.sql(
        "select pg_create_logical_replication_slot('events', 'test_decoding', false, false, true)",
    )
    .unwrap();
    new.sql("create table event (id int)").unwrap();
    new.sql("insert into event values (1)").unwrap();
    let consume = "select count(*) > 0 from pg_logical_slot_get_changes('events', null, null)";
    assert_eq!(new.sql(consume).unwrap(), "t");
}

#[test]
fn a_slot_that_asks_for_failover_survives_a_switchover() {
    let settings = "PATRONI_BOOTSTRAP_DCS={keep_user_slots: true, postgresql: {parameters: {wal_level: logical}}}";
    let cluster = Cluster::start("failover-slot", Store::Raft, 2, &[settings]);
    let old = cluster.primary();
    let create =
        "select pg_create_logical_replication_slot('events', 'test_decoding', failover => true)";
    old.sql(create).unwrap();
    old.sql("create table event as select 4711 as id").unwrap();
    let copies = "select count(*) from pg_replication_slots where failover";
    wait_until("the standby has the slot", TIMEOUT, || {
        cluster.others(old)[0].sql(copies).is_ok_and(|it| it == "1")
    });
    cluster.await_healthy();
    let (status, answer) = old.post("/switchover", &format!(r#"{{"leader": "{}"}}"#, old.name()));
    assert_eq!(status, 200, "{answer}");
    let new = cluster.await_new_primary(old);
    cluster.await_healthy();
    let changes = new.sql("select data from pg_logical_slot_get_changes('events', null, null)");
    assert!(changes.unwrap().contains("4711"));
}

#[test]
fn paused_means_paused() {
    let cluster = Cluster::start("pause", Store::LoneEtcd, 2, &[]);
    let primary = cluster.primary().clone();
    let (status, answer) = primary.patch("/config", r#"{"pause": true}"#);
    assert_eq!(status, 200, "{answer}");
    wait_until("every member knows", TIMEOUT, || {
        cluster
            .nodes
            .iter()
            .all(|node| node.about()["pause"] == true)
    });
    primary.container.signal_postmaster("INT");
    wait_until("PostgreSQL is down", TIMEOUT, || {
        primary.sql("select 1").is_err()
    });
    let later = howdah_support::clock::now() + std::time::Duration::from_secs(8);
    wait_until("a ttl is over", TIMEOUT, || {
        howdah_support::clock::now() > later
    });
    assert!(
        cluster.nodes.iter().all(|node| !node.is_primary()),
        "nobody acts in pause"
    );
    let (status, answer) = primary.patch("/config", r#"{"pause": null}"#);
    assert_eq!(status, 200, "{answer}");
    cluster.await_healthy();
}
