//! Measures what an application with a router beside it loses when one of three hosts in the production mode fails. Each run has a new cluster.

use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;
use testkit::containers::production::application::Application;
use testkit::containers::production::machines::Machines;

use crate::docker::{image, setting};
use crate::outage::{Outage, Phase, longest_gap, phases_since, report_phases};
use crate::production::{FOLLOWED, PROMOTED};
use crate::report::Report;

/// A fault of the host with this index.
pub(crate) type Strike = fn(&Machines, usize);

const PHASES: &[Phase] = &[
    ("the leader says so", "this leader does not serve"),
    ("the key is taken", "taking the leader lock over"),
    PROMOTED,
    FOLLOWED,
];

pub(crate) const KILL: Strike = |machines, at| machines.all[at].member.kill();
pub(crate) const CUT_POWER: Strike = |machines, at| {
    machines.weather.lock().unwrap().unplugged.insert(at);
    machines.all[at].cut_power();
};

/// Each fault's name, and whether it strikes the leader.
const FAULTS: [(&str, bool, Strike); 8] = [
    ("the leader's container is killed", true, KILL),
    ("the leader's host loses power", true, CUT_POWER),
    ("a standby's host loses power", false, CUT_POWER),
    ("the leader's host freezes", true, |machines, at| {
        machines.all[at].member.pause()
    }),
    ("its disk hangs", true, |machines, at| {
        machines.all[at].hang_disk()
    }),
    ("its disk fills", true, |machines, at| {
        machines.all[at].fill_disk()
    }),
    ("its volume turns read-only", true, |machines, at| {
        machines.all[at].abort_disk()
    }),
    ("its PostgreSQL hangs", true, |machines, at| {
        machines.all[at].signal_postgres("STOP")
    }),
];

fn outage(image: &str, strikes_leader: bool, strike: Strike) -> Outage {
    let application = Application::on(Machines::start_with(image, |_| Vec::new()));
    let leader = application.leader();
    let at = if strikes_leader {
        leader
    } else {
        usize::from(leader == 0)
    };
    let first = application.recorder.acks().len() - 1;
    let (begin, began) = (clock::now(), clock::wall());
    strike(&application.machines, at);
    match strikes_leader {
        true => application.await_timeline_after(1),
        false => assert_eq!(application.await_commit(begin + Duration::from_secs(8)), 1),
    }
    application.assert_kept_by((at + 1) % 3);
    let commits: Vec<Moment> = application.recorder.acks()[first..]
        .iter()
        .map(|it| it.acknowledged)
        .collect();
    longest_gap(
        &commits,
        begin,
        phases_since(&application.machines.members(), began, PHASES),
    )
}

/// The wait of the first commit, which comes so many seconds after the leader's disk has hung. The phases count from the hang.
fn quiet_hour(image: &str, seconds: u64) -> Outage {
    let mut application = Application::on(Machines::start_with(image, |_| Vec::new()));
    application.fall_quiet();
    application.machines.all[application.leader()].hang_disk();
    let began = clock::wall();
    let waited = application.resume_at(clock::now() + Duration::from_secs(seconds));
    (
        waited.as_secs_f64(),
        phases_since(&application.machines.members(), began, PHASES),
    )
}

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let (ours, beside) = (image(), setting("BESIDE"));
    let mut add = |name: &str, outage: &dyn Fn(&str, usize) -> Outage| {
        let pair = |run| {
            (
                outage(&ours, run),
                beside.as_ref().map(|it| outage(it, run)),
            )
        };
        let (own, theirs): (Vec<_>, Vec<_>) = (0..runs).map(pair).unzip();
        report_phases(report, name, PHASES, own);
        if let Some(beside) = &beside {
            report_phases(
                report,
                &format!("the same with {beside}"),
                PHASES,
                theirs.into_iter().flatten().collect(),
            );
        }
    };
    for (name, strikes_leader, strike) in FAULTS {
        add(name, &|image, _| outage(image, strikes_leader, strike));
    }
    add("its disk hangs in a quiet hour", &|image, run| {
        quiet_hour(image, [17, 1, 9, 5, 13][run % 5])
    });
}
