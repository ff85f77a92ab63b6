//! One decision with its input, and the terms in which the properties speak of it. None of them asks the core.

use howdah_core::cluster::Cluster;
use howdah_core::ha::decision::Job;
use howdah_core::ha::observation::{Directory, JobView, Outcome, Position, Process, StoreView};
use howdah_core::ha::{Decision, Observation, Step};
use howdah_core::types::{Role, SystemId};

/// A name, and a check that returns `None` where the property does not apply.
pub(crate) type Property = (&'static str, fn(&Case<'_>) -> Option<bool>);

pub(crate) struct Case<'a> {
    pub(crate) obs: &'a Observation,
    pub(crate) decision: &'a Decision,
    /// An earlier decision has set `synchronous_standby_names`. The core does not repeat a value that the server ignores.
    pub(crate) has_set_names: bool,
}

impl Case<'_> {
    pub(crate) fn step(&self) -> &Step {
        &self.decision.step
    }

    /// The last snapshot, however old.
    pub(crate) fn known(&self) -> &Cluster {
        match &self.obs.store {
            StoreView::Fresh(cluster) => cluster,
            StoreView::Silent { last, .. } => last.as_ref().unwrap(),
        }
    }

    pub(crate) fn job(&self) -> Option<&Job> {
        match &self.obs.job {
            JobView::Running { job, .. } => Some(job),
            JobView::Idle | JobView::Finished { .. } => None,
        }
    }

    pub(crate) fn system_id(&self) -> Option<&SystemId> {
        match &self.obs.postgres.directory {
            Directory::Present { system_id, .. } => system_id.as_ref(),
            Directory::Empty | Directory::Inaccessible(_) => None,
        }
    }

    pub(crate) fn leads(&self) -> bool {
        self.obs.lease.is_some()
            && self
                .obs
                .cluster()
                .is_some_and(|it| it.is_led_by(&self.obs.me))
    }

    pub(crate) fn is_down(&self) -> bool {
        matches!(self.obs.postgres.process, Process::Down { .. })
    }

    fn is_killed(&self) -> bool {
        self.obs.tried.killed == Some(Outcome::Done)
    }

    /// The server answers as a primary.
    pub(crate) fn is_primary(&self) -> bool {
        matches!(self.obs.postgres.position, Some(Position::Primary { .. })) && !self.is_killed()
    }

    /// The server answers as a standby, and has not been told to leave recovery.
    pub(crate) fn is_standby(&self) -> bool {
        let postgres = &self.obs.postgres;
        matches!(postgres.position, Some(Position::Standby { .. }))
            && postgres.role != Role::Promoted
    }

    /// The server runs, and nothing shows that it stays in recovery.
    pub(crate) fn is_open(&self) -> bool {
        let postgres = &self.obs.postgres;
        let is_silent_standby = postgres.position.is_none() && postgres.standby_configured;
        !self.is_down() && !self.is_killed() && !self.is_standby() && !is_silent_standby
    }

    /// Whether `job` ends with a primary.
    pub(crate) fn opens(&self, job: &Job) -> bool {
        match job {
            Job::Restart { .. } => !self.obs.postgres.standby_configured,
            job => matches!(job, Job::Promote | Job::StartPrimary { .. }),
        }
    }

    pub(crate) fn may_write(&self) -> bool {
        self.is_open() || (self.job().is_some_and(|job| self.opens(job)) && !self.is_killed())
    }

    /// A standby goes for the key in order to become the primary.
    pub(crate) fn is_elected(&self) -> bool {
        matches!(self.step(), Step::Acquire | Step::TakeOver)
            && self.is_standby()
            && self.obs.lease.is_none()
            && self.obs.settings.standby_cluster.is_none()
    }

    pub(crate) fn begins_promotion(&self) -> bool {
        *self.step() == Step::Start(Job::Promote) && self.is_standby()
    }

    /// An operator has asked for a failover, not a switchover, to this member.
    pub(crate) fn is_forced(&self) -> bool {
        let request = self.known().failover.as_ref();
        request.is_some_and(|it| it.leader.is_none() && it.candidate.as_ref() == Some(&self.obs.me))
    }
}
