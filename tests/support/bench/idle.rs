//! Measures the memory and CPU time of an idle leader.

use std::time::Duration;

use testkit::members::Members as _;

use crate::cluster::{Cluster, Store};
use crate::processes::Processes;
use crate::report::Report;
use crate::scene::{USUAL, pass};

/// The wait before measuring. Connections opened during startup are closed by then.
const SETTLES: Duration = Duration::from_secs(20);
/// The length of one sample: three turns of the agent's loop.
const SAMPLE: Duration = Duration::from_secs(30);

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let quorum = [&USUAL[..], &["PATRONI_SYNCHRONOUS_MODE=quorum"]].concat();
    let silence = [&USUAL[..], &["PATRONI_SILENCE_FAILOVER_TIMEOUT=10000"]].concat();
    let clusters = [
        Cluster::start("bench-idle", Store::Etcd, 3, &USUAL),
        Cluster::start("bench-idle-quorum", Store::Etcd, 3, &quorum),
        Cluster::start("bench-idle-silence", Store::Etcd, 3, &silence),
    ];
    clusters[1].nodes.await_quorum();
    clusters[2].nodes.await_members_lease();
    pass(SETTLES);
    let leaders = clusters
        .each_ref()
        .map(|cluster| Processes::of(&cluster.primary().container));
    let mut memory = Vec::new();
    let mut times = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..runs {
        let before = leaders.each_ref().map(Processes::time);
        pass(SAMPLE);
        for ((leader, before), times) in leaders.iter().zip(before).zip(&mut times) {
            times.push((leader.time() - before) * 60.0 / SAMPLE.as_secs_f64());
        }
        memory.push(leaders[0].memory());
    }
    let [asynchronous, quorum, silence] = times;
    let unit = "ms per minute";
    report.medians(
        "resident memory of agent and init, idle leader",
        "MB",
        memory,
    );
    report.medians(
        "CPU time of agent and init, idle leader, `loop_wait` 10",
        unit,
        asynchronous,
    );
    report.medians("the same with quorum commits", unit, quorum);
    let row = "the same, asynchronous with a `silence_failover_timeout` of 10 s";
    report.medians(row, unit, silence);
}
