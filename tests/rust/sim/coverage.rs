//! Records which states and decisions the histories reach. A simulator that no longer reaches the interesting ones proves nothing.

use std::collections::{BTreeSet, HashSet};
use std::mem::{Discriminant, discriminant};

use howdah_core::ha::Observation;
use howdah_core::ha::decision::{Decision, Job, Step, Why};
use howdah_core::ha::observation::{Directory, Process};

/// An enum whose cases must all occur.
trait Cases {
    const ALL: &[&str];
    /// The index of this value's case in `ALL`.
    fn case(&self) -> usize;
}

/// Implements `Cases`. It does not compile unless the patterns cover the enum.
macro_rules! cases {
    ($kind:ident: $($case:pat),+ $(,)?) => {
        impl Cases for $kind {
            const ALL: &[&str] = &[$(concat!(stringify!($kind), "::", stringify!($case))),+];

            #[deny(unused_variables, reason = "a misspelt variant would match everything")]
            fn case(&self) -> usize {
                use $kind::*;
                let ($($case)|+) = self;
                [$(matches!(self, $case)),+].iter().take_while(|it| !**it).count()
            }
        }
    };
}

cases!(Step:
    Rest, AskPeers { .. }, CallRoll, AskFailsafe { .. }, ReleasePromises, AskToStepDown { .. }, ProbePrimary { .. }, RereadStore, Renew, Acquire, Adopt, Take,
    TakeOver, StopReceiving { .. }, ResumeReceiving, Release { .. }, HandOver { .. }, ForgetLease, Write(_), Start(_), CancelJob, Kill, Follow(_),
    SetSynchronousNames(_), ArmWatchdog, Answer { .. }, Exit { .. },
);
cases!(Job:
    Bootstrap, Clone { .. }, StartPrimary { .. }, StartStandby { .. }, RestartToFollow { .. }, Promote, Stop { .. }, Restart { .. },
    CopySlots { .. }, CheckDivergence { .. }, CrashRecovery, Rewind { .. }, Replace { .. },
);
cases!(Directory: Empty, Inaccessible(_), Present { control: None, .. }, Present { control: Some(_), .. });
cases!(Process: Down { crashed: false }, Down { crashed: true }, Starting { .. }, Up);

/// The variants of `Why`, and the events in parentheses, that a long run must reach.
const REASONS: &[&str] = &[
    "RestartingInPlace",
    "AskingNextLeader",
    "HandingOver",
    "Rewinding",
    "Recloning",
    "PeerAhead",
    "LeaseEnds",
    "Comparing",
    "PublishingSync",
    "SettlingSync",
    "TooFewVotes",
    "NotSynchronous",
    "CommitsWait",
    "PromotionPostponed",
    "RequestRefused",
    "BecameStandbyCluster",
    "LeadingStandbyCluster",
    "FailsafeLeading",
    "FailsafeRefused",
    "BoundByFailsafe",
    "StoreRefuses",
    "RenewalRejected",
    "ReleasingPromises",
    "FailsafeTakesKeyBack",
    "FailsafeUncertain",
    "NotInFailsafe",
    "HoldingCommits",
    "ReleasingCommits",
    "CannotServe",
    "SteppingDown",
    "ArmingWatchdog",
    "WatchdogFailed",
    "WatchdogUnusable",
    "(host reset)",
    "DataGone",
    "CopyingSlots",
    "RestartingWithPrimaryLimits",
    "TakingOver",
    "LeaderDied",
    "LastWalArrives",
    "RevokingTenure",
    "Frozen",
    "ReplacedForSilence",
    "AwaitingReadmission",
    "ReadmittingStandbys",
    "ResumingReceiving",
    "LeaderHeard",
    "HearingNobody",
    "AwaitingPreviousLease",
    "KilledForDisk",
    "DiskHangs",
    "UpgradeTakesEffect",
    "AwaitingUpgradedLeader",
    "NotServing",
    "CannotKeepLeading",
    "RestartingToRecover",
    "JobStalled",
    "FetchingWal",
    "StandbyStalls",
    "LacksPublishedWal",
    "(HalfRewound)",
];

#[derive(Debug, Default)]
pub(crate) struct Coverage {
    /// One bit for each case of `Step`, `Job`, `Directory` and `Process`.
    cases: [u64; 4],
    pub(crate) reasons: BTreeSet<String>,
    /// The histories that have ended in an exception to the rule about outages.
    pub(crate) exceptions: u64,
    /// Discriminants are cheaper to compare than the names in `reasons`.
    whys: HashSet<Discriminant<Why>>,
}

impl Coverage {
    pub(crate) fn note(&mut self, obs: &Observation, decision: &Decision) {
        let [steps, jobs, directories, processes] = &mut self.cases;
        *steps |= 1 << decision.step.case();
        if let Step::Start(job) = &decision.step {
            *jobs |= 1 << job.case();
        }
        *directories |= 1 << obs.postgres.directory.case();
        *processes |= 1 << obs.postgres.process.case();
        if self.whys.insert(discriminant(&decision.why)) {
            let text = format!("{:?}", decision.why);
            self.reasons
                .extend(text.split([' ', '(']).next().map(str::to_owned));
        }
        if let Some(mark) = &obs.postgres.unusable {
            self.reasons.insert(format!("({:?})", mark.damage));
        }
    }

    pub(crate) fn add(&mut self, other: Coverage) {
        self.cases = std::array::from_fn(|kind| self.cases[kind] | other.cases[kind]);
        self.reasons.extend(other.reasons);
        self.exceptions += other.exceptions;
    }

    pub(crate) fn missing_cases(&self) -> Vec<&'static str> {
        let kinds = [Step::ALL, Job::ALL, Directory::ALL, Process::ALL]
            .into_iter()
            .zip(self.cases);
        kinds
            .flat_map(|(all, seen)| {
                (0..all.len())
                    .filter(move |at| seen & (1 << at) == 0)
                    .map(|at| all[at])
            })
            .collect()
    }

    pub(crate) fn missing_reasons(&self) -> Vec<&'static str> {
        REASONS
            .iter()
            .copied()
            .filter(|it| !self.reasons.contains(*it))
            .collect()
    }
}
