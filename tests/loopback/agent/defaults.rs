//! A cluster of the production mode has the mode's defaults, whatever its age.

use std::fs;
use std::process::Command;

use howdah_config::cluster_secret::ClusterSecret;
use testkit::members::{Member as _, Members as _};

use crate::best_copy::{ALL, app, await_leader, await_rows, prepare, start};
use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};
use crate::restore::ctl;

const SAMPLE_RULES: &str = "{postgresql: {pg_hba: [host all all all scram-sha-256, host replication replicator all scram-sha-256]}}";

fn configuration(node: &Node) -> String {
    ctl(node, &["show-config"]).unwrap()
}

fn admits_without_tls(node: &Node) -> bool {
    let address = format!(
        "host=127.0.0.1 port={} user=app password=app sslmode=disable",
        node.port
    );
    let mut psql = Command::new(format!("{PROGRAMS}/psql"));
    psql.args(["-wX", &address, "-c", "SELECT"])
        .output()
        .unwrap()
        .status
        .success()
}

/// Restarts the members one at a time, and calls `meanwhile` for each while it is stopped.
fn restart_each(cluster: &mut Cluster, meanwhile: fn(&Node)) {
    let leader = await_leader(cluster, &ALL);
    for at in cluster.others(leader).into_iter().chain([leader]) {
        let node = &mut cluster.nodes[at];
        assert!(node.stop().success());
        meanwhile(node);
        node.start();
        await_rows(cluster, &ALL, "0");
    }
}

#[test]
fn the_rules_of_the_sample_are_ignored_also_where_they_were_in_force() {
    let mut cluster = prepare(&ClusterSecret::generate());
    for node in &mut cluster.nodes {
        node.environment
            .insert("PATRONI_CONFIGURATION".to_owned(), SAMPLE_RULES.to_owned());
        node.start();
    }
    let leader = &cluster.nodes[await_leader(&cluster, &ALL)];
    app(leader, "CREATE TABLE t ()").unwrap();
    await_rows(&cluster, &ALL, "0");
    restart_each(&mut cluster, |node| {
        let rules = node.data().join("pg_hba.conf");
        let sample = fs::read_to_string(&rules).unwrap() + "host all all all scram-sha-256\n";
        fs::write(rules, sample).unwrap();
    });
    assert!(!cluster.nodes.iter().any(admits_without_tls));
}

#[test]
fn the_leader_writes_what_the_cluster_lacks_and_leaves_the_users_choices() {
    let (cluster, [leader, ..]) = start();
    let node = &cluster.nodes[leader];
    let file = node.data().join("postgresql.base.conf");
    let own = fs::read_to_string(&file).unwrap() + "log_line_prefix = 'mine'\n";
    fs::write(&file, own).unwrap();

    ctl(node, &["pause", "--wait"]).unwrap();
    let older = [
        "edit-config",
        "--force",
        "-sfailsafe_mode=false",
        "-ssynchronous_majority=null",
        "-phot_standby_feedback=null",
        "-plog_line_prefix=null",
        "-pmax_slot_wal_keep_size=null",
    ];
    ctl(node, &older).unwrap();
    wait_until("the leader has read the change", TIMEOUT, || {
        app(node, "SHOW log_line_prefix").as_deref() == Ok("mine")
    });
    assert!(!configuration(node).contains("synchronous_majority"));

    ctl(node, &["resume", "--wait"]).unwrap();
    node.await_log("added defaults to the dynamic configuration");
    let now = configuration(node);
    for line in [
        "synchronous_majority: true",
        "failsafe_mode: false",
        "hot_standby_feedback: 'on'",
    ] {
        assert!(now.contains(line), "{now}");
    }
    assert!(!now.contains("log_line_prefix") && !now.contains("max_slot_wal_keep_size"));
    let said = ctl(node, &["check"]).unwrap_or_else(|said| said);
    for name in ["log_line_prefix", "max_slot_wal_keep_size"] {
        assert!(said.contains(&format!("edit-config -p {name}=")), "{said}");
    }
}
