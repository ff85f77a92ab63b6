//! Measures one outage, and splits it into phases by the members' logs.

use howdah_core::types::{Moment, WallTime};
use howdah_support::clock;
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, TIMEOUT};
use crate::docker::Container;
use crate::report::Report;
use crate::scene::FINE;

/// The name of a phase in the table, and the text of the log line that ends it.
pub(crate) type Phase = (&'static str, &'static str);

/// Something that happens to a cluster of the kind `C`.
pub(crate) struct Fault<C> {
    pub(crate) name: &'static str,
    pub(crate) begin: fn(&C),
    pub(crate) phases: &'static [Phase],
}

/// The length of an outage in seconds, and the time from its start to the end of each phase that was logged.
pub(crate) type Outage = (f64, Vec<Option<f64>>);

/// Injects the fault, and measures from the last commit before it to the first commit after it.
pub(crate) fn measure_fault(cluster: &Cluster, fault: &Fault<Cluster>) -> Outage {
    let recorder = Recorder::every(FINE, cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    let (begin, began) = (clock::now(), clock::wall());
    (fault.begin)(cluster);
    // Docker can be slow to inject the fault, and sessions briefly outlive their postmaster. So the outage is the longest gap between commits.
    let settled = clock::now() + std::time::Duration::from_secs(1);
    let first = recorder.written_after(settled, TIMEOUT);
    let acks = recorder.between(begin, first.acknowledged);
    recorder.finish();
    let commits: Vec<Moment> = acks.iter().map(|it| it.acknowledged).collect();
    let members: Vec<&Container> = cluster.nodes.iter().map(|it| &it.container).collect();
    longest_gap(&commits, begin, phases_since(&members, began, fault.phases))
}

/// The longest gap between the commits. The `phases` are given in seconds from `begin`, and returned in seconds from the start of the gap.
pub(crate) fn longest_gap(commits: &[Moment], begin: Moment, phases: Vec<Option<f64>>) -> Outage {
    let gaps = commits.windows(2).map(|it| (it[1].since(it[0]), it[0]));
    let (gap, last) = gaps.max().unwrap();
    let offset = last.0.as_secs_f64() - begin.0.as_secs_f64();
    // A negative time means that the longest gap came after the fault's own, so the phase does not belong to it.
    let from_last = |seconds: Option<f64>| Some(seconds? - offset).filter(|it| *it >= 0.0);
    (
        gap.as_secs_f64(),
        phases.into_iter().map(from_last).collect(),
    )
}

/// The seconds from `began` to the first log line of each phase.
pub(crate) fn phases_since(
    members: &[&Container],
    began: WallTime,
    phases: &[Phase],
) -> Vec<Option<f64>> {
    let lines: Vec<(WallTime, String)> = members
        .iter()
        .flat_map(|member| dated(&member.logs()))
        .filter(|(at, _)| *at >= began)
        .collect();
    let phase = |(_, text): &Phase| {
        let said = lines.iter().filter(|(_, line)| line.contains(text));
        Some((said.map(|(at, _)| *at).min()?.0 - began.0) as f64 / 1000.0)
    };
    phases.iter().map(phase).collect()
}

/// Adds a row for the outages, and one for each of their phases. Returns the median outage.
pub(crate) fn report_phases(
    report: &mut Report,
    name: &str,
    phases: &[Phase],
    outages: Vec<Outage>,
) -> f64 {
    let mut gaps: Vec<f64> = outages.iter().map(|(gap, _)| *gap).collect();
    gaps.sort_by(f64::total_cmp);
    let median = gaps[gaps.len() / 2];
    report.medians(name, "s", gaps);
    for (at, (phase, _)) in phases.iter().enumerate() {
        let values: Vec<f64> = outages
            .iter()
            .filter_map(|(_, phases)| phases[at])
            .collect();
        if !values.is_empty() {
            report.medians(&format!("… until {phase}"), "s", values);
        }
    }
    median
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
