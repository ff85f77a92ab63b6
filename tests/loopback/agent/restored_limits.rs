//! Restores of data that needs more room than PostgreSQL's defaults or the present settings give it.

use serde_json::Value;
use testkit::members::{Member as _, Members as _};

use crate::backups::{at, repository};
use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::copies::{RESTORED, archive_everything, copy_of};
use crate::restore::{ctl, restore_in_place};

const CONTENTS: &str = "SELECT (SELECT count(*) FROM pg_replication_origin_status) || ' ' || count(*) FROM pg_prepared_xacts";
const LIMITS: &str = "SELECT current_setting('max_replication_slots') || ' ' || current_setting('max_prepared_transactions')";

fn set_limits(cluster: &Cluster, slots: u32, prepared: u32) {
    cluster.configure(&format!(
        r#"{{"postgresql": {{"parameters": {{"max_replication_slots": {slots}, "max_prepared_transactions": {prepared}}}}}}}"#
    ));
    let node = &cluster.nodes[0];
    wait_until("a restart is pending", TIMEOUT, || {
        node.about()["pending_restart"] == true
    });
    ctl(node, &["restart", "demo", "--force"]).unwrap();
    cluster.await_healthy();
    assert_eq!(node.query(LIMITS), format!("{slots} {prepared}"));
}

/// Records progress for replication origins, as subscriptions do, and prepares transactions.
fn fill(node: &Node, origins: u32, prepared: u32) {
    node.query("CREATE TABLE orders AS SELECT 1 AS id");
    node.query(&format!(
        "SELECT count(pg_replication_origin_create('o' || n)) FROM generate_series(1, {origins}) AS n"
    ));
    node.query(
        "SELECT count(pg_replication_origin_advance(roname, '0/1')) FROM pg_replication_origin",
    );
    let prepare = |n| format!("BEGIN; INSERT INTO orders VALUES (2); PREPARE TRANSACTION 't{n}';");
    node.query(&(0..prepared).map(prepare).collect::<String>());
}

#[test]
fn a_trial_and_a_copy_get_the_limits_of_the_backup() {
    let dir = repository();
    let mut cluster = Cluster::start_with(1, &[at(dir.path())]);
    cluster.nodes[0].await_backups(&["full"]);
    set_limits(&cluster, 30, 120);
    let node = &mut cluster.nodes[0];
    fill(node, 11, 100);
    node.query("CREATE TABLE locked (id int)");
    node.query("BEGIN; LOCK locked; PREPARE TRANSACTION 'it''s locked'");
    let (status, text) = node.ask("POST", "/backup", r#"{"type": "full"}"#).unwrap();
    assert_eq!(status, 202, "{text}");
    node.await_backups(&["full", "full"]);
    assert!(node.stop().success());
    let (name, every_minute) = ("PATRONI_BACKUP_TRIAL_SCHEDULE", "* * * * *");
    node.environment
        .insert(name.to_owned(), every_minute.to_owned());
    node.start();
    wait_until("a restore was tried", RESTORED, || {
        node.backups()["trial"].is_object()
    });
    assert_eq!(node.backups()["trial"]["failed"], Value::Null);

    let copy = copy_of(dir.path(), "copy", &[]);
    let node = &copy.nodes[0];
    wait_until("the copy leads", RESTORED, || node.is_primary());
    assert_eq!(node.query(CONTENTS), "11 101");
    assert_eq!(node.query(LIMITS), "30 120");
    assert!(!node.log().contains("which the data directory needs"));
}

/// Neither the backup nor any configuration shows what the WAL up to the target needs.
#[test]
fn limits_that_were_raised_after_the_backup_and_lowered_again_stop_no_restore() {
    let dir = repository();
    let cluster = Cluster::start_with(1, &[at(dir.path())]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    set_limits(&cluster, 30, 5);
    fill(node, 12, 1);
    node.query("SELECT pg_create_restore_point('then')");
    node.query("ROLLBACK PREPARED 't0'");
    node.query("SELECT count(pg_replication_origin_drop(roname)) FROM pg_replication_origin");
    set_limits(&cluster, 10, 0);
    node.query("DROP TABLE orders");
    archive_everything(node);

    let extract = "extract --to-name then --database postgres --table orders";
    ctl(node, &extract.split(' ').collect::<Vec<_>>()).unwrap();

    let target = ("PATRONI_RESTORE_TARGET_NAME", "then");
    let replaces = ("PATRONI_RESTORE_REPLACES", "on");
    let successor = copy_of(dir.path(), "heir", &[target, replaces]);
    let heir = &successor.nodes[0];
    wait_until("the successor leads", RESTORED, || heir.is_primary());
    restore_in_place(node, &["--to-name", "then"]).unwrap();
    cluster.await_healthy();
    for node in [heir, node] {
        assert_eq!(node.query(CONTENTS), "12 1");
        assert_eq!(node.query(LIMITS), "12 1");
        node.await_log("max_replication_slots = 12, which the data directory needs");
        node.query("COMMIT PREPARED 't0'");
        assert_eq!(node.query("SELECT sum(id) FROM orders"), "3");
    }
}
