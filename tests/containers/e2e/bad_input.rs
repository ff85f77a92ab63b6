//! Operator mistakes. The container must name each problem, and must not destroy any data.

use std::time::Duration;

use testkit::members::{Member as _, Members as _};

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
fn a_foreign_data_directory_is_left_alone() {
    let cluster = Cluster::start("foreign", Store::LoneEtcd, 1, &[]);
    let volume = cluster.lab.volume("other");
    let mount = format!("{volume}:/var/lib/postgresql");
    // Create the data of a separate cluster, which uses the embedded store.
    let other = cluster.lab.run(
        "other",
        &image(),
        &[
            "-e",
            "PATRONI_SCOPE=other",
            "-e",
            "PATRONI_NAME=other",
            "-v",
            &mount,
        ],
        &[],
    );
    // Wait for the bootstrap to finish. A stop in the middle of it would leave no data.
    wait_until("it has data", TIMEOUT, || {
        other.exec(&["howdah", "healthcheck", "primary"]).is_ok()
            && other
                .exec(&[
                    "psql",
                    "-U",
                    "postgres",
                    "-Xqc",
                    "create table if not exists mine (v int)",
                ])
                .is_ok()
    });
    other.stop();
    let intruder = cluster.lab.run(
        "intruder",
        &image(),
        &[
            "-e",
            "PATRONI_SCOPE=demo",
            "-e",
            "PATRONI_NAME=intruder",
            "-e",
            "PATRONI_ETCD3_HOSTS=etcd1:2379",
            "-e",
            "PATRONI_SUPERUSER_PASSWORD=super-secret",
            "-e",
            "PATRONI_REPLICATION_PASSWORD=replication-secret",
            "-v",
            &mount,
        ],
        &[],
    );
    let (status, said) = fails(&intruder, SOON);
    assert_eq!(status, 1, "{said}");
    assert!(said.contains("system"), "{said}");
    // The original cluster still has its data.
    other.start();
    wait_until("the table is still there", TIMEOUT, || {
        other
            .exec(&["psql", "-U", "postgres", "-Xqc", "select * from mine"])
            .is_ok()
    });
}

#[test]
fn a_directory_of_another_major_is_refused() {
    let lab = Lab::new("major");
    let volume = lab.volume("data");
    let mount = format!("{volume}:/var/lib/postgresql");
    let image = image();
    let script = "initdb -D /var/lib/postgresql/data -U postgres >/dev/null && echo 12 > /var/lib/postgresql/data/PG_VERSION";
    try_run_once(&["-v", &mount, &image, "sh", "-c", script]).unwrap();
    let container = lab.run(
        "one",
        &image,
        &[
            "-e",
            "PATRONI_SCOPE=a",
            "-e",
            "PATRONI_NAME=one",
            "-v",
            &mount,
        ],
        &[],
    );
    let (status, said) = fails(&container, SOON);
    assert_eq!(status, 1, "{said}");
    assert!(said.contains("12"), "{said}");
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
fn a_wrong_replication_password_shows_in_the_log() {
    let cluster = Cluster::start("wrong-password", Store::LoneEtcd, 1, &[]);
    let node = cluster.start_member(2, 2, &["PATRONI_REPLICATION_PASSWORD=wrong"]);
    wait_until("the log says so", TIMEOUT, || {
        node.container
            .logs()
            .contains("password authentication failed")
    });
    assert!(node.container.is_running(), "it waits for a remedy");
    assert!(cluster.nodes[0].is_primary());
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
fn a_store_that_goes_away_stops_the_writing() {
    let cluster = Cluster::start("lost-store", Store::LoneEtcd, 2, &[]);
    let primary = cluster.primary().clone();
    for etcd in &cluster.servers {
        etcd.stop();
    }
    wait_until("nobody is primary", SOON, || {
        (cluster.nodes.iter()).all(|it| it.status_of("/primary") == Some(503))
    });
    wait_until("no node takes a write", SOON, || {
        cluster.nodes.iter().all(|node| {
            node.sql("create table if not exists never (v int)")
                .is_err()
        })
    });
    for etcd in &cluster.servers {
        etcd.start();
    }
    cluster.await_healthy();
    drop(primary);
}

#[test]
fn a_port_in_use_is_named_and_waited_for() {
    let lab = Lab::new("port");
    let settings = ["-e", "PATRONI_SCOPE=a", "-e", "PATRONI_NAME=one"];
    let squatter = lab.run("squatter", &image(), &settings, &[]);
    wait_until("the first one leads", TIMEOUT, || {
        squatter
            .exec(&["psql", "-U", "postgres", "-XAtqc", "select 1"])
            .is_ok()
    });
    let settings = ["-e", "PATRONI_SCOPE=b", "-e", "PATRONI_NAME=two"];
    let other = lab.run_beside(&squatter, "other", &image(), &settings);
    wait_until("the log names the port", SOON, || {
        other.logs().contains("can not listen on 0.0.0.0:8008")
    });
    assert!(other.is_running());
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

#[test]
fn a_malformed_document_in_the_store_is_named_and_survived() {
    let cluster = Cluster::start("malformed", Store::LoneEtcd, 2, &[]);
    let keys = [
        "sync",
        "history",
        "failover",
        "status",
        "config",
        "members/node9",
    ];
    for key in keys {
        cluster.servers[0]
            .exec(&[
                "env",
                "ETCDCTL_API=3",
                "etcdctl",
                "put",
                &format!("/service/demo/{key}"),
                "{broken",
            ])
            .unwrap();
    }
    let later = howdah_support::clock::now() + Duration::from_secs(8);
    wait_until("a ttl is over", SOON, || {
        howdah_support::clock::now() > later
    });
    cluster.await_healthy();
    assert_eq!(cluster.primary().sql("select 1").unwrap(), "1");
    let logs: Vec<String> = (cluster.nodes.iter())
        .map(|node| node.container.logs())
        .collect();
    // Skip `status`. The leader rewrites it constantly, perhaps before any member has read the malformed value.
    for key in keys.iter().filter(|key| **key != "status") {
        let line = format!("the store's key {key} cannot be understood");
        assert!(
            logs.iter().any(|log| log.contains(&line)),
            "nobody names {key}"
        );
    }
}
