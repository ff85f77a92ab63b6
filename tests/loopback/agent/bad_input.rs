//! Invalid input to a member: it reports each mistake, changes nothing, and continues once the mistake is corrected.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt};
use std::process::Command;
use std::time::Duration;

use howdah_support::clock;
use rustix::process::{Signal, kill_process};
use serde_json::json;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, short_lease, wait_until};
use crate::etcd::Etcd;
use crate::restore::ctl;

/// How often `text` occurs in `log`.
fn count(log: &str, text: &str) -> usize {
    log.matches(text).count()
}

#[test]
fn a_wrong_replication_password_is_named_and_does_not_make_the_node_spin() {
    let mut cluster = Cluster::prepare(3);
    cluster.nodes[1].environment.insert(
        "PATRONI_REPLICATION_PASSWORD".to_owned(),
        "mistyped".to_owned(),
    );
    cluster.nodes[1]
        .environment
        .insert("PATRONI_TAGS_NOFAILOVER".to_owned(), "true".to_owned());
    for node in &mut cluster.nodes {
        node.start();
    }
    let failed = "password authentication failed for user \"replicator\"";
    cluster.nodes[1].await_log(failed);
    let began = clock::now();
    wait_until("it is tried again", TIMEOUT, || {
        count(
            &cluster.nodes[1].log(),
            "bootstrap from another server: failed: ",
        ) >= 3
    });
    let tries = count(&cluster.nodes[1].log(), "trying to bootstrap from");
    let most = 6 + clock::now().since(began).as_secs() as usize * 4;
    assert!(tries <= most, "{tries} lines about clones");
    // Once the password matches, the member continues without intervention.
    let leader = &cluster.nodes[cluster.await_primary()];
    leader.query("ALTER ROLE replicator PASSWORD 'mistyped'");
    cluster.nodes[2].stop();
    wait_until("the node streams", TIMEOUT, || cluster.nodes[1].streams());
}

#[test]
fn a_copy_from_a_leader_that_does_not_let_the_member_in_costs_it_no_data() {
    let cluster = Cluster::start(2);
    let leader = cluster.await_primary();
    let (node, leader) = (&cluster.nodes[1 - leader], &cluster.nodes[leader]);
    leader.query("ALTER ROLE replicator PASSWORD 'changed'");
    let made = fs::metadata(node.data().join("PG_VERSION")).unwrap().ino();
    let (status, answer) = node.ask("POST", "/reinitialize", "{}").unwrap();
    assert_eq!(status, 200, "{answer}");
    node.await_log("the data directory is left as it is");
    leader.query("ALTER ROLE replicator PASSWORD 'replication'");
    wait_until("it goes on with what it has", TIMEOUT, || node.streams());
    let now = fs::metadata(node.data().join("PG_VERSION")).unwrap().ino();
    assert_eq!(now, made);
}

/// Runs `statement` as superuser with `password`, and returns whether it succeeded.
fn try_password(node: &Node, password: &str, statement: &str) -> bool {
    let address = format!("host=127.0.0.1 port={} user=postgres", node.port);
    Command::new(format!("{PROGRAMS}/psql"))
        .args(["-XqAt", "-d", &address, "-c", statement])
        .env("PGPASSWORD", password)
        .status()
        .unwrap()
        .success()
}

/// The password is stored in the database, so a container that is recreated with a different one finds the old password on its volume.
#[test]
fn another_superuser_password_on_existing_data_is_named_and_the_node_leads_on() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());
    node.environment.insert(
        "PATRONI_SUPERUSER_PASSWORD".to_owned(),
        "another".to_owned(),
    );
    node.start();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    node.await_log(
        "PostgreSQL: password authentication failed for user \"postgres\" (28P01); continuing over the Unix socket",
    );
    node.await_log("or change it there to the configured one (ALTER ROLE");
    node.query("ALTER ROLE postgres PASSWORD 'another'");
    assert!(try_password(node, "another", "SELECT 1"));
}

