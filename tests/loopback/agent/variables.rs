//! Changed variables and rolling restarts.

use std::fs;

use testkit::members::{Member as _, Members as _};

use crate::best_copy::{ALL, app, await_leader, await_rows, start};
use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::restore::ctl;

const WORK_MEM: &str = "POSTGRESQL_PARAMETERS_WORK_MEM";
const LIBRARIES: &str = "POSTGRESQL_PARAMETERS_SHARED_PRELOAD_LIBRARIES";

fn restart_with(node: &mut Node, variables: &[(&str, &str)]) {
    assert!(node.stop().success());
    node.environment.extend(
        variables
            .iter()
            .map(|(name, value)| (format!("PATRONI_{name}"), (*value).to_owned())),
    );
    node.start();
}

/// Restarts one member with these variables, and waits until it serves.
fn change(cluster: &mut Cluster, at: usize, variables: &[(&str, &str)]) {
    restart_with(&mut cluster.nodes[at], variables);
    await_rows(cluster, &ALL, "0");
}

#[track_caller]
fn await_setting(cluster: &Cluster, name: &str, value: &str) {
    wait_until(
        &format!("every member has {name} = {value}"),
        TIMEOUT,
        || {
            cluster
                .nodes
                .iter()
                .all(|it| app(it, &format!("SHOW {name}")).as_deref() == Ok(value))
        },
    );
}

fn checked(node: &Node) -> String {
    ctl(node, &["check"]).unwrap_or_else(|said| said)
}

#[test]
fn only_a_change_since_the_members_own_last_start_is_applied() {
    let (mut cluster, [leader, one, other]) = start();
    for at in [one, other, leader] {
        change(
            &mut cluster,
            at,
            &[
                (WORK_MEM, "8MB"),
                ("POSTGRESQL_PARAMETERS_MAX_CONNECTIONS", "120"),
            ],
        );
    }
    await_setting(&cluster, "max_connections", "120");
    let leader = await_leader(&cluster, &ALL);
    let [one, other] = [1, 2].map(|n| (leader + n) % 3);

    change(&mut cluster, one, &[(WORK_MEM, "9MB")]);
    change(&mut cluster, other, &[]);
    cluster.nodes[other].await_log("work_mem = 8MB (the cluster has 9MB)");
    await_setting(&cluster, "work_mem", "9MB");
    change(
        &mut cluster,
        one,
        &[(WORK_MEM, "16mb"), (LIBRARIES, "pg_stat_statement")],
    );
    cluster.nodes[one].await_log("has no library pg_stat_statement");
    await_setting(&cluster, "work_mem", "9MB");
    change(
        &mut cluster,
        one,
        &[(WORK_MEM, "8MB"), (LIBRARIES, "pg_stat_statements")],
    );
    cluster.nodes[one].await_log("shared_preload_libraries = pg_stat_statements");
    await_setting(&cluster, "work_mem", "8MB");

    let cloned = &mut cluster.nodes[other];
    assert!(cloned.stop().success());
    fs::remove_dir_all(cloned.data()).unwrap();
    fs::create_dir_all(cloned.data().join("lost+found")).unwrap();
    crate::cluster::give(&cloned.data());
    cloned
        .environment
        .insert(format!("PATRONI_{WORK_MEM}"), "7MB".to_owned());
    cloned.start();
    cloned.await_log("work_mem = 7MB (the cluster has 8MB)");
    await_rows(&cluster, &ALL, "0");

    change(
        &mut cluster,
        one,
        &[
            (WORK_MEM, ""),
            ("PAUSE", "true"),
            ("STANDBY_CLUSTER_HOST", "127.0.0.1"),
        ],
    );
    let said = checked(&cluster.nodes[leader]);
    for advice in [
        "-s pause=true",
        "standby_cluster.host = 127.0.0.1 (the cluster has none)",
        "work_mem=null",
        "work_mem=7MB",
    ] {
        assert!(said.contains(advice), "{said}");
    }
    await_setting(&cluster, "work_mem", "8MB");
}

