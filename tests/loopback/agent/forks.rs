//! Volumes that have continued alone, beside a cluster that is not lost.

use std::fs;
use std::process::Command;

use howdah_config::cluster_secret::ClusterSecret;
use rustix::process::Signal;
use testkit::members::Member as _;

use crate::best_copy::{
    ALL, app, await_leader, await_rows, copy_disk, insert, prepare, snapshot, start,
};
use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, as_database_user, give, wait_until};
use crate::restore::ctl;

const ALONE: [&str; 2] = ["continue-alone", "--force"];
const IS_NOT_LOST: &str = "the cluster that it was to replace is not lost";

fn superuser(node: &Node, statement: &str) -> Result<String, String> {
    let address = format!(
        "host={} port={} user=postgres",
        node.dir.display(),
        node.port
    );
    let mut psql = Command::new(format!("{PROGRAMS}/psql"));
    psql.args(["-wXqAt", &address, "-c", statement]);
    let output = as_database_user(psql.current_dir(&node.dir))
        .output()
        .unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// A cluster whose leader has continued alone and written one row. The others are stopped.
fn forked() -> (Cluster, [usize; 3]) {
    let (mut cluster, order @ [claimant, first, second]) = start();
    await_rows(&cluster, &ALL, "0");
    for at in [first, second] {
        cluster.nodes[at].kill();
    }
    let node = &cluster.nodes[claimant];
    wait_until("the command is accepted", TIMEOUT, || {
        ctl(node, &ALONE).is_ok()
    });
    wait_until("it writes on a new timeline", TIMEOUT, || {
        app(node, "SELECT pg_walfile_name(pg_current_wal_lsn())")
            .is_ok_and(|it| it.starts_with("00000002"))
    });
    await_leader(&cluster, &[claimant]);
    app(node, "INSERT INTO t VALUES (0)").unwrap();
    (cluster, order)
}

/// Starts the lost members, which write 100 rows.
fn go_on(cluster: &mut Cluster, lost: [usize; 2]) {
    for at in lost {
        cluster.nodes[at].start();
    }
    insert(&cluster.nodes[await_leader(cluster, &lost)]);
}

#[test]
fn a_drill_waits_beside_its_cluster_until_it_is_told_to_rejoin() {
    let (mut cluster, [drill, first, second]) = forked();
    cluster.nodes[drill].kill();
    go_on(&mut cluster, [first, second]);
    cluster.nodes[drill].start();
    cluster.nodes[drill].await_log(IS_NOT_LOST);
    insert(&cluster.nodes[await_leader(&cluster, &[first, second])]);
    let refusal = ctl(&cluster.nodes[first], &["rejoin", "--force"]).unwrap_err();
    assert!(refusal.contains("does not wait"), "{refusal}");

    ctl(&cluster.nodes[drill], &["rejoin", "--force"]).unwrap();
    await_rows(&cluster, &ALL, "200");
    assert!(
        cluster.nodes[drill]
            .dir
            .join("data.unrewindable/PG_VERSION")
            .exists()
    );
}

#[test]
fn a_survivor_that_meets_its_serving_cluster_stops_and_can_still_be_chosen() {
    let (mut cluster, [survivor, first, second]) = forked();
    cluster.nodes[survivor].signal_all(Signal::STOP);
    go_on(&mut cluster, [first, second]);
    let node = &mut cluster.nodes[survivor];
    node.signal_all(Signal::CONT);
    node.await_log(IS_NOT_LOST);
    wait_until("its server stops", TIMEOUT, || node.postmaster().is_none());
    await_rows(&cluster, &[first, second], "100");

    cluster.nodes.iter_mut().for_each(Node::kill);
    let node = &mut cluster.nodes[survivor];
    node.start();
    node.await_log(&format!("{IS_NOT_LOST}. "));
    ctl(node, &ALONE).unwrap();
    for at in [first, second] {
        cluster.nodes[at].start();
    }
    await_rows(&cluster, &ALL, "1");
    assert!(
        cluster.nodes[first]
            .dir
            .join("data.unrewindable/PG_VERSION")
            .exists()
    );
}

#[test]
fn a_copy_does_nothing_outside_until_it_replaces_the_original() {
    let logical = "{ignore_slots: [{name: sold}], postgresql: {parameters: {wal_level: logical}}}";
    let publisher = Cluster::start_with(1, &[("PATRONI_BOOTSTRAP_DCS", logical)]);
    let publisher = &publisher.nodes[0];
    publisher.query("CREATE TABLE sales (v int); CREATE PUBLICATION sold FOR TABLE sales");
    let outside = tempfile::tempdir().unwrap();
    give(outside.path());
    let touch = |name: &str| format!("touch {}", outside.path().join(name).display());
    let settings = format!(
        "{{postgresql: {{recovery_conf: {{restore_command: '{}; false'}}, parameters: {{archive_mode: 'on', archive_command: '{}', \
         shared_preload_libraries: pg_cron, cron.use_background_workers: 'on'}}}}}}",
        touch("restored"),
        touch("overridden"),
    );
    let secret = ClusterSecret::generate();
    let mut original = prepare(&secret);
    for node in &mut original.nodes {
        node.environment
            .insert("PATRONI_BOOTSTRAP_DCS".to_owned(), settings.clone());
        node.start();
    }
    let leader = &original.nodes[await_leader(&original, &ALL)];
    // The copy needs the dynamic configuration, which is stored after the server has started.
    leader.await_log("initialized a new cluster");
    let source = format!(
        "host=127.0.0.1 port={} user=postgres password=super",
        publisher.port
    );
    for statement in [
        "CREATE TABLE sales (v int)",
        "CREATE EXTENSION pg_cron",
        &format!(
            "CREATE SUBSCRIPTION sold CONNECTION '{source}' PUBLICATION sold WITH (copy_data = false)"
        ),
        &format!(
            "CREATE SUBSCRIPTION idle CONNECTION '{source}' PUBLICATION sold WITH (connect = false)"
        ),
        &format!(
            "SELECT cron.schedule('@reboot', $$COPY (SELECT WHERE false) TO PROGRAM '{}'$$)",
            touch("ran")
        ),
        &format!("ALTER SYSTEM SET archive_command = '{}'", touch("archived")),
    ] {
        superuser(leader, statement).unwrap();
    }
    let mut staging = prepare(&secret);
    let node = &mut staging.nodes[0];
    copy_disk(&snapshot(leader), &node.dir);
    original.nodes.iter_mut().for_each(Node::kill);
    let traces = || {
        fs::read_dir(outside.path())
            .unwrap()
            .map(|it| it.unwrap().path())
    };
    traces().for_each(|it| fs::remove_file(it).unwrap());
    publisher.query("INSERT INTO sales VALUES (1)");

    node.start();
    let said = ctl(node, &ALONE).unwrap();
    assert!(
        said.contains("ignores the original's archive_command, restore_command"),
        "{said}"
    );
    node.await_log("promoted self");
    node.kill();
    node.start();
    let node = &staging.nodes[await_leader(&staging, &[0])];
    let shows = |query: &str, value: &str| {
        wait_until(query, TIMEOUT, || {
            superuser(node, query).as_deref() == Ok(value)
        })
    };
    let enabled = "SELECT (SELECT count(*) FROM pg_subscription WHERE subenabled) + (SELECT count(*) FROM cron.job WHERE active)";
    shows(enabled, "0");
    shows("SHOW max_logical_replication_workers", "4");
    shows(
        "SELECT failed_count > 0 AND archived_count = 0 FROM pg_stat_archiver, pg_switch_wal()",
        "t",
    );
    ctl(node, &["continue-alone", "--copy", "--force"]).unwrap();
    shows(
        "SELECT least(archived_count, 1) FROM pg_stat_archiver, pg_switch_wal()",
        "1",
    );
    shows("SELECT count(*) FROM sales", "0");
    assert_eq!(traces().next(), None);

    ctl(node, &["continue-alone", "--replaces", "--force"]).unwrap();
    shows("SELECT count(*) FROM sales", "1");
    shows(enabled, "2");
    shows("SHOW archive_command", &touch("archived"));
}

/// The only disk of a cluster with backups, on a host with another name and with a WAL volume of 1 GB.
fn renamed(repository: &std::path::Path, command: impl Fn(&Node)) -> Cluster {
    let secret = ClusterSecret::generate();
    let (mut original, mut renamed) = (prepare(&secret), prepare(&secret));
    for node in original.nodes.iter_mut().chain(&mut renamed.nodes) {
        for (name, value) in [
            crate::backups::at(repository),
            ("PATRONI_BACKUP_SCHEDULE", "off"),
        ] {
            node.environment.insert(name.to_owned(), value.to_owned());
        }
    }
    original.nodes.iter_mut().for_each(Node::start);
    let leader = &original.nodes[await_leader(&original, &ALL)];
    wait_until("a backup is taken", TIMEOUT, || {
        ctl(leader, &["backup", "now"]).is_ok()
    });
    let node = &mut renamed.nodes[0];
    copy_disk(&snapshot(leader), &node.dir);
    drop(original);
    let volume = node.dir.join("wal");
    fs::create_dir(&volume).unwrap();
    renamed.mounted.push(Box::new(crate::small::Small::mount(
        &volume,
        "size=1g,mode=777",
    )));
    let mut moving = Command::new("sh");
    moving
        .args(["-c", "mv data/pg_wal wal && ln -s $PWD/wal/pg_wal data"])
        .current_dir(&node.dir);
    assert!(as_database_user(&mut moving).status().unwrap().success());
    node.start();
    command(node);
    wait_until("the copy has settled", TIMEOUT * 2, || {
        superuser(
            node,
            "SELECT current_setting('max_logical_replication_workers'), txid_current() > 0",
        )
        .as_deref()
            == Ok("4|t")
    });
    renamed
}

/// Has a presumed copy write this many segments and then replace its original. Returns whether the archive has got the first of them.
fn replaces_after(segments: usize, check: impl Fn(&Node)) -> bool {
    let dir = crate::backups::repository();
    let cluster = renamed(dir.path(), |node| drop(ctl(node, &ALONE).unwrap()));
    let node = &cluster.nodes[0];
    let switch = || {
        superuser(
            node,
            "SELECT pg_walfile_name(pg_switch_wal()) FROM pg_create_restore_point('filler')",
        )
        .unwrap()
    };
    let is_archived = |name: &str| {
        crate::backups::files(dir.path())
            .iter()
            .any(|it| it.to_string_lossy().contains(name))
    };
    let written: Vec<String> = (0..segments).map(|_| switch()).collect();
    check(node);
    superuser(node, "CHECKPOINT").unwrap();
    assert!(!is_archived(&written[0]));
    ctl(node, &["continue-alone", "--replaces", "--force"]).unwrap();
    node.await_log("no other cluster has answered");
    let next = switch();
    wait_until("archiving goes on", TIMEOUT, || is_archived(&next));
    let is_whole = is_archived(&written[0]);
    wait_until(
        "a gap, and only a gap, is followed by a full backup",
        TIMEOUT * 2,
        || {
            ctl(node, &["backup", "list", "-f", "tsv"])
                .is_ok_and(|it| it.matches("\tfull").count() == 2 - usize::from(is_whole))
        },
    );
    is_whole
}

#[test]
fn a_presumed_copy_keeps_its_wal_for_the_archive() {
    assert!(replaces_after(1, |node| node
        .await_log("is not archived: this cluster is a copy")));
}

#[test]
fn a_presumed_copy_discards_its_wal_at_a_tenth_of_the_volume() {
    assert!(!replaces_after(7, |node| {
        node.await_log("discards its unarchived WAL for good");
        wait_until("no WAL waits", TIMEOUT, || {
            superuser(
                node,
                "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'",
            )
            .as_deref()
                == Ok("0")
        });
    }));
}

#[test]
fn a_declared_copy_keeps_no_wal_even_without_its_repository() {
    let dir = crate::backups::repository();
    let cluster = renamed(dir.path(), |node| {
        fs::set_permissions(&dir, std::os::unix::fs::PermissionsExt::from_mode(0o000)).unwrap();
        ctl(node, &["continue-alone", "--copy", "--force"]).unwrap();
    });
    wait_until("the WAL is discarded", TIMEOUT, || {
        superuser(
            &cluster.nodes[0],
            "SELECT last_archived_wal LIKE '000000020%' FROM pg_stat_archiver, pg_switch_wal()",
        )
        .as_deref()
            == Ok("t")
    });
}