/// Only the agent is locked out. Clients can still connect, so stopping the server would only cause an outage.
#[test]
fn a_primary_that_lets_its_agent_in_by_no_way_is_left_running() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    node.environment.insert(
        "PATRONI_POSTGRESQL_PG_HBA".to_owned(),
        "['local all all scram-sha-256', 'host all all all scram-sha-256']".to_owned(),
    );
    node.start();
    cluster.await_healthy();
    cluster.configure(r#"{"primary_answer_timeout": 1}"#);
    let node = &cluster.nodes[0];
    let server = node.postmaster();
    node.query("ALTER ROLE postgres PASSWORD 'changed'");
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'Patroni%'";
    assert!(try_password(node, "changed", end));
    node.await_log("PostgreSQL runs and refuses this agent's queries: PostgreSQL: password authentication failed");
    let since = clock::now();
    wait_until("it would long have counted as failed", TIMEOUT, || {
        assert_eq!(node.postmaster(), server, "it was stopped");
        clock::now().since(since) > Duration::from_secs(4)
    });
    assert!(node.is_primary());
    assert!(try_password(
        node,
        "changed",
        "ALTER ROLE postgres PASSWORD 'super'"
    ));
    wait_until("its agent is in again", TIMEOUT, || {
        node.about()["xlog"].is_object()
    });
}

#[test]
fn data_of_another_cluster_or_another_major_is_left_alone() {
    let mut mine = Cluster::start(1);
    let mut theirs = Cluster::start(1);
    mine.nodes[0].query("CREATE TABLE precious ()");
    assert!(mine.nodes[0].stop().success());
    assert!(theirs.nodes[0].stop().success());

    // The data directory belongs to another cluster.
    let (data, aside) = (mine.nodes[0].data(), mine.nodes[0].dir.join("aside"));
    fs::rename(&data, &aside).unwrap();
    fs::rename(theirs.nodes[0].data(), &data).unwrap();
    mine.nodes[0].start();
    let status = mine.nodes[0].ended(TIMEOUT);
    assert_eq!(status.code(), Some(1), "{status}");
    let log = mine.nodes[0].log();
    let last = log.lines().last().unwrap_or_default();
    assert!(
        last.contains("CRITICAL: system ID mismatch, node n1 belongs to a different cluster: "),
        "{log}"
    );
    assert!(data.join("global/pg_control").exists());
    fs::rename(&data, theirs.nodes[0].data()).unwrap();
    fs::rename(&aside, &data).unwrap();

    // The data directory is from another major version.
    let version = data.join("PG_VERSION");
    fs::write(&version, "14\n").unwrap();
    mine.nodes[0].start();
    let status = mine.nodes[0].ended(TIMEOUT);
    assert_eq!(status.code(), Some(1), "{status}");
    let log = mine.nodes[0].log();
    assert!(log.contains("14") && log.contains("15"), "{log}");
    fs::write(&version, "15\n").unwrap();

    mine.nodes[0].start();
    mine.await_healthy();
    mine.nodes[0].query("SELECT FROM precious");
}

#[test]
fn a_port_in_use_is_named_and_waited_for() {
    let mut cluster = Cluster::start(1);
    assert!(cluster.nodes[0].stop().success());

    // PostgreSQL's port is taken. The agent retries the start until the port is free.
    let port_holder = TcpListener::bind(("127.0.0.1", cluster.nodes[0].port)).unwrap();
    cluster.nodes[0].start();
    let port = cluster.nodes[0].port.to_string();
    cluster.nodes[0].await_log("PostgreSQL ended while starting");
    assert!(cluster.nodes[0].log().contains(&port));
    drop(port_holder);
    cluster.await_healthy();
    assert!(cluster.nodes[0].stop().success());

    // The port of the API or of the embedded store is taken.
    for (port, whose) in [
        (cluster.nodes[0].rest, "restapi.listen"),
        (cluster.nodes[0].raft, "raft.bind_addr"),
    ] {
        let port_holder = TcpListener::bind(("127.0.0.1", port)).unwrap();
        cluster.nodes[0].start();
        cluster.nodes[0].await_log(&format!("listen on 127.0.0.1:{port} ({whose})"));
        drop(port_holder);
        cluster.await_healthy();
        assert!(cluster.nodes[0].stop().success());
    }
    // The agent can be stopped while it waits for a port.
    let _thief = TcpListener::bind(("127.0.0.1", cluster.nodes[0].raft)).unwrap();
    let before = count(&cluster.nodes[0].log(), "raft.bind_addr");
    cluster.nodes[0].start();
    wait_until("it waits again", TIMEOUT, || {
        count(&cluster.nodes[0].log(), "raft.bind_addr") > before
    });
    assert!(cluster.nodes[0].stop().success());
}

