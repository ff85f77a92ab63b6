//! Measures the outage after the loss of a leader, with and without synchronous commits, directly and through the router. It also counts lost rows,
//! concurrent writers and needless failovers.

use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;
use testkit::judge::{Ack, longest_gap, missing};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::docker::image;
use crate::number;
use crate::report::Report;
use crate::scene::{FINE, USUAL, start_stopped};

const ROUTER: &str = "router";
/// A stall of this length must not cause a failover.
const STALL: Duration = Duration::from_millis(500);
/// The time for a fault to take effect. Docker can be slow to inject it, and sessions briefly outlive their server.
const SETTLED: Duration = Duration::from_secs(1);

const STORES: [(Store, &str); 2] = [(Store::Etcd, "etcd"), (Store::Raft, "the embedded store")];

type Harm = fn(&Node);

const KILLED: (Harm, Harm) = (|node| node.container.kill(), |_| ());
const SILENT: [(Harm, Harm); 2] = [
    (
        |node| node.container.pause(),
        |node| node.container.unpause(),
    ),
    (
        |node| node.container.drop_packets(),
        |node| node.container.clear_firewall(),
    ),
];

pub(crate) fn measure(report: &mut Report, _: usize) {
    let kills = number("KILLS").unwrap_or(20);
    for (store, name) in STORES {
        Field::new(store, Commits::Quorum, &[]).measure(report, kills, name);
    }
}

pub(crate) fn measure_deaths(report: &mut Report, _: usize) {
    let kills = number("KILLS").unwrap_or(20);
    for (store, name) in STORES {
        Field::new(store, Commits::Asynchronous, &[]).measure_deaths(report, kills, name);
    }
}

/// Measures failovers by the members' lease, with the smallest `silence_failover_timeout`.
pub(crate) fn measure_silence(report: &mut Report, _: usize) {
    let kills = number("KILLS").unwrap_or(20);
    let timeout = ["PATRONI_SILENCE_FAILOVER_TIMEOUT=5000"];
    let mut field = Field::new(Store::Etcd, Commits::Asynchronous, &timeout);
    let (mut outages, mut replaced, mut at_once) = (Vec::new(), 0, [0; SILENT.len()]);
    for fault in (0..SILENT.len()).cycle().take(kills) {
        field.cluster.nodes.await_members_lease();
        outages.push(field.lose(SILENT[fault]).0);
        at_once[fault] += std::mem::take(&mut field.lost_at_once);
        // Restart the agent, because the running one would wait a minute before it lists members again.
        field.cluster.primary().container.signal_agent("KILL");
        field.cluster.await_healthy();
        field.cluster.nodes.await_members_lease();
        replaced += usize::from(field.stalls(Duration::from_secs(4)));
    }
    let row = "asynchronous, timeout 5 s: the leader is frozen or cut off";
    report.percentiles(row, "s", outages);
    let row = format!("leaders replaced because they stalled for 4 s, of {kills}");
    report.fact(&row, &replaced.to_string());
    for (fault, rows) in ["paused", "cut off"].into_iter().zip(at_once) {
        let row = format!("rows that a replaced leader acknowledged after it was {fault}");
        report.fact(&row, &rows.to_string());
    }
    field.recorder.finish();
}

/// What a commit waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Commits {
    Quorum,
    Asynchronous,
}

impl Commits {
    /// Waits until the leader can be replaced before its lease ends.
    fn await_successors(self, cluster: &Cluster) {
        match self {
            Commits::Quorum => cluster.nodes.await_quorum(),
            Commits::Asynchronous => cluster.nodes.await_lifelines(),
        }
    }
}

/// A cluster with a recording client at each member, and one more behind a router.
struct Field {
    recorder: Recorder,
    lost_at_once: usize,
    commits: Commits,
    cluster: Cluster,
}

impl Field {
    fn new(store: Store, commits: Commits, more: &[&str]) -> Field {
        let mode = match commits {
            Commits::Quorum => "PATRONI_SYNCHRONOUS_MODE=quorum",
            Commits::Asynchronous => "PATRONI_SYNCHRONOUS_MODE=off",
        };
        let settings = [&USUAL[..], &[mode, "PATRONI_FAST_FAILOVER=true"], more].concat();
        let cluster = Cluster::start("bench-takeover", store, 3, &settings);
        commits.await_successors(&cluster);
        let options = [
            "--no-healthcheck",
            "-e",
            "PATRONI_ROUTER_MEMBERS=node1:8008,node2:8008,node3:8008",
            "-e",
            "PATRONI_ROUTER_LISTEN=0.0.0.0:5432",
        ];
        let program = ["howdah", "router"];
        let router = Node {
            container: cluster.lab.run(ROUTER, &image(), &options, &program),
            password: cluster.nodes[0].password.clone(),
        };
        let mut servers = cluster.all();
        servers.push(&router);
        Field {
            recorder: Recorder::every(FINE, cluster.primary(), &servers),
            lost_at_once: 0,
            commits,
            cluster,
        }
    }

