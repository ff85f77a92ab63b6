//! Repositories that have lost history files, WAL or their files' times, or that another cluster has used.

use std::fs;
use std::path::Path;

use serde_json::json;
use testkit::members::Member as _;

use crate::backups::{at, files, repository};
use crate::cluster::{Cluster, Node, TIMEOUT, give, wait_until};
use crate::copies::archive_everything;
use crate::restore::ctl;
use crate::stanzas::{WORDS, await_writes, restored, stored_member, write};

const FEW: [(&str, &str); 2] = [
    ("PATRONI_BACKUP_KEEP", "1"),
    ("PATRONI_BACKUP_KEEP_DAYS", "0"),
];

fn restore(node: &Node, target: &[&str]) -> Result<String, String> {
    ctl(node, &[&["restore", "--force"], target].concat())?;
    fs::remove_dir_all(node.dir.join("data.before-restore")).unwrap();
    await_writes(node);
    Ok(node.query(WORDS))
}

const UNSCHEDULED: (&str, &str) = ("PATRONI_BACKUP_SCHEDULE", "off");

fn restart(node: &mut Node) {
    node.stop();
    node.start();
    await_writes(node);
}

/// Makes the last restore look like one from before version 0.3.0, whose history file does not say where the abandoned WAL ends.
fn remove_noted_end(node: &Node, dir: &Path) {
    let mut histories = [files(&node.data().join("pg_wal")), files(dir)].concat();
    histories.retain(|it| it.ends_with("00000002.history"));
    assert_eq!(histories.len(), 2);
    for file in histories {
        let text = fs::read_to_string(&file).unwrap();
        let (note, entry) = text.split_once('\n').unwrap();
        assert!(note.starts_with("# The next entry is a restore"), "{text}");
        fs::write(file, entry).unwrap();
    }
}

/// Keeps a backup with the word `old`, and lets everything expire up to one on timeline 3 with `new` too. Returns the kept one's label.
fn outlive_a_backup(node: &mut Node) -> String {
    write(node, "old");
    let kept = node.back_up();
    ctl(node, &["backup", "keep", &kept]).unwrap();
    for _ in 0..2 {
        node.stop();
        fs::write(node.data().join("standby.signal"), "").unwrap();
        give(&node.data().join("standby.signal"));
        node.start();
        await_writes(node);
    }
    write(node, "new");
    node.back_up();
    kept
}

#[test]
fn a_cluster_that_a_release_has_taken_to_a_lower_timeline_keeps_its_backups_and_is_told() {
    let (dir, variables) = (repository(), [FEW[0], FEW[1], UNSCHEDULED]);
    let mut cluster = stored_member("8a725f0b/lower-timeline.tar.xz", dir.path(), &variables);
    let (node, later) = (&mut cluster.nodes[0], "20270105-041429F");
    node.start();
    await_writes(node);
    assert_eq!(node.query(WORDS), "old");
    node.back_up();
    node.back_up();
    write(node, "since");
    assert!(dir.path().join("backup/demo").join(later).exists());
    assert!(ctl(node, &["backup", "list"]).unwrap().contains(later));
    let refusal = restore(node, &["--undo"]).unwrap_err();
    let remedy: Vec<&str> = refusal
        .split('`')
        .nth(1)
        .expect(&refusal)
        .split(' ')
        .collect();
    assert_eq!(restore(node, &remedy).unwrap(), "new old");
    write(node, "again");
    assert_eq!(restored(dir.path(), &[]).unwrap(), "again new old");
    assert_eq!(restore(node, &["--undo"]).unwrap(), "old since");
}

#[test]
fn a_kept_backup_outlives_its_own_restore() {
    let dir = repository();
    let mut cluster = Cluster::start_with(1, &[at(dir.path()), FEW[0], FEW[1], UNSCHEDULED]);
    let node = &mut cluster.nodes[0];
    let kept = outlive_a_backup(node);
    assert_eq!(restore(node, &["--to-backup", &kept]).unwrap(), "old");
    write(node, "between");
    node.back_up();
    assert_eq!(node.backups()["gaps"], json!([]));
    assert_eq!(node.backups()["ranges"].as_array().unwrap().len(), 1);
    assert!(
        restore(node, &["--undo"])
            .unwrap_err()
            .contains("have expired")
    );
    assert_eq!(restore(node, &["--to-backup", &kept]).unwrap(), "old");
    write(node, "last");
    assert_eq!(restore(node, &["--undo"]).unwrap(), "between old");
}

