//! `patronictl check` against a real member.

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, wait_until};
use crate::restore::ctl;

#[test]
fn findings_are_listed_until_they_are_put_right() {
    let cluster = Cluster::start_with(
        1,
        &[
            ("PATRONI_RESTAPI_USERNAME", "admin"),
            ("PATRONI_RESTAPI_PASSWORD", "secret"),
        ],
    );
    let node = &cluster.nodes[0];
    assert_eq!(node.ask("POST", "/check", "").unwrap().0, 401);
    let checks = || {
        let said = ctl(node, &["check", "-f", "tsv"]).unwrap_err();
        let rows = said
            .lines()
            .skip(1)
            .filter_map(|line| line.split_once('\t'));
        // The size of /dev/shm depends on the machine.
        let checks = rows.map(|row| row.0).filter(|it| *it != "shared-memory");
        checks.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(
        checks(),
        "api-tls asynchronous postgres-tls superuser unsafe-setting members voters backup"
    );
    let said = ctl(node, &["check"]).unwrap_err();
    println!("{said}");
    assert!(said.contains("\n    Run `patronictl edit-config -s synchronous_mode=quorum`.\n"));

    let rules = "postgresql.pg_hba=[local all all trust, host all all 127.0.0.1/32 md5, host replication all 127.0.0.1/32 md5, \
                 host all postgres all reject, host all all 192.0.2.0/24 trust, host all all all md5]";
    let edit = [
        "edit-config",
        "--force",
        "-s",
        "synchronous_mode=quorum",
        "-s",
        rules,
        "-p",
        "synchronous_commit=local",
        "-p",
        "full_page_writes=off",
    ];
    node.query("ALTER SYSTEM SET fsync = on");
    ctl(node, &edit).unwrap();
    wait_until("the findings follow the settings", TIMEOUT, || {
        checks() == "api-tls postgres-tls trust synchronous-commit members voters backup"
    });
    assert!(
        ctl(node, &["check"])
            .unwrap_err()
            .contains("): full_page_writes is off")
    );
}

#[test]
fn md5_passwords_are_advice() {
    let cluster = Cluster::start_with(1, &[]);
    let node = &cluster.nodes[0];
    let said = || ctl(node, &["check"]).unwrap_err();
    assert!(!said().contains("MD5"));
    node.query("SET password_encryption = md5; CREATE ROLE legacy LOGIN PASSWORD 'secret'");
    cluster.configure(
        r#"{"postgresql": {"pg_hba": ["local all all trust", "host all all all scram-sha-256"]}}"#,
    );
    wait_until("the role is named", TIMEOUT, || {
        (said().lines()).any(|it| it.starts_with("advice") && it.contains("MD5 password: legacy"))
    });
}