#[test]
fn a_changed_password_is_applied_and_a_member_without_a_record_only_names_it() {
    let (mut cluster, [leader, one, other]) = start();
    fs::remove_file(
        cluster.nodes[one]
            .data()
            .join("pg_replslot/howdah.variables"),
    )
    .unwrap();
    change(
        &mut cluster,
        one,
        &[("APPLICATION_PASSWORD", "new"), (WORK_MEM, "8MB")],
    );
    cluster.nodes[one].await_log("PATRONI_APPLICATION_PASSWORD is not the password");
    assert!(checked(&cluster.nodes[leader]).contains("ALTER ROLE \"app\" PASSWORD"));
    await_setting(&cluster, "work_mem", "4MB");

    restart_with(
        &mut cluster.nodes[other],
        &[("APPLICATION_PASSWORD", "n'é\\w")],
    );
    cluster.nodes[other].await_log("applied the changed PATRONI_APPLICATION_PASSWORD");
    assert!(
        app(&cluster.nodes[leader], "SELECT")
            .unwrap_err()
            .contains("password authentication failed")
    );
    change(&mut cluster, other, &[("APPLICATION_PASSWORD", "app")]);
}

#[test]
fn a_rolling_restart_raises_and_lowers_limits_and_stops_at_a_failure() {
    let (cluster, [first, ..]) = start();
    let node = &cluster.nodes[0];
    let roll = |parameters: &[&str], timeout| {
        ctl(node, &[&["edit-config", "--force"], parameters].concat()).unwrap();
        ctl(
            node,
            &[
                "restart",
                "--rolling",
                "--pending",
                "--force",
                "--timeout",
                timeout,
            ],
        )
    };
    roll(&["-pmax_connections=120"], "60").unwrap();
    await_setting(&cluster, "max_connections", "120");
    assert_ne!(await_leader(&cluster, &ALL), first);

    roll(
        &["-pmax_connections=60", "-pmax_prepared_transactions=5"],
        "60",
    )
    .unwrap();
    await_setting(&cluster, "max_connections", "60");
    await_setting(&cluster, "max_prepared_transactions", "5");

    let said = roll(&["-phuge_pages=on", "-pshared_buffers=1TB"], "10").unwrap_err();
    assert!(said.contains("the rolling restart stops"), "{said}");
    assert_eq!(
        cluster
            .nodes
            .iter()
            .filter(|it| app(it, "SELECT").is_ok())
            .count(),
        2
    );
}

#[test]
fn a_rolling_restart_does_not_begin_without_a_member() {
    let (mut cluster, [leader, one, _]) = start();
    assert!(cluster.nodes[one].stop().success());
    let said = ctl(
        &cluster.nodes[leader],
        &["restart", "--rolling", "--force", "--timeout", "5"],
    )
    .unwrap_err();
    assert!(
        said.contains("the rolling restart stops") && !said.contains("Success"),
        "{said}"
    );
}

#[test]
fn a_parameter_is_taken_back_only_if_postgresql_never_started_with_it() {
    const GROUP: &str = "POSTGRESQL_PARAMETERS_UNIX_SOCKET_GROUP";

    let (mut cluster, [leader, one, _]) = start();
    change(&mut cluster, one, &[(WORK_MEM, "8MB")]);
    restart_with(&mut cluster.nodes[one], &[(GROUP, "no-such-group")]);
    cluster.nodes[one].await_log("\"no-such-group\" does not exist");
    for name in [WORK_MEM, GROUP] {
        (cluster.nodes[one].environment).remove(&format!("PATRONI_{name}"));
    }
    change(&mut cluster, one, &[]);
    let shown = ctl(&cluster.nodes[leader], &["show-config"]).unwrap();
    assert!(
        shown.contains("work_mem: 8MB") && !shown.contains("no-such-group"),
        "{shown}"
    );
}

