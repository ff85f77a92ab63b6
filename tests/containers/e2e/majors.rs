//! Tests the image of every major version of PostgreSQL that Debian 11 and later package, and of the next one. A leader and a replica must keep all
//! data through a switchover and a restart of both.

use testkit::members::Member as _;

use crate::cluster::{Cluster, Store, TIMEOUT};
use crate::docker::{Container, Lab, image_of_major, wait_until};

fn lives(major: u32) {
    let story = format!("major-{major}");
    let mut cluster = Cluster::start_without_waiting(&story, Store::Raft, 0, &[]);
    let image = image_of_major(major);
    for number in 1..=2 {
        let node = cluster.start_member_of(&image, number, 3, &[], &[]);
        cluster.nodes.push(node);
    }
    // A third voter keeps the store's majority while one of the two members restarts.
    let settings = cluster.settings(3, 3);
    let options: Vec<&str> = settings
        .iter()
        .filter(|line| line.contains("_RAFT_"))
        .flat_map(|line| ["-e", line])
        .collect();
    let command = ["howdah", "raft-controller"];
    cluster.lab.run("node3", &image, &options, &command);
    cluster.await_healthy();
    let old = cluster.primary().clone();
    let version = old.sql("show server_version_num").unwrap();
    assert_eq!(version.parse::<u32>().unwrap() / 10_000, major);
    old.sql("create table kept (v int)").unwrap();
    old.sql("insert into kept values (1)").unwrap();

    let target = cluster.others(&old)[0].clone();
    let body = serde_json::json!({"leader": old.name(), "candidate": target.name()});
    let (status, answer) = old.post("/switchover", &body.to_string());
    assert_eq!(status, 200, "{answer}");
    target.await_writable();
    cluster.await_healthy();
    target.sql("insert into kept values (2)").unwrap();

    // Restart one at a time. A member diverges if it is promoted and then stopped before the other has learned of the promotion.
    for node in &cluster.nodes {
        node.container.restart();
        cluster.await_healthy();
    }
    cluster
        .primary()
        .sql("insert into kept values (3)")
        .unwrap();
    let kept = cluster
        .primary()
        .sql("select v from kept order by v")
        .unwrap();
    assert_eq!(kept, "1\n2\n3");
}

#[test]
fn postgresql_13() {
    lives(13);
}

#[test]
fn postgresql_15() {
    lives(15);
}

#[test]
fn postgresql_17() {
    lives(17);
}

#[test]
fn postgresql_18() {
    lives(18);
}

#[test]
fn postgresql_19() {
    lives(19);
}

/// Follows the steps in `docs/move-in.md`.
#[test]
fn a_cluster_of_the_oldest_moves_to_the_newest_by_an_import() {
    let lab = Lab::new("import");
    let old = lab.run(
        "old",
        &image_of_major(13),
        &["-e", "POSTGRES_PASSWORD=before"],
        &[],
    );
    let in_database = |container: &Container, statement: &str| {
        container.exec(&["psql", "-XAtqU", "postgres", "-c", statement])
    };
    wait_until("the old server answers", TIMEOUT, || {
        old.exec(&["patronictl", "list"])
            .is_ok_and(|list| list.contains("running"))
    });
    old.exec(&["pgbench", "-qiU", "postgres", "postgres"])
        .or_else(|_| in_database(&old, "create table pgbench_accounts as select n as aid, n * 7 as abalance from generate_series(1, 100000) n"))
        .unwrap();
    let checksum =
        "select count(*), md5(string_agg(a::text, '' order by aid)) from pgbench_accounts a";
    let before = in_database(&old, checksum).unwrap();

    let new = lab.run(
        "new",
        &image_of_major(18),
        &[
            "-e",
            "PATRONI_SCOPE=shop",
            "-e",
            "PATRONI_IMPORT_FROM=postgresql://postgres:before@old",
        ],
        &[],
    );
    wait_until("the new server has everything", TIMEOUT, || {
        in_database(&new, checksum).is_ok_and(|after| after == before)
    });
    let version = in_database(&new, "show server_version_num").unwrap();
    assert!(version.starts_with("18"), "{version}");
}

#[test]
fn the_images_have_older_time_zones_jit_and_wal2json() {
    let lab = Lab::new("contents");
    for major in [17, 18] {
        let options = [
            "-ePOSTGRES_PASSWORD=word",
            "-ePATRONI_POSTGRESQL_PARAMETERS_WAL_LEVEL=logical",
        ];
        let server = lab.run(&format!("pg{major}"), &image_of_major(major), &options, &[]);
        wait_until("the server leads", TIMEOUT, || {
            server.exec(&["howdah", "healthcheck", "primary"]).is_ok()
        });
        let statements = "SET timezone = 'US/Eastern'; SELECT pg_jit_available() FROM pg_create_logical_replication_slot('changes', 'wal2json')";
        assert_eq!(
            server
                .exec(&["psql", "-XAtqU", "postgres", "-c", statements])
                .unwrap()
                .trim(),
            "t"
        );
    }
}
