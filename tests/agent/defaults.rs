//! A cluster keeps the defaults that it was created with, until an operator adopts newer ones.

use std::fs;
use std::process::Command;

use howdah::config::cluster_secret::ClusterSecret;
use howdah::config::defaults;

use crate::best_copy::{ALL, app, await_leader, await_rows, prepare};
use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};
use crate::restore::ctl;

const SAMPLE_RULES: &str = "{postgresql: {pg_hba: [host all all all scram-sha-256, host replication replicator all scram-sha-256]}}";

/// Whether the data of every member is marked with the latest defaults.
pub(crate) fn is_marked(cluster: &Cluster) -> bool {
    let mut marks = cluster
        .nodes
        .iter()
        .map(|it| defaults::Release::of_data(&it.data()));
    marks.all(|it| it == Some(defaults::Release::LATEST))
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
fn an_older_cluster_keeps_its_rules_until_it_adopts_the_new_ones() {
    let mut cluster = prepare(&ClusterSecret::generate());
    for node in &mut cluster.nodes {
        node.environment
            .insert("PATRONI_CONFIGURATION".to_owned(), SAMPLE_RULES.to_owned());
        node.start();
    }
    app(
        &cluster.nodes[await_leader(&cluster, &ALL)],
        "CREATE TABLE t ()",
    )
    .unwrap();
    await_rows(&cluster, &ALL, "0");
    let older = ["edit-config", "--force", "-p", "log_line_prefix=null"];
    ctl(&cluster.nodes[0], &older).unwrap();
    for node in &cluster.nodes {
        let file = node.data().join("postgresql.base.conf");
        fs::write(
            &file,
            fs::read_to_string(&file).unwrap() + "log_line_prefix = 'mine'\n",
        )
        .unwrap();
    }
    restart_each(&mut cluster, |node| {
        fs::remove_file(node.data().join("howdah.defaults")).unwrap();
        let rules = node.data().join("pg_hba.conf");
        let sample = fs::read_to_string(&rules).unwrap() + "host all all all scram-sha-256\n";
        fs::write(rules, sample).unwrap();
    });

    let standby = cluster.others(await_leader(&cluster, &ALL))[0];
    let replaced = &mut cluster.nodes[standby];
    assert!(replaced.stop().success());
    fs::remove_dir_all(replaced.data()).unwrap();
    replaced.start();
    await_rows(&cluster, &ALL, "0");
    assert!(cluster.nodes.iter().all(admits_without_tls));
    assert!(!is_marked(&cluster));

    let said = ctl(&cluster.nodes[0], &["adopt-defaults", "--force"]).unwrap();
    assert!(said.contains("clients need TLS"), "{said}");
    wait_until("the members have the mark", TIMEOUT, || is_marked(&cluster));
    restart_each(&mut cluster, |_| {});
    assert!(!cluster.nodes.iter().any(admits_without_tls));
    assert_eq!(
        app(&cluster.nodes[0], "SHOW log_line_prefix").unwrap(),
        "mine"
    );
}
