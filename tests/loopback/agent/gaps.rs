//! The WAL archive stays whole across a change of leader, and a gap that has come about anyway is reported.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use testkit::members::{Member as _, Members as _};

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
    remove_old_wal(&cluster, old);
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

/// Restartpoints remove whatever no slot keeps, once the slots have followed the leader's position.
fn remove_old_wal(cluster: &Cluster, leader: usize) {
    for _ in 0..2 {
        cluster.nodes[leader].query("CHECKPOINT");
        await_replay(cluster, leader);
        for at in cluster.others(leader) {
            let turns = || cluster.nodes[at].metric("howdah_loop_turns_total");
            let before = turns().unwrap();
            wait_until(
                "the standby has seen the leader's position",
                TIMEOUT,
                || turns() > Some(before + 2.0),
            );
            cluster.nodes[at].query("CHECKPOINT");
        }
    }
}

/// Members without a `restore_command`, whose archive is out of order until it is opened.
struct Outage {
    cluster: Cluster,
    archive: tempfile::TempDir,
    old: usize,
}

impl Outage {
    fn begin(use_slots: bool) -> Outage {
        Outage::among(2, use_slots)
    }

    fn among(members: usize, use_slots: bool) -> Outage {
        let archive = repository();
        let path = archive.path().display();
        let settings = format!(
            "{{ttl: 90, loop_wait: 1, retry_timeout: 30, maximum_lag_on_failover: 1073741824, postgresql: {{use_slots: {use_slots},
                parameters: {{wal_keep_size: 16MB, archive_mode: 'on', archive_command: 'test -e {path}/open && test ! -e {path}/%f && cp %p {path}/%f'}}}}}}"
        );
        let mut cluster = Cluster::prepare(members);
        for node in &mut cluster.nodes {
            let name = "PATRONI_BOOTSTRAP_DCS".to_owned();
            node.environment.insert(name, settings.clone());
            node.start();
        }
        wait_until("the standbys stream", TIMEOUT * 3, || {
            cluster.nodes.iter().filter(|it| it.streams()).count() == members - 1
        });
        let old = cluster.await_primary();
        Outage {
            cluster,
            archive,
            old,
        }
    }

    fn leader(&self) -> &Node {
        &self.cluster.nodes[self.old]
    }

    fn heir(&self) -> &Node {
        &self.cluster.nodes[self.cluster.others(self.old)[0]]
    }

    /// Fills some segments, and returns the name and content of every one since `initdb`. The first is older than the standby.
    fn backlog(&self) -> Vec<(String, Vec<u8>)> {
        let [_, _, last] = [(); 3].map(|()| fill_segment(self.leader()));
        let names = (1..).map(|number| format!("00000001{number:016X}"));
        let wal = self.leader().data().join("pg_wal");
        let read = |name: String| (name.clone(), fs::read(wal.join(name)).unwrap());
        names.take_while(|name| *name <= last).map(read).collect()
    }

    /// The segments that the heir has in a directory below `pg_wal`.
    fn copies(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.heir().data().join("pg_wal").join(directory));
        let entries = entries.into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name().into_string().unwrap());
        names.filter(|name| name.len() == 24).collect()
    }

    fn await_copies(&self, segments: &[(String, Vec<u8>)]) {
        wait_until("the standby has copies", TIMEOUT, || {
            let copies = self.copies("howdah-unarchived");
            segments.iter().all(|(name, _)| copies.contains(name))
        });
    }

    fn open(&self) {
        fs::write(self.archive.path().join("open"), "").unwrap();
    }

    /// The archive opens only once the former leader is a standby, so that it archives nothing itself.
    fn end_under_the_heir(&self) {
        remove_old_wal(&self.cluster, self.old);
        self.cluster.switchover(self.cluster.others(self.old)[0]);
        self.cluster.await_healthy();
        self.open();
    }

    fn await_archived(&self, segments: &[(String, Vec<u8>)]) {
        for (name, content) in segments {
            wait_until(&format!("the archive has {name}"), TIMEOUT, || {
                fs::read(self.archive.path().join(name)).is_ok_and(|it| it == *content)
            });
        }
    }
}

#[test]
fn a_leader_archives_wal_from_before_it_was_cloned() {
    let outage = Outage::begin(true);
    let segments = outage.backlog();
    outage.await_copies(&segments[..1]);
    outage.end_under_the_heir();
    outage.await_archived(&segments);
}

