//! Measures faults of the leader's agent and postmaster, and a planned switchover.

use std::time::Duration;

use howdah_support::clock;
use serde_json::json;
use testkit::judge::longest_gap;
use testkit::members::Member as _;
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::report::Report;
use crate::scene::{FINE, harmed, is_ours, short_lease, with_short_lease};

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let cluster = with_short_lease("bench-failover", Store::Etcd);
    let kill = |cluster: &Cluster| cluster.primary().container.signal_postmaster("KILL");
    report.medians(
        "the postmaster is killed",
        "s",
        harmed(runs, FINE, &cluster, kill, |_| ()),
    );
    report.medians(
        "planned switchover, longest time without a write",
        "s",
        (0..runs).map(|_| switchover(&cluster)).collect(),
    );
    let (killed, frozen) = if is_ours(&cluster) {
        let killed = (0..runs).map(|_| agent_killed(&cluster)).collect();
        (killed, (0..runs).map(|_| agent_frozen(&cluster)).collect())
    } else {
        (Vec::new(), Vec::new())
    };
    report.medians(
        "the leader's agent is killed, longest time without a write",
        "s",
        killed,
    );
    report.medians(
        "the leader's agent is frozen, longest time without a write",
        "s",
        frozen,
    );
}

fn switchover(cluster: &Cluster) -> f64 {
    let recorder = Recorder::every(FINE, cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    let old = cluster.primary().clone();
    let target = cluster.others(&old)[0].name().to_owned();
    let wish = json!({"leader": old.name(), "candidate": target}).to_string();
    let (status, answer) = old.post("/switchover", &wish);
    assert_eq!(status, 200, "{answer}");
    recorder.written_after(clock::now(), TIMEOUT);
    let gap = longest_gap(&recorder.finish());
    cluster.await_healthy();
    gap.as_secs_f64()
}

/// Kills the leader's agent and returns the longest time without a write, in seconds. PostgreSQL keeps running and there is no failover.
fn agent_killed(cluster: &Cluster) -> f64 {
    let leader = cluster.primary().name().to_owned();
    let [ttl, ..] = short_lease();
    let recorder = Recorder::every(FINE, cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    cluster.primary().container.signal_agent("KILL");
    // Init gives up on an agent that dies five times within a minute.
    let later = clock::now() + Duration::from_secs(u64::from(ttl).max(15) + 1);
    recorder.written_after(later, TIMEOUT);
    assert_eq!(cluster.primary().name(), leader, "replaced");
    longest_gap(&recorder.finish()).as_secs_f64()
}

/// Freezes the leader's agent and returns the seconds from its last write to the new leader's first. A negative result means that two members
/// acknowledged writes at the same time.
fn agent_frozen(cluster: &Cluster) -> f64 {
    let recorder = Recorder::every(FINE, cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    let old = cluster.primary().clone();
    old.container.signal_agent("STOP");
    let new = cluster.await_new_primary(&old).clone();
    recorder.written_after(clock::now(), TIMEOUT);
    old.container.signal_agent("CONT");
    cluster.await_healthy();
    let acks = recorder.finish();
    let of = |node: &Node| {
        let times = acks.iter().filter(|ack| ack.node == node.name());
        times.map(|ack| ack.acknowledged).collect::<Vec<_>>()
    };
    let last = *of(&old).last().unwrap();
    let first = *of(&new).first().unwrap();
    first.since(last).as_secs_f64() - last.since(first).as_secs_f64()
}
