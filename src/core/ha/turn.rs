//! The state of one call of the core: the observation, the memory being updated, and helpers that all concerns use.

use std::time::Duration;

use crate::cluster::{Cluster, Initialize, Leader};
use crate::types::{Lsn, MemberName, Moment, PgState, Role, SystemId, Timeline};

use super::decision::{Decision, Job, Step, StopMode, StopPurpose, Why};
use super::eligibility::Eligibility;
use super::memory::{
    CurrentLeaseMemory, DowntimeMemory, ElectionMemory, HistoryMemory, Memory, SuccessorMemory,
};
use super::observation::{
    Control, ControlState, Directory, JobEnd, JobView, Observation, Outcome, Position, Process,
    Source, Upstream,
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
    /// Enough synchronous standbys have cut themselves off from the holder. Only `takeover` can tell, from their votes.
    CutOff(MemberName),
}

impl Vacancy {
    /// The leader that is out although the key still has its name.
    pub(super) fn holder(&self) -> Option<&MemberName> {
        match self {
            Vacancy::Free => None,
            Vacancy::Died(name) | Vacancy::Revoked(name) | Vacancy::CutOff(name) => Some(name),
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
            self.memory.sync.names_written = Some((names.clone(), self.obs.now));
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

    /// Records in the memory what later turns need to know about this one.
    pub(super) fn remember(&mut self, cluster: &Cluster) {
        if let Some(leader) = self.leader(cluster) {
            self.remember_members(cluster);
            if self.memory.last_leader.as_ref() != Some(&leader.name) {
                self.memory.last_leader = Some(leader.name.clone());
            }
            if leader.name != self.obs.me && self.memory.takeover.claim_in_doubt.is_none() {
                self.memory.sync.elected_under = None;
                self.memory.takeover.taking_from = None;
            }
            if cluster.failover.is_none() {
                self.memory.switchover.connection_awaited = None;
                self.memory.switchover.replay_awaited = None;
            }
            self.memory.election = ElectionMemory::default();
        }
        self.memory.may_stand_for_election |= cluster.leader.is_some()
            || cluster.initialize != Initialize::Absent
            || self.obs.postgres.process != Process::Up;
        self.memory.acquired |= self.obs.tried.acquire == Some(Outcome::Done);
        if self.obs.lease.is_none() || self.obs.postgres.role == Role::Primary {
            self.memory.acquired = false;
        }
        if self.obs.lease.is_none() {
            self.memory.current_lease = CurrentLeaseMemory::default();
        }
        // Divergence from a former remote primary does not affect who may lead, once the cluster has another one or is no standby cluster.
        let remote = self.obs.settings.standby_cluster.as_ref();
        let other = |from: &mut Source| {
            from.is_remote() && remote.and_then(Upstream::source).as_ref() != Some(from)
        };
        self.memory.history.diverged.take_if(other);
        if !self.leads || self.obs.postgres.follows != Some(Upstream::Nobody) {
            self.memory.switchover.disconnected_since = None;
        }
        if self.is_restarting() {
            // After the restart the standbys have to reconnect, and the value in force has to be observed again.
            self.memory.sync.in_force = None;
        }
        if self.paused() || !self.is_restarting() {
            self.memory.request.start_limit = None;
        }

        match self.obs.postgres.process {
            Process::Up => self.remember_running(),
            Process::Starting { .. } => {}
            Process::Down { .. } => self.remember_stopped(),
        }
    }

    /// Loads from the marker on disk what this agent has not seen itself: the server was a primary and has been read-only since.
    fn recall(&mut self) {
        let memory = &mut self.memory;
        if memory.history.was_primary_on.is_none()
            && !memory.downtime.fresh
            && let Some(timeline) = self.obs.postgres.was_primary_on
        {
            memory.history.was_primary_on = Some(timeline);
            memory.history.opened_by = Some(opened(self.obs, timeline));
        }
    }

    /// Forgets what was known about the history, because the data has been replaced.
    pub(super) fn forget_history(&mut self) {
        self.memory.received = None;
        self.memory.history = HistoryMemory::default();
    }

    /// Records what the control file shows about a stopped server, before a start as a standby changes it.
    pub(super) fn remember_stopped(&mut self) {
        self.memory.may_stand_for_election = true;
        self.memory.sync.in_force = None;
        self.memory.received = None;
        if let Some(control) = self.control()
            && !self.memory.downtime.fresh
            && !self.memory.history.recovered_standby
            && self.was_primary_by_control()
        {
            self.memory.history.was_primary_on = Some(control.timeline);
            // Single-user recovery leaves a standby looking like a stopped primary, but a primary would have recorded its timeline.
            let recorded = self.obs.postgres.opener.as_ref();
            if control.state != ControlState::ShutDown
                || recorded.is_none_or(|(it, _)| *it >= control.timeline)
            {
                self.memory.history.opened_by = Some(opened(self.obs, control.timeline));
            }
        }
        self.recall();
    }

    /// A fault that takes the leader can also cut a standby off from the store. Whichever of their keys expires first, that standby may have the most
    /// WAL, so it is not forgotten at once.
    fn remember_members(&mut self, cluster: &Cluster) {
        let (now, ttl) = (self.obs.now, self.obs.settings.ttl);
        let (known, keyless) = (
            &mut self.memory.members_under_last_leader,
            &mut self.memory.keyless_since,
        );
        let before = std::mem::take(keyless);
        if *known == cluster.members {
            return;
        }
        known.retain(|name, member| {
            let since = before.get(name).copied().unwrap_or(now);
            let was_running =
                member.role == Some(Role::Replica) && member.state == Some(PgState::Running);
            let stays =
                was_running && !cluster.members.contains_key(name) && now.since(since) < ttl;
            keyless.extend(stays.then(|| (name.clone(), since)));
            stays
        });
        known.extend(cluster.members.clone());
    }

    /// Whether a restart job is running or the server is still starting.
    fn is_restarting(&self) -> bool {
        let at_work = matches!(self.job(), Some(Job::Restart { .. }));
        at_work || matches!(self.obs.postgres.process, Process::Starting { .. })
    }

    fn remember_running(&mut self) {
        let memory = &mut self.memory;
        match &self.obs.postgres.position {
            None => return,
            Some(Position::Primary { timeline, .. }) => {
                memory.history.was_primary_on = Some(*timeline);
                memory.history.opened_by = Some(opened(self.obs, *timeline));
                memory.received = None;
                memory.history.compared_with = None;
                memory.history.diverged = None;
                memory.history.restored = false;
                memory.sync.names_on_standby = None;
                let running = self.obs.postgres.replication.as_ref();
                memory.sync.commits_wait &=
                    running.is_some_and(|running| !running.names.is_empty());
                if matches!(self.obs.job, JobView::Idle) {
                    memory.successors = SuccessorMemory::default();
                }
                if let (Some(running), Some(cluster)) = (running, self.obs.cluster()) {
                    let receives = |name: &&MemberName| running.is_streamed_by(name);
                    let names = cluster.members.keys().filter(receives);
                    memory.switchover.streamed_by = names.cloned().collect();
                }
                memory.switchover.stopped_leader = matches!(self.obs.job, JobView::Running { .. })
                    && memory.switchover.stopped_leader;
            }
            Some(Position::Standby { .. }) => {
                memory.switchover.stopped_leader = false;
                memory.sync.in_force = None;
                memory.sync.commits_wait = false;
                if let Some(running) = &self.obs.postgres.replication {
                    let known = memory.sync.names_on_standby.as_ref();
                    if known.is_none_or(|(names, _)| *names != running.names) {
                        memory.sync.names_on_standby = Some((running.names.clone(), running.at));
                    }
                }
            }
        }
        memory.downtime = DowntimeMemory::default();
        memory.history.has_run = true;
        memory.history.crash_recovery_done = false;
        memory.history.recovered_standby = false;
        self.recall();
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
        !self.memory.downtime.fresh
            && (self.was_primary_by_control()
                || self.memory.history.was_primary_on.is_some()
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

/// Pairs the timeline on which this server is or was a primary with the member that opened it. That is this member, unless it had another name
/// then.
fn opened(obs: &Observation, timeline: Timeline) -> (Timeline, MemberName) {
    let opener = obs.postgres.opener.as_ref();
    let opener = opener.filter(|(opened, _)| *opened == timeline);
    let name = opener.map_or(&obs.me, |(_, name)| name);
    (timeline, name.clone())
}
