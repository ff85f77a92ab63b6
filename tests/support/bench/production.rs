//! Measures outages of a cluster in the production mode, as a client of its printed connection string sees them.

use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;
use testkit::containers::production::await_whole;
use testkit::recorder::{PRINTED, Recorder};

use crate::cluster::TIMEOUT;
use crate::docker::Container;
use crate::outage::{Fault, Outage, Phase, longest_gap, phases_since};

pub(crate) const PROMOTED: Phase = ("the new leader is promoted", "promote: done in");
/// What follows this phase is PostgreSQL's: the login, the rest of the old timeline and the change to the new one.
pub(crate) const POINTED: Phase = ("a standby is told to follow it", "INFO: receiving from db");
pub(crate) const FOLLOWED: Phase = ("a standby streams from it", "started streaming WAL");
pub(crate) const HANDED_OVER: &[Phase] = &[
    (
        "the old leader has stopped",
        "the shutdown checkpoint is written",
    ),
    ("the key is handed over", "Leader key released"),
    POINTED,
    PROMOTED,
    FOLLOWED,
];

/// Three members that are whole.
pub(crate) struct Members<'a> {
    pub(crate) all: Vec<&'a Container>,
    pub(crate) leader: &'a Container,
}

pub(crate) const fn killed<'a>() -> Fault<Members<'a>> {
    Fault {
        name: "the leader's container is killed",
        begin: |members| members.leader.kill(),
        phases: &[
            ("it is noticed", "taking the leader lock over"),
            POINTED,
            PROMOTED,
            FOLLOWED,
        ],
    }
}

pub(crate) const fn switchover<'a>() -> Fault<Members<'a>> {
    Fault {
        name: "planned switchover",
        begin: |members| {
            let command = ["patronictl", "--strict-exit", "switchover", "--force"];
            members.leader.exec(&command).unwrap();
        },
        phases: HANDED_OVER,
    }
}

impl<'a> Members<'a> {
    /// Starts those that are stopped, and waits until both standbys confirm commits.
    pub(crate) fn whole(all: Vec<&'a Container>) -> Members<'a> {
        (all.iter().filter(|it| !it.is_running())).for_each(|it| it.start());
        let leader = all[await_whole(&all)];
        Members { all, leader }
    }

    pub(crate) fn standbys(&self) -> impl Iterator<Item = &'a Container> {
        (self.all.iter().copied()).filter(|it| it.name != self.leader.name)
    }

    /// Injects the fault. Returns the outage of the writer on the printed string, and that of all writers together.
    pub(crate) fn harm(&self, recorder: &Recorder, fault: &Fault<Self>) -> [Outage; 2] {
        let await_commit = |after: Moment| {
            recorder.written("a commit is acknowledged", TIMEOUT, |it| {
                it.route == PRINTED && it.sent > after
            });
        };
        let acks = |printed| {
            if printed {
                recorder.acks_of(PRINTED)
            } else {
                recorder.acks()
            }
        };
        await_commit(clock::now());
        let earlier = [true, false].map(|printed| (printed, acks(printed).len() - 1));
        let (begin, began) = (clock::now(), clock::wall());
        (fault.begin)(self);
        // Sessions briefly outlive their postmaster.
        await_commit(clock::now() + Duration::from_secs(1));
        let phases = phases_since(&self.all, began, fault.phases);
        earlier.map(|(printed, first)| {
            let acks = acks(printed);
            let commits: Vec<Moment> = acks[first..].iter().map(|it| it.acknowledged).collect();
            longest_gap(&commits, begin, phases.clone())
        })
    }
}