#[test]
fn a_setting_that_postgresql_cannot_start_with_is_taken_back_without_a_restart_of_the_node() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    cluster.configure(
        r#"{"postgresql": {"parameters": {"shared_preload_libraries": "no_such_library"}}}"#,
    );
    wait_until("the restart is pending", TIMEOUT, || {
        node.about()["pending_restart"] == true
    });
    kill_process(node.postmaster().unwrap(), Signal::KILL).unwrap();
    let began = clock::now();
    wait_until("it is tried again", TIMEOUT, || {
        count(&node.log(), "starting primary: failed: ") >= 3
    });
    let took = clock::now().since(began);
    assert!(took > Duration::from_secs(2), "three attempts in {took:?}");
    assert!(node.log().contains("no_such_library"));
    let answer = node.ask(
        "PATCH",
        "/config",
        r#"{"postgresql": {"parameters": {"shared_preload_libraries": null}}}"#,
    );
    assert_eq!(answer.map(|(status, _)| status), Some(200));
    cluster.await_healthy();
    assert!(node.about()["pending_restart"].is_null());
}

/// A running server keeps its old value, but would not start again with the invalid one in its files. The agent must detect this in any language that
/// the user has chosen for PostgreSQL's messages.
#[test]
fn a_value_that_postgresql_refuses_is_told_at_once_and_keeps_no_server_from_starting() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[("LANGUAGE", "de")]);
    cluster.configure(
        r#"{"postgresql": {"parameters": {"lc_messages": "C.UTF-8", "timezone": "Asia/Tokyo"}}}"#,
    );
    for node in &cluster.nodes {
        wait_until("PostgreSQL speaks German", TIMEOUT, || {
            let refused = node.sql("SELECT 1/0").unwrap_err();
            refused.contains("Division durch Null")
        });
    }
    let mistyped = r#"{"postgresql": {"parameters": {"timezone": "Europe/Berln"}}}"#;
    let leader = &cluster.nodes[cluster.await_primary()];
    let (status, opinion) = leader.ask("POST", "/config", mistyped).unwrap();
    assert_eq!(status, 200, "{opinion}");
    assert!(
        opinion.contains("timezone = 'Europe/Berln': invalid value"),
        "{opinion}"
    );
    let stored = leader.ask("GET", "/config", "").unwrap().1;
    etcd.put(
        "/service/demo/config",
        &stored.replace("Asia/Tokyo", "Europe/Berln"),
    );
    let said = "PostgreSQL rejects timezone = 'Europe/Berln', so it stays 'Asia/Tokyo' until you correct it: invalid value";
    for node in &cluster.nodes {
        node.await_log(said);
        assert_eq!(node.query("SHOW timezone"), "Asia/Tokyo");
    }
    for node in &mut cluster.nodes {
        node.kill();
    }
    let before: Vec<usize> = cluster
        .nodes
        .iter()
        .map(|node| count(&node.log(), said))
        .collect();
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.await_healthy();
    for (node, before) in cluster.nodes.iter().zip(before) {
        assert!(
            count(&node.log(), said) > before,
            "{} starts without a word",
            node.name
        );
        assert_eq!(node.query("SHOW timezone"), "Asia/Tokyo");
    }

    // A member without data has the good value only from its copy.
    let standby = cluster.others(cluster.await_primary())[0];
    cluster.nodes[standby].kill();
    fs::remove_dir_all(cluster.nodes[standby].data()).unwrap();
    cluster.nodes[standby].start();
    cluster.await_healthy();
    assert_eq!(cluster.nodes[standby].query("SHOW timezone"), "Asia/Tokyo");

    // The stored mistake holds up neither another change nor its own removal.
    let leader = &cluster.nodes[cluster.await_primary()];
    cluster.configure(r#"{"postgresql": {"parameters": {"work_mem": "7MB"}}}"#);
    ctl(leader, &["edit-config", "--force", "-p", "work_mem=8MB"]).unwrap();
    ctl(leader, &["edit-config", "--force", "-p", "timezone=null"]).unwrap();
    wait_until("the zone is unset", TIMEOUT, || {
        leader.query("SHOW timezone") != "Asia/Tokyo"
    });
}

