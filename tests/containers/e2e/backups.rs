//! Backups as they depend on the image: its file system, and its release of pgBackRest.

use testkit::members::Member as _;

use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::docker::{docker, wait_until};

const WARNING: &str = "/backups is on the container's own file system";

/// Starts one member that backs up to `/backups`, and waits for its first backup.
fn backed_up(story: &str, has_volume: bool) -> Cluster {
    let mut cluster = Cluster::start_without_waiting(story, Store::LoneEtcd, 0, &[]);
    let mut settings = cluster.settings(1, 1);
    let (name, place) = match has_volume {
        true => ("backups", "/backups"),
        false => ("data", "/var/lib/postgresql/data"),
    };
    let more = ["-v", &format!("{}:{place}", cluster.lab.volume(name))];
    // A new cluster refuses such a repository, so this one exists before it gets it.
    if !has_volume {
        let first = cluster.run_member(1, &settings, &more);
        first.await_writable();
        first.container.stop();
        docker(&["rm", &first.container.full]);
    }
    settings.push("PATRONI_BACKUP_REPOSITORY=/backups".to_owned());
    let node = cluster.run_member(1, &settings, &more);
    wait_until("there is a backup", TIMEOUT, || {
        backups(&node).contains("\"label\"")
    });
    cluster.nodes.push(node);
    cluster
}

fn backups(node: &Node) -> String {
    let answer = node.get("/backups");
    answer.map(|(_, text)| text).unwrap_or_default()
}

#[test]
fn backups_without_a_volume_are_reported_everywhere() {
    let cluster = backed_up("no-backup-volume", false);
    let node = &cluster.nodes[0];
    wait_until("the API warns", TIMEOUT, || backups(node).contains(WARNING));
    wait_until("the log warns", TIMEOUT, || {
        node.container.logs().contains(WARNING)
    });
    for command in ["explain", "backup list"] {
        let said = node.container.shell(&format!("patronictl {command} 2>&1"));
        let said = said.unwrap();
        assert!(said.contains(WARNING), "{command}: {said}");
    }
}

/// From 2.51 on, pgBackRest writes nothing to standard error unless it is configured to.
#[test]
fn a_restore_that_fails_gives_pgbackrests_reason() {
    let cluster = backed_up("failed-restore", true);
    let node = &cluster.nodes[0];
    assert!(!backups(node).contains(WARNING));
    node.sql("select pg_create_restore_point('here')").unwrap();
    let damage = node.container.shell("rm /backups/backup/*/2*F/bundle/1");
    damage.unwrap();
    let (status, text) = node.post("/restore", r#"{"target_name": "here"}"#);
    assert_eq!(status, 202, "{text}");
    wait_until("the log names the missing file", TIMEOUT, || {
        let log = node.container.logs();
        let mut failures = log
            .lines()
            .filter(|line| line.contains("the cluster was not restored"));
        failures.any(|line| line.contains("bundle/1"))
    });
    assert!(node.is_primary());
}

/// Changes one row and makes a backup. Returns its label and the bytes that it stores.
fn after_a_change(node: &Node, kind: &str) -> Result<(String, u64), String> {
    node.sql("UPDATE orders SET n = n + 1 WHERE id = 7")
        .unwrap();
    node.container
        .shell(&format!("patronictl backup now --type {kind}"))?;
    let latest = node
        .container
        .shell("du -sb $(realpath /backups/backup/demo/latest)");
    let latest = latest.unwrap();
    let (bytes, path) = latest.split_once('\t').unwrap();
    Ok((
        path.rsplit('/').next().unwrap().to_owned(),
        bytes.parse().unwrap(),
    ))
}

/// A member with 20 MB of rows that do not compress, and a full backup of them.
fn with_orders(story: &str) -> Cluster {
    let cluster = backed_up(story, true);
    let fill = "CREATE TABLE orders WITH (autovacuum_enabled = off) AS SELECT id, 0 AS n, (SELECT string_agg(md5(random()::text || id || i), '') FROM generate_series(1, 25) i)
                FROM generate_series(1, 50000) id; SELECT count(*) FROM orders";
    // On a busy machine this takes longer than the tests' own client waits.
    let psql = ["psql", "-XU", "postgres", "-c", fill];
    cluster.nodes[0].container.exec(&psql).unwrap();
    cluster.nodes[0].sql("VACUUM FREEZE").unwrap();
    after_a_change(&cluster.nodes[0], "full").unwrap();
    cluster
}

const FEW_BLOCKS: u64 = 3 << 20;

#[test]
fn an_incremental_backup_stores_only_changed_blocks_if_all_members_can_restore_them() {
    let cluster = with_orders("block-backups");
    let node = &cluster.nodes[0];
    let (label, bytes) = after_a_change(node, "incr").unwrap();
    assert!(
        label.ends_with('I') && bytes < FEW_BLOCKS,
        "{label} has {bytes} bytes"
    );

    let small =
        r#"grep -E '"bi":.*"size":[0-9]{1,6},' /backups/backup/demo/latest/backup.manifest"#;
    node.container
        .shell(small)
        .expect_err("a bucket would get a request for each small file");

    // This member publishes nothing about its pgBackRest, like one with an older release.
    let other = cluster.run_member(2, &cluster.settings(2, 2), &[]);
    other.await_streaming();
    let (label, bytes) = after_a_change(node, "incr").unwrap();
    assert!(
        label.ends_with('I') && bytes > FEW_BLOCKS,
        "{label} has {bytes} bytes"
    );
    let extract = format!(
        "patronictl extract --to-backup {label} --database postgres --table orders --as restored"
    );
    node.container.shell(&extract).unwrap();
    assert_eq!(
        node.sql("SELECT count(*) || ' ' || sum(n) FROM restored.orders")
            .unwrap(),
        "50000 3"
    );
}

#[test]
fn a_full_backup_follows_an_incremental_one_that_cannot_read_its_base() {
    let cluster = with_orders("broken-base");
    let node = &cluster.nodes[0];
    let damage =
        "find /backups/backup/demo/latest/ -name '*.pgbi' -size +5M -exec truncate -s 1M {} +";
    node.container.shell(damage).unwrap();
    assert!(after_a_change(node, "incr").unwrap().0.ends_with('F'));
    assert!(after_a_change(node, "incr").unwrap().0.ends_with('I'));
}

#[test]
fn a_pgbackrest_that_is_too_old_neither_restores_a_backup_nor_builds_on_it() {
    let cluster = with_orders("old-pgbackrest");
    let node = &cluster.nodes[0];
    let older = r#"printf '#!/bin/sh\n[ "$1" != version ] || exec echo pgBackRest 2.54.2\nexec /usr/bin/pgbackrest "$@"\n' >/usr/local/bin/pgbackrest
                   chmod 755 /usr/local/bin/pgbackrest"#;
    docker(&["exec", "--user=0", &node.container.full, "sh", "-ec", older]);
    node.container.restart();
    node.await_writable();
    let restore = || {
        let newest = "$(basename $(realpath /backups/backup/demo/latest))";
        let extract = format!(
            "patronictl extract --to-backup {newest} --database postgres --table orders --as restored"
        );
        node.container.shell(&extract).map(drop)
    };
    let refusal = "needs pgBackRest 2.55.1 or later, and this member has 2.54.2";
    let refused = restore().unwrap_err();
    assert!(refused.contains(refusal), "{refused}");

    assert!(after_a_change(node, "incr").unwrap().0.ends_with('F'));
    node.await_log(refusal);
    restore().unwrap();
}
