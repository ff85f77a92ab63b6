//! What keeps strangers out stops no member: not behind NAT, in a rollout, with a new volume, or while the store is away.

use std::time::Duration;

use howdah_support::clock;
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;
use testkit::releases::LastImage;

use super::{assert_store_is_closed, edit_through_store};
use crate::client;
use crate::cluster::{Cluster, Node, SUPERUSER, Store, TIMEOUT};
use crate::docker::{Container, Lab, docker, docker_output, image, image_of_major, wait_until};
use crate::released::volumes;

/// In the place of an image: Patroni, which runs with the host's Python and PostgreSQL 15.
const PATRONI: &str = "patroni";

/// Three members whose calls come from other addresses than those that they publish.
struct BehindNat {
    /// These hold the network namespaces, which outlive the members' containers.
    hosts: Vec<Container>,
    members: Vec<Container>,
    /// Its nodes are the hosts, so they answer requests and run no commands.
    cluster: Cluster,
}

/// A network namespace whose calls come from another address than its name has.
fn host_behind_nat(lab: &Lab, name: &str, number: usize) -> Container {
    let options = ["--entrypoint=sleep", "--no-healthcheck", "--init"];
    let host = lab.run(name, &image(), &options, &["infinity"]);
    let own = host.ip().unwrap().to_string();
    let other = format!("{}.{}", own.rsplit_once('.').unwrap().0, 200 + number);
    let script = format!(
        "ip address add {other}/32 dev eth0 && ip route replace $(ip route show scope link | cut -d ' ' -f 1) dev eth0 src {other}"
    );
    host.in_its_network(&script).unwrap();
    host
}

impl BehindNat {
    fn start(cluster: Cluster, image_of_members: &str, settings: &[&str]) -> BehindNat {
        let hosts =
            (1..=3).map(|number| host_behind_nat(&cluster.lab, &format!("node{number}"), number));
        let mut it = BehindNat {
            hosts: hosts.collect(),
            members: Vec::new(),
            cluster,
        };
        for at in 0..3 {
            it.members
                .push(it.run(at, image_of_members, settings, "first"));
            let (container, password) = (it.hosts[at].clone(), SUPERUSER.to_owned());
            it.cluster.nodes.push(Node {
                container,
                password,
            });
        }
        it.cluster.await_healthy();
        it
    }

    fn run(&self, at: usize, image: &str, more: &[&str], volume: &str) -> Container {
        let lab = &self.cluster.lab;
        if image == PATRONI {
            return self.run_patroni(at);
        }
        let settings = self.cluster.settings(at + 1, 3);
        let settings = settings
            .iter()
            .map(String::as_str)
            .chain(more.iter().copied());
        let mut options = Vec::from_iter(settings.map(|it| format!("--env={it}")));
        options.push(format!(
            "--volume={}:/var/lib/postgresql",
            lab.volume(&format!("{volume}{at}"))
        ));
        options.push("--no-healthcheck".to_owned());
        let options = Vec::from_iter(options.iter().map(String::as_str));
        lab.run_beside(&self.hosts[at], &format!("member{at}"), image, &options)
    }

    fn run_patroni(&self, at: usize) -> Container {
        let name = &self.hosts[at].name;
        let configuration = serde_json::json!({
            "scope": "demo",
            "name": name,
            "etcd3": {"host": "etcd1:2379"},
            "restapi": {"listen": "0.0.0.0:8008", "connect_address": format!("{name}:8008")},
            "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 3, "failsafe_mode": true}, "initdb": [{"locale": "C"}, {"encoding": "UTF8"}]},
            "postgresql": {
                "listen": "0.0.0.0:5432",
                "connect_address": format!("{name}:5432"),
                "data_dir": "/tmp/data",
                "pgpass": "/tmp/pgpass",
                "bin_dir": "/usr/lib/postgresql/15/bin",
                "parameters": {"unix_socket_directories": "/tmp"},
                "pg_hba": ["local all all trust", "host all all all md5", "host replication all all md5"],
                "authentication": {
                    "superuser": {"username": "postgres", "password": SUPERUSER},
                    "replication": {"username": "replicator", "password": "replication-secret"},
                },
            },
        });
        let installed = concat!(env!("CARGO_MANIFEST_DIR"), "/target/interop/patroni");
        let options = [
            &format!("--env=PATRONI_CONFIGURATION={configuration}"),
            &format!("--volume={installed}:{installed}:ro"),
            &format!("--entrypoint={installed}/bin/patroni"),
            "--volume=/usr:/usr:ro",
            "--no-healthcheck",
            "--stop-signal=TERM",
        ];
        (self.cluster.lab).run_beside(
            &self.hosts[at],
            &format!("member{at}"),
            &image_of_major(15),
            &options,
        )
    }

