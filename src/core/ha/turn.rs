//! The state of one call of the core: the observation, the memory being updated, and helpers that all concerns use.

use std::time::Duration;

use crate::cluster::{Cluster, Leader};
use crate::types::{Lsn, MemberName, Moment, Role, SystemId, Timeline};

use super::decision::{Decision, Job, Step, StopMode, StopPurpose, Why};
use super::eligibility::Eligibility;
use super::memory::Memory;
use super::observation::{
    Control, ControlState, Directory, JobEnd, JobView, Observation, Outcome, Position, Process,
    Upstream,
};
use super::permit::Permit;

/// The result of a concern: a step and its reason, or `None` if the concern passes.
pub(super) type Choice = Option<(Step, Why)>;

/// The result of a concern that leaves the decision to the next one.
pub(super) const PASS: Choice = None;

/// Why the last leader can acknowledge no more commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Vacancy {
    /// The key has expired or was released.
    Free,
    /// The container of the key's holder has ended (`death`).
    Died(MemberName),
    /// The members have revoked the holder's `tenure` (`members_lease`).
    Revoked(MemberName),
    /// Enough synchronous standbys have stopped receiving from the holder. Only `takeover` can tell, from their votes.
    StandbysStopped(MemberName),
}

impl Vacancy {
    /// The leader that is out although the key still has its name.
    pub(super) fn holder(&self) -> Option<&MemberName> {
        match self {
            Vacancy::Free => None,
            Vacancy::Died(name) | Vacancy::Revoked(name) | Vacancy::StandbysStopped(name) => {
                Some(name)
            }
        }
    }
}

/// One call of the core.
pub(super) struct Turn<'a> {
    pub(super) obs: &'a Observation,
    pub(super) memory: Memory,
    /// This member holds the lease, and the snapshot confirms it.
    pub(super) leads: bool,
    pub(super) permit: Permit,
    pub(super) vacancy: Option<Vacancy>,
    /// The reasons against this member as the leader. They are known only while the store answers.
    pub(super) eligibility: Eligibility,
    wake_at: Option<Moment>,
}

impl<'a> Turn<'a> {
    pub(super) fn new(obs: &'a Observation, memory: &Memory) -> Self {
        let leads = obs.lease.is_some()
            && obs
                .cluster()
                .is_some_and(|cluster| cluster.is_led_by(&obs.me));
        Turn {
            obs,
            memory: memory.clone(),
            leads,
            permit: Permit::default(),
            vacancy: None,
            eligibility: Eligibility::default(),
            wake_at: None,
        }
    }

    pub(super) fn decide(mut self, step: Step, why: Why) -> Decision {
        if let Step::SetSynchronousNames(names) = &step {
            self.memory.sync.note_written(names.clone(), self.obs.now);
        }
        Decision {
            step,
            why,
            permit: self.permit,
            memory: self.memory,
            wake_at: self.wake_at,
        }
    }