#[test]
fn an_undo_changes_nothing_unless_it_reaches_the_end() {
    let dir = repository();
    let mut cluster = Cluster::start_with(1, &[at(dir.path()), UNSCHEDULED]);
    let node = &mut cluster.nodes[0];
    write(node, "a");
    let label = node.back_up();
    write(node, "b");
    for word in ["c", "d"] {
        write(node, "filler");
        let lost = node.query("SELECT pg_walfile_name(pg_create_restore_point('lost'))");
        write(node, word);
        let before = node.query(WORDS);
        assert_eq!(restore(node, &["--to-backup", &label]).unwrap(), "a");
        let is_noted = word == "d";
        if !is_noted {
            archive_everything(node);
            remove_noted_end(node, dir.path());
        }
        restart(node);
        let mut end = files(&dir.path().join("archive"));
        end.retain(|it| {
            it.file_name()
                .unwrap()
                .to_str()
                .is_some_and(|name| name.starts_with(&lost[..8]) && *name >= *lost)
        });
        let hidden = |it: &Path| dir.path().join(it.file_name().unwrap());
        end.iter()
            .for_each(|it| fs::rename(it, hidden(it)).unwrap());
        let refusal = restore(node, &["--undo"]).unwrap_err();
        let (written, _) = refusal
            .split_once("but the archive ends at")
            .expect(&refusal);
        assert_eq!(written.contains(" on timeline "), is_noted, "{refusal}");
        assert_eq!(node.query(WORDS), "a");
        end.iter()
            .for_each(|it| fs::rename(hidden(it), it).unwrap());
        assert_eq!(restore(node, &["--undo"]).unwrap(), before);
    }
    assert!(!node.log().contains("no member has"));
}

#[test]
fn wal_dates_a_restore_whatever_time_its_history_file_has() {
    let dir = repository();
    let cluster = Cluster::start_with(1, &[at(dir.path()), UNSCHEDULED]);
    let node = &cluster.nodes[0];
    let a_second_later = || {
        let then = node.query("SELECT now() + '1 s'");
        wait_until("the second ends", TIMEOUT, || {
            node.query(&format!("SELECT now() > '{then}'")) == "t"
        });
        then
    };
    write(node, "a");
    let label = node.back_up();
    write(node, "discarded");
    let before = a_second_later();
    restore(node, &["--to-backup", &label]).unwrap();
    let after = a_second_later();
    write(node, "later");
    let history = files(dir.path())
        .into_iter()
        .find(|it| it.ends_with("00000002.history"))
        .unwrap();
    for (seconds, time, words) in [(4_000_000_000, after, "a"), (1, before, "a discarded")] {
        let copied = std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
        fs::File::open(&history)
            .unwrap()
            .set_modified(copied)
            .unwrap();
        assert_eq!(
            restored(dir.path(), &[("PATRONI_RESTORE_TARGET_TIME", &time)]).unwrap(),
            words
        );
    }
}

#[test]
fn an_unrelated_repository_is_left_out_but_one_that_is_away_holds_the_wal() {
    let (theirs, own) = (repository(), repository());
    let other = Cluster::start_with(1, &[at(theirs.path())]);
    other.nodes[0].await_backups(&["full"]);
    write(&other.nodes[0], "theirs");
    drop(other);
    let stanza = || ["archive", "backup"].map(|it| files(&theirs.path().join(it)));
    let untouched = stanza();
    let mut cluster = Cluster::start_with(1, &[at(own.path()), ("PGBACKREST_ARCHIVE_ASYNC", "y")]);
    let node = &mut cluster.nodes[0];
    node.await_backups(&["full"]);
    let second = ("PGBACKREST_REPO2_PATH", own.path().to_str().unwrap());
    for (name, value) in [at(theirs.path()), second] {
        node.environment.insert(name.to_owned(), value.to_owned());
    }
    restart(node);
    write(node, "own");
    node.back_up();
    assert!(
        ctl(node, &["backup", "list"])
            .unwrap()
            .contains("Repository 1 is left out")
    );

    for (away, word) in [(&own, "x"), (&theirs, "y")] {
        let mode = |mode| {
            fs::set_permissions(away, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap()
        };
        node.stop();
        mode(0);
        node.start();
        await_writes(node);
        node.query(&format!(
            "SELECT pg_stat_reset_shared('archiver'); INSERT INTO words VALUES ('{word}')"
        ));
        node.query("SELECT pg_switch_wal()");
        wait_until("the WAL is held", TIMEOUT, || {
            node.query("SELECT failed_count > 1 AND archived_count = 0 FROM pg_stat_archiver")
                == "t"
        });
        if word == "y" {
            let later = node.query(
                "SELECT pg_walfile_name(pg_switch_wal()) FROM pg_create_restore_point('later')",
            );
            wait_until(
                "the cluster's own repository gets later WAL too",
                TIMEOUT,
                || {
                    files(own.path())
                        .iter()
                        .any(|it| it.to_string_lossy().contains(&later))
                },
            );
        }
        mode(0o700);
        node.back_up();
    }
    assert_eq!(stanza(), untouched);
    let copy = crate::copies::copy_of(theirs.path(), "copy", &[second]);
    await_writes(&copy.nodes[0]);
    assert_eq!(copy.nodes[0].query(WORDS), "own x y");
}
