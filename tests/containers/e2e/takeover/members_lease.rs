//! With `silence_failover_timeout`, a silent leader of asynchronous standbys is frozen and then replaced, long before its lease ends.

use std::time::Duration;

use howdah_support::clock;
use testkit::members::{Member as _, Members as _};

use super::Trial;
use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::docker::wait_until;

const FROZEN: &str = "froze PostgreSQL";

fn start(story: &'static str, store: Store) -> Trial {
    let settings = [
        "PATRONI_SILENCE_FAILOVER_TIMEOUT=7000",
        "PATRONI_TTL=60",
        // Disable the isolation hold, so that only the freeze keeps the old leader from acknowledging commits.
        "PATRONI_ISOLATION_HOLD=false",
    ];
    let trial = Trial::of(story, store, &settings);
    trial.cluster.nodes.await_members_lease();
    trial
}

/// Cuts the leader off from everything but its clients.
fn isolate(cluster: &Cluster, leader: &Node) {
    let clients = cluster.lab.gateway();
    let rules = format!(
        "iptables -I INPUT ! -i lo ! -s {clients} -j DROP && iptables -I OUTPUT ! -o lo ! -d {clients} -j DROP"
    );
    leader.container.in_its_network(&rules).unwrap();
}

fn await_line(node: &Node, line: &str) {
    wait_until(line, TIMEOUT, || node.container.logs().contains(line));
}

fn is_replaced(
    trial: &mut Trial,
    what: &str,
    harm: fn(&Cluster, &Node),
    mend: fn(&Cluster, &Node),
) {
    let harm = |cluster: &Cluster, leader: &Node| {
        let began = clock::now();
        harm(cluster, leader);
        cluster.await_new_primary(leader);
        let took = clock::now().since(began);
        assert!(took < Duration::from_secs(30), "{what}: {took:?}");
        assert!(leader.container.logs().contains(FROZEN));
    };
    trial.lose(what, harm, mend);
}

fn an_isolated_leader_is_replaced(story: &'static str, store: Store) {
    let mend = |_: &Cluster, leader: &Node| leader.container.clear_firewall();
    is_replaced(&mut start(story, store), "leader isolated", isolate, mend);
}

#[test]
fn over_etcd() {
    an_isolated_leader_is_replaced("tenure-etcd", Store::LoneEtcd);
}

#[test]
fn over_the_embedded_store() {
    an_isolated_leader_is_replaced("tenure-raft", Store::Raft);
}

#[test]
fn init_freezes_postgresql_when_the_agent_hangs() {
    is_replaced(
        &mut start("tenure-agent", Store::LoneEtcd),
        "agent stopped",
        |_, leader| leader.container.signal_agent("STOP"),
        |_, leader| leader.container.signal_agent("CONT"),
    );
}

/// The leader cannot be replaced while the store is unavailable, however long that lasts.
#[test]
fn a_frozen_leader_that_was_not_replaced_goes_on_without_a_restart() {
    let mut trial = start("tenure-thaw", Store::LoneEtcd);
    let leader = trial.cluster.primary().clone();
    let started = || leader.sql("select pg_postmaster_start_time()").unwrap();
    let before = started();
    trial.lose(
        "leader isolated while the store is away",
        |cluster, leader| {
            cluster.servers[0].pause();
            isolate(cluster, leader);
            await_line(leader, FROZEN);
            let status = |path| leader.get(path).map(|(status, _)| status);
            assert_eq!(
                (status("/primary"), status("/liveness")),
                (Some(503), Some(200))
            );
            leader.container.clear_firewall();
            await_line(leader, "thawed PostgreSQL");
        },
        |cluster, _| cluster.servers[0].unpause(),
    );
    assert_eq!(trial.cluster.primary().name(), leader.name());
    assert_eq!(started(), before);
}
