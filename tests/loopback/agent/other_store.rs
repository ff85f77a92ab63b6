//! Members whose configuration names another store than they last used.

use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};
use testkit::safety::Rule;

use rustix::fs::{Mode, OFlags};

use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::etcd::{Etcd, Wire};
use crate::restore::ctl;
use crate::slots::await_turns;

const WAITS: &str = "not leading, because this member's store was raft";

fn start_on(node: &mut Node, etcd: &Wire) {
    node.environment.insert(
        "PATRONI_ETCD3_PROXY".to_owned(),
        format!("http://127.0.0.1:{}", etcd.port),
    );
    node.start();
}

#[test]
fn a_member_leads_there_only_once_its_peers_have_followed() {
    let (mut cluster, etcd) = (Cluster::start(3), Etcd::start());
    let (leader, wire) = (cluster.await_primary(), etcd.wire());
    for at in cluster.others(leader) {
        cluster.nodes[leader].query(&format!("CREATE TABLE t{at} ()"));
        assert!(cluster.nodes[at].stop().success());
        start_on(&mut cluster.nodes[at], &wire);
        cluster.nodes[at].await_log(WAITS);
    }
    assert!(cluster.nodes[leader].stop().success());
    start_on(&mut cluster.nodes[leader], &wire);
    cluster.await_healthy();
    assert_eq!(
        cluster.nodes[cluster.await_primary()]
            .query("SELECT count(*) FROM pg_tables WHERE schemaname = 'public'"),
        "2"
    );
}

#[test]
fn the_peers_of_data_without_a_record_are_known_and_a_failover_gives_them_up() {
    let (mut cluster, etcd) = (Cluster::prepare(2), Etcd::start());
    for node in &mut cluster.nodes {
        node.environment.insert(
            "PATRONI_RAFT_DATA_DIR".to_owned(),
            format!("{}/raft", node.dir.display()),
        );
        node.start();
    }
    cluster.await_healthy();
    cluster.nodes.iter_mut().for_each(Node::kill);
    let (node, wire) = (&mut cluster.nodes[0], etcd.wire());
    // Data from before version 0.2.0 lacks this file.
    std::fs::remove_file(node.data().join("pg_replslot/howdah.membership")).unwrap();
    start_on(node, &wire);
    node.await_log(WAITS);
    ctl(
        node,
        &[
            "--strict-exit",
            "failover",
            "--force",
            "--candidate",
            &node.name,
        ],
    )
    .unwrap();
    wait_until("the member takes writes", TIMEOUT, || {
        node.sql("CREATE TABLE t ()").is_ok()
    });
}

#[test]
fn a_paused_cluster_changes_its_store_without_a_restart() {
    let (mut cluster, etcd) = (Cluster::start(3), Etcd::start());
    let (leader, wire) = (cluster.await_primary(), etcd.wire());
    ctl(&cluster.nodes[leader], &["pause", "--wait"]).unwrap();
    let postmaster = cluster.nodes[leader].postmaster();
    for at in [leader].into_iter().chain(cluster.others(leader)) {
        assert!(cluster.nodes[at].stop().success());
        start_on(&mut cluster.nodes[at], &wire);
        wait_until("the primary has the new store's key", TIMEOUT, || {
            ctl(&cluster.nodes[at], &["list"]).is_ok_and(|it| it.contains("Leader"))
        });
    }
    cluster.await_healthy();
    ctl(&cluster.nodes[leader], &["resume", "--wait"]).unwrap();
    cluster.nodes[leader].query("CREATE TABLE t ()");
    assert_eq!(cluster.nodes[leader].postmaster(), postmaster);
}

#[test]
fn a_store_that_was_used_before_does_not_elect_its_last_leader() {
    let (mut cluster, etcd) = (
        Cluster::start_with(3, &[("PATRONI_SYNCHRONOUS_MODE", "quorum")]),
        Etcd::start(),
    );
    let (first, wire) = (cluster.await_primary(), etcd.wire());
    let [second, third] = [1, 2].map(|n| (first + n) % 3);
    // The member that stops last is the only voter that its store remembers, and misses a commit in the other store.
    for (round, order) in [
        [third, second, first],
        [first, third, second],
        [second, third, first],
    ]
    .into_iter()
    .enumerate()
    {
        let last = order[2];
        if cluster.await_primary() != last {
            let switchover = [
                "--strict-exit",
                "switchover",
                "--force",
                "--candidate",
                &cluster.nodes[last].name,
            ];
            wait_until("the switchover is made", TIMEOUT, || {
                ctl(&cluster.nodes[last], &switchover).is_ok()
            });
            cluster.await_healthy();
        }
        assert!(cluster.nodes[order[0]].stop().success());
        cluster.nodes[last].query(&format!("CREATE TABLE t{round} ()"));
        for at in &order[1..] {
            assert!(cluster.nodes[*at].stop().success());
        }
        for at in order {
            match cluster.nodes[at].environment.remove("PATRONI_ETCD3_PROXY") {
                Some(_) => cluster.nodes[at].start(),
                None => start_on(&mut cluster.nodes[at], &wire),
            }
        }
        cluster.await_healthy();
        cluster.nodes[cluster.await_primary()].query(&format!("TABLE t{round}"));
    }
}

