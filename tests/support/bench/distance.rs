//! Measures how many round trips a change of leader costs in the production mode. The client is near every member.

use std::time::Duration;

use testkit::containers::production::machines::Machines;
use testkit::containers::production::{direct_strings, prepare_client};
use testkit::recorder::Recorder;

use crate::outage::report_phases;
use crate::production::{Members, killed, switchover};
use crate::report::Report;
use crate::scene::pass;

const ROUND_TRIP: Duration = Duration::from_millis(80);
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// The time in which members measure their distance, and a member that has returned opens its connections.
const SETTLING: Duration = Duration::from_secs(5);

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let machines = Machines::start();
    let leader = Members::whole(machines.members()).leader;
    let printed = prepare_client(leader, &machines.client);
    let recorder = Recorder::in_container(
        &machines.client,
        &printed,
        &direct_strings(),
        WRITE_INTERVAL,
    );
    for fault in [killed(), switchover()] {
        let [near, far] = [Duration::ZERO, ROUND_TRIP].map(|round_trip| {
            machines.weather.lock().unwrap().round_trip = round_trip;
            let run = |_| {
                Members::whole(machines.members());
                pass(SETTLING);
                let [printed, any] = Members::whole(machines.members()).harm(&recorder, &fault);
                (printed, any)
            };
            let (printed, any) = (0..runs).map(run).unzip();
            let name = format!("{round_trip:?} apart: {}", fault.name);
            [
                report_phases(report, &name, fault.phases, any),
                report_phases(report, "the same through a router", &[], printed),
            ]
        });
        let [direct, routed] = [0, 1].map(|at| (far[at] - near[at]) / ROUND_TRIP.as_secs_f64());
        report.fact(
            &format!("{}: round trips", fault.name),
            &format!("{direct:.0}, and {routed:.0} through a router"),
        );
    }
}
