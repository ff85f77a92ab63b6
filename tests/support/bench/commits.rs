//! Measures outages under quorum commits and splits each into phases, to show where the time goes.

use serde_json::json;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Store};
use crate::outage::{Fault, measure_fault, report_phases};
use crate::report::Report;
use crate::scene::{USUAL, pass};

const FAULTS: [Fault<Cluster>; 3] = [
    Fault {
        name: "quorum commits: postmaster killed",
        begin: |cluster| cluster.primary().container.signal_postmaster("KILL"),
        phases: &[
            ("PostgreSQL is started again", "postmaster started"),
            ("it takes connections", "ready to accept connections"),
        ],
    },
    Fault {
        name: "quorum commits: planned switchover, longest time without a commit",
        begin: switch_over,
        phases: &[
            (
                "the old leader has stopped",
                "the shutdown checkpoint is written",
            ),
            ("the key is handed over", "Leader key released"),
            ("the new one takes writes", "promote: done in"),
        ],
    },
    Fault {
        name: "quorum commits: the leader's container killed",
        begin: |cluster| cluster.primary().container.kill(),
        phases: &[
            ("it is noticed", "taking the leader lock over"),
            ("the new one takes writes", "promote: done in"),
        ],
    },
];

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let settings = [&USUAL[..], &["PATRONI_SYNCHRONOUS_MODE=quorum"]].concat();
    let cluster = Cluster::start("bench-commits", Store::Etcd, 3, &settings);
    for fault in FAULTS {
        let measure = |_| {
            cluster.nodes.await_quorum();
            // The agent backs off from a server that crashes again within a second, and a crash loop is not what is measured here.
            pass(std::time::Duration::from_secs(1));
            let outage = measure_fault(&cluster, &fault);
            crate::scene::start_stopped(&cluster);
            cluster.await_healthy();
            outage
        };
        report_phases(
            report,
            fault.name,
            fault.phases,
            (0..runs).map(measure).collect(),
        );
    }
}

pub(crate) fn switch_over(cluster: &Cluster) {
    let old = cluster.primary();
    let target = cluster.others(old)[0].name();
    let wish = json!({"leader": old.name(), "candidate": target}).to_string();
    let (status, answer) = old.post("/switchover", &wish);
    assert_eq!(status, 200, "{answer}");
}