fn await_records(cluster: &Cluster, etcd: &Wire) {
    cluster.await_healthy();
    for node in &cluster.nodes {
        wait_until(
            "the member has recorded its store and its peer",
            TIMEOUT,
            || {
                let bytes = std::fs::read(node.data().join("pg_replslot/howdah.membership"));
                let record: serde_json::Value =
                    serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default();
                record["members"][1].is_string()
                    && record["servers"][0] == format!("127.0.0.1:{}", etcd.port)
            },
        );
    }
}

fn pair_on(etcd: &Wire) -> Cluster {
    let mut cluster = Cluster::prepare(2);
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| start_on(node, etcd));
    await_records(&cluster, etcd);
    cluster
}

#[test]
fn a_second_etcd_gets_no_leader_of_its_own_nor_does_the_first_afterwards() {
    let stores = [Etcd::start(), Etcd::start()];
    let [first, second] = stores.each_ref().map(Etcd::wire);
    let mut cluster = pair_on(&first);
    for (from, to) in [(&first, &second), (&second, &first)] {
        let leader = cluster.await_primary();
        let standby = &mut cluster.nodes[1 - leader];
        assert!(standby.stop().success());
        start_on(standby, to);
        wait_until("the member says what it waits for", TIMEOUT, || {
            Rule::OneWriter.check(|| assert!(standby.sql("CREATE TABLE forked ()").is_err()));
            standby
                .log()
                .contains(&format!("store was etcd3 at 127.0.0.1:{}", from.port))
        });
        cluster.nodes[leader].query("CREATE TABLE t ()");
        assert!(cluster.nodes[leader].stop().success());
        start_on(&mut cluster.nodes[leader], to);
        await_records(&cluster, to);
        cluster.nodes[cluster.await_primary()].query("DROP TABLE t");
    }
}

#[test]
fn the_same_etcd_at_another_address_waits_for_nobody() {
    let etcd = Etcd::start();
    let (first, second) = (etcd.wire(), etcd.wire());
    let mut cluster = pair_on(&first);
    let leader = cluster.await_primary();
    for at in [1 - leader, leader] {
        assert!(cluster.nodes[at].stop().success());
    }
    start_on(&mut cluster.nodes[leader], &second);
    wait_until("the member takes writes", TIMEOUT, || {
        cluster.nodes[leader].sql("CREATE TABLE t ()").is_ok()
    });
}

#[derive(PartialEq)]
enum First {
    Standby,
    /// The leader's agent does not answer until the standby has started its server.
    StandbyOfStalledLeader,
    Leader,
    /// Both stores still name it when it starts.
    KilledLeader,
    /// It is killed in the copy, and starts again while its peer does not answer.
    LeaderTwice,
}

/// Waits until `moved` runs as a standby and says, after the first `logged` bytes of its log, that it waits for `peer`.
fn await_refusal(moved: &Node, peer: &Node, logged: usize) {
    wait_until("the member says what it waits for", TIMEOUT, || {
        let runs = moved.sql("SELECT").is_ok();
        Rule::OneWriter.check(|| assert!(moved.sql("CREATE TABLE forked ()").is_err()));
        runs && moved.log()[logged..].contains(&format!("store was the store of {}", peer.name))
    });
}

/// Moves a pair to a copy of its etcd. The copy shows the leader for `ttl` seconds.
fn move_to_a_copy(first: &First, ttl: Option<u32>) {
    let stores = [Etcd::start(), Etcd::start()];
    let [original, copy] = stores.each_ref().map(Etcd::wire);
    let mut cluster = pair_on(&original);
    let leader = cluster.await_primary();
    let moves = match first {
        First::Standby | First::StandbyOfStalledLeader => 1 - leader,
        First::Leader | First::KilledLeader | First::LeaderTwice => leader,
    };
    let [moved, peer] = cluster.nodes.get_disjoint_mut([moves, 1 - moves]).unwrap();
    stores[0].copy_to(&stores[1], ttl);
    if *first == First::KilledLeader {
        moved.query("CREATE TABLE early ()");
        wait_until("the peer has the table", TIMEOUT, || {
            peer.sql("TABLE early").is_ok()
        });
        moved.kill();
    } else {
        assert!(moved.stop().success());
        wait_until("the peer takes writes", TIMEOUT, || {
            peer.sql("CREATE TABLE early ()").is_ok()
        });
    }
    if *first == First::StandbyOfStalledLeader {
        peer.signal(Signal::STOP);
    }
    start_on(moved, &copy);
    wait_until("the server starts", TIMEOUT, || {
        moved.postmaster().is_some()
    });
    peer.signal(Signal::CONT);
    await_refusal(moved, peer, 0);
    if *first == First::LeaderTwice {
        moved.kill();
        peer.signal(Signal::STOP);
        let logged = moved.log().len();
        moved.start();
        await_refusal(moved, peer, logged);
        peer.signal(Signal::CONT);
    }
    wait_until("the peer takes writes", TIMEOUT, || {
        peer.sql("CREATE TABLE IF NOT EXISTS late ()").is_ok()
    });
    assert!(peer.stop().success());
    start_on(peer, &copy);
    cluster.await_healthy();
    cluster.nodes[cluster.await_primary()].query("DROP TABLE early, late");
}

