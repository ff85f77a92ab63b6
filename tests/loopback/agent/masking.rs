//! The REST API shows a secret only to those who may change it, and no cluster has a password that everyone knows.

use serde_json::Value;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, wait_until};
use crate::restore::ctl;

/// `admin:secret`
const CREDENTIAL: &str = "Authorization: Basic YWRtaW46c2VjcmV0\r\n";
const SETTINGS: &str = r#"{"postgresql": {"parameters": {"app.jwt_secret": "hush-1", "archive_command": "KEY=hush-2 true", "work_mem": "7MB"},
    "pg_hba": ["local all all trust", "host all alex all ldap ldapserver=localhost ldapbasedn=o ldapbinddn=cn ldapbindpasswd=hush-3",
        "host all all all scram-sha-256"]}}"#;

#[test]
fn secrets_are_hidden_from_strangers_and_the_marker_is_never_stored() {
    let protection = [
        ("PATRONI_RESTAPI_USERNAME", "admin"),
        ("PATRONI_RESTAPI_PASSWORD", "secret"),
    ];
    let cluster = Cluster::start_with(1, &protection);
    let node = &cluster.nodes[0];
    let ask = |method, body: &str| node.ask_with(CREDENTIAL, method, "/config", body).unwrap();
    assert_eq!(ask("PATCH", SETTINGS).0, 200);
    wait_until("the settings are in force", TIMEOUT, || {
        node.query("SHOW work_mem") == "7MB"
    });
    let whole = ask("GET", "").1;
    assert_eq!(whole.matches("hush-").count(), 3, "{whole}");

    for route in
        "config patroni cluster history metrics explain backups upgrade failsafe".split(' ')
    {
        let (_, shown) = node.ask("GET", &format!("/{route}"), "").unwrap();
        assert!(!shown.contains("hush"), "{route}: {shown}");
    }
    let (_, masked) = node.ask("GET", "/config", "").unwrap();
    let document: Value = serde_json::from_str(&masked).unwrap();
    assert_eq!(document["postgresql"]["parameters"]["work_mem"], "7MB");
    for method in ["PUT", "PATCH"] {
        let (status, why) = ask(method, &masked);
        assert!(status == 400 && why.contains("credential"), "{why}");
    }
    let file = node.data().with_file_name("masked.json");
    std::fs::write(&file, masked).unwrap();
    let replace = [
        "edit-config",
        "--force",
        "--replace",
        file.to_str().unwrap(),
    ];
    assert!(ctl(node, &replace).unwrap_err().contains("credential"));
    assert_eq!(ask("GET", "").1, whole);
}

#[test]
fn a_failed_start_keeps_the_secret_in_its_reason_for_the_log() {
    let mut cluster = Cluster::start(1);
    cluster.configure(r#"{"postgresql": {"pg_hba": ["local all all trust", "host all all all ldap ldapbindpasswd=two hush-words"]}}"#);
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());
    node.start();
    wait_until("the failure is published", TIMEOUT, || {
        let failure = node.ask("GET", "/patroni", "").map(|it| it.1);
        failure.is_some_and(|it| {
            it.contains("hush") || it.contains("the member's log has the details")
        })
    });
    for route in ["/patroni", "/cluster", "/explain"] {
        let shown = node.ask("GET", route, "").unwrap().1;
        assert!(!shown.contains("hush"), "{route}: {shown}");
    }
    assert!(node.log().contains("hush-words"));
}

#[test]
fn the_samples_password_creates_no_cluster_and_fails_the_check_of_an_existing_one() {
    let mut cluster = Cluster::prepare(1);
    let set_password = |cluster: &mut Cluster, password: &str| {
        let node = &mut cluster.nodes[0];
        (node.environment).insert(
            "PATRONI_REPLICATION_PASSWORD".to_owned(),
            password.to_owned(),
        );
        node.start();
    };
    set_password(&mut cluster, "#FIXME");
    assert!(!cluster.nodes[0].ended(TIMEOUT).success());
    assert!(
        cluster.nodes[0]
            .log()
            .contains("the password of replicator is #FIXME")
    );

    set_password(&mut cluster, "chosen");
    cluster.await_primary();
    let is_named = |cluster: &Cluster| {
        let said = ctl(&cluster.nodes[0], &["check"]).unwrap_err();
        said.contains("the password of replicator is the sample")
    };
    assert!(!is_named(&cluster));
    for method in ["md5", "scram-sha-256"] {
        cluster.nodes[0].query(&format!(
            "SET password_encryption = '{method}'; ALTER ROLE replicator PASSWORD '#FIXME'"
        ));
        assert!(is_named(&cluster), "{method}");
    }
    assert!(cluster.nodes[0].stop().success());
    set_password(&mut cluster, "#FIXME");
    cluster.await_primary();
}
