//! In a paused cluster, a server that is down stays down. An explicit request to restart or reinitialize it is still carried out completely.

use rustix::process::{Signal, kill_process};
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};

fn pause(cluster: &Cluster) {
    cluster.configure(r#"{"pause": true}"#);
    wait_until("everybody knows of the pause", TIMEOUT, || {
        let knows = |node: &Node| node.about()["pause"] == true;
        cluster.nodes.iter().all(knows)
    });
}

/// Kills PostgreSQL, and waits until the member reports it as stopped.
fn crash(node: &Node) {
    kill_process(node.postmaster().unwrap(), Signal::KILL).unwrap();
    wait_until("it is down, and no more than that", TIMEOUT, || {
        node.postmaster().is_none() && node.about()["state"] == "stopped"
    });
}

fn restart(node: &Node) -> (u16, String) {
    node.ask("POST", "/restart", "{}").unwrap()
}

#[test]
fn a_restart_starts_what_is_down_in_a_pause() {
    short_lease();
    let cluster = Cluster::start(2);
    let leader = cluster.await_primary();
    let replica = cluster.others(leader)[0];
    pause(&cluster);

    crash(&cluster.nodes[replica]);
    assert_eq!(restart(&cluster.nodes[replica]).0, 200);
    wait_until("the standby streams again", TIMEOUT, || {
        cluster.nodes[replica].streams()
    });

    // A crashed primary has released the leader key, and must acquire it again before it starts.
    let node = &cluster.nodes[leader];
    node.query("CREATE TABLE kept AS SELECT 1 AS v");
    crash(node);
    wait_until("it does not lead", TIMEOUT, || !node.is_primary());
    let (status, answer) = restart(node);
    assert_eq!(status, 200, "{answer}");
    assert_eq!(cluster.await_primary(), leader);
    assert_eq!(node.query("SELECT v FROM kept"), "1");
    assert_eq!(node.query("SELECT pg_is_in_recovery()"), "f");
    cluster.await_healthy();
}

#[test]
fn with_another_leader_a_former_primary_follows_or_stays_down_untouched() {
    short_lease();
    let cluster = Cluster::start(2);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    pause(&cluster);
    let (former, heir) = (&cluster.nodes[old], &cluster.nodes[new]);
    // Write WAL that only the old primary has.
    let senders = former.query("SELECT pid FROM pg_stat_replication");
    let sender = rustix::process::Pid::from_raw(senders.parse().unwrap()).unwrap();
    kill_process(sender, Signal::STOP).unwrap();
    former.query("CREATE TABLE only_here ()");
    crash(former);
    // The agent may have ended it already.
    let _ = kill_process(sender, Signal::KILL);
    let body = format!(r#"{{"candidate": "{}"}}"#, heir.name);
    let (status, answer) = heir.ask("POST", "/failover", &body).unwrap();
    assert_eq!(status, 200, "{answer}");
    wait_until("the heir leads", TIMEOUT, || heir.is_primary());
    let (status, answer) = restart(former);
    assert_eq!(status, 503, "{answer}");
    assert!(answer.contains("reinitialize it"), "{answer}");
    assert!(former.postmaster().is_none());
    assert!(!former.log().contains("pg_rewind from"), "it was touched");

    // The reinitialization that the response recommends ends with a running standby.
    let (status, answer) = former.ask("POST", "/reinitialize", "{}").unwrap();
    assert_eq!(status, 200, "{answer}");
    cluster.await_healthy();
    assert!(heir.is_primary());
}

#[test]
fn a_server_that_is_stopped_before_its_member_has_heard_of_the_pause_stays_down() {
    let etcd = crate::etcd::Etcd::start();
    let (cluster, wires) = Cluster::start_over(&etcd, 2, &[]);
    let leader = cluster.await_primary();
    let at = cluster.others(leader)[0];
    let standby = &cluster.nodes[at];
    let stop = || {
        rustix::process::kill_process(standby.postmaster().unwrap(), rustix::process::Signal::INT)
            .unwrap()
    };
    let starts = || standby.log().matches("INFO: postmaster started").count();
    let before = starts();
    wires[at].cut();
    cluster.configure_at(leader, r#"{"pause": true}"#);
    stop();
    standby.await_log("It exited unexpectedly");
    wires[at].release();
    wait_until("the member has decided", TIMEOUT, || {
        starts() > before || standby.log().contains("PAUSE: postgres is not running")
    });
    let log = standby.log();
    let (_, since) = log.split_once("It exited unexpectedly").unwrap();
    assert!(
        !since.contains("comparing histories"),
        "a start was prepared"
    );
    assert_eq!(starts(), before);

    cluster.configure_at(leader, r#"{"pause": null}"#);
    cluster.await_healthy();
    wires[at].cut();
    stop();
    wait_until("a silent store holds up no restart", TIMEOUT, || {
        starts() == before + 2
    });
}