#[test]
fn a_copy_of_the_store_gets_no_leader_of_its_own() {
    move_to_a_copy(&First::Standby, None);
}

#[test]
fn a_copy_that_still_shows_the_leader_gets_none_of_its_own() {
    move_to_a_copy(&First::Standby, Some(10));
}

#[test]
fn a_copy_is_noticed_although_the_leader_answers_late() {
    move_to_a_copy(&First::StandbyOfStalledLeader, None);
}

#[test]
fn a_replaced_leader_does_not_resume_its_key_in_a_copy() {
    move_to_a_copy(&First::Leader, Some(3600));
}

#[test]
fn a_killed_leader_does_not_resume_its_key_in_a_copy() {
    move_to_a_copy(&First::KilledLeader, Some(3600));
}

#[test]
fn a_copy_is_remembered_while_the_peer_does_not_answer() {
    move_to_a_copy(&First::LeaderTwice, None);
}

#[test]
fn a_member_that_was_killed_after_its_clone_knows_its_peers() {
    let stores = [Etcd::start(), Etcd::start()];
    let [original, copy] = stores.each_ref().map(Etcd::wire);
    let mut cluster = pair_on(&original);
    let leader = cluster.await_primary();
    let [moved, peer] = cluster
        .nodes
        .get_disjoint_mut([1 - leader, leader])
        .unwrap();
    assert!(moved.stop().success());
    std::fs::remove_dir_all(moved.data()).unwrap();
    // The server cannot start while its port is taken.
    let port = std::net::TcpListener::bind(("127.0.0.1", moved.port)).unwrap();
    moved.start();
    wait_until("the clone is complete", TIMEOUT, || {
        moved.data().join("standby.signal").exists()
    });
    moved.kill();
    drop(port);
    assert!(moved.data().join("pg_replslot/howdah.membership").exists());
    stores[0].copy_to(&stores[1], None);
    start_on(moved, &copy);
    await_refusal(moved, peer, 0);
}

#[test]
fn a_copied_document_does_not_prove_that_a_peer_has_no_data() {
    let stores = [Etcd::start(), Etcd::start()];
    let [original, copy] = stores.each_ref().map(Etcd::wire);
    let mut cluster = pair_on(&original);
    let leader = cluster.await_primary();
    let [moved, peer] = cluster
        .nodes
        .get_disjoint_mut([1 - leader, leader])
        .unwrap();
    stores[0].copy_to(&stores[1], None);
    stores[1].put(
        &format!("/service/demo/members/{}", peer.name),
        r#"{"role": "uninitialized", "state": "stopped", "instance": "earlier"}"#,
    );
    assert!(moved.stop().success());
    start_on(moved, &copy);
    await_refusal(moved, peer, 0);
    assert!(peer.stop().success());

    // A pipe in place of its record holds the peer between the opening of its store and its first document.
    let record = peer.data().join("pg_replslot/howdah.membership");
    std::fs::remove_file(&record).unwrap();
    let made = std::process::Command::new("mkfifo").arg(&record).status();
    assert!(made.unwrap().success());
    start_on(peer, &copy);
    let mut _holding = None;
    wait_until(
        "the peer reads the pipe with an open store",
        TIMEOUT,
        || {
            // This end opens only while the peer waits at the other, and closing it lets the peer go on.
            let end = rustix::fs::open(
                &record,
                OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
                Mode::empty(),
            );
            _holding = end.ok().filter(|_| peer.status_of("/cluster") == Some(200));
            _holding.is_some()
        },
    );
    wait_until("the peer sees the member's tag", TIMEOUT, || {
        peer.ask("GET", "/cluster", "")
            .is_some_and(|(_, text)| text.contains("store_check"))
    });
    await_turns(moved);
    assert!(!ctl(moved, &["list"]).unwrap().contains("Leader"));

    peer.kill();
    std::fs::remove_dir_all(peer.data()).unwrap();
    peer.start();
    cluster.await_healthy();
}

#[test]
fn a_killed_leader_resumes_its_key_in_its_own_store() {
    let etcd = Etcd::start();
    let wire = etcd.wire();
    let mut cluster = pair_on(&wire);
    let leader = cluster.await_primary();
    let node = &mut cluster.nodes[leader];
    node.kill();
    node.start();
    wait_until("the member takes writes", TIMEOUT, || {
        node.sql("CREATE TABLE t ()").is_ok()
    });
    assert!(cluster.nodes[1 - leader].stop().success());
    cluster.nodes[1 - leader].start();
    cluster.await_healthy();
    for node in &cluster.nodes {
        assert!(!node.log().contains("another store"));
        assert!(!ctl(node, &["list"]).unwrap().contains("store_check"));
    }
}
