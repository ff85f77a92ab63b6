//! A user's first month with the chart in the production mode, while an application writes.

use howdah_config::cluster_secret::ClusterSecret;
use howdah_support::clock;

use crate::clients::Clients;
use crate::docker::wait_until;
use crate::machines::{Kubernetes, TIMEOUT};
use crate::{EARLY, commands_of_page};

const VALUES: &str = "--set 'clusterSecret=demo,variablesFrom={demo-app}'";

/// Helm leaves `externalIPs` alone, so the writer's address lasts.
fn upgrade(cluster: &Kubernetes, values: &str) {
    cluster.run(&format!(
        "helm upgrade demo compose/kubernetes/chart --reuse-values --set {values}"
    ));
    cluster.kubectl("rollout status statefulset demo");
}

#[test]
fn the_chart_loses_no_row_through_an_update_scaling_a_drain_and_a_reinstall() {
    let cluster = Kubernetes::start();
    cluster.load_last_release();
    cluster.run(&format!(
        "kubectl create secret generic demo --from-literal=secret={}
        kubectl create secret generic demo-app --from-literal=PATRONI_APPLICATION_USERNAME=app --from-literal=PATRONI_APPLICATION_PASSWORD=choose-one
        helm install demo /tmp/chart {VALUES} --set image=howdah:released",
        ClusterSecret::generate()
    ));
    cluster.await_health();
    let writer = Clients::start(cluster.expose("demo", 5432), "app");
    let step = |name: &str, work: &dyn Fn()| {
        writer.await_steady();
        let begin = clock::now();
        work();
        cluster.await_health();
        writer.await_steady();
        let outage = writer.outage_since(begin);
        println!("| {name} | {:.1} s |", outage.as_secs_f64());
        assert!(outage < EARLY, "{name}: {outage:?}");
    };
    let ctl = |arguments: &str| cluster.kubectl(&format!("exec demo-0 -- patronictl {arguments}"));
    step("an update from the last release", &|| {
        upgrade(&cluster, "image=howdah:pg17")
    });
    step("a role and a database are declared", &|| {
        cluster.kubectl("create secret generic demo-roles --from-literal=shop=retired");
        let role = "roles.shop.passwordSecret.name=demo-roles,roles.shop.passwordSecret.key=shop";
        upgrade(&cluster, &format!("{role},databases.shop.owner=shop"));
    });
    step("the role's Secret changes", &|| {
        cluster.kubectl(r#"patch secret demo-roles -p '{"stringData": {"shop": "choose-one"}}'"#);
        cluster.kubectl("rollout restart statefulset demo");
        cluster.kubectl("rollout status statefulset demo");
    });
    let declared = Clients::start(cluster.expose("demo", 5432), "shop");
    declared.await_steady();
    declared.assert_nothing_lost();
    step("from three members to five", &|| {
        upgrade(&cluster, "replicas=5")
    });
    wait_until("all standbys confirm commits", TIMEOUT, || {
        ctl("list").matches("Quorum Standby").count() == 4
    });
    if cluster.await_health().pod != "demo-4" {
        step("a switchover", &|| {
            drop(ctl("--strict-exit switchover --force --candidate demo-4"))
        });
    }
    step("from five to three, while a removed pod leads", &|| {
        upgrade(&cluster, "replicas=3")
    });
    assert_eq!(ctl("voters").matches(":2222").count(), 3);
    step("the leader's node is drained", &|| {
        let node = cluster.await_health().node.name;
        cluster.run(&commands_of_page("kubectl drain").replace("NODE", &node));
        cluster.kubectl(&format!("uncordon {node}"));
    });
    cluster.run(&format!("helm uninstall demo --wait --cascade foreground; helm install demo compose/kubernetes/chart {VALUES}"));
    cluster.expose("demo", 5432);
    cluster.await_health();
    println!(
        "{} acknowledged rows, none lost",
        writer.assert_nothing_lost()
    );
}