    /// The holder of the leader key, unless it is proven to be out.
    pub(super) fn leader<'c>(&self, cluster: &'c Cluster) -> Option<&'c Leader> {
        cluster.leader.as_ref().filter(|_| self.vacancy.is_none())
    }

    /// The holder of the leader key, if it is proven to be out.
    pub(super) fn ousted(&self) -> Option<&MemberName> {
        self.vacancy.as_ref()?.holder()
    }

    /// Whether [`Turn::leader`] has this member's name. This agent may still lack the lease.
    pub(super) fn is_key_mine(&self, cluster: &Cluster) -> bool {
        self.vacancy.is_none() && cluster.is_led_by(&self.obs.me)
    }

    /// Whether a restart job is running or the server is still starting.
    pub(super) fn is_restarting(&self) -> bool {
        let at_work = matches!(self.job(), Some(Job::Restart { .. }));
        at_work || matches!(self.obs.postgres.process, Process::Starting { .. })
    }

    /// The position of a server that is up and has answered.
    pub(super) fn running(&self) -> Option<&'a Position> {
        let postgres = &self.obs.postgres;
        postgres
            .position
            .as_ref()
            .filter(|_| postgres.process == Process::Up)
    }

    /// The running job.
    pub(super) fn job(&self) -> Option<&'a Job> {
        match &self.obs.job {
            JobView::Running { job, .. } => Some(job),
            JobView::Idle | JobView::Finished { .. } => None,
        }
    }

    /// Whether a job is running.
    pub(super) fn is_job_running(&self) -> bool {
        matches!(self.obs.job, JobView::Running { .. })
    }

    /// Schedules the next observation for `at` at the latest.
    pub(super) fn wake_by(&mut self, at: Moment) {
        self.wake_at = Some(self.wake_at.map_or(at, |sooner| sooner.min(at)));
    }

    pub(super) fn wake_in(&mut self, millis: u64) {
        self.wake_by(self.obs.now + Duration::from_millis(millis));
    }

    pub(super) fn paused(&self) -> bool {
        self.obs.settings.pause
    }

    pub(super) fn control(&self) -> Option<Control> {
        match &self.obs.postgres.directory {
            Directory::Present { control, .. } => *control,
            Directory::Empty | Directory::Inaccessible(_) => None,
        }
    }

    pub(super) fn system_id(&self) -> Option<&'a SystemId> {
        match &self.obs.postgres.directory {
            Directory::Present { system_id, .. } => system_id.as_ref(),
            Directory::Empty | Directory::Inaccessible(_) => None,
        }
    }

    /// Whether the control file was last written by a primary, not by a standby or an unfinished base backup.
    pub(super) fn was_primary_by_control(&self) -> bool {
        self.control().is_some_and(|control| {
            !control.backup_label
                && match control.state {
                    ControlState::StartingUp
                    | ControlState::ShutDown
                    | ControlState::ShuttingDown
                    | ControlState::InCrashRecovery
                    | ControlState::InProduction
                    | ControlState::Unknown => true,
                    ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery => false,
                }
        })
    }

    /// Whether PostgreSQL was a primary and its history has not been compared with a leader's since (S3). This survives a restart of the agent,
    /// because the configuration shows that the server was started read-only without an upstream.
    pub(super) fn is_former_primary(&self) -> bool {
        !self.memory.history.fresh()
            && (self.was_primary_by_control()
                || self.memory.history.was_primary_on().is_some()
                || self.obs.postgres.follows == Some(Upstream::Nobody))
    }

    pub(super) fn my_timeline(&self) -> Option<Timeline> {
        self.obs
            .postgres
            .position
            .as_ref()
            .and_then(Position::timeline)
    }

    pub(super) fn my_lsn(&self) -> Lsn {
        self.obs
            .postgres
            .position
            .as_ref()
            .map_or(Lsn::ZERO, Position::lsn)
    }

    /// Whether a write was refused or unanswered in this turn. No more documents are written until the next turn.
    pub(super) fn writes_fail(&self) -> bool {
        match self.obs.tried.write {
            None | Some(Outcome::Done) => false,
            Some(Outcome::Refused | Outcome::Unknown) => true,
        }
    }

    /// Whether the acquisition of this turn succeeded.
    pub(super) fn just_acquired(&self) -> bool {
        match self.obs.tried.acquire {
            Some(Outcome::Done) => true,
            None | Some(Outcome::Refused | Outcome::Unknown) => false,
        }
    }

    /// Whether PostgreSQL has already been told to promote.
    pub(super) fn promotion_has_begun(&self) -> bool {
        match self.obs.postgres.role {
            Role::Promoted | Role::Primary => true,
            Role::Uninitialized | Role::Replica | Role::StandbyLeader | Role::Demoted => false,
        }
    }

    /// The error of a job that matches `which` and has failed or been cancelled in this turn.
    pub(super) fn failed(&self, which: impl Fn(&Job) -> bool) -> Option<String> {
        match &self.obs.job {
            JobView::Finished { job, end } if which(job) => match end {
                JobEnd::Failed(detail) => Some(detail.clone()),
                JobEnd::Cancelled => Some("cancelled".to_owned()),
                JobEnd::Done | JobEnd::StoppedAt(_) => None,
            },
            JobView::Finished { .. } | JobView::Running { .. } | JobView::Idle => None,
        }
    }
}

/// A step that stops the server without a timeout and without a preceding checkpoint.
pub(super) fn stop(mode: StopMode, purpose: StopPurpose) -> Step {
    Step::Start(Job::Stop {
        mode,
        bound: None,
        checkpoint: false,
        purpose,
    })
}
