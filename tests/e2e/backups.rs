//! Backups as they depend on the image: its file system, and its release of pgBackRest.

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
        first.await_primary();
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