#[test]
fn a_leader_fetches_unarchived_wal_that_only_another_standby_has() {
    let outage = Outage::among(3, false);
    let bystander = &outage.cluster.nodes[outage.cluster.others(outage.old)[1]];
    let heir = outage.heir();
    heir.query("ALTER SYSTEM SET max_slot_wal_keep_size = 0");
    heir.query("SELECT pg_reload_conf()");
    let segments = outage.backlog();
    let first = &segments[0].0;
    let copy = bystander
        .data()
        .join("pg_wal/howdah-unarchived")
        .join(first);
    wait_until("only the other standby has a copy", TIMEOUT, || {
        copy.exists() && outage.copies("howdah-unarchived").is_empty()
    });
    // The former leader's own file cannot be fetched, as if its host were lost.
    fs::write(outage.leader().data().join("pg_wal").join(first), "").unwrap();
    outage.end_under_the_heir();
    outage.await_archived(&segments);
}

#[test]
fn a_standby_without_slots_keeps_what_the_archive_lacks_through_a_restart() {
    let outage = Outage::begin(false);
    let segments = outage.backlog();
    outage.await_copies(&segments);
    assert_eq!(outage.heir().ask("POST", "/restart", "{}").unwrap().0, 200);
    outage.cluster.await_healthy();
    outage.end_under_the_heir();
    outage.await_archived(&segments[1..]);
}

/// With `archive_mode: always` a leader publishes no position, like one that runs Patroni.
#[test]
fn the_wal_of_a_leader_that_publishes_nothing_is_archived() {
    let outage = Outage::begin(true);
    let leader = outage.leader();
    leader.query("ALTER SYSTEM SET archive_mode = always");
    leader.query("ALTER SYSTEM SET archive_command = 'false'");
    assert_eq!(leader.ask("POST", "/restart", "{}").unwrap().0, 200);
    outage.cluster.await_healthy();
    assert_eq!(leader.query("SHOW archive_mode"), "always");
    let segments = outage.backlog();
    outage.await_copies(&segments);
    outage.end_under_the_heir();
    outage.await_archived(&segments[1..]);
}

#[test]
fn copies_stay_within_their_limit_and_go_once_they_are_archived() {
    let outage = Outage::begin(false);
    outage.await_copies(&outage.backlog());
    let limit = r#"{"postgresql": {"parameters": {"max_slot_wal_keep_size": "32MB"}}}"#;
    outage.cluster.configure(limit);
    outage.heir().await_log("more than max_slot_wal_keep_size");
    assert_eq!(outage.copies("howdah-unarchived").len(), 2);
    outage.open();
    // A new segment wakes the archiver.
    fill_segment(outage.leader());
    wait_until("the copies are gone", TIMEOUT, || {
        outage.copies("howdah-unarchived").is_empty()
    });
}

/// A leader that dies while it archives leaves a part of a file, for which the command refuses the whole one. Returns that segment once the heir has
/// set it aside.
fn refused_segment(outage: &Outage) -> (String, Vec<u8>) {
    let refused = outage.backlog().pop().unwrap();
    let part = outage.archive.path().join(&refused.0);
    fs::write(&part, "a part").unwrap();
    outage.end_under_the_heir();
    let given_up = format!("accepts other files but refuses {}", refused.0);
    wait_until("the segment holds nothing up", TIMEOUT * 3, || {
        let last = outage.archive.path().join(fill_segment(outage.heir()));
        wait_until("the archive goes on", TIMEOUT, || last.exists());
        outage.heir().log().contains(&given_up)
    });
    assert_eq!(fs::read(&part).unwrap(), b"a part");
    refused
}

#[test]
fn a_refused_segment_is_kept_until_the_archive_takes_it() {
    let outage = Outage::begin(true);
    let refused = refused_segment(&outage);
    fs::remove_file(outage.archive.path().join(&refused.0)).unwrap();
    outage.await_archived(&[refused]);
    wait_until("the copy is gone", TIMEOUT, || {
        outage.copies("howdah-refused").is_empty()
    });
}

#[test]
fn a_refused_segment_outlives_the_leader_that_set_it_aside() {
    let outage = Outage::begin(true);
    let standby = outage.leader();
    outage.await_copies(&outage.backlog()[..1]);
    // Nothing can be fetched from the heir, as if it were lost right after it has set the segment aside.
    standby
        .query("ALTER FUNCTION pg_read_binary_file(text, bigint, bigint, boolean) RENAME TO gone");
    let refused = refused_segment(&outage);
    let copy = standby
        .data()
        .join("pg_wal/howdah-refused")
        .join(&refused.0);
    wait_until("the standby has a copy", TIMEOUT * 3, || copy.exists());
    // This standby has written the segment, and would archive the original.
    let wal = standby.data().join("pg_wal");
    fs::remove_file(wal.join(format!("archive_status/{}.ready", refused.0))).unwrap();
    fs::remove_file(wal.join(&refused.0)).unwrap();
    outage.cluster.switchover(outage.old);
    outage.cluster.await_healthy();
    let archived = outage.archive.path().join(&refused.0);
    fs::remove_file(&archived).unwrap();
    // Its other old segments come first, and are set aside only while the archive takes new ones.
    wait_until("the copy is archived", TIMEOUT * 3, || {
        let last = outage.archive.path().join(fill_segment(standby));
        wait_until("the archive goes on", TIMEOUT, || last.exists());
        fs::read(&archived).is_ok_and(|it| it == refused.1)
    });
}