#[test]
fn a_parameter_stays_if_the_start_failed_for_another_reason() {
    let (mut cluster, [leader, one, _]) = start();
    let own = cluster.nodes[one].data().join("postgresql.auto.conf");
    let sound = fs::read_to_string(&own).unwrap();
    fs::write(&own, "unix_socket_group = 'no-such-group'\n").unwrap();
    restart_with(&mut cluster.nodes[one], &[(WORK_MEM, "8MB")]);
    cluster.nodes[one].await_log("\"no-such-group\" does not exist");

    assert!(cluster.nodes[one].stop().success());
    fs::write(&own, sound).unwrap();
    (cluster.nodes[one].environment).remove(&format!("PATRONI_{WORK_MEM}"));
    cluster.nodes[one].start();
    await_rows(&cluster, &ALL, "0");
    let shown = ctl(&cluster.nodes[leader], &["show-config"]).unwrap();
    assert!(shown.contains("work_mem: 8MB"), "{shown}");
}

/// Waits until the member has recorded `text`, which it does once its server runs.
fn await_record(node: &Node, text: &str) {
    let record = node.data().join("pg_replslot/howdah.variables");
    wait_until("the member has recorded its start", TIMEOUT, || {
        node.is_primary() && fs::read_to_string(&record).is_ok_and(|it| it.contains(text))
    });
}

#[test]
fn outside_the_production_mode_a_change_is_applied_and_durability_is_taken_back() {
    const PAGES: &str = "PATRONI_POSTGRESQL_PARAMETERS_FULL_PAGE_WRITES";
    const COMMIT: &str = "PATRONI_POSTGRESQL_PARAMETERS_SYNCHRONOUS_COMMIT";
    const MEMORY: &str = "PATRONI_POSTGRESQL_PARAMETERS_WORK_MEM";

    let mut cluster = Cluster::start_with(1, &[(PAGES, "off"), (COMMIT, "off"), (MEMORY, "8MB")]);
    cluster.configure(r#"{"postgresql": {"parameters": {"synchronous_commit": "local"}}}"#);
    let node = &mut cluster.nodes[0];
    let shown = |node: &Node| {
        ["full_page_writes", "synchronous_commit", "work_mem"]
            .map(|it| node.query(&format!("SHOW {it}")))
    };
    await_record(node, "8MB");
    restart_with(node, &[("SYNCHRONOUS_MODE", "quorum")]);
    node.await_log("applied changed variables to the cluster: synchronous_mode = quorum");
    await_record(node, "quorum");
    assert_eq!(shown(node), ["off", "local", "8MB"]);

    (node.environment).retain(|name, _| ![PAGES, COMMIT, MEMORY].contains(&name.as_str()));
    restart_with(node, &[]);
    wait_until("full_page_writes is back", TIMEOUT, || {
        node.sql("SHOW full_page_writes").as_deref() == Ok("on")
    });
    assert_eq!(shown(node), ["on", "local", "8MB"]);
}

#[test]
fn a_change_in_a_files_bootstrap_dcs_is_logged_and_not_applied() {
    let file = |more: &str| {
        format!(
            "{{bootstrap: {{dcs: {{check_timeline: true{more}}}, pg_hba: [host all all all md5, host replication all all md5]}}}}"
        )
    };
    let mut cluster = Cluster::start_with(1, &[("PATRONI_CONFIGURATION", &file(""))]);
    let node = &mut cluster.nodes[0];
    await_record(node, "check_timeline");
    restart_with(
        node,
        &[("CONFIGURATION", &file(", synchronous_mode: true"))],
    );
    node.await_log("`patronictl edit-config -s synchronous_mode=true`");
    await_record(node, "synchronous_mode");
    let (_, stored) = node.ask("GET", "/config", "").unwrap();
    assert!(
        stored.contains("check_timeline") && !stored.contains("synchronous_mode"),
        "{stored}"
    );
}
