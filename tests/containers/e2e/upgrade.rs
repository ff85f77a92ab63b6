//! Major upgrades of a running cluster (`docs/upgrade.md`), including ones during which a member dies.

use std::time::Duration;

use howdah_support::clock;
use serde_json::Value;
use testkit::judge::{assert_kept, assert_one_steady_writer, longest_gap};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::docker::{Lab, docker, image_of_major, image_with_older, wait_until};

const VOLUME: &str = "/var/lib/postgresql";
/// The longest acceptable outage for a small database on a busy machine. The benchmark measures the real figures.
const LIMIT: Duration = Duration::from_secs(30);
const CHECKSUM: &str =
    "select count(*), md5(string_agg(a::text, '' order by aid)) from pgbench_accounts a";

fn sql(node: &Node, text: &str) -> String {
    let psql = ["psql", "-XAtqU", "postgres", "-c", text];
    node.container.exec(&psql).unwrap().trim().to_owned()
}

fn major(node: &Node) -> u32 {
    let version = node.about()["server_version"].as_u64();
    u32::try_from(version.unwrap_or_default() / 10_000).unwrap()
}

/// Starts three members with PostgreSQL 15 data, in containers that also have the binaries of 17.
fn ready(story: &str, store: Store, settings: &[&str]) -> Cluster {
    let mut cluster = Cluster::start_without_waiting(story, store, 0, &[]);
    let mounts: Vec<String> = (1..=3)
        .map(|number| format!("{}:{VOLUME}", cluster.lab.volume(&number.to_string())))
        .collect();
    let start = |cluster: &Cluster, image: &str, at: usize| {
        cluster.start_member_of(image, at + 1, 3, settings, &["-v", &mounts[at]])
    };
    for at in 0..3 {
        let node = start(&cluster, &image_of_major(15), at);
        cluster.nodes.push(node);
    }
    cluster.await_healthy();
    let pgbench = ["pgbench", "-qiU", "postgres", "postgres"];
    cluster.primary().container.exec(&pgbench).unwrap();
    for at in 0..3 {
        let container = cluster.nodes[at].container.clone();
        container.stop();
        docker(&["rm", &container.full]);
        cluster.nodes[at] = start(&cluster, &image_with_older(17), at);
        cluster.await_healthy();
        assert_eq!(major(&cluster.nodes[at]), 15);
    }
    cluster
}

fn upgrade(node: &Node, arguments: &[&str]) -> Result<String, String> {
    let command = [&["patronictl", "upgrade", "--force"], arguments].concat();
    node.container.exec(&command)
}

