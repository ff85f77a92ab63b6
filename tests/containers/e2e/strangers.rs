//! A stranger on the network changes nothing and reads no secret, in any mode and without any protection being configured.

mod access_rules;
mod lock_outs;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use howdah_api::routes::{self, Audience};
use howdah_peers::{Client, ClientSettings};
use testkit::containers::production::{MEMBERS, await_whole, member_options};
use testkit::members::Member as _;

use crate::client::{self, block_on};
use crate::cluster::{Cluster, Node, Store, TIMEOUT, one_off};
use crate::docker::{Container, Lab, image, try_docker, wait_until};

/// The routes that have been found to show no secret. Read what a new one shows before you add it.
const OPEN_ROUTES: [&str; 13] = [
    "backups",
    "cluster",
    "config",
    "explain",
    "failsafe",
    "history",
    "metrics",
    "overview",
    "patroni",
    "router",
    "store_token",
    "ui",
    "upgrade",
];
/// Every secret of these tests has one of these words in it.
const SECRETS: [&str; 3] = ["hush", "-secret", "chaos"];

/// The TCP ports on which the container listens for other hosts.
fn ports(container: &Container) -> BTreeSet<u16> {
    let table = container.shell("cat /proc/net/tcp*").unwrap();
    let listening = table.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (address, port) = fields.get(1)?.split_once(':')?;
        let is_loopback = address.ends_with("7F") || address == "00000000000000000000000001000000";
        (fields[3] == "0A" && !is_loopback).then(|| u16::from_str_radix(port, 16).unwrap())
    });
    listening.collect()
}

/// What a stranger's `patronictl` says when it tries to change a setting through the store at `address`.
fn edit_through_store(lab: &Lab, scope: &str, address: &str) -> (i32, String) {
    one_off(&[
        "--network",
        lab.network(),
        &format!("--env=PATRONI_SCOPE={scope}"),
        &format!("--env=PATRONI_RAFT_PARTNER_ADDRS={address}"),
        "--entrypoint=patronictl",
        &image(),
        "edit-config",
        "--force",
        "--pg=work_mem=7MB",
    ])
}

fn assert_store_is_closed(lab: &Lab, scope: &str, address: &str) {
    let (status, said) = edit_through_store(lab, scope, address);
    let names_remedy = said.contains("PATRONI_RAFT_PASSWORD") || said.contains("raft.password");
    assert!(status != 0 && names_remedy, "{said}");
}

