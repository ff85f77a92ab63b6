//! Two clusters on two sites. One is the standby cluster of the other, and they swap roles.

use std::path::Path;

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, give, short_lease, wait_until};
use crate::etcd::Etcd;

/// Waits until a standby leader and all other members stream. Returns the standby leader's index.
#[track_caller]
fn await_standby_leader(site: &Cluster) -> usize {
    let leads = |node: &Node| {
        let about = node.about();
        about["role"] == "standby_leader" && about["replication_state"] == "streaming"
    };
    let mut leader = 0;
    wait_until(
        "a standby leader streams, and others from it",
        TIMEOUT,
        || {
            let Some(found) = site.nodes.iter().position(leads) else {
                return false;
            };
            leader = found;
            site.others(found)
                .iter()
                .all(|at| site.nodes[*at].streams())
        },
    );
    leader
}

/// Sets the site's `standby_cluster` section to `source`. The value `null` promotes the site.
#[track_caller]
fn demote(site: &Cluster, at: usize, source: &str) {
    site.configure_at(at, &format!(r#"{{"standby_cluster": {source}}}"#));
}

fn server(node: &Node) -> String {
    format!(r#"{{"host": "127.0.0.1", "port": {}}}"#, node.port)
}

#[track_caller]
fn await_row(node: &Node, row: &str) {
    wait_until(&format!("{} has {row}", node.name), TIMEOUT, || {
        let found = node.sql(&format!("SELECT count(*) FROM facts WHERE fact = '{row}'"));
        found.is_ok_and(|count| count.trim() == "1")
    });
}

/// Inserts a row, retrying until the server accepts it.
#[track_caller]
fn write(node: &Node, row: &str) {
    wait_until(&format!("{} takes {row}", node.name), TIMEOUT, || {
        node.sql(&format!("INSERT INTO facts VALUES ('{row}')"))
            .is_ok()
    });
}

fn archive_in(dir: &Path) -> String {
    let archive = dir.join("archive");
    std::fs::create_dir(&archive).unwrap();
    give(&archive);
    archive.display().to_string()
}

#[test]
fn a_standby_cluster_follows_changes_its_leader_and_changes_sides() {
    short_lease();
    let shared = tempfile::tempdir().unwrap();
    give(shared.path());
    let archive = archive_in(shared.path());
    let parameters = format!(
        "{{archive_mode: 'on', archive_command: 'cp %p {archive}/%f', archive_timeout: 1s}}"
    );
    let home = Cluster::start_with(
        1,
        &[
            ("PATRONI_POSTGRESQL_PARAMETERS", &parameters),
            ("PATRONI_POSTGRESQL_USE_PG_REWIND", "true"),
            ("PATRONI_SLOTS", "{site: {type: physical}}"),
            ("PATRONI_LOG_LEVEL", "DEBUG"),
        ],
    );
    home.nodes[0].query("CREATE TABLE facts (fact text)");
    let port = home.nodes[0].port.to_string();
    let mut away = Cluster::prepare(2);
    for node in &mut away.nodes {
        for (name, value) in [
            ("PATRONI_STANDBY_CLUSTER_HOST", "127.0.0.1"),
            ("PATRONI_STANDBY_CLUSTER_PORT", port.as_str()),
            ("PATRONI_STANDBY_CLUSTER_PRIMARY_SLOT_NAME", "site"),
            ("PATRONI_POSTGRESQL_USE_PG_REWIND", "true"),
        ] {
            node.environment.insert(name.to_owned(), value.to_owned());
        }
        node.start();
    }
    let first = await_standby_leader(&away);
    write(&home.nodes[0], "from home");
    for node in &away.nodes {
        await_row(node, "from home");
    }

    let second = change_the_leader(&away, first, &home.nodes[0]);
    by_the_archive_alone(&home, &away, second, &archive);
    let third = change_sides(&home, &away);
    change_back_by_force(&home, &away, third);
}

/// Starts a standby cluster of one member with this name.
fn follower_of(source: &Node, name: &str, chosen: Option<&str>) -> Cluster {
    let mut site = Cluster::prepare(1);
    let port = source.port.to_string();
    let variables = [
        ("NAME", name),
        ("STANDBY_CLUSTER_HOST", "127.0.0.1"),
        ("STANDBY_CLUSTER_PORT", &port),
        (
            "STANDBY_CLUSTER_APPLICATION_NAME",
            chosen.unwrap_or_default(),
        ),
    ];
    let variables = variables.map(|(name, value)| (format!("PATRONI_{name}"), value.to_owned()));
    site.nodes[0].environment.extend(variables);
    site.nodes[0].start();
    await_standby_leader(&site);
    site
}

#[test]
fn a_standby_leader_gives_up_the_name_of_one_of_its_sources_standbys() {
    let (home, leader, standby) = Cluster::pair("{}");
    let (source, name) = (&home.nodes[leader], &home.nodes[standby].name);
    let senders = || {
        source.query("SELECT string_agg(split_part(application_name, '/', 1), ' ' ORDER BY application_name) FROM pg_stat_replication")
    };
    let is_named = || {
        let said = crate::restore::ctl(source, &["check"]).unwrap_err();
        said.contains(&format!(
            "several standbys connect as the member {name}, from 127.0.0.1 and 127.0.0.1"
        ))
    };
    let _other = follower_of(source, "west", None);
    let namesake = follower_of(source, name, None);
    wait_until("only the namesake has another name", TIMEOUT, || {
        senders() == format!("{name} standby west")
    });
    assert!(!is_named());
    drop(namesake);

    let _stubborn = follower_of(source, "east", Some(name));
    wait_until("check and the log name both", TIMEOUT, || {
        source.status_of("/metrics");
        is_named() && source.log().contains("several standbys connect as")
    });
}

/// Switches over within the standby cluster, and returns the new leader.
/// No server is stopped, and the new leader takes over the slot at the other site.
fn change_the_leader(away: &Cluster, old: usize, home: &Node) -> usize {
    let processes: Vec<_> = away.nodes.iter().map(Node::postmaster).collect();
    let body = format!(r#"{{"leader": "{}"}}"#, away.nodes[old].name);
    // Retry, because the switchover is refused until the other member reports that it can lead. It may have only just started.
    wait_until("the other one takes over", TIMEOUT, || {
        let (status, answer) = away.nodes[old].ask("POST", "/switchover", &body).unwrap();
        assert!(status == 200 || status == 503, "{answer}");
        status == 200
    });
    let new = await_standby_leader(away);
    assert_ne!(new, old);
    let now: Vec<_> = away.nodes.iter().map(Node::postmaster).collect();
    assert_eq!(processes, now, "a server was stopped");
    let application = home.query(
        "SELECT application_name FROM pg_stat_replication \
         JOIN pg_replication_slots ON active_pid = pid WHERE slot_name = 'site'",
    );
    assert_eq!(application.trim(), away.nodes[new].name);
    new
}

/// The standby cluster follows with `restore_command` as its only source.
fn by_the_archive_alone(home: &Cluster, away: &Cluster, leader: usize, archive: &str) {
    let source = format!(
        r#"{{"restore_command": "cp {archive}/%f %p", "host": null, "port": null, "primary_slot_name": null}}"#
    );
    demote(away, leader, &source);
    write(&home.nodes[0], "by archive");
    for node in &away.nodes {
        await_row(node, "by archive");
    }
    let about = away.nodes[leader].about();
    assert_eq!(about["role"], "standby_leader");
    assert_eq!(about["replication_state"], "in archive recovery");
    assert_eq!(
        home.nodes[0]
            .query("SELECT count(*) FROM pg_stat_replication")
            .trim(),
        "0"
    );
}

/// Demotes `home` to follow `away` while that is still a standby cluster, then promotes `away` and returns its leader. The last WAL of `home`,
/// including the shutdown checkpoint, reaches `away` through the archive, so no rewind is needed.
fn change_sides(home: &Cluster, away: &Cluster) -> usize {
    write(&home.nodes[0], "last from home");
    let leader = (0..away.nodes.len())
        .find(|at| away.nodes[*at].about()["role"] == "standby_leader")
        .expect("a standby leader");
    demote(home, 0, &server(&away.nodes[leader]));
    home.nodes[0].await_log("archived the WAL up to the shutdown checkpoint");
    // With archiving on, PostgreSQL switches segments right before the shutdown checkpoint.
    // The checkpoint therefore follows the segment's header of 0x28 bytes.
    let said = "publishing the end of this primary: ";
    home.nodes[0].await_log(said);
    let log = home.nodes[0].log();
    let end = log
        .split(said)
        .nth(1)
        .and_then(|end| end.split_whitespace().next());
    assert!(end.is_some_and(|end| end.ends_with("000028")), "{end:?}");
    wait_until("home is a standby", TIMEOUT, || {
        home.nodes[0].about()["role"] == "standby_leader"
    });
    for node in &away.nodes {
        await_row(node, "last from home");
    }
    wait_until("the other site has all", TIMEOUT, || {
        let at = |node: &Node| {
            node.sql("SELECT pg_last_wal_replay_lsn()")
                .unwrap_or_default()
        };
        let (there, here) = (at(&away.nodes[leader]), at(&home.nodes[0]));
        !here.is_empty() && there == here
    });
    demote(away, leader, "null");
    let promoted = away.await_primary();
    write(&away.nodes[promoted], "from away");
    await_row(&home.nodes[0], "from away");
    await_standby_leader(home);
    assert!(!home.nodes[0].log().contains("running pg_rewind"));
    promoted
}

/// Both sites take writes for a while. The one that is then demoted is rewound against the other.
fn change_back_by_force(home: &Cluster, away: &Cluster, leader: usize) {
    demote(home, 0, "null");
    home.await_primary();
    write(&home.nodes[0], "lost");
    write(&away.nodes[leader], "kept");
    demote(home, 0, &server(&away.nodes[leader]));
    await_row(&home.nodes[0], "kept");
    await_standby_leader(home);
    let lost = home.nodes[0].query("SELECT count(*) FROM facts WHERE fact = 'lost'");
    assert_eq!(lost.trim(), "0");
    assert!(home.nodes[0].log().contains("running pg_rewind"));
}

/// Losing the keys also loses the `standby_cluster` section and the pause flag.
#[test]
fn a_paused_standby_cluster_outlives_the_loss_of_its_keys_and_can_be_resumed() {
    short_lease();
    let home = Cluster::start(1);
    home.nodes[0].query("CREATE TABLE facts (fact text)");
    let port = home.nodes[0].port.to_string();
    let etcd = Etcd::start();
    let (mut away, _wires) = Cluster::prepare_over(&etcd, 2);
    for node in &mut away.nodes {
        for (name, value) in [
            ("PATRONI_STANDBY_CLUSTER_HOST", "127.0.0.1"),
            ("PATRONI_STANDBY_CLUSTER_PORT", port.as_str()),
        ] {
            node.environment.insert(name.to_owned(), value.to_owned());
        }
        node.start();
    }
    let leader = await_standby_leader(&away);
    away.configure_at(leader, r#"{"pause": true}"#);
    let is_paused = |node: &Node| node.about()["pause"] == true;
    wait_until("all know of the pause", TIMEOUT, || {
        away.nodes.iter().all(is_paused)
    });
    // In a paused cluster, PostgreSQL keeps running when its agent stops.
    for node in &mut away.nodes {
        node.stop();
    }
    etcd.wipe("/service/demo/");
    for node in &mut away.nodes {
        node.start();
    }
    assert_eq!(await_standby_leader(&away), leader);
    wait_until("the store has the configuration again", TIMEOUT, || {
        let config = away.nodes[leader].ask("GET", "/config", "");
        config.is_some_and(|(_, text)| text.contains("standby_cluster") && text.contains("pause"))
    });
    // No member streams from the other site and there is no leader, but the cluster can still be resumed.
    away.nodes[leader].kill();
    etcd.wipe("/service/demo/");
    let other = 1 - leader;
    away.configure_at(other, r#"{"pause": null}"#);
    wait_until("the other one leads", TIMEOUT, || {
        away.nodes[other].about()["role"] == "standby_leader"
    });
    write(&home.nodes[0], "after the pause");
    await_row(&away.nodes[other], "after the pause");
}
