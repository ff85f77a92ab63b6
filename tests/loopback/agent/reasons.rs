//! What users are told about a step that keeps failing.

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, wait_until};
use crate::restore::ctl;
use crate::serving::sentence;

#[test]
fn the_last_failure_stays_in_view_until_the_start_succeeds() {
    let (cluster, leader, standby) = Cluster::pair("{}");
    let node = &cluster.nodes[standby];
    node.query("ALTER SYSTEM SET shared_preload_libraries = 'missing'");
    node.ask("POST", "/restart", "{}").unwrap();
    let fatal = "FATAL: could not access file \"missing\"";
    let has_it = |text: &str| text.contains(fatal);
    wait_until("GET /patroni has the failure", TIMEOUT, || {
        let failure = &node.about()["last_failure"];
        failure["message"].as_str().is_some_and(has_it)
            && failure["count"].as_u64() >= Some(2)
            && failure["at"].is_string()
    });
    assert!(has_it(&sentence(node, &node.name)));
    assert!(node.metric("howdah_step_failures") >= Some(2.0));
    for command in ["list", "explain"] {
        wait_until(command, TIMEOUT, || {
            ctl(&cluster.nodes[leader], &[command])
                .is_ok_and(|it| it.contains("could not access file"))
        });
    }
    let (_, members) = cluster.nodes[leader].ask("GET", "/cluster", "").unwrap();
    assert!(members.contains("could not access file"), "{members}");

    std::fs::write(node.data().join("postgresql.auto.conf"), "").unwrap();
    cluster.await_healthy();
    wait_until("the failure is gone", TIMEOUT, || {
        node.about()["last_failure"].is_null()
    });
}
