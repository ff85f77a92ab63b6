//! What a reload changes in a running member.

use std::fs;
use std::net::TcpStream;
use std::path::Path;

use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, TIMEOUT, TTL, wait_until};
use crate::etcd::Etcd;
use crate::port::free_port;

/// Writes the file from which a member takes the settings of its API.
fn write_settings(node: &Node, password: &str) {
    let file = node.file.as_ref().unwrap();
    let text = format!(
        "log: {{level: DEBUG}}\nrestapi:\n  listen: 127.0.0.1:{port}\n  connect_address: 127.0.0.1:{port}\n  \
         authentication: {{username: node, password: {password}}}\n",
        port = node.rest
    );
    fs::write(file, text).unwrap();
}

#[test]
fn port_and_password_of_the_api_change_under_a_leader_and_the_members_find_each_other() {
    let etcd = Etcd::start();
    let mut cluster = Cluster::prepare(2);
    let mut wires = Vec::new();
    for node in &mut cluster.nodes {
        let wire = etcd.wire();
        node.file = Some(node.dir.join("local.yml"));
        write_settings(node, "old");
        for (name, value) in [
            ("ETCD3_PROXY", format!("http://127.0.0.1:{}", wire.port)),
            ("RESTAPI_LISTEN", String::new()),
            ("RESTAPI_CONNECT_ADDRESS", String::new()),
            (
                "BOOTSTRAP_DCS",
                "{ttl: 5, loop_wait: 1, retry_timeout: 2, failsafe_mode: true}".to_owned(),
            ),
        ] {
            node.environment.insert(format!("PATRONI_{name}"), value);
        }
        wires.push(wire);
        node.start();
    }
    cluster.await_healthy();
    let leader = cluster.await_primary();

    for node in &mut cluster.nodes {
        let old = std::mem::replace(&mut node.rest, free_port());
        write_settings(node, "new");
        node.signal(Signal::HUP);
        wait_until(
            "the API is where it should be, and only there",
            TIMEOUT,
            || {
                node.status_of("/liveness") == Some(200)
                    && TcpStream::connect(("127.0.0.1", old)).is_err()
            },
        );
        // The member's own health probe must use the new port too.
        let moved = format!("REST API listens on 127.0.0.1:{}", node.rest);
        wait_until("it is asked there", TIMEOUT, || {
            let log = node.log();
            log.rsplit_once(&moved)
                .is_some_and(|(_, since)| since.contains("\"HEAD /liveness HTTP/1.0\" 200"))
        });
    }
    for node in &cluster.nodes {
        let topology = cluster.nodes.iter().map(|node| node.rest.to_string());
        let topology: Vec<String> = topology.collect();
        wait_until("everybody is known by the new address", TIMEOUT, || {
            let answer = node.ask("GET", "/failsafe", "");
            answer.is_some_and(|(_, body)| topology.iter().all(|port| body.contains(port)))
        });
    }

    // The members accept the leader's failsafe requests only with the new password.
    let recorder = Recorder::on(&cluster);
    for wire in &wires {
        wire.cut();
    }
    cluster.nodes[leader].await_log("failsafe mode: all members agree");
    let without_store = howdah_support::clock::now();
    while howdah_support::clock::now().since(without_store) < TTL * 2 {
        recorder.written_after(howdah_support::clock::now(), TTL);
    }
    assert!(cluster.nodes[leader].is_primary());
}

#[test]
fn a_reload_without_a_changed_setting_reaches_postgresql() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[cluster.await_primary()];
    let included = node.data().join("postgresql.base.conf");
    let text = fs::read_to_string(&included).unwrap();
    let ask = || node.query("SHOW log_min_duration_statement");
    for (value, reload) in [
        ("4242ms", (|node| node.signal(Signal::HUP)) as fn(&Node)),
        ("4343ms", |node| {
            assert_eq!(node.ask("POST", "/reload", "").unwrap().0, 202);
        }),
    ] {
        assert_ne!(ask(), value);
        fs::write(
            &included,
            format!("{text}\nlog_min_duration_statement = {value}\n"),
        )
        .unwrap();
        reload(node);
        wait_until("PostgreSQL has read its files again", TIMEOUT, || {
            ask() == value
        });
    }
}

#[test]
fn a_running_server_stays_where_it_is_until_it_is_restarted() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let file = node.dir.join("local.yml");
    let place = |data: &Path, port: u16| {
        let data = data.display();
        let address = format!("127.0.0.1:{port}");
        let text = format!(
            "postgresql: {{data_dir: {data}, listen: '{address}', connect_address: '{address}'}}\n"
        );
        fs::write(&file, text).unwrap();
    };
    place(&node.data(), node.port);
    node.file = Some(file.clone());
    for name in [
        "POSTGRESQL_DATA_DIR",
        "POSTGRESQL_LISTEN",
        "POSTGRESQL_CONNECT_ADDRESS",
    ] {
        let unset = String::new();
        node.environment.insert(format!("PATRONI_{name}"), unset);
    }
    node.start();
    cluster.await_primary();

    let node = &mut cluster.nodes[0];
    let postmaster = node.postmaster();
    let (elsewhere, port) = (node.dir.join("elsewhere"), free_port());
    place(&elsewhere, port);
    node.signal(Signal::HUP);
    node.await_log("postgresql.data_dir, postgresql.config_dir: another value takes effect");
    wait_until("the port waits for a restart", TIMEOUT, || {
        node.about()["pending_restart"] == true
    });
    assert_eq!(node.query("SHOW transaction_read_only"), "off");
    assert_eq!(node.postmaster(), postmaster);
    let is_known_by = |node: &Node, port: u16| {
        let (_, cluster) = node.ask("GET", "/cluster", "").unwrap();
        cluster.contains(&format!("\"port\": {port}"))
    };
    assert!(is_known_by(node, node.port));

    assert_eq!(node.ask("POST", "/restart", "{}").unwrap().0, 200);
    node.port = port;
    assert_eq!(node.query("SHOW transaction_read_only"), "off");
    assert!(node.postmaster() != postmaster && !elsewhere.exists());
    wait_until("others hear of the new port", TIMEOUT, || {
        is_known_by(node, port)
    });
}
