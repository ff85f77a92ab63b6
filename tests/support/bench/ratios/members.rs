//! Three members in the production mode, beside three of the last release.

use std::time::Duration;

use testkit::containers::production::{MEMBERS, PASSWORD, await_whole, member_options};
use testkit::releases::LastImage;

use super::{LAST_RELEASE, processor_time, script, seconds, tables, timed};
use crate::docker::{Container, Lab, docker, image};
use crate::production::Members;
use crate::report::Report;
use crate::router::number;
use crate::scene::pass;

/// In this time, the connections of a start are closed.
const SETTLING: Duration = Duration::from_secs(20);
const IDLE_SAMPLE: Duration = Duration::from_secs(60);

struct Three {
    members: [Container; 3],
    _lab: Lab,
}

impl Three {
    fn start(image: &str) -> Three {
        let (lab, usual) = (Lab::new("bench-members"), member_options());
        let mut options = Vec::from_iter(usual.iter().map(String::as_str));
        options.push("--env=PATRONI_POOLER_PARAMETERS={pool_mode: transaction}");
        let members = MEMBERS.map(|name| lab.run(name, image, &options, &[]));
        await_whole(&members.each_ref());
        Three { members, _lab: lab }
    }

    /// Starts the members that are stopped, and returns the leader.
    fn whole(&self) -> &Container {
        Members::whole(self.members.iter().collect()).leader
    }
}

/// Runs `work` with this release's members and the last one's.
fn with_both(work: impl FnOnce([&Three; 2])) {
    let lab = Lab::new("bench-last");
    let last = LastImage::optimised(&lab);
    work([&Three::start(&image()), &Three::start(&last.0)]);
}

pub(super) fn measure_idle(report: &mut Report, runs: usize) {
    with_both(|both| {
        pass(SETTLING);
        let used = || both.map(|it| it.members.iter().map(processor_time).sum::<f64>() * 1000.0);
        let sample = |_| {
            let before = used();
            pass(IDLE_SAMPLE);
            let after = used();
            [0, 1].map(|side| after[side] - before[side])
        };
        let samples = Vec::from_iter((0..runs).map(sample));
        report.ratio(
            "the processor time of three idle members",
            "ms per minute",
            LAST_RELEASE,
            &samples,
        );
    });
}

pub(super) fn measure_clients(report: &mut Report, runs: usize) {
    with_both(|both| {
        let leaders = both.map(Three::whole);
        let pgbench = |it: &Container, options| {
            script(
                it,
                &format!(
                    "PGPASSWORD={PASSWORD} pgbench -h {} -p 6432 -U app {options} app",
                    it.name
                ),
            )
        };
        leaders
            .iter()
            .for_each(|it| drop(pgbench(it, "-qiI dtGvp")));
        let rates = |_| leaders.map(|it| number(&pgbench(it, "-nS -c 8 -T 3"), "tps ="));
        let rates = Vec::from_iter((0..runs.max(5)).map(rates));
        report.ratio(
            "selects through the pooler in transaction mode",
            "per second",
            LAST_RELEASE,
            &rates,
        );

        for (database, count) in [("small", 300), ("large", 3000)] {
            let check = |it: &Container| seconds(|| it.shell("patronictl check"));
            for leader in leaders {
                script(
                    leader,
                    &format!(
                        "createdb {database}; export PGDATABASE={database}; {}",
                        tables(count)
                    ),
                );
            }
            let times = Vec::from_iter((0..runs.max(3)).map(|_| leaders.map(check)));
            report.ratio(
                &format!("`check` with {count} tables"),
                "s",
                LAST_RELEASE,
                &times,
            );
        }
    });
}

pub(super) fn measure_stops(report: &mut Report, runs: usize) {
    with_both(|both| {
        let stop = |three: &Three| {
            three.whole();
            let names = three.members.each_ref().map(|it| it.full.as_str());
            seconds(|| docker(&[&["stop", "-t", "60"], &names[..]].concat()))
        };
        let stops = Vec::from_iter((0..runs.max(3)).map(|_| both.map(stop)));
        report.ratio("stopping all members at once", "s", LAST_RELEASE, &stops);
        let frozen = both.map(frozen_after_kills);
        report.ratio(
            "a frozen leader after three killed ones, until another takes writes",
            "s",
            LAST_RELEASE,
            &[frozen],
        );
    });
}

fn frozen_after_kills(three: &Three) -> f64 {
    let replace = |harm: fn(&Container)| {
        three.whole();
        // The standbys have to find the leader's heartbeat.
        pass(Duration::from_secs(3));
        let old = three.whole();
        let others = three.members.iter().filter(|it| it.name != old.name);
        let hosts = Vec::from_iter(others.map(|it| it.ip().unwrap().to_string()));
        let client = three.members.iter().find(|it| it.name != old.name).unwrap();
        let url = format!(
            "postgresql://app:{PASSWORD}@{}/app?target_session_attrs=read-write",
            hosts.join(",")
        );
        harm(old);
        let commit =
            format!("until psql '{url}' -qc 'SELECT lo_unlink(lo_create(0))'; do sleep 0.02; done");
        (old, timed(client, &commit))
    };
    for _ in 0..3 {
        replace(Container::kill);
    }
    let (old, took) = replace(Container::pause);
    old.unpause();
    took
}
