//! The router and the pooler refuse whom pg_hba.conf refuses, and nobody else.

use testkit::containers::production::{PASSWORD, member_options};

use crate::cluster::TIMEOUT;
use crate::docker::{Container, Lab, docker_output, image, wait_until};

#[test]
fn the_router_and_the_pooler_follow_the_rules() {
    let lab = Lab::new("strangers-rules");
    let mut options = member_options();
    options[0] = "--env=PATRONI_MEMBERS=db1".to_owned();
    let member = lab.run(
        "db1",
        &image(),
        &options.each_ref().map(String::as_str),
        &[],
    );
    let [rejected, other] = ["rejected", "other"].map(|name| {
        lab.run(
            name,
            &image(),
            &["--entrypoint=sleep", "--no-healthcheck"],
            &["infinity"],
        )
    });
    let admits = |client: &Container, login: &str, port: u16| {
        let url = format!("postgresql://{login}@db1:{port}/app?sslmode=require");
        client
            .exec(&["psql", "-Xw", &url, "-c", "SELECT 1"])
            .is_ok()
    };
    let admitting = |client, login| {
        Vec::from_iter(
            [5432, 5000, 6432]
                .into_iter()
                .filter(|port| admits(client, login, *port)),
        )
    };
    let app = format!("app:{PASSWORD}");
    wait_until("every port admits the application", TIMEOUT, || {
        admitting(&rejected, &app).len() == 3
    });
    let roles =
        "CREATE ROLE cron LOGIN; CREATE ROLE billing LOGIN PASSWORD 'billing'; CREATE ROLE staff";
    member
        .exec(&["psql", "-U", "postgres", "-c", roles])
        .unwrap();
    let set_rules = |rules: &str| {
        let setting = format!("postgresql.pg_hba=[{rules}, 'hostssl all all all scram-sha-256']");
        member
            .exec(&["patronictl", "edit-config", "--force", "-s", &setting])
            .unwrap();
    };
    let findings = || {
        String::from_utf8(docker_output(&["exec", &member.full, "patronictl", "check"]).stdout)
            .unwrap()
    };

    set_rules(&format!(
        "'hostssl all app {}/32 reject', 'hostssl all cron {}/32 trust', 'hostssl all billing all scram-sha-256 clientcert=verify-ca'",
        rejected.ip().unwrap(),
        member.ip().unwrap()
    ));
    wait_until("no port admits the rejected host", TIMEOUT, || {
        admitting(&rejected, &app).is_empty()
    });
    assert!(
        member
            .logs()
            .contains("of pg_hba.conf rejects that address")
    );
    assert_eq!(admitting(&other, &app), [5432, 5000, 6432]);
    assert_eq!(admitting(&other, "cron"), [0; 0]);
    assert_eq!(admitting(&other, "billing:billing"), [0; 0]);
    assert!(admits(&member, "cron", 5432));
    assert!(!findings().contains("pooler cannot follow"));

    set_rules("'hostssl all +staff .example.com reject'");
    wait_until("the check names the rule", TIMEOUT, || {
        findings().contains("pooler cannot follow")
    });
    wait_until("every port admits the host again", TIMEOUT, || {
        admitting(&rejected, &app).len() == 3
    });
}
