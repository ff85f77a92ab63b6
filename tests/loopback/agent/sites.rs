//! A cluster in two sites, on real servers (docs/sites.md). PostgreSQL 17 is the first with `synchronized_standby_slots`.

use std::process::Command;

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::synchronous::await_sync_standbys;

fn ctl(node: &Node, line: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_howdah"))
        .arg("ctl")
        .args(line.split(' '))
        .envs(node.variables())
        .output()
        .unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn await_awaited_slots(node: &Node, slots: &str) {
    wait_until(&format!("subscribers wait for {slots:?}"), TIMEOUT, || {
        node.sql("SHOW synchronized_standby_slots").as_deref() == Ok(slots)
    });
}

#[test]
fn commits_subscribers_and_the_leader_go_by_site() {
    let programs = crate::versions::fetch("17");
    let mut cluster = Cluster::prepare(3);
    for (node, site) in cluster.nodes.iter_mut().zip(["east", "east", "west"]) {
        for (name, value) in [
            ("PATRONI_SITE", site),
            ("PATRONI_POSTGRESQL_BIN_DIR", programs.trim()),
        ] {
            node.environment.insert(name.to_owned(), value.to_owned());
        }
        node.start();
    }
    cluster.await_healthy();
    if cluster.await_primary() != 0 {
        cluster.switchover(0);
        cluster.await_healthy();
    }
    let [n1, n2, n3] = &cluster.nodes[..] else {
        panic!("three members");
    };
    assert_eq!(n3.about()["site"], "west");
    let listed = ctl(n1, "list --format json");
    assert!(listed.contains(r#""Site": "west""#), "{listed}");

    cluster.configure(r#"{"colour": "blue"}"#);
    n1.await_log("colour is not a known key");
    ctl(
        n1,
        "edit-config --force -s synchronous_mode=quorum -s synchronous_mode_strict=true -s synchronous_cross_site=remote_only",
    );
    await_sync_standbys(&cluster, &["n3"]);
    ctl(
        n1,
        "edit-config --force -s synchronous_mode=true -s manage_synchronized_standby_slots=true",
    );
    await_awaited_slots(n1, "n3");
    assert_eq!(n1.log().matches("colour is not a known key").count(), 1);
    n1.query("CREATE TABLE t AS SELECT 1");

    let said = ctl(n1, "switchover --site north --force");
    assert!(said.contains("Site north does not exist"), "{said}");
    let said = ctl(n1, "switchover --site east --force");
    assert!(said.contains("can not find sync_standby"), "{said}");
    let said = ctl(n1, "switchover --site west --force");
    assert!(
        said.contains(r#"Successfully switched over to "n3""#),
        "{said}"
    );
    cluster.await_healthy();
    assert_eq!(n3.query("TABLE t"), "1");

    cluster.configure(r#"{"synchronous_node_count": 2}"#);
    await_awaited_slots(n3, "n1,n2");
    cluster.configure(r#"{"synchronous_cross_site": "local_only"}"#);
    await_awaited_slots(n3, "__patroni_strict_sync_replica_placeholder__");
    cluster.configure(r#"{"manage_synchronized_standby_slots": false}"#);
    await_awaited_slots(n3, "");
    assert!(!n2.log().contains("has no effect"), "{}", n2.log());
}
