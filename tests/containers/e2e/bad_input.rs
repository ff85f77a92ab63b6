//! Operator mistakes. The container must name each problem, and must not destroy any data.

use std::time::Duration;

use testkit::members::Member as _;

use crate::cluster::{Cluster, Store, TIMEOUT, fails, one_off};
use crate::docker::{Lab, image, try_run_once, wait_until};

const SOON: Duration = Duration::from_secs(30);

#[test]
fn a_missing_scope_is_named() {
    let image = image();
    let (status, said) = one_off(&[&image]);
    assert_eq!(status, 64, "{said}");
    assert!(said.contains("PATRONI_SCOPE"), "{said}");
}

#[test]
fn missing_passwords_are_named_all_at_once() {
    let image = image();
    let (status, said) = one_off(&[
        "-e",
        "PATRONI_SCOPE=a",
        "-e",
        "PATRONI_NAME=b",
        "-e",
        "PATRONI_ETCD3_HOSTS=nowhere:2379",
        &image,
    ]);
    assert_eq!(status, 64, "{said}");
    for variable in ["PATRONI_SUPERUSER_PASSWORD", "PATRONI_REPLICATION_PASSWORD"] {
        assert!(
            said.contains(variable),
            "{variable} is not named in:\n{said}"
        );
    }
}

#[test]
fn contradictory_variables_are_named_all_at_once() {
    let image = image();
    let (status, said) = one_off(&[
        "-e",
        "PATRONI_SCOPE=a",
        "-e",
        "PATRONI_NAME=b",
        "-e",
        "PATRONI_SUPERUSER_PASSWORD=one",
        "-e",
        "PATRONI_SUPERUSER_PASSWORD_FILE=/run/secrets/superuser",
        "-e",
        "PATRONI_RAFT_PASSWORD=one",
        "-e",
        "PATRONI_RAFT_PASSWORD_FILE=/run/secrets/raft",
        &image,
    ]);
    assert_eq!(status, 64, "{said}");
    for variable in ["PATRONI_SUPERUSER_PASSWORD", "PATRONI_RAFT_PASSWORD"] {
        let fault = format!("{variable}: is given twice: also as {variable}_FILE");
        assert!(said.contains(&fault), "{fault} is not in:\n{said}");
    }
}

#[test]
fn a_value_that_is_no_number_is_named() {
    let image = image();
    let (status, said) = one_off(&[
        "-e",
        "PATRONI_SCOPE=a",
        "-e",
        "PATRONI_NAME=b",
        "-e",
        "PATRONI_TTL=soon",
        &image,
    ]);
    assert_eq!(status, 64, "{said}");
    assert!(
        said.contains("PATRONI_TTL") && said.contains("soon"),
        "{said}"
    );
}

#[test]
fn a_typo_in_yaml_names_its_line() {
    let image = image();
    let script = "printf 'scope: a\\nname: [b\\n' > /tmp/x.yml; exec patroni /tmp/x.yml";
    let (status, said) = one_off(&[&image, "sh", "-c", script]);
    assert_eq!(status, 64, "{said}");
    assert!(said.contains("/tmp/x.yml"), "{said}");
}

#[test]
fn two_members_with_one_name() {
    let cluster = Cluster::start("namesake", Store::LoneEtcd, 1, &[]);
    let node = &cluster.nodes[0];
    let environment = node.container.environment();
    let mut options = Vec::new();
    let settings: Vec<String> = environment
        .iter()
        .filter(|(name, _)| name.starts_with("PATRONI_"))
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    for setting in &settings {
        options.extend(["-e", setting.as_str()]);
    }
    let namesake = cluster.lab.run("namesake", &image(), &options, &[]);
    let (status, said) = fails(&namesake, SOON);
    assert_eq!(status, 1, "{said}");
    assert!(said.contains("node1"), "{said}");
    assert!(node.is_primary());
}

#[test]
fn a_store_that_comes_late() {
    let cluster = Cluster::start("late-store", Store::LoneEtcd, 1, &[]);
    let node = &cluster.nodes[0];
    node.container.stop();
    for etcd in &cluster.servers {
        etcd.stop();
    }
    node.container.start();
    wait_until("it says what it waits for", SOON, || {
        node.container.logs().contains("etcd")
    });
    assert!(node.container.is_running());
    for etcd in &cluster.servers {
        etcd.start();
    }
    node.await_writable();
}

#[test]
fn a_volume_of_another_user_is_named_and_waited_for() {
    let lab = Lab::new("volume");
    let volume = lab.volume("data");
    let mount = format!("{volume}:/var/lib/postgresql");
    let image = image();
    let as_root = |script: &str| {
        let run = ["--user", "0", "-v", &mount, &image, "sh", "-c", script];
        try_run_once(&run).unwrap();
    };
    // Put something in the volume, because the member would take ownership of an empty one.
    as_root("cd /var/lib/postgresql && rmdir data && mkdir theirs && chown 0:0 . && chmod 755 .");
    let settings = [
        "-e",
        "PATRONI_SCOPE=a",
        "-e",
        "PATRONI_NAME=one",
        "-v",
        &mount,
    ];
    let node = lab.run("one", &image, &settings, &[]);
    wait_until("the log says whose it is and what to do", SOON, || {
        let said = node.logs();
        ["belongs to user 0", "this is user 999", "--user 0"]
            .iter()
            .all(|part| said.contains(part))
    });
    as_root("chown 999:999 /var/lib/postgresql");
    wait_until("it leads", TIMEOUT, || {
        node.exec(&["howdah", "healthcheck", "primary"]).is_ok()
    });
}

#[test]
fn root_touches_no_volume_before_the_configuration_is_right() {
    let lab = Lab::new("untouched");
    let volume = lab.volume("data");
    let mount = format!("{volume}:/var/lib/postgresql:nocopy");
    let image = image();
    let wrong = ["-e", "PATRONI_SCOPE=a", "-e", "PATRONI_TTL=soon"];
    let (status, said) = one_off(&[&["--user", "0", "-v", &mount], &wrong[..], &[&image]].concat());
    assert_eq!(status, 64, "{said}");
    assert!(said.contains("PATRONI_TTL"), "{said}");
    let left = try_run_once(&["-v", &mount, &image, "ls", "-A", "/var/lib/postgresql"]);
    assert_eq!(left.unwrap(), "");
}