/// The first part of an answer, which for a stream is its first event.
fn first_event(ip: IpAddr, scheme: &str, route: &str) -> String {
    let url = format!("{scheme}://{ip}:8008/{route}");
    let curl = ["-skN", "-m2", "-HAccept: text/event-stream", &url];
    let output = std::process::Command::new("curl")
        .args(curl)
        .output()
        .unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn assert_api_is_closed(ip: IpAddr, scheme: &str, key: &str) {
    let stranger = Client::new(&ClientSettings::default()).unwrap();
    let url = format!("{scheme}://{ip}:8008");
    for (method, route, audience) in routes::all() {
        if audience == Audience::Anyone {
            assert!(
                method == "GET" && OPEN_ROUTES.contains(&route),
                "{method} /{route} is open"
            );
            let shown = first_event(ip, scheme, route);
            let is_secret = |word: &&str| !word.is_empty() && shown.contains(*word);
            assert!(!shown.is_empty(), "/{route}");
            assert_eq!(
                SECRETS.iter().copied().chain([key]).find(is_secret),
                None,
                "/{route}: {shown}"
            );
            continue;
        }
        let call = stranger.call(
            method.parse().unwrap(),
            &url,
            route,
            Some(r#"{"a": 1}"#),
            TIMEOUT,
        );
        let answer = block_on(call).unwrap();
        assert!(
            matches!(answer.status, 401 | 403),
            "{method} /{route}: {answer:?}"
        );
    }
}

/// Puts secrets into the configuration, and then tries every port of the member.
fn assert_is_closed(lab: &Lab, member: &Container, scheme: &str, expected: &[u16]) {
    let settings = [
        "--pg=app.jwt_secret=hush",
        "--pg=archive_command=KEY=hush true",
        "--pg=work_mem=5MB",
    ];
    member
        .exec(&[&["patronictl", "edit-config", "--force"], &settings[..]].concat())
        .unwrap();
    let work_mem = || member.exec(&["psql", "-U", "postgres", "-XAtc", "SHOW work_mem"]);
    wait_until("the settings are in force", TIMEOUT, || {
        work_mem().is_ok_and(|it| it == "5MB")
    });
    wait_until(
        "the member listens on the ports of its mode, and on no other",
        TIMEOUT,
        || ports(member) == expected.iter().copied().collect(),
    );
    let kept = member
        .shell("cat $(psql -U postgres -XAtc 'SHOW data_directory')/pg_replslot/howdah.api-key");
    let kept: serde_json::Value =
        serde_json::from_str(&kept.unwrap_or_default()).unwrap_or_default();
    let listed = member.exec(&["patronictl", "list", "-f", "json"]).unwrap();
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    let ip = member.ip().unwrap();
    for port in expected {
        match port {
            8008 => assert_api_is_closed(ip, scheme, kept["key"].as_str().unwrap_or_default()),
            2222 => assert_store_is_closed(
                lab,
                listed[0]["Cluster"].as_str().unwrap(),
                &format!("{ip}:2222"),
            ),
            _ => {
                let login = client::query((ip, *port).into(), "", "SELECT 1");
                assert!(login.is_err(), "port {port} needs no password");
            }
        }
    }
    assert_eq!(work_mem().unwrap(), "5MB");
}

#[test]
fn a_lone_container_stays_closed_with_a_variable_and_behind_a_port_forwarder() {
    let lab = Lab::new("strangers-one");
    let variables = [
        "--env=POSTGRES_PASSWORD=super-secret",
        "--env=PATRONI_TUNE_BY_MEMORY=on",
        "--memory=1g",
    ];
    let node = Node {
        container: lab.run("db", &image(), &variables, &[]),
        password: "super-secret".to_owned(),
    };
    node.await_writable();
    assert_is_closed(&lab, &node.container, "http", &[5432, 8008]);

    let refusal = client::http(node.ip(), "POST", "/reload", "").unwrap().1;
    assert!(
        refusal.contains("superuser") && refusal.contains("PATRONI_RESTAPI_ALLOWLIST"),
        "{refusal}"
    );
    let wrong = client::http_as_superuser("wrong", node.ip(), "POST", "/reload", "");
    assert_eq!(wrong.unwrap().0, 401);
    assert_eq!(node.post("/reload", "").0, 202);
    let reloaded = node
        .container
        .shell("patronictl reload --force $(patronictl list -f tsv | tail -n 1 | cut -f 1)");
    assert!(reloaded.unwrap().contains("Reload request received"));
    let from_within = |host: &str| {
        node.container.in_its_network(&format!(
            "curl -fsS --noproxy '*' -XPOST http://{host}/reload"
        ))
    };
    from_within("127.0.0.1:8008").unwrap();

    let as_user = |user: &str, credentials: &str| {
        let user = format!("--user={user}");
        let curl = format!("curl -fsS --noproxy '*' {credentials} -XPOST 127.0.0.1:8008/reload");
        try_docker(&["exec", &user, &node.container.full, "sh", "-c", &curl])
    };
    as_user("999", "").unwrap();
    assert!(as_user("4321", "").unwrap_err().contains("401"));
    as_user("4321", "-u postgres:super-secret").unwrap();

    let _forwarder = forward(&lab, &node.container, 8008);
    assert!(from_within("127.0.0.1:9000").unwrap_err().contains("401"));
}

#[test]
fn only_the_superusers_present_password_opens_the_api() {
    let cluster = Cluster::start("strangers-revoked", Store::Raft, 2, &[]);
    let leader = cluster.primary();
    let standby = cluster.others(leader)[0];
    let run = |node: &Node, statement: &str| {
        let psql = ["psql", "-U", "postgres", "-Xc", statement];
        node.container.exec(&psql).unwrap()
    };
    let statuses = |password: &str| {
        [leader, standby].map(|node| {
            let answer = client::http_as_superuser(password, node.ip(), "POST", "/reload", "");
            answer.unwrap().0
        })
    };
    assert_eq!(statuses(&leader.password), [202; 2]);
    // The standby's own catalog keeps the old password.
    run(standby, "SELECT pg_wal_replay_pause()");
    for (method, password) in [("scram-sha-256", "second: wörd"), ("md5", "third")] {
        run(
            leader,
            &format!(
                "SET password_encryption = '{method}'; ALTER ROLE postgres PASSWORD '{password}'"
            ),
        );
        assert_eq!(statuses(&leader.password), [401; 2]);
        assert_eq!(statuses(password), [202; 2]);
    }
    run(leader, "ALTER ROLE postgres VALID UNTIL '2020-01-01'");
    assert_eq!(statuses("third"), [401; 2]);
}

/// Forwards port 9000 of the container to `port` at the container's own address, as rootless Podman does.
fn forward(lab: &Lab, container: &Container, port: u16) -> Container {
    const PROGRAM: &str = r#"use IO::Socket::INET; my $door = IO::Socket::INET->new(LocalPort => 9000, Listen => 9) or die; warn "ready\n";
        while (my $client = $door->accept) {
            next if fork;
            my @ends = ($client, IO::Socket::INET->new($ARGV[0]));
            @ends = reverse @ends if fork;
            syswrite $ends[1], $_ while sysread $ends[0], $_, 9999;
            shutdown $ends[1], 1;
            exit;
        }"#;
    let network = format!("--network=container:{}", container.full);
    let to = format!("{}:{port}", container.ip().unwrap());
    let options = [&network, "--entrypoint=perl", "--no-healthcheck"];
    let forwarder = lab.launch("forwarder", &image(), &options, &["-e", PROGRAM, &to]);
    wait_until("the forwarder listens", Duration::from_secs(20), || {
        forwarder.logs().contains("ready")
    });
    forwarder
}

#[test]
fn three_members_with_the_embedded_store_are_closed() {
    let doors = [
        "PATRONI_ROUTER_LISTEN=0.0.0.0:5000",
        "PATRONI_POOLER_LISTEN=0.0.0.0:6432",
    ];
    let cluster = Cluster::start("strangers-three", Store::Raft, 3, &doors);
    let leader = cluster.primary();
    let standby = cluster.others(leader)[0];
    for node in [leader, standby] {
        assert_is_closed(
            &cluster.lab,
            &node.container,
            "http",
            &[2222, 5000, 5432, 6432, 8008],
        );
    }
    let _forwarder = forward(&cluster.lab, &leader.container, 2222);
    assert_store_is_closed(&cluster.lab, "demo", &format!("{}:9000", leader.ip()));

    // A router is no node, and finds the members all the same.
    let variables = [
        "--env=PATRONI_SCOPE=demo",
        "--env=PATRONI_RAFT_PARTNER_ADDRS=node1,node2,node3",
    ];
    let router = cluster
        .lab
        .run("router", &image(), &variables, &["howdah", "router"]);
    let switchover = [
        "patronictl",
        "--strict-exit",
        "switchover",
        "--force",
        "--candidate",
        standby.name(),
    ];
    standby.container.exec(&switchover).unwrap();
    wait_until("the router leads to the new primary", TIMEOUT, || {
        let address = (router.ip().unwrap(), 5000).into();
        let server = client::query(address, &leader.password, "SELECT host(inet_server_addr())");
        server == Ok(standby.ip().to_string())
    });
    for node in &cluster.nodes {
        assert!(
            !node.container.logs().contains("superuser (curl"),
            "{} was refused",
            node.name()
        );
    }
}

#[test]
fn a_member_with_an_external_store_is_closed_unless_the_allowlist_opens_it() {
    let mut cluster = Cluster::start("strangers-etcd", Store::LoneEtcd, 1, &[]);
    assert_is_closed(
        &cluster.lab,
        &cluster.nodes[0].container,
        "http",
        &[5432, 8008],
    );
    let open = cluster.start_member(2, 2, &["PATRONI_RESTAPI_ALLOWLIST=0.0.0.0/0"]);
    cluster.nodes.push(open.clone());
    cluster.await_healthy();
    assert_eq!(
        client::http(open.ip(), "POST", "/reload", "").unwrap().0,
        202
    );
}

#[test]
fn the_production_mode_is_closed() {
    let lab = Lab::new("strangers-production");
    let options = member_options();
    let options = options.each_ref().map(String::as_str);
    let members = MEMBERS.map(|name| lab.run(name, &image(), &options, &[]));
    let leader = &members[await_whole(&members.each_ref())];
    assert_is_closed(&lab, leader, "https", &[2222, 5000, 5001, 5432, 6432, 8008]);
}
