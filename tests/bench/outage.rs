//! Measures one outage, and splits it into phases by the members' logs.

use howdah::clock;
use howdah::types::WallTime;

use crate::client::{Recorder, longest_gap};
use crate::cluster::{Cluster, TIMEOUT};
use crate::report::Report;
use crate::scene::FINE;

/// The name of a phase in the table, and the text of the log line that ends it.
pub(crate) type Phase = (&'static str, &'static str);

pub(crate) struct Fault {
    pub(crate) name: &'static str,
    pub(crate) begin: fn(&Cluster),
    pub(crate) phases: &'static [Phase],
}

/// The length of an outage in seconds, and the time from its start to the end of each phase that was logged.
pub(crate) type Outage = (f64, Vec<Option<f64>>);

/// Injects the fault, and measures from the last commit before it to the first commit after it.
pub(crate) fn measure_fault(cluster: &Cluster, fault: &Fault) -> Outage {
    let recorder = Recorder::every(FINE, cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    let (begin, began) = (clock::now(), clock::wall());
    (fault.begin)(cluster);
    // Docker can be slow to inject the fault, and sessions briefly outlive their postmaster. So the outage is the longest gap between commits.
    let settled = clock::now() + std::time::Duration::from_secs(1);
    let first = recorder.written_after(settled, TIMEOUT);
    let acks = recorder.between(begin, first.acknowledged);
    recorder.finish();
    let gap = longest_gap(&acks);
    let last = acks
        .windows(2)
        .find(|pair| pair[1].acknowledged.since(pair[0].acknowledged) == gap)
        .map_or(begin, |pair| pair[0].acknowledged);
    // A negative time means that the longest gap came after the fault's own, so the phase does not belong to it.
    let from_last =
        |seconds: f64| Some(seconds - last.since(begin).as_secs_f64()).filter(|it| *it >= 0.0);
    let phases = phases_since(cluster, began, fault.phases).into_iter();
    (
        gap.as_secs_f64(),
        phases.map(|seconds| from_last(seconds?)).collect(),
    )
}

/// The seconds from `began` to the first log line of each phase.
pub(crate) fn phases_since(
    cluster: &Cluster,
    began: WallTime,
    phases: &[Phase],
) -> Vec<Option<f64>> {
    let lines: Vec<(WallTime, String)> = cluster
        .nodes
        .iter()
        .flat_map(|node| dated(&node.container.logs()))
        .filter(|(at, _)| *at >= began)
        .collect();
    let phase = |(_, text): &Phase| {
        let said = lines.iter().filter(|(_, line)| line.contains(text));
        Some((said.map(|(at, _)| *at).min()?.0 - began.0) as f64 / 1000.0)
    };
    phases.iter().map(phase).collect()
}

/// Adds a row for the outages, and one for each of their phases.
pub(crate) fn report_phases(
    report: &mut Report,
    name: &str,
    phases: &[Phase],
    outages: Vec<Outage>,
) {
    report.medians(name, "s", outages.iter().map(|(gap, _)| *gap).collect());
    for (at, (phase, _)) in phases.iter().enumerate() {
        let values = outages.iter().filter_map(|(_, phases)| phases[at]);
        report.medians(&format!("… until {phase}"), "s", values.collect());
    }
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
