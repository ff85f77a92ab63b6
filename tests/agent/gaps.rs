//! The WAL archive stays whole across a change of leader, and a gap that has come about anyway is reported.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::backups::{at, files, repository};
use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::copies::archive_everything;
use crate::restore::{ctl, restore_in_place};

/// A cluster with the archive command of PostgreSQL's manual, which refuses a second copy of a file.
fn archiving_to(archive: &Path, restores: bool, kept_wal: &str) -> Cluster {
    let archive = archive.display();
    let recovery = if restores {
        format!("recovery_conf: {{restore_command: 'cp {archive}/%f %p'}},")
    } else {
        String::new()
    };
    let settings = format!(
        "{{ttl: 5, loop_wait: 1, retry_timeout: 2, maximum_lag_on_failover: 1073741824, postgresql: {{use_pg_rewind: true, {recovery}
            parameters: {{wal_keep_size: {kept_wal}, archive_mode: 'on', archive_command: 'test ! -e {archive}/%f && cp %p {archive}/%f'}}}}}}"
    );
    Cluster::start_with(3, &[("PATRONI_BOOTSTRAP_DCS", &settings)])
}

/// Commits, and returns the name of the segment that is complete then.
fn fill_segment(node: &Node) -> String {
    node.query("CREATE TABLE IF NOT EXISTS sales (v int); INSERT INTO sales VALUES (1)");
    node.query("SELECT pg_walfile_name(pg_switch_wal())")
}

fn await_replay(cluster: &Cluster, leader: usize) {
    let end = cluster.nodes[leader].query("SELECT pg_current_wal_lsn()");
    for standby in cluster.others(leader) {
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        wait_until("the standby has everything", TIMEOUT, || {
            cluster.nodes[standby].query(&replayed) == "t"
        });
    }
}

#[test]
fn standbys_keep_what_the_archive_lacks_and_the_next_leader_archives_it() {
    let archive = repository();
    let mut cluster = archiving_to(archive.path(), true, "16MB");
    let old = cluster.await_primary();
    let first = fill_segment(&cluster.nodes[old]);
    wait_until("the archive works", TIMEOUT, || {
        archive.path().join(&first).exists()
    });
    let allow =
        |mode| fs::set_permissions(archive.path(), fs::Permissions::from_mode(mode)).unwrap();
    allow(0o500);
    let segments: Vec<String> = (0..5).map(|_| fill_segment(&cluster.nodes[old])).collect();
    // Restartpoints remove whatever no slot keeps, once the slots have followed the leader's position.
    for _ in 0..2 {
        let end = cluster.nodes[old].query("CHECKPOINT; SELECT pg_current_wal_lsn() - '0/0'");
        await_replay(&cluster, old);
        for standby in cluster.others(old).into_iter().map(|at| &cluster.nodes[at]) {
            let turns = standby
                .ask("GET", "/metrics", "")
                .map(|(_, page)| turns(&page))
                .unwrap();
            wait_until(&format!("{} has seen {end}", standby.name), TIMEOUT, || {
                standby
                    .ask("GET", "/metrics", "")
                    .is_some_and(|(_, page)| self::turns(&page) > turns + 2)
            });
            standby.query("CHECKPOINT");
        }
    }
    cluster.nodes[old].kill();
    let new = cluster.await_other(old, TIMEOUT);
    cluster.nodes[new].await_log("WAL of the last leader is waiting to be archived");
    allow(0o700);
    wait_until("the archive has the last leader's WAL", TIMEOUT, || {
        segments
            .iter()
            .all(|name| archive.path().join(name).exists())
    });
}

