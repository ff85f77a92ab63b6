//! Early failover, for each way of losing a leader. Every scenario runs on etcd and the embedded store. Each other store has one in which a failover
//! must come early, and one in which it must not. In the synchronous modes, the leader is replaced long before its lease ends, and
//! no acknowledged row is lost even if something else fails at the same time. In asynchronous mode, the leader is replaced early if its container has
//! ended, and rows that reached no standby may be lost.

mod members_lease;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_support::clock;
use serde_json::{Value, json};
use testkit::judge::{Ack, assert_one_writer, await_kept, outage};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::{Addresses, Recorder};

use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::docker::{Container, docker, image, wait_for, wait_until};
use testkit::containers::slow_network::DelayProxy;

const QUORUM: &str = "PATRONI_SYNCHRONOUS_MODE=quorum";
const SETTINGS: [&str; 4] = [
    "PATRONI_TTL=30",
    "PATRONI_LOOP_WAIT=2",
    "PATRONI_RETRY_TIMEOUT=10",
    "PATRONI_POSTGRESQL_USE_PG_REWIND=true",
];
/// The longest outage that counts as an early failover. It is far below the 30 s lease, and allows for a busy machine.
const SOON: Duration = Duration::from_secs(10);

/// A cluster with a recording client.
struct Trial {
    story: &'static str,
    is_synchronous: bool,
    recorder: Recorder,
    addresses: Addresses,
    acks: Vec<Ack>,
    cluster: Cluster,
}

impl Trial {
    fn start(story: &'static str, store: Store) -> Trial {
        Trial::start_with(story, store, &[])
    }

    fn start_with(story: &'static str, store: Store, more: &[&str]) -> Trial {
        Trial::of(story, store, &[&[QUORUM], more].concat())
    }

    fn of(story: &'static str, store: Store, more: &[&str]) -> Trial {
        let settings = [&SETTINGS[..], more].concat();
        let cluster = Cluster::start(story, store, 3, &settings);
        let is_synchronous = more.contains(&QUORUM);
        await_successors(&cluster, is_synchronous);
        let primary = cluster.primary();
        primary.sql(testkit::recorder::CREATE_TABLE).unwrap();
        let addresses = Arc::new(Mutex::new(cluster.nodes.iter().map(Node::ip).collect()));
        Trial {
            story,
            is_synchronous,
            recorder: Recorder::roaming(&addresses, &primary.password),
            addresses,
            acks: Vec::new(),
            cluster,
        }
    }

    /// Injects the fault `harm` and waits until writes resume. Then it repairs the fault with `mend` and checks for safety violations. Returns the
    /// longest time without a write.
    fn lose(
        &mut self,
        what: &str,
        harm: impl Fn(&Cluster, &Node),
        mend: impl Fn(&Cluster, &Node),
    ) -> Duration {
        let begin = clock::now();
        let written = |after| {
            // Elections in the embedded store are slow on a busy disk, so the timeout is long. Callers that care about the duration check it.
            wait_until("a row is written", TIMEOUT * 2, || {
                self.recorder.wrote_after(after)
            });
        };
        written(begin);
        let leader = self.cluster.primary().clone();
        harm(&self.cluster, &leader);
        written(clock::now());
        let end = clock::now();
        mend(&self.cluster, &leader);
        self.heals();
        self.acks.extend(self.recorder.take());
        let outage = outage(&self.acks, begin, end);
        println!(
            "{}, {what}: {} ms without a write, {} rows",
            self.story,
            outage.as_millis(),
            self.acks.len()
        );
        self.judge();
        outage
    }

    fn loses_early(
        &mut self,
        what: &str,
        harm: impl Fn(&Cluster, &Node),
        mend: impl Fn(&Cluster, &Node),
    ) {
        let outage = self.lose(what, harm, mend);
        assert!(outage < SOON, "{what}: {outage:?}");
    }

    fn heals(&self) {
        // Restarted containers may have new addresses.
        *self.addresses.lock().unwrap() = self.cluster.nodes.iter().map(Node::ip).collect();
        self.cluster.await_healthy();
        await_successors(&self.cluster, self.is_synchronous);
    }