#[test]
fn a_change_that_postgresql_rejects_or_that_passes_a_limit_is_not_stored() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let stored = || node.ask("GET", "/config", "").unwrap().1;
    let before = stored();
    let many = (0..5001).map(|it| (format!("a.b{it}"), 1.into()));
    for (change, why) in [
        (
            json!({"postgresql": {"parameters": {"work_mem": "1kB"}}}),
            "outside the valid range",
        ),
        // The member's own configuration sets this one too.
        (
            json!({"postgresql": {"parameters": {"fsync": "maybe"}}}),
            "requires a Boolean value",
        ),
        (
            json!({"postgresql": {"parameters_replica": {"max_stack_depth": "1TB"}}}),
            "must not exceed",
        ),
        (
            json!({"postgresql": {"recovery_conf": {"recovery_min_apply_delay": "5 minuts"}}}),
            "Valid units",
        ),
        (
            json!({"postgresql": {"parameters": serde_json::Map::from_iter(many)}}),
            "more than 5000 entries",
        ),
        (
            json!({"notes": "x".repeat(512 << 10)}),
            "larger than 512 KiB",
        ),
    ] {
        for method in ["PATCH", "PUT"] {
            let (status, body) = node.ask(method, "/config", &change.to_string()).unwrap();
            assert!(
                status == 400 && body.contains(why),
                "{method}, {why}: {status} {body:.500}"
            );
        }
    }
    let said = ctl(
        node,
        &["edit-config", "--force", "-p", "timezone=Asia/Seul"],
    )
    .unwrap_err();
    assert!(
        said.contains("PostgreSQL rejects timezone = 'Asia/Seul'"),
        "{said}"
    );
    assert_eq!(stored(), before);

    // A name may be that of another version, so it is stored.
    let unknown = r#"{"postgresql": {"parameters": {"work_mme": "8MB", "jit": "of"}}}"#;
    let advice = "PostgreSQL has no setting work_mme, so it is ignored; did you mean work_mem?";
    let opinion = node.ask("POST", "/config", unknown).unwrap().1;
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&opinion).unwrap(),
        json!({"refused": [], "warnings": [advice]})
    );
    cluster.configure(unknown);
    node.await_log(advice);
    wait_until("the other setting applies", TIMEOUT, || {
        node.query("SHOW jit") == "off"
    });
}

#[test]
fn a_place_for_data_that_cannot_be_written_is_named_and_waited_for() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let parent = node.dir.join("full");
    fs::create_dir(&parent).unwrap();
    let data = parent.join("data").display().to_string();
    node.environment
        .insert("PATRONI_POSTGRESQL_DATA_DIR".to_owned(), data.clone());
    fs::set_permissions(&parent, PermissionsExt::from_mode(0o555)).unwrap();
    node.start();
    node.await_log(&format!("cannot write in {data}: "));
    let owner = fs::metadata(&parent).unwrap().uid();
    assert!(node.log().contains(&format!("belongs to user {owner}")));
    crate::cluster::give(&parent);
    fs::set_permissions(&parent, PermissionsExt::from_mode(0o700)).unwrap();
    cluster.await_healthy();
}