    fn replace(&mut self, at: usize, image: &str, settings: &[&str], volume: &str) {
        self.members[at].stop();
        docker(&["rm", &self.members[at].full]);
        self.members[at] = self.run(at, image, settings, volume);
        self.cluster.await_healthy();
    }

    /// The members' places, the leader's last.
    fn in_order(&self) -> [usize; 3] {
        let leader = self
            .cluster
            .nodes
            .iter()
            .position(Node::is_primary)
            .unwrap();
        [1, 2, 0].map(|step| (leader + step) % 3)
    }
}

/// Whether `patronictl check` finds a port that strangers can use.
fn finds_open_port(member: &Container) -> bool {
    let output = docker_output(&["exec", &member.full, "patronictl", "check"]);
    let findings = String::from_utf8(output.stdout).unwrap();
    assert!(
        findings.contains("TLS"),
        "the check has not run: {findings}"
    );
    findings.contains("every host that reaches the embedded store")
        || findings.contains("every host can call")
}

#[test]
fn the_embedded_store_stays_closed_in_a_rollout_and_takes_a_new_volume_and_a_rollback() {
    let cluster = Cluster::start_without_waiting("strangers-nat", Store::Raft, 0, &[]);
    let released = LastImage::build(&cluster.lab);
    let mut it = BehindNat::start(cluster, &released.0, &[]);
    let [first, second, leader] = it.in_order();
    it.replace(first, &image(), &[], "first");
    it.replace(second, &image(), &[], "first");
    assert!(it.cluster.nodes[leader].is_primary());
    assert!(!finds_open_port(&it.members[first]));
    assert_store_is_closed(&it.cluster.lab, "demo", "node1,node2,node3");
    it.replace(leader, &image(), &[], "first");

    let standby = it.in_order()[0];
    it.replace(standby, &image(), &[], "second");
    let switchover = [
        "patronictl",
        "--strict-exit",
        "switchover",
        "--force",
        "--candidate",
        &it.hosts[standby].name,
    ];
    it.members[standby].exec(&switchover).unwrap();
    it.cluster.await_healthy();

    for at in it.in_order() {
        it.replace(
            at,
            &released.0,
            &[],
            if at == standby { "second" } else { "first" },
        );
    }
}

#[test]
fn failsafe_mode_holds_in_every_stage_of_a_rollout_from_the_last_release_and_back() {
    let cluster = Cluster::start_without_waiting("strangers-failsafe", Store::LoneEtcd, 0, &[]);
    let released = LastImage::build(&cluster.lab);
    failsafe_mode_holds(cluster, &released.0, &image());
}

#[test]
fn failsafe_mode_holds_in_every_stage_of_a_rollout_from_patroni_and_back() {
    let cluster = Cluster::start_without_waiting("strangers-patroni", Store::LoneEtcd, 0, &[]);
    failsafe_mode_holds(cluster, PATRONI, &image_of_major(15));
}