#[test]
fn a_refused_segment_reaches_a_standby_that_is_cloned_later() {
    let outage = Outage::begin(true);
    let (name, content) = refused_segment(&outage);
    let standby = outage.leader();
    let old_data = standby.data().join("before-the-reinit");
    fs::write(&old_data, "").unwrap();
    let answer = standby.ask("POST", "/reinitialize", r#"{"force": true}"#);
    assert_eq!(answer.unwrap().0, 200);
    wait_until("the data is replaced", TIMEOUT, || !old_data.exists());
    outage.cluster.await_healthy();
    let copy = standby.data().join("pg_wal/howdah-refused").join(name);
    wait_until("the standby has a copy", TIMEOUT, || {
        fs::read(&copy).is_ok_and(|it| it == content)
    });
}

#[test]
fn a_leader_that_never_had_a_refused_segment_fetches_and_archives_it() {
    let outage = Outage::among(3, true);
    let refused = refused_segment(&outage);
    let next = outage.cluster.others(outage.old)[1];
    let node = &outage.cluster.nodes[next];
    // Its copy is of another history, and it cannot fetch another while it is a standby.
    let copy = node.data().join("pg_wal/howdah-refused").join(&refused.0);
    wait_until("the standby has a copy", TIMEOUT, || copy.exists());
    let heir = outage.heir();
    let reading = "FUNCTION pg_read_binary_file(text, bigint, bigint, boolean)";
    heir.query(&format!("ALTER {reading} RENAME TO gone"));
    await_replay(&outage.cluster, outage.cluster.await_primary());
    fs::write(&copy, "another history").unwrap();
    let _recycled = fs::remove_file(node.data().join("pg_wal").join(&refused.0));
    node.await_log("does not keep all unarchived WAL");
    outage.cluster.switchover(next);
    outage.cluster.await_healthy();
    node.query("ALTER FUNCTION pg_catalog.gone RENAME TO pg_read_binary_file");
    fs::remove_file(outage.archive.path().join(&refused.0)).unwrap();
    outage.await_archived(&[refused]);
    wait_until("the other copies are gone", TIMEOUT, || {
        outage.copies("howdah-refused").is_empty()
    });
}

/// The old leader archives its last segment while it stops, after it has published its position.
#[test]
fn a_planned_change_of_leader_fails_no_command() {
    let archive = repository();
    let mut cluster = archiving_to(archive.path(), false, "128MB");
    for stops in [false, true] {
        let old = cluster.await_primary();
        fill_segment(&cluster.nodes[old]);
        cluster.nodes[old].query("INSERT INTO sales VALUES (2)");
        if stops {
            cluster.nodes[old].stop();
        } else {
            cluster.switchover(cluster.others(old)[0]);
        }
        let node = &cluster.nodes[cluster.await_other(old, TIMEOUT)];
        cluster.await_healthy();
        let waiting = "SELECT count(*) FROM pg_ls_dir('pg_wal/archive_status') AS name WHERE name LIKE '%.inherited'";
        archive_everything(node);
        wait_until("nothing inherited is left", TIMEOUT, || {
            node.query(waiting) == "0"
        });
        assert!(!node.log().contains("is refused"), "{}", node.log());
    }
}

/// A leader that is killed cannot say what it has archived since it published its position.
#[test]
fn a_segment_that_the_archive_has_already_holds_nothing_up() {
    // With little WAL kept, a checkpoint passes the segment to PostgreSQL's archiver, which fails on it.
    for (restores, kept_wal) in [(true, "128MB"), (false, "128MB"), (false, "16MB")] {
        let archive = repository();
        let mut cluster = archiving_to(archive.path(), restores, kept_wal);
        let old = cluster.await_primary();
        fill_segment(&cluster.nodes[old]);
        cluster.nodes[old].signal(rustix::process::Signal::STOP);
        let last = archive.path().join(fill_segment(&cluster.nodes[old]));
        wait_until("the archive has it", TIMEOUT, || {
            last.metadata().is_ok_and(|it| it.len() == 16 << 20)
        });
        cluster.nodes[old].kill();
        let new = cluster.await_other(old, TIMEOUT);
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