#[test]
fn initial_settings_that_come_too_late_are_told() {
    short_lease();
    let mut cluster = Cluster::start(1);
    assert!(cluster.nodes[0].stop().success());
    // Without a record of the last start, a forgotten variable looks like a changed one.
    let _ = fs::remove_file(cluster.nodes[0].data().join("pg_replslot/howdah.variables"));
    let late = "{ttl: 9, loop_wait: 1, retry_timeout: 2, synchronus_mode: on}";
    cluster.nodes[0]
        .environment
        .insert("PATRONI_BOOTSTRAP_DCS".to_owned(), late.to_owned());
    cluster.nodes[0].start();
    cluster.nodes[0]
        .await_log("these settings of the environment are not used: ttl = 9 (the cluster has 5)");
    // The misspelled key would be ignored even in a new cluster, and gets its own warning.
    cluster.nodes[0].await_log("did you mean synchronous_mode?");
    cluster.await_healthy();
}

#[test]
fn a_document_that_cannot_be_understood_is_named() {
    let etcd = Etcd::start();
    let (cluster, _wires) = Cluster::start_over(&etcd, 2, &[]);
    let node = cluster.leader();
    // The leader rewrites `status` constantly, perhaps before any member has read it.
    etcd.put("/service/demo/status", "{broken");
    for key in ["sync", "history", "failover", "members/n9"] {
        etcd.put(&format!("/service/demo/{key}"), "{broken");
        node.await_log(&format!("the store's key {key} cannot be understood"));
    }
    etcd.put("/service/demo/config", "{ttl: 7, my_note: precious}");
    node.await_log("the store's key config cannot be understood");
    // The leader restores the last known configuration, and logs the text that it overwrites.
    node.await_log("it was: {ttl: 7, my_note: precious}");
    let (status, config) = node.ask("GET", "/config", "").unwrap();
    assert!(status == 200 && config.contains("loop_wait"), "{config}");
    cluster.await_healthy();
    assert!(node.takes_writes());
}

/// Both nodes check whether the name is free before either has written its member key.
#[test]
fn of_two_nodes_with_one_name_that_start_together_one_gives_way() {
    short_lease();
    let mut cluster = Cluster::prepare(3);
    cluster.nodes[1]
        .environment
        .insert("PATRONI_NAME".to_owned(), "n1".to_owned());
    // The third member must not lead, so that the two with the same name compete for the leader key.
    cluster.nodes[2]
        .environment
        .insert("PATRONI_TAGS_NOFAILOVER".to_owned(), "true".to_owned());
    for node in &mut cluster.nodes {
        node.start();
    }
    let ends = |node: &mut crate::cluster::Node| node.has_ended();
    wait_until("one of the two ends", TIMEOUT, || {
        cluster.nodes[..2].iter_mut().any(ends)
    });
    let loser = usize::from(!cluster.nodes[0].has_ended());
    let status = cluster.nodes[loser].ended(TIMEOUT);
    assert_eq!(status.code(), Some(1), "{status}");
    let log = cluster.nodes[loser].log();
    let said = log.lines().any(|line| {
        line.contains("CRITICAL: Can't start; there is already a node named 'n1' running")
    });
    assert!(said, "{log}");
    cluster.await_healthy();
}

#[test]
fn no_cluster_is_created_inside_another() {
    let mut cluster = Cluster::start_with(1, &[]);
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());
    let (data, entries) = (node.data(), |it| fs::read_dir(it).unwrap().count());
    let (before, inside) = (entries(&data), data.join("data").display().to_string());
    (node.environment).insert("PATRONI_POSTGRESQL_DATA_DIR".to_owned(), inside);
    node.start();
    assert!(!node.ended(TIMEOUT).success());
    node.await_log(&format!("set PGDATA={} ", data.display()));
    assert_eq!(entries(&data), before);
}

#[test]
fn a_missing_locale_is_named_with_its_remedy() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    (node.environment).insert("LANG".to_owned(), "xx_XX.utf8".to_owned());
    node.start();
    node.await_log("Add it with localedef");
}