fn failsafe_mode_holds(cluster: Cluster, older: &str, this: &str) {
    const SETTINGS: [&str; 1] = ["PATRONI_FAILSAFE_MODE=true"];
    // Patroni sends no key, so the routes for members are open beside it.
    let has_key = older != PATRONI;
    let mut it = BehindNat::start(cluster, older, &SETTINGS);
    // A standby restarts during the outage, and so has only its own disk to go by.
    let outlasts_the_store = |it: &BehindNat| {
        let [standby, _, leader] = it.in_order();
        let (nodes, etcd) = (&it.cluster.nodes, &it.cluster.servers[0]);
        wait_until("all know the failsafe topology", TIMEOUT, || {
            nodes.iter().all(|it| {
                it.get("/failsafe")
                    .is_some_and(|it| it.1.matches("8008").count() == 3)
            })
        });
        let recorder = Recorder::start(&nodes[leader], &[&nodes[leader]]);
        let started = || {
            nodes[leader]
                .sql("SELECT pg_postmaster_start_time()")
                .unwrap()
        };
        let before = started();
        etcd.pause();
        it.members[standby].signal_agent("KILL");
        recorder.written_after(clock::now() + Duration::from_secs(15), TIMEOUT);
        let stranger = client::http(nodes[standby].ip(), "DELETE", "/replication", "");
        etcd.unpause();
        recorder.finish();
        assert_eq!(started(), before);
        it.cluster.await_healthy();
        stranger.unwrap().0
    };
    let [first, second, leader] = it.in_order();
    it.replace(first, this, &SETTINGS, "first");
    it.replace(second, this, &SETTINGS, "first");
    assert_eq!(outlasts_the_store(&it) == 401, has_key);
    assert_eq!(
        client::http(it.cluster.nodes[first].ip(), "POST", "/reload", "")
            .unwrap()
            .0,
        401
    );

    it.replace(leader, this, &SETTINGS, "first");
    wait_until("the routes close", TIMEOUT, || {
        !finds_open_port(&it.members[first])
    });
    assert_eq!(outlasts_the_store(&it), 401);

    it.cluster.servers[0]
        .exec(&["etcdctl", "del", "--prefix", "/"])
        .unwrap();
    let reload = ["patronictl", "--strict-exit", "reload", "--force", "demo"];
    wait_until(
        "patronictl reaches every member of the wiped store",
        TIMEOUT,
        || {
            it.members[first]
                .exec(&reload)
                .is_ok_and(|it| it.matches("Reload request received").count() == 3)
        },
    );
    it.cluster.await_healthy();

    let [first, second, _] = it.in_order();
    it.replace(first, older, &SETTINGS, "first");
    let switchover = [
        "patronictl",
        "--strict-exit",
        "switchover",
        "--force",
        "--candidate",
        &it.hosts[first].name,
    ];
    it.members[second].exec(&switchover).unwrap();
    it.cluster.await_healthy();
    assert_eq!(outlasts_the_store(&it) == 401, has_key);
}

#[test]
fn the_store_gets_its_first_password_member_by_member() {
    const PASSWORD: [&str; 1] = ["PATRONI_RAFT_PASSWORD=first"];
    let cluster = Cluster::start_without_waiting("strangers-password", Store::Raft, 0, &[]);
    let mut it = BehindNat::start(cluster, &image(), &[]);
    let [first, second, leader] = it.in_order();
    it.replace(first, &image(), &PASSWORD, "first");
    assert_store_is_closed(&it.cluster.lab, "demo", &it.hosts[first].name);
    it.replace(second, &image(), &PASSWORD, "first");
    assert!(it.cluster.nodes[leader].is_primary());
    let list_without_password =
        |it: &BehindNat| it.members[first].shell("PATRONI_RAFT_PASSWORD= patronictl list");
    list_without_password(&it).unwrap();
    it.replace(leader, &image(), &PASSWORD, "first");
    wait_until("every node needs the password", TIMEOUT, || {
        it.members
            .iter()
            .all(|it| it.logs().contains("every voter has the password"))
    });
    for at in [second, leader] {
        it.members[at].stop();
    }
    it.members[first].restart();
    assert!(
        list_without_password(&it)
            .unwrap_err()
            .contains("raft.password")
    );
}

#[test]
fn a_node_that_nobody_lists_joins_once_it_is_invited() {
    let cluster = Cluster::start("strangers-invited", Store::Raft, 2, &[]);
    let new = cluster.start_member(3, 3, &[]);
    wait_until("it is told what to do", TIMEOUT, || {
        new.container.logs().contains("patronictl voters add")
    });
    let add = ["patronictl", "voters", "add", "node3:2222"];
    cluster.nodes[0].container.exec(&add).unwrap();
    new.await_streaming();
}

