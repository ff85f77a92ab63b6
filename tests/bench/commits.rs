//! Measures outages under quorum commits and splits each into phases, to show where the time goes.

use howdah::clock;
use howdah::types::{Moment, WallTime};
use serde_json::json;

use crate::client::{Recorder, longest_gap};
use crate::cluster::{Cluster, Store, TIMEOUT, await_quorum};
use crate::report::Report;
use crate::scene::{FINE, USUAL, pass, start_stopped};

/// The name of a phase in the table, and the text of the log line that ends it.
type Phase = (&'static str, &'static str);

struct Fault {
    name: &'static str,
    begin: fn(&Cluster),
    phases: &'static [Phase],
}

const FAULTS: [Fault; 3] = [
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
        let mut seen: Vec<Vec<f64>> = vec![Vec::new(); fault.phases.len() + 1];
        for _ in 0..runs {
            await_quorum(&cluster.nodes);
            // The agent backs off from a server that crashes again within a second, and a crash loop is not what is measured here.
            pass(std::time::Duration::from_secs(1));
            let (gap, phases) = measure_fault(&cluster, &fault);
            seen[0].push(gap);
            for (at, phase) in phases.into_iter().enumerate() {
                seen[at + 1].extend(phase);
            }
        }
        let phases = fault
            .phases
            .iter()
            .map(|(name, _)| format!("… until {name}"));
        let rows = std::iter::once(fault.name.to_owned()).chain(phases);
        for (row, values) in rows.zip(seen) {
            report.medians(&row, "s", values);
        }
    }
}

fn switch_over(cluster: &Cluster) {
    let old = cluster.primary();
    let target = cluster.others(old)[0].name();
    let wish = json!({"leader": old.name(), "candidate": target}).to_string();
    let (status, answer) = old.post("/switchover", &wish);
    assert_eq!(status, 200, "{answer}");
}

/// Injects the fault. Returns the seconds from the last commit before it to the first commit after it, and to the end of each logged phase.
fn measure_fault(cluster: &Cluster, fault: &Fault) -> (f64, Vec<Option<f64>>) {
    let recorder = Recorder::every(FINE, cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    let (begin, began) = (clock::now(), clock::wall());
    (fault.begin)(cluster);
    // Docker can be slow to inject the fault, and sessions briefly outlive their postmaster. So the outage is the longest gap between commits.
    let settled = clock::now() + std::time::Duration::from_secs(1);
    let first = recorder.written_after(settled, TIMEOUT);
    start_stopped(cluster);
    cluster.await_healthy();
    let acks = recorder.between(begin, first.acknowledged);
    recorder.finish();
    let gap = longest_gap(&acks);
    let last = acks
        .windows(2)
        .find(|pair| pair[1].acknowledged.since(pair[0].acknowledged) == gap)
        .map_or(begin, |pair| pair[0].acknowledged);
    let lines: Vec<(WallTime, String)> = cluster
        .nodes
        .iter()
        .flat_map(|node| dated(&node.container.logs()))
        .filter(|(at, _)| *at >= began)
        .collect();
    let phase = |(_, text): &Phase| {
        let said = lines.iter().filter(|(_, line)| line.contains(text));
        let at = said.map(|(at, _)| *at).min()?;
        // A negative time means that the longest gap came after the fault's own, so the phase does not belong to it.
        Some(after(last, begin, began, at)).filter(|seconds| *seconds >= 0.0)
    };
    (gap.as_secs_f64(), fault.phases.iter().map(phase).collect())
}

/// The seconds from `last` to the log timestamp `at`. `begin` and `began` are the same instant on the monotonic clock and the wall clock.
fn after(last: Moment, begin: Moment, began: WallTime, at: WallTime) -> f64 {
    (at.0 - began.0) as f64 / 1000.0 - last.since(begin).as_secs_f64()
}

/// The log lines that begin with a timestamp, each with its time.
fn dated(log: &str) -> Vec<(WallTime, String)> {
    let line = |line: &str| {
        let time = line.get(..23)?.replace(',', ".");
        let time = chrono::NaiveDateTime::parse_from_str(&time, "%Y-%m-%d %H:%M:%S%.3f").ok()?;
        Some((WallTime(time.and_utc().timestamp_millis()), line.to_owned()))
    };
    log.lines().filter_map(line).collect()
}