    fn judge(&self) {
        assert_one_writer(&self.acks);
        if self.is_synchronous {
            self.cluster
                .nodes
                .iter()
                .for_each(|node| await_kept(&self.acks, node));
        }
    }
}

/// Without a synchronous mode, a leader is replaced before its lease ends only on request.
const EARLY: &str = "PATRONI_FAST_FAILOVER=true";

/// Waits until the standbys are ready to replace the leader as early as the store allows.
fn await_successors(cluster: &Cluster, is_synchronous: bool) {
    match cluster.store {
        _ if is_synchronous => cluster.nodes.await_quorum(),
        Store::Etcd2 => await_explanation(cluster, "has no session"),
        _ => cluster.nodes.await_lifelines(),
    }
}

/// Waits until `explain` gives this reason why a failover would wait for the lease.
fn await_explanation(cluster: &Cluster, reason: &str) {
    wait_until(&format!("explain says: {reason}"), TIMEOUT, || {
        let said = cluster.nodes[0].container.exec(&["patronictl", "explain"]);
        said.is_ok_and(|said| said.contains("would wait for the lease") && said.contains(reason))
    });
}

fn start(_: &Cluster, leader: &Node) {
    leader.container.start();
}

/// Checks for an early failover when the leader is cut off, paused and killed.
fn is_replaced_early(story: &'static str, store: Store) {
    let mut trial = Trial::start(story, store);
    trial.loses_early(
        "leader cut off",
        |_, leader| leader.container.drop_packets(),
        |_, leader| leader.container.clear_firewall(),
    );
    trial.loses_early(
        "leader paused",
        |_, leader| leader.container.pause(),
        |_, leader| leader.container.unpause(),
    );
    trial.loses_early("leader killed", |_, leader| leader.container.kill(), start);
}

#[test]
fn over_etcd() {
    is_replaced_early("takeover-etcd", Store::Etcd);
}

#[test]
fn over_the_embedded_store() {
    is_replaced_early("takeover-raft", Store::Raft);
}

#[test]
fn over_etcds_old_api() {
    is_replaced_early("takeover-etcd2", Store::Etcd2);
}

/// The index of the etcd server that is the Raft leader.
fn leader_of_etcd(cluster: &Cluster) -> usize {
    let leads = |server: &crate::docker::Container| {
        let answer = server.exec(&["etcdctl", "endpoint", "status", "-w", "json"]);
        let answer: Value = serde_json::from_str(&answer.unwrap_or_default()).unwrap_or_default();
        let status = &answer[0]["Status"];
        status["leader"].is_number() && status["leader"] == status["header"]["member_id"]
    };
    wait_for("etcd has a leader", TIMEOUT, || {
        cluster.servers.iter().position(leads)
    })
}

/// The member that leads the embedded store, which is the one that logged this for the highest term.
fn leader_of_raft(cluster: &Cluster) -> &Node {
    let term = |node: &&Node| {
        let logs = node.container.logs();
        let said = logs.split("this node leads the store (term ").skip(1);
        let terms = said.filter_map(|rest| rest.split(')').next()?.parse::<u64>().ok());
        terms.max()
    };
    cluster.nodes.iter().max_by_key(term).unwrap()
}

fn kill_with(leader: &Node, other: &str) {
    docker(&["kill", &leader.container.full, other]);
}

#[test]
fn the_leader_of_etcd_dies_in_the_same_moment() {
    let mut trial = Trial::start("takeover-both", Store::Etcd);
    let server = leader_of_etcd(&trial.cluster);
    trial.loses_early(
        "the leader and etcd's leader killed",
        |cluster, leader| kill_with(leader, &cluster.servers[server].full),
        |cluster, leader| {
            cluster.servers[server].start();
            leader.container.start();
        },
    );
}

#[test]
fn the_leader_leads_the_embedded_store_too() {
    let mut trial = Trial::start("takeover-own", Store::Raft);
    let (leader, wanted) = (trial.cluster.primary(), leader_of_raft(&trial.cluster));
    if leader.name() != wanted.name() {
        let wish = json!({"leader": leader.name(), "candidate": wanted.name()}).to_string();
        let (status, answer) = leader.post("/switchover", &wish);
        assert_eq!(status, 200, "{answer}");
        trial.heals();
    }
    trial.loses_early(
        "the leader of both killed",
        |cluster, leader| {
            assert_eq!(leader.name(), leader_of_raft(cluster).name());
            leader.container.kill();
        },
        start,
    );
}