/// The stored store is open, because its member `guest` is only a client.
#[test]
fn controllers_close_once_they_know_their_clients_and_keep_them() {
    const VOTERS: &str = "--env=PATRONI_RAFT_PARTNER_ADDRS=store1:2222,store2:2222,store3:2222";
    let lab = &Lab::new("strangers-clients");
    let (released, this) = (&LastImage::build(lab), &image());
    let names = ["store1", "store2", "store3", "guest"];
    let unpack = "tar -xJOf /tmp/archive $volume.tar | tar -x";
    let stored = volumes(lab, "48fa97d0/one.tar.xz", &names, unpack);
    let controllers = |image: &str| {
        [0, 1, 2].map(|at| {
            let options = [VOTERS, "-v", &stored[at]];
            lab.run(names[at], image, &options, &["howdah", "raft-controller"])
        })
    };
    let idle = ["--entrypoint=sleep", "--no-healthcheck"];
    let hosts = [
        lab.run("guest", this, &idle, &["infinity"]),
        host_behind_nat(lab, "far", 1),
    ];
    let nodes = hosts.clone().map(|container| Node {
        container,
        password: "one".to_owned(),
    });
    // The first is known by its name, and the second is called back.
    let own = [
        ["--env=PATRONI_NAME=guest", "-v", &stored[3]],
        [
            "--env=PATRONI_NAME=far",
            "--env=PATRONI_RESTAPI_CONNECT_ADDRESS=far:8008",
            "--env=PATRONI_POSTGRESQL_CONNECT_ADDRESS=far:5432",
        ],
    ];
    let member = |at: usize, image: &str| {
        let common = [
            VOTERS,
            "--env=PATRONI_SCOPE=shop",
            "--env=PATRONI_SUPERUSER_PASSWORD=one",
            "--env=PATRONI_REPLICATION_PASSWORD=two",
        ];
        let options = [&common[..], &own[at]].concat();
        lab.run_beside(&hosts[at], &format!("member{at}"), image, &options)
    };
    let remove = |container: &Container| {
        container.stop();
        docker(&["rm", "-v", &container.full]);
    };
    // `far` has no named volume, so it always comes back empty.
    let replace = |members: &mut [Container; 2], at: usize, image: &str| {
        remove(&members[at]);
        members[at] = member(at, image);
        nodes.await_healthy();
    };
    let is_open = || edit_through_store(lab, "shop", "store1,store2,store3").0 == 0;

    let mut voters = controllers(&released.0);
    let mut members = [0, 1].map(|at| member(at, &released.0));
    nodes.await_healthy();
    voters.iter().for_each(remove);
    voters = controllers(this);
    replace(&mut members, 0, this);
    assert!(is_open(), "a member of the last release is behind NAT");
    replace(&mut members, 1, this);
    wait_until("the store closes", TIMEOUT, || !is_open());
    assert_store_is_closed(lab, "shop", "store1,store2,store3");
    members[0].exec(&["patronictl", "list"]).unwrap();
    replace(&mut members, 1, this);

    replace(&mut members, 0, &released.0);
    assert!(!is_open(), "its address identifies a member of any release");
    replace(&mut members, 1, &released.0);
    voters.iter().for_each(remove);
    controllers(&released.0);
    replace(&mut members, 1, &released.0);
}

#[test]
fn new_controllers_take_no_client_without_a_password() {
    let lab = Lab::new("strangers-controllers");
    let nodes = ["--env=PATRONI_RAFT_PARTNER_ADDRS=voter1,voter2"];
    let voters = ["voter1", "voter2"]
        .map(|it| lab.run(it, &image(), &nodes, &["howdah", "raft-controller"]));
    wait_until("the store has a leader", TIMEOUT, || {
        voters[0].logs().contains("leads the store")
    });
    voters[0].exec(&["howdah", "healthcheck"]).unwrap();
    assert_store_is_closed(&lab, "demo", "voter1");
}

#[test]
fn members_that_return_together_after_continue_alone_join_the_survivor() {
    let cluster = Cluster::start_without_waiting("strangers-alone", Store::Raft, 0, &[]);
    let it = BehindNat::start(cluster, &image(), &[]);
    let [survivor, lost @ ..] = it.in_order();
    lost.iter().for_each(|at| it.members[*at].kill());
    it.members[survivor]
        .exec(&["patronictl", "continue-alone", "--force"])
        .unwrap();
    it.cluster.nodes[survivor].await_writable();
    docker(&[
        "start",
        &it.members[lost[0]].full,
        &it.members[lost[1]].full,
    ]);
    it.cluster.await_healthy();
    assert!(it.cluster.nodes[survivor].is_primary());
    assert_store_is_closed(&it.cluster.lab, "demo", "node1,node2,node3");
}