fn turns(page: &str) -> u64 {
    let line = page
        .lines()
        .find(|line| line.starts_with("howdah_loop_turns_total"))
        .unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

/// The old leader archives its last segment while it stops, after it has published its position.
#[test]
fn a_segment_that_the_archive_has_already_holds_nothing_up() {
    // With little WAL kept, a checkpoint passes the segment to PostgreSQL's archiver, which fails on it.
    for (restores, kept_wal) in [(true, "128MB"), (false, "128MB"), (false, "16MB")] {
        let archive = repository();
        let cluster = archiving_to(archive.path(), restores, kept_wal);
        let old = cluster.await_primary();
        fill_segment(&cluster.nodes[old]);
        cluster.nodes[old].query("INSERT INTO sales VALUES (2)");
        let new = cluster.others(old)[0];
        cluster.switchover(new);
        cluster.await_healthy();
        let node = &cluster.nodes[new];
        let waiting = "SELECT count(*) FROM pg_ls_dir('pg_wal/archive_status') AS name WHERE name LIKE '%.inherited'";
        wait_until("nothing inherited is left", TIMEOUT, || {
            let last = fill_segment(node);
            wait_until("the archive goes on", TIMEOUT, || {
                archive.path().join(&last).exists()
            });
            node.query(waiting) == "0"
        });
        assert!(
            kept_wal == "16MB" || node.query("SELECT failed_count FROM pg_stat_archiver") == "0"
        );
    }
}

#[test]
fn a_gap_splits_the_period_and_starts_a_backup() {
    let dir = repository();
    let cluster = Cluster::start_with(1, &[at(dir.path())]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    let earliest = node.backups()["earliest"].as_str().unwrap().to_owned();
    wait_until("the period has begun", TIMEOUT, || {
        node.query(&format!("SELECT clock_timestamp() > '{earliest}'")) == "t"
    });
    fill_segment(node);
    let before = node.query("SELECT clock_timestamp()");
    let [_, lost, _] = [(); 3].map(|()| fill_segment(node));
    archive_everything(node);
    let is_lost = |path: &std::path::PathBuf| {
        path.file_name()
            .unwrap()
            .to_str()
            .unwrap()
            .starts_with(&lost)
    };
    fs::remove_file(files(dir.path()).into_iter().find(is_lost).unwrap()).unwrap();

    node.await_backups(&["full", "incr"]);
    assert_eq!(
        node.backups()["ranges"].as_array().unwrap().len(),
        2,
        "{}",
        node.backups()
    );
    for command in [&["backup", "list"][..], &["explain"]] {
        let said = ctl(node, command).unwrap();
        assert!(
            said.contains(&format!("which begins with {lost}")),
            "{said}"
        );
    }
    let (_, page) = node.ask("GET", "/metrics", "").unwrap();
    assert!(
        page.lines()
            .any(|line| line.starts_with("howdah_archive_gaps{") && line.ends_with(" 1")),
        "{page}"
    );
    let to = node.backups()["ranges"][0]["to"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        node.query(&format!("SELECT '{to}'::timestamptz > '{before}'")),
        "t"
    );
    restore_in_place(node, &["--to-time", &to]).unwrap();
    assert_eq!(node.query("SELECT count(*) FROM sales"), "1");
}

#[test]
fn a_backup_with_damaged_pages_fails_its_command_and_is_passed_over() {
    let dir = repository();
    let cluster = Cluster::start_with(1, &[at(dir.path())]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE sales AS SELECT generate_series(1, 10000) AS v");
    node.query("CHECKPOINT");
    let file = node
        .data()
        .join(node.query("SELECT pg_relation_filepath('sales')"));
    let mut bytes = fs::read(&file).unwrap();
    bytes[12_000..12_100].fill(0xAA);
    fs::write(&file, bytes).unwrap();
    let refused = ctl(node, &["backup", "now", "--type", "full"]).unwrap_err();
    assert!(refused.contains("has damaged pages"), "{refused}");

    let position = node.query("SELECT pg_current_wal_lsn()");
    restore_in_place(node, &["--to-lsn", &position]).unwrap();
    assert_eq!(node.query("SELECT sum(v) FROM sales"), "50005000");
}