    fn measure(mut self, report: &mut Report, kills: usize, store: &str) {
        let replaced = (0..kills).filter(|_| self.stalls(STALL)).count();
        let killed: Vec<_> = (0..kills).map(|_| self.lose(KILLED)).collect();
        self.cluster.renew_agents();
        let silent: Vec<_> = (0..kills)
            .map(|number| {
                let outage = self.lose(SILENT[number % SILENT.len()]);
                self.cluster.renew_agents();
                outage
            })
            .collect();
        let (direct, routed) = killed.into_iter().unzip();
        let (silent, _): (_, Vec<f64>) = silent.into_iter().unzip();
        report.percentiles(
            &format!("quorum replication with {store}: the leader's container is killed"),
            "s",
            direct,
        );
        report.percentiles("the same behind the router", "s", routed);
        let row = format!("quorum replication with {store}: the leader is frozen or cut off");
        report.percentiles(&row, "s", silent);
        report.fact(
            &format!("leaders replaced because they stalled for 0.5 s, of {kills}"),
            &replaced.to_string(),
        );
        let acks = self.recorder.finish();
        let lost = missing(&acks, self.cluster.primary());
        report.fact(
            &format!("acknowledged rows lost, of {}", acks.len()),
            &lost.len().to_string(),
        );
        report.fact(
            "rows acknowledged by two members at once",
            &self.lost_at_once.to_string(),
        );
    }

    /// Measures killed leaders with asynchronous commits. Acknowledged rows that had reached no standby are lost, and are counted.
    fn measure_deaths(mut self, report: &mut Report, kills: usize, store: &str) {
        let killed: Vec<_> = (0..kills).map(|_| self.lose(KILLED)).collect();
        let (direct, routed) = killed.into_iter().unzip();
        report.percentiles(
            &format!("asynchronous replication with {store}: the leader's container is killed"),
            "s",
            direct,
        );
        report.percentiles("the same behind the router", "s", routed);
        let acks = self.recorder.finish();
        let lost = missing(&acks, self.cluster.primary());
        report.fact(
            &format!("rows that only the dead leader had, of {}", acks.len()),
            &lost.len().to_string(),
        );
        report.fact(
            "rows acknowledged by two members at once",
            &self.lost_at_once.to_string(),
        );
    }

    /// Pauses the leader for `stall`, and returns whether that caused a failover.
    fn stalls(&self, stall: Duration) -> bool {
        let leader = self.cluster.primary().clone();
        leader.container.pause();
        // This sleep is the duration of the fault, not a wait for a condition.
        std::thread::sleep(stall);
        leader.container.unpause();
        let next = self.written(clock::now(), false);
        self.commits.await_successors(&self.cluster);
        next.node != leader.name()
    }

    /// Injects a fault at the leader and repairs it. Returns the seconds without a write, directly and through the router.
    fn lose(&mut self, (harm, mend): (Harm, Harm)) -> (f64, f64) {
        let begin = clock::now();
        self.written(begin, false);
        self.written(begin, true);
        let leader = self.cluster.primary().clone();
        harm(&leader);
        let harmed = clock::now() + SETTLED;
        let ends = [false, true].map(|routed| self.written(harmed, routed).acknowledged);
        mend(&leader);
        start_stopped(&self.cluster);
        self.cluster.await_healthy();
        self.commits.await_successors(&self.cluster);
        self.lost_at_once += at_once(&self.recorder.between(begin, clock::now()), leader.name());
        let [direct, routed] = [false, true].map(|routed| {
            let mut acks = self.recorder.between(begin, ends[usize::from(routed)]);
            acks.retain(|ack| is_routed(ack) == routed);
            longest_gap(&acks).as_secs_f64()
        });
        (direct, routed)
    }

    fn written(&self, after: Moment, routed: bool) -> Ack {
        self.recorder
            .written("a write is acknowledged", TIMEOUT, |ack| {
                ack.sent > after && is_routed(ack) == routed
            })
    }
}

fn is_routed(ack: &Ack) -> bool {
    ack.node == ROUTER
}

/// Counts the writes that the old leader `lost` accepted after its successor had acknowledged one.
fn at_once(acks: &[Ack], lost: &str) -> usize {
    let direct = || acks.iter().filter(|ack| !is_routed(ack));
    let Some(first) = direct().find(|ack| ack.node != lost) else {
        return 0;
    };
    direct()
        .filter(|ack| ack.node == lost && ack.sent > first.acknowledged)
        .count()
}