/// Injects faults into the other members during a failover. Too few remain for an early failover, so it waits for the lease.
fn the_others_are_harmed(story: &'static str, store: Store) {
    let short = ["PATRONI_TTL=10", "PATRONI_RETRY_TIMEOUT=3"];
    let mut trial = Trial::start_with(story, store, &short);
    trial.lose(
        "both standbys restarted while the leader is replaced",
        |cluster, leader| {
            leader.container.kill();
            let mut restart = vec!["restart", "-t", "0"];
            let others = cluster.others(leader);
            restart.extend(others.iter().map(|node| node.container.full.as_str()));
            docker(&restart);
        },
        start,
    );
    trial.lose(
        "the second leader killed right after the first",
        |cluster, leader| {
            leader.container.kill();
            cluster.await_new_primary(leader).container.kill();
            leader.container.start();
        },
        |cluster, leader| {
            for node in cluster.others(leader) {
                node.container.start();
            }
        },
    );
}

#[test]
fn the_others_are_harmed_over_etcd() {
    the_others_are_harmed("takeover-others", Store::Etcd);
}

#[test]
fn the_others_are_harmed_over_the_embedded_store() {
    the_others_are_harmed("takeover-others-raft", Store::Raft);
}

/// With the agent and init both frozen, nothing stops PostgreSQL, and its clients still reach it.
#[test]
fn agent_and_init_stand_still_while_postgresql_goes_on() {
    let mut trial = Trial::start("takeover-guards", Store::Etcd);
    trial.lose(
        "agent and init stopped",
        |cluster, leader| {
            leader.container.signal_own_processes("STOP");
            cluster.await_new_primary(leader);
        },
        |_, leader| leader.container.signal_own_processes("CONT"),
    );
}

/// Kills the leader's container, and then kills one and restarts it at once, after which either member may lead. Killing only the agent must not
/// cause a failover. It would if the agent alone held the connection that the standbys watch.
fn is_replaced_early_without_synchronous_commits(story: &'static str, store: Store) {
    let mut trial = Trial::of(story, store, &[EARLY]);
    let leader = trial.cluster.primary().name().to_owned();
    trial.loses_early(
        "agent killed",
        |_, leader| leader.container.signal_agent("KILL"),
        |_, _| {},
    );
    assert_eq!(trial.cluster.primary().name(), leader, "it stays");
    trial.loses_early("leader killed", |_, leader| leader.container.kill(), start);
    assert!(has_seen_a_death(&trial.cluster));
    trial.loses_early(
        "leader killed and started again at once",
        |_, leader| {
            leader.container.kill();
            leader.container.start();
        },
        |_, _| {},
    );
}

#[test]
fn a_dead_leader_of_asynchronous_standbys_over_etcd() {
    is_replaced_early_without_synchronous_commits("death-etcd", Store::Etcd);
}

#[test]
fn a_dead_leader_of_asynchronous_standbys_over_the_embedded_store() {
    is_replaced_early_without_synchronous_commits("death-raft", Store::Raft);
}

#[test]
fn a_dead_leader_of_asynchronous_standbys_over_consul() {
    is_replaced_early_without_synchronous_commits("death-consul", Store::Consul);
}

#[test]
fn a_dead_leader_of_asynchronous_standbys_over_zookeeper() {
    is_replaced_early_without_synchronous_commits("death-zookeeper", Store::Zookeeper);
}

#[test]
fn a_dead_leader_of_asynchronous_standbys_over_kubernetes() {
    is_replaced_early_without_synchronous_commits("death-kubernetes", Store::Kubernetes);
}

