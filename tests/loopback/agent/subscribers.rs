//! Restores and copies of clusters with logical subscriptions. A publisher sends each change only once.

use std::fs;
use std::path::Path;

use serde_json::Value;
use testkit::members::{Member as _, Members as _};

use crate::backups::{at, files, repository};
use crate::cluster::{Cluster, Node, TIMEOUT, give, wait_until};
use crate::copies::{RESTORED, archive_everything, copy_of};
use crate::restore::restore_in_place;

/// The publisher's settings. `ignore_slots` keeps the agent from dropping the subscriber's slot while it is inactive.
const PUBLISHER: &str = "{ttl: 5, loop_wait: 1, retry_timeout: 2, ignore_slots: [{name: sold}], postgresql: {parameters: {wal_level: logical}}}";

/// Starts a publisher, and a subscriber with backups in `dir`.
fn pair(dir: &Path) -> (Cluster, Cluster) {
    let publisher = Cluster::start_with(1, &[("PATRONI_BOOTSTRAP_DCS", PUBLISHER)]);
    let subscriber = Cluster::start_with(1, &[at(dir)]);
    let (from, to) = (&publisher.nodes[0], &subscriber.nodes[0]);
    from.query("CREATE TABLE sales (v int); CREATE PUBLICATION sold FOR TABLE sales");
    to.query("CREATE TABLE sales (v int)");
    to.query(&format!(
        "CREATE SUBSCRIPTION sold CONNECTION 'host=127.0.0.1 port={} user=postgres password=super dbname=postgres' PUBLICATION sold",
        from.port
    ));
    (publisher, subscriber)
}

fn sell(node: &Node, row: u32) {
    node.query(&format!("INSERT INTO sales VALUES ({row})"));
}

fn sold(node: &Node) -> String {
    let all = "SELECT string_agg(v::text, ' ' ORDER BY v) FROM sales";
    node.sql(all).unwrap_or_default()
}

#[track_caller]
fn await_sold(node: &Node, rows: &str) {
    let what = format!("the subscriber has {rows}");
    wait_until(&what, TIMEOUT, || sold(node) == rows);
}

/// Any change that the publisher sent to the restored cluster would be missing after the undo.
#[test]
fn a_subscriber_that_was_restored_by_mistake_misses_nothing() {
    let dir = repository();
    let (publisher, subscriber) = pair(dir.path());
    let (from, to) = (&publisher.nodes[0], &subscriber.nodes[0]);
    to.await_backups(&["full"]);
    sell(from, 1);
    await_sold(to, "1");
    let then = to.query("SELECT clock_timestamp()");
    sell(from, 2);
    await_sold(to, "1 2");
    let said = restore_in_place(to, &["--to-time", &then]).unwrap();
    assert!(
        said.contains("the subscriptions sold in postgres"),
        "{said}"
    );
    sell(from, 3);
    subscriber.await_healthy();
    assert_eq!(to.query("SELECT subenabled FROM pg_subscription"), "f");
    assert_eq!(sold(to), "1");

    to.await_backups(&["full", "incr"]);
    fs::remove_dir_all(to.dir.join("data.before-restore")).unwrap();
    restore_in_place(to, &["--undo"]).unwrap();
    subscriber.await_healthy();
    to.query("ALTER SUBSCRIPTION sold ENABLE");
    await_sold(to, "1 2 3");
}

#[test]
fn a_copy_of_a_subscriber_takes_nothing_from_it() {
    let dir = repository();
    let (publisher, mut subscriber) = pair(dir.path());
    let from = &publisher.nodes[0];
    let to = &mut subscriber.nodes[0];
    sell(from, 1);
    await_sold(to, "1");
    to.await_backups(&["full"]);
    archive_everything(to);
    assert!(to.stop().success());
    sell(from, 2);

    let copy = copy_of(dir.path(), "copy", &[]);
    let node = &copy.nodes[0];
    wait_until("the copy leads", RESTORED, || node.is_primary());
    node.await_log("these subscriptions are disabled: sold in postgres");
    assert_eq!(node.query("SELECT subenabled FROM pg_subscription"), "f");
    assert_eq!(node.query("SHOW max_logical_replication_workers"), "4");
    to.start();
    await_sold(to, "1 2");
    assert_eq!(sold(node), "1");
}