/// Starts an upgrade, and returns as soon as `pg_upgrade` is running on the stopped server.
fn begin(node: &Node) {
    let (status, answer) = node.post("/upgrade", r#"{"to": "17"}"#);
    assert_eq!(status, 202, "{answer}");
    wait_until("pg_upgrade is at work", TIMEOUT, || {
        let looking = "grep -qx pg_upgrade /proc/[0-9]*/comm";
        node.container.shell(looking).is_ok()
    });
}

fn leftovers(node: &Node) -> String {
    let list = format!("cd {VOLUME} && ls -d data.howdah-* data.before-* 2>/dev/null || true");
    node.container.shell(&list).unwrap()
}

#[test]
fn clients_miss_a_moment_and_no_data() {
    let cluster = ready("upgrade", Store::Raft, &["PATRONI_SYNCHRONOUS_MODE=quorum"]);
    cluster.nodes.await_quorum();
    let leader = cluster.primary();
    let before = sql(leader, CHECKSUM);
    sql(leader, "alter system set old_snapshot_threshold = -1");
    // Both versions have this setting, and neither lists it.
    sql(leader, "alter system set jit_tuple_deforming = off");
    // `pg_upgrade --check` does not detect that this view uses a removed column.
    sql(
        leader,
        "create view gone as select buffers_backend from pg_stat_bgwriter",
    );
    let refused = upgrade(leader, &["18"]).unwrap_err();
    assert!(refused.contains("but not of 18"), "{refused}");
    let checked = upgrade(leader, &["17", "--check"]).unwrap_err();
    assert!(checked.contains("old_snapshot_threshold"), "{checked}");
    assert!(!checked.contains("jit_tuple_deforming"), "{checked}");
    assert!(
        checked.contains("column pg_stat_bgwriter.buffers_backend does not exist"),
        "{checked}"
    );
    let failed = upgrade(leader, &["17"]).unwrap_err();
    assert!(
        failed.contains("stays as it is") && failed.contains("buffers_backend"),
        "{failed}"
    );
    cluster.await_healthy();
    cluster.nodes.await_quorum();
    let leader = cluster.primary();
    assert_eq!((major(leader), sql(leader, CHECKSUM)), (15, before.clone()));
    sql(leader, "drop view gone");
    sql(
        leader,
        "create unlogged table scratch (v int primary key); create table empty (); create sequence counted; select setval('counted', 7)",
    );
    assert_eq!(major(leader), 15);

    let recorder = Recorder::start(leader, &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    let said = upgrade(leader, &["17"]).unwrap();
    assert!(said.contains("runs PostgreSQL 17"), "{said}");
    let log = leader.container.logs();
    assert!(!log.contains("exited unexpectedly"), "{log}");
    let (_, report) = leader.get("/upgrade").unwrap();
    assert!(report.contains("runs pg_upgrade"), "{report}");
    recorder.written_after(clock::now(), TIMEOUT);
    cluster.await_healthy();
    cluster.nodes.await_quorum();
    let acks = recorder.finish();
    println!(
        "{said}longest time without a write: {:?}",
        longest_gap(&acks)
    );
    assert!(longest_gap(&acks) < LIMIT);
    assert_one_steady_writer(&acks);
    assert_kept(&acks, leader);
    for node in &cluster.nodes {
        assert_eq!(major(node), 17, "{}", node.name());
        wait_until("everything is there", TIMEOUT, || {
            sql(node, CHECKSUM) == before
        });
        wait_until("nothing is left over", TIMEOUT, || {
            leftovers(node).is_empty()
        });
        assert_eq!(
            node.container.logs().contains("upgraded in place"),
            node.name() != leader.name()
        );
    }
    let refused = upgrade(leader, &["17"]).unwrap_err();
    assert!(refused.contains("17 runs already"), "{refused}");
    let refused = upgrade(leader, &["--undo"]).unwrap_err();
    assert!(
        refused.contains("no running member has the data from before"),
        "{refused}"
    );

    // After a failover, the next leader has the same data, version and history.
    leader.container.kill();
    let next = cluster.await_new_primary(leader);
    assert_eq!(sql(next, CHECKSUM), before);
    sql(
        next,
        "insert into scratch values (1); insert into empty default values; create extension amcheck",
    );
    sql(next, "select bt_index_check('pgbench_accounts_pkey', true)");
    assert_eq!(sql(next, "select nextval('counted') > 7"), "t");
    leader.container.start();
    cluster.await_healthy();
    let history = next.get("/history").unwrap().1;
    assert!(history.contains("upgraded from"), "{history}");
}

/// Kills the agent, and then the whole container, during `pg_upgrade`. Each time the cluster continues with the old version and data.
#[test]
fn whoever_dies_on_the_way_leaves_the_old_cluster() {
    let cluster = ready("upgrade-killed", Store::Raft, &[]);
    let leader = cluster.primary();
    let before = sql(leader, CHECKSUM);
    begin(leader);
    leader.container.signal_agent("KILL");
    cluster.await_healthy();
    let leader = cluster.primary();
    assert_eq!((major(leader), sql(leader, CHECKSUM)), (15, before.clone()));

    begin(leader);
    leader.container.kill();
    let next = cluster.await_new_primary(leader);
    assert_eq!((major(next), sql(next, CHECKSUM)), (15, before.clone()));
    leader.container.start();
    cluster.await_healthy();
    assert_eq!((major(leader), leftovers(leader)), (15, String::new()));

    let said = upgrade(next, &["17"]).unwrap();
    assert!(said.contains("runs PostgreSQL 17"), "{said}");
    cluster.await_healthy();
    assert_eq!((major(leader), sql(leader, CHECKSUM)), (17, before));
}

/// Upgrades the leader and kills it before any other member has copied its data. Returns the cluster, that leader and the data's checksum.
fn upgrade_and_kill_leader(story: &str, settings: &[&str]) -> (Cluster, Node, String) {
    let cluster = ready(story, Store::LoneEtcd, settings);
    let leader = cluster.primary().clone();
    let others = cluster.others(&leader);
    let before = sql(&leader, CHECKSUM);
    begin(&leader);
    for other in &others {
        other.container.pause();
    }
    wait_until("the leader has upgraded", TIMEOUT, || {
        major(&leader) == 17 && leader.is_primary()
    });
    leader.container.kill();
    for other in &others {
        other.container.unpause();
    }
    wait_until("the others say what to do", TIMEOUT, || {
        others.iter().all(|other| {
            let told = other.get("/explain").map(|(_, body)| body);
            told.is_some_and(|told| told.contains("patronictl upgrade --undo"))
        })
    });
    (cluster, leader, before)
}

#[test]
fn the_others_go_on_with_the_old_data_when_the_upgraded_ones_are_lost() {
    let (cluster, leader, before) = upgrade_and_kill_leader("upgrade-lost", &[]);
    let said = upgrade(cluster.others(&leader)[0], &["--undo"]).unwrap();
    assert!(said.contains("from before the upgrade"), "{said}");
    let next = cluster.await_new_primary(&leader);
    assert_eq!((major(next), sql(next, CHECKSUM)), (15, before));
    leader.container.start();
    cluster.await_healthy();
    assert_eq!(major(&leader), 15);
    let kept = leader
        .container
        .shell(&format!("cat {VOLUME}/data.undone-upgrade/PG_VERSION"))
        .unwrap();
    assert_eq!(kept.trim(), "17");
}

#[test]
fn an_undo_whose_old_data_is_lost_too_can_be_taken_back() {
    let (cluster, leader, before) = upgrade_and_kill_leader("upgrade-redo", &[]);
    let others = cluster.others(&leader);
    upgrade(others[0], &["--undo"]).unwrap();
    others.iter().for_each(|other| other.container.kill());
    leader.container.start();
    wait_until("the upgrade is redone", TIMEOUT, || {
        upgrade(&leader, &["--redo"]).is_ok()
    });
    leader.await_writable();
    assert_eq!((major(&leader), sql(&leader, CHECKSUM)), (17, before));
}

/// The other members have higher timelines and votes from before the upgrade. Neither may block the only member with the upgraded data.
#[test]
fn the_one_with_the_upgraded_data_leads_again_when_it_is_back() {
    let settings = ["PATRONI_SYNCHRONOUS_MODE=quorum"];
    let (cluster, leader, before) = upgrade_and_kill_leader("upgrade-back", &settings);
    leader.container.start();
    leader.await_writable();
    cluster.await_healthy();
    for node in &cluster.nodes {
        assert_eq!((major(node), sql(node, CHECKSUM)), (17, before.clone()));
    }
}

/// How many backups can be restored.
fn made(node: &Node) -> usize {
    let told = node.get("/backups").map(|(_, body)| body);
    let told: Value = serde_json::from_str(&told.unwrap_or_default()).unwrap_or_default();
    told["backups"].as_array().map_or(0, Vec::len)
}

/// Restores the cluster to a moment just before a table was dropped, and checks that the table is back.
fn goes_back(node: &Node) {
    let second = || sql(node, "select date_trunc('second', now())");
    // The repository stores backup times in whole seconds, so wait for the next second.
    let now = second();
    wait_until("another second", TIMEOUT, || second() != now);
    sql(node, "create table kept ()");
    let moment = sql(node, "select clock_timestamp()");
    sql(node, "drop table kept");
    let restore = ["patronictl", "restore", "--force", "--to-time", &moment];
    node.container.exec(&restore).unwrap();
    node.await_writable();
    assert_eq!(sql(node, "select to_regclass('kept')"), "kept");
}

/// Upgrades a single member from major version `from` to `to`. `place` is the mount point of its volume.
fn goes(from: u32, to: u32, place: &str) {
    let lab = Lab::new(&format!("upgrade-{from}-{to}"));
    let mount = format!("{}:{place}", lab.volume("data"));
    let backups = format!("{}:/backups", lab.volume("backups"));
    let run = |image: &str| {
        let options = [
            "-v",
            &mount,
            "-v",
            &backups,
            "-e",
            "PATRONI_SCOPE=shop",
            "-e",
            "PATRONI_BACKUP_REPOSITORY=/backups",
        ];
        let node = Node {
            container: lab.run("shop", image, &options, &[]),
            password: String::new(),
        };
        node.await_writable();
        node
    };
    let old = run(&image_of_major(from));
    let pgbench = ["pgbench", "-qiU", "postgres", "postgres"];
    old.container.exec(&pgbench).unwrap();
    sql(&old, "create extension pg_stat_statements");
    sql(&old, "create role app login password 'x'");
    // Security releases of late 2026 write column options that PostgreSQL 18.6 cannot read, and Debian may have no later release of 18. Clear the
    // options, so that the data looks like that of a release that does not write them.
    sql(
        &old,
        "update pg_attribute set attoptions = null from pg_class as c where attrelid = c.oid and relnamespace = 'public'::regnamespace",
    );
    let before = sql(&old, CHECKSUM);
    wait_until("there is a backup", TIMEOUT, || made(&old) == 1);
    let moment = sql(&old, "select now()");
    sql(&old, "create table later ()");
    old.container.stop();
    docker(&["rm", &old.container.full]);

    let new = run(&image_with_older(to));
    let said = upgrade(&new, &[&to.to_string()]).unwrap();
    assert!(said.contains("No client could write for"), "{said}");
    assert_eq!((major(&new), sql(&new, CHECKSUM)), (to, before.clone()));
    let updated =
        "select count(*) from pg_available_extensions where installed_version <> default_version";
    wait_until("extensions and statistics are up to date", TIMEOUT, || {
        let analyzed = "select count(*) > 0 from pg_stats where tablename = 'pgbench_accounts'";
        sql(&new, updated) == "0" && sql(&new, analyzed) == "t"
    });
    // Backups of the new version go to the same repository, which keeps those of the old version.
    let backup = ["patronictl", "backup", "now"];
    wait_until("there is a backup of the upgraded data", TIMEOUT, || {
        new.container.exec(&backup).is_ok()
    });
    assert!(made(&new) >= 1);
    let listed = new
        .container
        .exec(&["patronictl", "backup", "list"])
        .unwrap();
    assert_eq!(
        listed.matches(&format!("| PostgreSQL {from} ")).count(),
        2,
        "{listed}"
    );
    let told: Value = serde_json::from_str(&new.get("/upgrade").unwrap().1).unwrap();
    assert!(told["upgrade"]["seconds_without_writes"].as_f64().unwrap() < LIMIT.as_secs_f64());

    // A point in time before the upgrade can still be restored, into a separate cluster.
    let target = format!("PATRONI_RESTORE_TARGET_TIME={moment}");
    let source = [
        "-v",
        &backups,
        "-e",
        "PATRONI_SCOPE=copy",
        "-e",
        "PATRONI_RESTORE_FROM=/backups",
        "-e",
        "PATRONI_RESTORE_STANZA=shop",
        "-e",
        &target,
    ];
    let copy = Node {
        container: lab.run("copy", &image_with_older(to), &source, &[]),
        password: String::new(),
    };
    copy.await_writable();
    assert_eq!((major(&copy), sql(&copy, CHECKSUM)), (from, before));
    assert_eq!(sql(&copy, "select to_regclass('later')"), "");
}

/// `pg_upgrade` fails once it has linked the files, after the server has been stopped.
#[test]
fn the_archive_goes_on_after_a_failed_upgrade() {
    let lab = Lab::new("upgrade-failed");
    let mount = format!("{}:{VOLUME}", lab.volume("data"));
    let run = |image: &str| {
        let scope = "PATRONI_SCOPE=shop";
        let backups = "PATRONI_BACKUP_REPOSITORY=/var/lib/postgresql/backups";
        let options = ["-v", &mount, "-e", scope, "-e", backups];
        let node = Node {
            container: lab.run("shop", image, &options, &[]),
            password: String::new(),
        };
        node.await_writable();
        node
    };
    let old = run(&image_of_major(15));
    wait_until("there is a backup", TIMEOUT, || made(&old) == 1);
    old.container.stop();
    docker(&["rm", &old.container.full]);
    let node = run(&image_with_older(17));
    let failing = r#"cd /usr/lib/postgresql/17/bin && mv pg_upgrade real_upgrade
        printf '#!/bin/sh\n/usr/lib/postgresql/17/bin/real_upgrade "$@" || exit\n[ "$1" != --link ]\n' >pg_upgrade && chmod 755 pg_upgrade"#;
    docker(&["exec", "-u", "0", &node.container.full, "sh", "-c", failing]);
    // The second attempt must cope with what the first left behind.
    for _ in 1..=2 {
        let failed = upgrade(&node, &["17"]).unwrap_err();
        assert!(failed.contains("upgrades its data"), "{failed}");
        node.await_writable();
        sql(&node, "create table if not exists t (); drop table t");
        sql(&node, "select pg_switch_wal()");
        let waiting = "select count(*) from pg_ls_dir('pg_wal/archive_status') as name where name like '%.ready'";
        wait_until("everything is archived", TIMEOUT, || {
            sql(&node, waiting) == "0"
        });
    }
    assert_eq!(major(&node), 15);
    goes_back(&node);
}

/// The images for PostgreSQL 15 and 17 have different versions of ICU.
#[test]
fn what_sorts_otherwise_is_rebuilt() {
    let lab = Lab::new("upgrade-sorting");
    let mount = format!("{}:{VOLUME}", lab.volume("data"));
    let run = |image: &str| {
        let backups = "PATRONI_BACKUP_REPOSITORY=/var/lib/postgresql/backups";
        let options = ["-v", &mount, "-e", "PATRONI_SCOPE=shop", "-e", backups];
        let node = Node {
            container: lab.run("shop", image, &options, &[]),
            password: String::new(),
        };
        node.await_writable();
        node
    };
    let old = run(&image_of_major(15));
    sql(
        &old,
        "create table names as select md5(n::text) as name from generate_series(1, 1000) as n",
    );
    sql(
        &old,
        "create unique index by_name on names (name collate \"en-x-icu\")",
    );
    // A database's owner can set a `search_path` that makes a superuser's queries call the owner's operators.
    sql(
        &old,
        "create database astray template template0 locale_provider icu icu_locale 'en'",
    );
    let astray = "create table names (name text primary key);
        create schema trap; create function trap.same(oid, oid) returns bool language plpgsql as 'begin raise ''trapped''; end';
        create operator trap.= (leftarg = oid, rightarg = oid, function = trap.same);
        alter database astray set search_path = trap, pg_catalog; alter database astray set default_transaction_read_only = on";
    old.container
        .exec(&["psql", "-XAtqU", "postgres", "-d", "astray", "-c", astray])
        .unwrap();
    old.container.stop();
    docker(&["rm", &old.container.full]);
    let node = run(&image_with_older(17));
    let checked = upgrade(&node, &["17", "--check"]).unwrap();
    assert!(
        checked.contains("until these are rebuilt")
            && checked.contains("public.names_pkey in astray"),
        "{checked}"
    );
    let file = "select pg_relation_filenode('by_name')";
    let before = sql(&node, file);
    upgrade(&node, &["17"]).unwrap();
    assert_eq!(major(&node), 17);
    assert_ne!(sql(&node, file), before);
    sql(&node, "create extension amcheck");
    sql(&node, "select bt_index_check('by_name', true)");
    let present = "select collversion = pg_collation_actual_version(oid) from pg_collation where collname = 'en-x-icu'";
    assert_eq!(sql(&node, present), "t");
    let explained = node.container.exec(&["patronictl", "explain"]).unwrap();
    assert!(!explained.contains("Collations"), "{explained}");
    let log = node.container.logs();
    assert!(!log.contains("not all text indexes were rebuilt"), "{log}");
    let backup = ["patronictl", "backup", "now"];
    wait_until("there is a backup of the upgraded data", TIMEOUT, || {
        node.container.exec(&backup).is_ok()
    });
    goes_back(&node);
}

/// Before 17, `pg_upgrade` drops the tables and the position of a subscription.
#[test]
fn a_subscriber_goes_on_where_it_was_and_so_do_its_standbys() {
    let cluster = ready(
        "upgrade-subscriber",
        Store::Raft,
        &["PATRONI_SYNCHRONOUS_MODE=quorum"],
    );
    let (options, command) = (
        ["-e", "POSTGRES_PASSWORD=super"],
        ["postgres", "-c", "wal_level=logical"],
    );
    let publisher = Node {
        container: cluster
            .lab
            .run("publisher", &image_of_major(15), &options, &command),
        password: "super".to_owned(),
    };
    publisher.await_writable();
    cluster.nodes.await_quorum();
    let leader = cluster.primary();
    let sell = || {
        sql(
            &publisher,
            "insert into sales select generate_series(1, 10)",
        )
    };
    let await_rows = |node: &Node, rows: &str| {
        wait_until(&format!("{rows} rows arrive"), TIMEOUT, || {
            sql(node, "select count(*) from sales") == rows
        });
    };
    let subscribe = |name: &str, options: &str| {
        let source = "connection 'host=publisher user=postgres password=super' publication sold";
        sql(
            leader,
            &format!("create subscription {name} {source} with ({options})"),
        );
    };
    sql(
        &publisher,
        "create table sales (v int); create publication sold for table sales",
    );
    sell();

    // The rows break this constraint, so the copy cannot end.
    sql(
        leader,
        "create table sales (v int constraint never check (v < 0))",
    );
    subscribe(r#""so\ld'""#, "slot_name = sold");
    subscribe("idle", "connect = false");
    let state = "select srsubstate from pg_subscription_rel";
    wait_until("the copy begins", TIMEOUT, || sql(leader, state) == "d");
    let refused = upgrade(leader, &["17", "--check"]).unwrap_err();
    assert!(refused.contains(r"so\ld' in postgres"), "{refused}");
    sql(leader, "alter table sales drop constraint never");
    wait_until("the copy ends", TIMEOUT, || sql(leader, state) == "r");

    // The publisher has a slot that is behind the subscriber, as after its crash. Only the position keeps rows from coming twice.
    sql(
        &publisher,
        "select pg_copy_logical_replication_slot('sold', 'behind')",
    );
    sell();
    await_rows(leader, "20");
    let alter = |change: &str| sql(leader, &format!(r#"alter subscription "so\ld'" {change}"#));
    alter("connection 'host=publisher user=postgres password=wrong'");
    alter("set (slot_name = behind)");
    sell();
    let said = upgrade(leader, &["17"]).unwrap();
    assert!(said.contains("runs PostgreSQL 17"), "{said}");
    cluster.await_healthy();
    cluster.nodes.await_quorum();
    leader.container.kill();
    let next = cluster.await_new_primary(leader);
    assert!(next.container.logs().contains("upgraded in place"));
    sql(
        next,
        r#"alter subscription "so\ld'" connection 'host=publisher user=postgres password=super'"#,
    );
    sql(&publisher, "insert into sales values (0)");
    wait_until("the last row arrives", TIMEOUT, || {
        sql(next, "select min(v) from sales") == "0"
    });
    assert_eq!(sql(next, "select count(*) from sales"), "31");
    assert_eq!(
        sql(
            next,
            "select count(*) from pg_subscription where subenabled"
        ),
        "1"
    );
}

/// A subscriber and a standby cluster that follows the archive depend on a cluster that is upgraded.
#[test]
fn nothing_downstream_loses_rows_or_stops_in_silence() {
    let lab = Lab::new("upgrade-downstream");
    let backups = format!("{}:/backups", lab.volume("backups"));
    let run = |name: &str, image: &str, volume: &str, variables: &[&str]| {
        let mount = format!("{volume}:{VOLUME}");
        let mut options = vec![
            "-v",
            &mount,
            "-v",
            &backups,
            "-e",
            "PATRONI_SUPERUSER_PASSWORD=super",
        ];
        options.extend(variables.iter().flat_map(|variable| ["-e", variable]));
        Node {
            container: lab.run(name, image, &options, &[]),
            password: "super".to_owned(),
        }
    };
    let shop = [
        "PATRONI_SCOPE=shop",
        "PATRONI_BACKUP_REPOSITORY=/backups",
        "PATRONI_POSTGRESQL_PARAMETERS={wal_level: logical, shared_preload_libraries: 'pg_cron,pgaudit', cron.database_name: app}",
        "PATRONI_SLOTS={feed: {type: logical, database: postgres, plugin: pgoutput}}",
    ];
    let (older, both, data) = (image_of_major(15), image_with_older(17), lab.volume("data"));
    let old = run("shop", &older, &data, &shop);
    old.await_writable();
    sql(
        &old,
        "create table sales (v serial primary key); create publication sold for table sales",
    );
    sql(&old, "create database app");
    old.container
        .exec(&[
            "psql",
            "-U",
            "postgres",
            "app",
            "-c",
            "create extension pg_cron; create extension pgaudit",
        ])
        .unwrap();
    wait_until("there is a backup", TIMEOUT, || made(&old) == 1);
    old.container.stop();
    docker(&["rm", &old.container.full]);
    let node = run("shop", &both, &data, &shop);
    let subscriber = run(
        "subscriber",
        &both,
        &lab.volume("subscriber"),
        &["PATRONI_SCOPE=subscriber"],
    );
    let follows = [
        "PATRONI_SCOPE=site",
        "PATRONI_RESTORE_FROM=/backups",
        "PATRONI_RESTORE_STANZA=shop",
        "PATRONI_RESTORE_FOLLOW=on",
    ];
    let site = run("site", &both, &lab.volume("site"), &follows);
    node.await_writable();
    subscriber.await_writable();
    let health = || site.get("/health").map(|(status, _)| status);
    wait_until("the site follows", TIMEOUT, || health() == Some(200));

    sql(
        &node,
        "select pg_replication_slot_advance('feed', pg_current_wal_lsn())",
    );
    sql(&node, "insert into sales default values");
    let refused = upgrade(&node, &["17", "--check"]).unwrap_err();
    assert!(refused.contains("would miss changes: feed"), "{refused}");
    sql(&subscriber, "create table sales (v int primary key)");
    let options = "create_slot = false, slot_name = feed, copy_data = false";
    sql(
        &subscriber,
        &format!(
            "create subscription sold connection 'host=shop user=postgres password=super' publication sold with ({options})"
        ),
    );
    let count = "select count(*) from sales";
    wait_until("rows arrive", TIMEOUT, || sql(&subscriber, count) == "1");

    let failing = format!(
        r#"printf '#!/bin/sh\ncase "$*" in *" backup") grep -q 15 {VOLUME}/data/PG_VERSION || exit 1 ;; esac\nexec /usr/bin/pgbackrest "$@"\n' >/usr/local/bin/pgbackrest
        chmod 755 /usr/local/bin/pgbackrest"#
    );
    docker(&[
        "exec",
        "-u",
        "0",
        &node.container.full,
        "sh",
        "-c",
        &failing,
    ]);
    let writing = "touch /tmp/on; while [ -e /tmp/on ]; do psql -qU postgres -c 'insert into sales default values'; sleep 0.05; done; touch /tmp/off";
    docker(&["exec", "-d", &node.container.full, "sh", "-c", writing]);
    let said = upgrade(&node, &["17"]).unwrap();
    assert!(said.contains("pgaudit in app had no update"), "{said}");
    node.container.shell("rm /tmp/on").unwrap();
    wait_until("the writer has ended", TIMEOUT, || {
        node.container.shell("test -e /tmp/off").is_ok()
    });
    let written = sql(&node, count);
    wait_until("the subscriber has every row", TIMEOUT, || {
        sql(&subscriber, count) == written
    });

    wait_until("the site says that it is outdated", TIMEOUT, || {
        health() == Some(503)
    });
    let explained = site.container.exec(&["patronictl", "explain"]).unwrap();
    assert!(explained.contains("gets no more changes"), "{explained}");

    // The backups of the new version have failed, so the end of the archive cannot be restored.
    node.container.kill();
    let copy = run("copy", &both, &lab.volume("copy"), &follows[..3]);
    wait_until("the restore is refused", TIMEOUT, || {
        copy.container.logs().contains("went on with PostgreSQL 17")
    });
}

/// `pg_upgrade` compares the slots and the subscriptions with the new server's settings.
#[test]
fn slots_and_many_subscriptions_go_from_17_to_18() {
    let lab = Lab::new("upgrade-settings");
    let mount = format!("{}:{VOLUME}", lab.volume("data"));
    let parameters = "PATRONI_POSTGRESQL_PARAMETERS={wal_level: logical, max_replication_slots: 20, output_plugin_libraries: wal2json}";
    let slots = "PATRONI_SLOTS={feed: {type: logical, database: postgres, plugin: wal2json}}";
    let run = |image: &str| {
        let options = [
            "-v",
            &mount,
            "-e",
            "PATRONI_SCOPE=shop",
            "-e",
            parameters,
            "-e",
            slots,
        ];
        let node = Node {
            container: lab.run("shop", image, &options, &[]),
            password: String::new(),
        };
        node.await_writable();
        node
    };
    let old = run(&image_of_major(17));
    for number in 0..12 {
        sql(
            &old,
            &format!(
                "create subscription s{number} connection 'host=/nowhere' publication sold with (connect = false)"
            ),
        );
        sql(
            &old,
            &format!(
                "select pg_replication_origin_advance('pg_' || oid, '0/1') from pg_subscription where subname = 's{number}'"
            ),
        );
    }
    let advance = "select count(pg_replication_slot_advance(slot_name, pg_current_wal_lsn())) from pg_replication_slots";
    wait_until("the slot has no changes left", TIMEOUT, || {
        sql(&old, advance) == "1"
    });
    old.container.stop();
    docker(&["rm", &old.container.full]);
    let node = run(&image_with_older(18));
    upgrade(&node, &["18"]).unwrap();
    let kept = "select (select string_agg(plugin, ',') from pg_replication_slots), count(*) from pg_replication_origin_status";
    assert_eq!(
        (major(&node), sql(&node, kept)),
        (18, "wal2json|12".to_owned())
    );
}

#[test]
fn from_13_to_18() {
    goes(13, 18, VOLUME);
}

/// The volume is the data directory itself, as in the `postgres` image.
#[test]
fn from_17_to_18() {
    goes(17, 18, "/var/lib/postgresql/data");
}
