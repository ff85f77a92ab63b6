//! Measures what an application with a router beside it loses when one of three hosts in the production mode fails. Each run has a new cluster.

use std::time::Duration;

use howdah::clock;
use howdah::types::Moment;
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
const FAULTS: [(&str, bool, Strike); 6] = [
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

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let (ours, beside) = (image(), setting("BESIDE"));
    let pair = |_| {
        (
            outage(&ours, true, KILL),
            beside.as_ref().map(|it| outage(it, true, KILL)),
        )
    };
    let (kills, theirs): (Vec<_>, Vec<_>) = (0..runs).map(pair).unzip();
    report_phases(report, "the leader's container is killed", PHASES, kills);
    if let Some(beside) = &beside {
        report_phases(
            report,
            &format!("the same with {beside}"),
            PHASES,
            theirs.into_iter().flatten().collect(),
        );
    }
    for (name, strikes_leader, strike) in FAULTS {
        report_phases(
            report,
            name,
            PHASES,
            (0..runs)
                .map(|_| outage(&ours, strikes_leader, strike))
                .collect(),
        );
    }
}