/// The backup includes everything by which the original affects other systems: subscriptions, event triggers and shell commands.
#[test]
fn a_restore_that_is_tried_does_nothing_outside() {
    let dir = repository();
    let (publisher, mut subscriber) = pair(dir.path());
    let from = &publisher.nodes[0];
    let to = &mut subscriber.nodes[0];
    sell(from, 1);
    await_sold(to, "1");
    to.await_backups(&["full"]);
    let outside = tempfile::tempdir().unwrap();
    give(outside.path());
    let touch = |name: &str| format!("touch {}", outside.path().join(name).display());
    to.query(&format!(
        "CREATE FUNCTION tell() RETURNS event_trigger LANGUAGE plpgsql AS
         $$ BEGIN COPY (SELECT 1) TO PROGRAM 'cat > {}'; END $$",
        outside.path().join("told").display()
    ));
    to.query("CREATE EVENT TRIGGER tell ON ddl_command_end EXECUTE FUNCTION tell()");
    to.query("ALTER EVENT TRIGGER tell ENABLE ALWAYS");
    // The original is not reloaded, so these settings only affect the backup.
    for (name, value) in [
        ("recovery_end_command", touch("recovered")),
        ("archive_cleanup_command", touch("cleaned")),
        ("synchronous_standby_names", "nobody".to_owned()),
    ] {
        to.query(&format!("ALTER SYSTEM SET {name} = '{value}'"));
    }
    let (status, text) = to.ask("POST", "/backup", r#"{"type": "full"}"#).unwrap();
    assert_eq!(status, 202, "{text}");
    to.await_backups(&["full", "full"]);
    to.query("ALTER SYSTEM RESET ALL");
    // The publisher sends row 2 to whichever subscriber connects next, and the trial restore must not take it.
    to.query("ALTER SUBSCRIPTION sold DISABLE");
    assert!(to.stop().success());
    sell(from, 2);
    for done in files(outside.path()) {
        fs::remove_file(done).unwrap();
    }

    let (name, every_minute) = ("PATRONI_BACKUP_TRIAL_SCHEDULE", "* * * * *");
    to.environment
        .insert(name.to_owned(), every_minute.to_owned());
    to.start();
    wait_until("a restore was tried", RESTORED, || {
        to.backups()["trial"].is_object()
    });
    let told = to.backups();
    assert_eq!(told["trial"]["failed"], Value::Null, "{told}");
    let done: Vec<_> = files(outside.path());
    assert!(done.is_empty(), "{done:?}");
    to.query("ALTER SUBSCRIPTION sold ENABLE");
    await_sold(to, "1 2");
}

/// A copy's scheduled jobs would reach the same servers and people as the original's.
#[test]
fn jobs_go_on_in_a_copy_only_if_it_replaces_the_original() {
    let dir = repository();
    let loading = (
        "PATRONI_BOOTSTRAP_DCS",
        "{ttl: 5, loop_wait: 1, retry_timeout: 2, postgresql: {parameters: {shared_preload_libraries: pg_cron, cron.use_background_workers: 'on'}}}",
    );
    let original = Cluster::start_with(1, &[at(dir.path()), loading]);
    let node = &original.nodes[0];
    let outside = tempfile::tempdir().unwrap();
    give(outside.path());
    let sent = outside.path().join("sent");
    node.query("CREATE EXTENSION pg_cron");
    node.query(&format!(
        "SELECT cron.schedule('@reboot', $$COPY (SELECT current_setting('cluster_name')) TO PROGRAM 'cat >> {}'$$)",
        sent.display()
    ));
    node.await_backups(&["full"]);
    archive_everything(node);

    let copy = copy_of(dir.path(), "copy", &[loading]);
    let beside = &copy.nodes[0];
    wait_until("the copy leads", RESTORED, || beside.is_primary());
    beside.await_log("these jobs of pg_cron in postgres are disabled");
    assert_eq!(beside.query("SELECT active FROM cron.job"), "f");
    let replaces = ("PATRONI_RESTORE_REPLACES", "on");
    let _heir = copy_of(dir.path(), "heir", &[loading, replaces]);
    wait_until("the job runs", RESTORED, || {
        fs::read_to_string(&sent).is_ok_and(|text| !text.is_empty())
    });
    let by = fs::read_to_string(&sent).unwrap();
    assert!(by.lines().all(|name| name == "heir"), "{by}");
}
