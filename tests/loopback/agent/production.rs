//! The production mode on a host, with the user's own certificates. `tests/containers/e2e/production.rs` covers containers and the cluster's own.

use std::fs;
use std::path::Path;
use std::process::Command;

use howdah_config::cluster_secret::ClusterSecret;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};
use crate::restore::ctl;

/// Whether the application can query this port while it trusts only this certificate.
pub(crate) fn is_served(port: u16, trusted: &Path) -> bool {
    let address = format!(
        "host=127.0.0.1 port={port} user=app password=app sslmode=verify-full sslrootcert={} connect_timeout=5",
        trusted.display()
    );
    let mut psql = Command::new(format!("{PROGRAMS}/psql"));
    let output = psql.args(["-wAt", &address, "-c", "SELECT 1"]).output();
    output.unwrap().stdout == b"1\n"
}

#[test]
fn own_certificates_need_no_localhost_and_are_renewed_without_a_restart() {
    let (mut cluster, poolers) = crate::pooler::prepare(2);
    let place = cluster.nodes[0].dir.clone();
    let [first, second] = ["first", "second"].map(|name| {
        let mut wanted = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        wanted
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = wanted.self_signed(&key).unwrap().pem();
        fs::write(place.join(name), &certificate).unwrap();
        (certificate, key.serialize_pem())
    });
    fs::write(place.join("ca"), format!("{}{}", first.0, second.0)).unwrap();
    let install = |(certificate, key): &(String, String)| {
        fs::write(place.join("certificate"), certificate).unwrap();
        fs::write(place.join("key"), key).unwrap();
    };
    install(&first);
    let secret = ClusterSecret::generate();
    for node in &mut cluster.nodes {
        let file = |name: &str| place.join(name).display().to_string();
        let variables = [
            ("MEMBERS", "127.0.0.1"),
            ("SECRET", &secret),
            ("TLS_CERTFILE", &file("certificate")),
            ("TLS_KEYFILE", &file("key")),
            ("TLS_CAFILE", &file("ca")),
            ("RAFT_BIND_ADDR", &format!("127.0.0.1:{}", node.raft)),
            ("ROUTER_LISTEN", "off"),
            ("ROUTER_REPLICA_LISTEN", "off"),
            ("SUPERUSER_PASSWORD", ""),
            ("REPLICATION_PASSWORD", ""),
            ("APPLICATION_USERNAME", "app"),
            ("APPLICATION_PASSWORD", "app"),
        ];
        let variables =
            variables.map(|(name, value)| (format!("PATRONI_{name}"), value.to_owned()));
        node.environment.extend(variables);
        node.start();
    }
    wait_until("a standby streams with its certificate", TIMEOUT, || {
        (cluster.nodes.iter()).any(|node| node.status_of("/quorum") == Some(200))
    });
    let servers = || {
        cluster
            .nodes
            .iter()
            .map(|node| node.postmaster())
            .collect::<Vec<_>>()
    };
    let started = servers();
    let ports = cluster.nodes.iter().map(|node| node.port).chain(poolers);
    let ports: Vec<u16> = ports.collect();
    let all_present = |name: &str| ports.iter().all(|port| is_served(*port, &place.join(name)));
    wait_until("the first certificate is presented", TIMEOUT, || {
        all_present("first")
    });
    assert!(!is_served(ports[0], &place.join("second")));
    install(&second);
    wait_until("the renewed one is presented", TIMEOUT, || {
        all_present("second")
    });
    assert_eq!(servers(), started);
}

#[test]
fn slow_statements_and_lock_waits_can_be_found_whatever_is_declared() {
    let secret = ClusterSecret::generate();
    let variables = [
        ("PATRONI_MEMBERS", "127.0.0.1"),
        ("PATRONI_SECRET", &secret),
        ("PATRONI_ROUTER_LISTEN", "off"),
        ("PATRONI_ROUTER_REPLICA_LISTEN", "off"),
        ("PATRONI_POOLER_LISTEN", "off"),
        ("PATRONI_EXTENSIONS", "pg_cron"),
        ("PATRONI_ROLES", "{shop: {password: shop}}"),
        ("PATRONI_DATABASES", "{shop: {owner: shop}}"),
    ];
    let mut cluster = Cluster::prepare(2);
    let bind = |node: &Node| format!("127.0.0.1:{}", node.raft);
    for node in &mut cluster.nodes {
        let address = bind(node);
        let own = variables
            .into_iter()
            .chain([("PATRONI_RAFT_BIND_ADDR", address.as_str())]);
        (node.environment).extend(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
        node.start();
    }
    let node = &cluster.nodes[cluster.await_primary()];
    node.await_log("created the extension pg_stat_statements in the database postgres");
    let as_shop = |statement: &str| {
        let address = format!("host=127.0.0.1 port={} user=shop password=shop", node.port);
        let mut psql = Command::new(format!("{PROGRAMS}/psql"));
        psql.args(["-wAt", &address, "-c", statement])
            .output()
            .unwrap()
            .stdout
    };
    as_shop("SELECT count(*) AS slow FROM generate_series(1, 3000000)");
    let said = ctl(node, &["activity"]).unwrap();
    assert!(said.contains("AS slow FROM generate_series"), "{said}");

    let wait = |seconds: u32, value: &str| {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                as_shop(&format!(
                    "SELECT pg_advisory_xact_lock(7), pg_sleep({seconds})"
                ))
            });
            wait_until("the lock is held", TIMEOUT, || {
                as_shop("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
                    == b"1\n"
            });
            as_shop(&format!("SELECT pg_advisory_xact_lock(7), '{value}'"));
        });
        let log = node.log();
        let lines = log.lines().filter(|it| it.contains("still waiting for"));
        Vec::from_iter(lines.map(str::to_owned))
    };
    let lines = wait(7, "hush");
    assert!(!node.log().contains("hush"), "{}", node.log());
    assert!(
        matches!(&lines[..], [it] if it.contains("ExclusiveLock on advisory (") && it.contains("blocked by process")),
        "{lines:?}"
    );
    let set = |name: &str, value: &str| {
        ctl(
            node,
            &["edit-config", "--force", "-p", &format!("{name}={value}")],
        )
        .unwrap();
        wait_until("the server has the value", TIMEOUT, || {
            as_shop(&format!("SHOW {name}")).trim_ascii() == value.as_bytes()
        });
    };
    set("deadlock_timeout", "1min");
    assert_eq!(wait(3, "short"), lines);
    set("deadlock_timeout", "100ms");
    set("log_lock_waits", "on");
    let lines = wait(3, "logged by the server");
    assert!(
        matches!(&lines[..], [_, it] if it.contains("LOG:")),
        "{lines:?}"
    );
}