/// API v2 of etcd has no sessions, so the failover waits for the lease.
#[test]
fn a_dead_leader_of_asynchronous_standbys_over_etcds_old_api() {
    let short = [EARLY, "PATRONI_TTL=8", "PATRONI_RETRY_TIMEOUT=3"];
    let mut trial = Trial::of("death-etcd2", Store::Etcd2, &short);
    trial.lose("leader killed", |_, leader| leader.container.kill(), start);
    let restart = |_: &Cluster, leader: &Node| {
        leader.container.kill();
        leader.container.start();
    };
    trial.lose(
        "leader killed and started again at once",
        restart,
        |_, _| {},
    );
    assert!(!has_seen_a_death(&trial.cluster));
}

/// Whether a member has taken the key because it believed that the leader's container had ended.
fn has_seen_a_death(cluster: &Cluster) -> bool {
    let said = |node: &Node| node.container.logs().contains("whose container has ended");
    cluster.nodes.iter().any(said)
}

/// In each of these faults the leader's processes keep running, so its standbys must wait for the lease.
fn silence_is_no_death(story: &'static str, store: Store) {
    let mut trial = Trial::of(
        story,
        store,
        &[EARLY, "PATRONI_TTL=8", "PATRONI_RETRY_TIMEOUT=3"],
    );
    trial.lose(
        "a firewall resets every connection but those of clients",
        |cluster, leader| {
            let clients = cluster.lab.gateway();
            let reset = "-p tcp -j REJECT --reject-with tcp-reset";
            let rules = format!(
                "iptables -I INPUT ! -i lo ! -s {clients} {reset} && iptables -I OUTPUT ! -o lo ! -d {clients} {reset} ! --tcp-flags RST RST"
            );
            leader.container.in_its_network(&rules).unwrap();
            cluster.await_new_primary(leader);
        },
        |_, leader| leader.container.clear_firewall(),
    );
    trial.lose(
        "leader cut off, and its address given to another container",
        |cluster, leader| {
            let address = leader.ip();
            leader.container.disconnect(&cluster.lab);
            let heir = cluster
                .lab
                .run("heir", &image(), &["--no-healthcheck"], &["sleep", "600"]);
            assert_eq!(heir.ip(), Some(address));
            cluster.await_new_primary(leader);
            heir.kill();
        },
        |cluster, leader| leader.container.connect(&cluster.lab),
    );
    // The leader is killed instead of thawed. The chaos tests check what a frozen leader does when it resumes.
    trial.lose(
        "leader paused",
        |cluster, leader| {
            leader.container.pause();
            cluster.await_new_primary(leader);
        },
        |_, leader| {
            leader.container.drop_packets();
            leader.container.kill();
            leader.container.start();
        },
    );
    assert!(!has_seen_a_death(&trial.cluster));
}

#[test]
fn silence_is_no_death_over_etcd() {
    silence_is_no_death("silence-loneetcd", Store::LoneEtcd);
}

#[test]
fn silence_is_no_death_over_the_embedded_store() {
    silence_is_no_death("silence-raft", Store::Raft);
}

#[test]
fn silence_is_no_death_over_consul() {
    silence_is_no_death("silence-consul", Store::Consul);
}

#[test]
fn silence_is_no_death_over_zookeeper() {
    silence_is_no_death("silence-zookeeper", Store::Zookeeper);
}

#[test]
fn silence_is_no_death_over_kubernetes() {
    silence_is_no_death("silence-kubernetes", Store::Kubernetes);
}

/// A proxy can close a connection by itself, so a closed connection does not prove that the leader has died.
#[test]
fn a_proxy_between_the_members_leaves_the_failover_to_the_lease() {
    let mut cluster = Cluster::start_without_waiting("death-proxy", Store::LoneEtcd, 0, &[]);
    for number in 1..=2 {
        let name = format!("node{number}");
        let full = format!("{}-{name}", cluster.lab.network());
        let proxy = DelayProxy::to(&cluster.lab, &Container { name, full }, 8008);
        let address = format!("PATRONI_RESTAPI_CONNECT_ADDRESS={}", proxy.address());
        cluster
            .nodes
            .push(cluster.start_member(number, 2, &[EARLY, &address]));
    }
    cluster.await_healthy();
    await_explanation(&cluster, "behind a proxy");
    let leader = cluster.primary();
    leader.container.kill();
    cluster.await_new_primary(leader);
    assert!(!has_seen_a_death(&cluster));
}
