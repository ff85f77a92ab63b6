//! Builds the local half of the observation, starts jobs, and records their results.

use std::time::Duration;

use howdah_core::ha::Why;
use howdah_core::ha::decision::{Data, Job, StopPurpose};
use howdah_core::ha::observation::{
    Directory, Divergence, JobEnd, Local, Observation, Position, Process,
};
use howdah_core::types::{Moment, PgState, Role};
use howdah_support::clock;

use super::Agent;
use super::job::{CancelGate, Clearance, starts_server};
use super::publish::state_during;
use crate::agent::server::{DirectoryProbe, Notice, Readiness, Server};

/// How long one status query may delay a turn. The limit is a quarter of `ttl` if that is shorter.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a standby checks its own WAL position while its leader is stopping.
const LEADER_STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a standby checks more often while its leader stops. A longer stop is not a switchover, so the regular timer is enough.
const LEADER_STOP_POLL_DURATION: Duration = Duration::from_secs(10);

impl Agent {
    /// Observes the current state of the local PostgreSQL.
    pub(crate) async fn observe_postgres(&mut self, server: &mut impl Server) -> Local {
        server.lifecycle().is_job_in_charge = self.job.is_private()
            || matches!(
                self.job.running(),
                Some(
                    Job::Bootstrap
                        | Job::Restart {
                            data: Data::Upgraded,
                            ..
                        }
                )
            );
        let probe_directory = server.look(self).await;
        let process = self.observe_process(server, probe_directory).await;
        let local = server.describe(self, process).await;
        self.has_stopped_receiving = local.receive_stop.is_some();
        let seen = state_of(process, server.lifecycle().start_failed);
        Local {
            role: self.observe_role(&local, probe_directory),
            state: state_during(self.job.running(), seen),
            divergence: self.divergence.clone(),
            ..local
        }
    }

    async fn observe_process(
        &mut self,
        server: &mut impl Server,
        probe_directory: DirectoryProbe,
    ) -> Process {
        if !probe_directory.has_postmaster {
            if self.job.running().is_none() {
                server.notify(self, Notice::NotRunning);
                return self.down(server, probe_directory).await;
            }
            return Process::Down {
                crashed: server.lifecycle().crashed,
            };
        }
        let stopping = matches!(
            self.job.running(),
            Some(
                Job::Stop { .. }
                    | Job::Restart { .. }
                    | Job::RestartToFollow { .. }
                    | Job::CopySlots { .. }
            )
        );
        let members_lease = &self.monitors.members_lease;
        match probe_directory.readiness {
            Some(Readiness::Exited) if self.job.is_private() => {
                server.forget_postmaster();
                server.lifecycle().starting()
            }
            _ if self.job.is_private() => server.lifecycle().starting(),
            None => server.lifecycle().starting(),
            Some(Readiness::Exited) => {
                server.forget_postmaster();
                self.down(server, probe_directory).await
            }
            Some(Readiness::Stopping | Readiness::Standby) => {
                server.disconnect();
                Process::Up
            }
            Some(Readiness::Accepting)
                if stopping || members_lease.has_frozen(|| server.is_suspended()) =>
            {
                server.disconnect();
                Process::Up
            }
            Some(Readiness::Accepting) => {
                // The start job may have given up on this server before it became ready.
                server.lifecycle().start_failed = false;
                let limit = self.budget(SAMPLE_TIMEOUT.min(self.settings.ttl / 4));
                let sampled = server.sample(self, limit).await;
                // The lock file says "ready" throughout a crash recovery, so only an answer ends the start.
                if sampled.as_ref().err().is_none_or(|it| it.is_refusal) {
                    server.lifecycle().starting_since = None;
                }
                match sampled {
                    Ok(()) => Process::Up,
                    Err(error) if error.is_starting => server.lifecycle().starting(),
                    Err(error) => {
                        self.counters.postgres_failures += 1;
                        let line = format!("the status query failed: {}", error.text);
                        if self.logged.sample_error.as_ref() != Some(&line)
                            && !matches!(self.job.running(), Some(Job::Bootstrap))
                        {
                            tracing::warn!("{line}");
                        }
                        self.logged.sample_error = Some(line);
                        Process::Up
                    }
                }
            }
        }
    }

    /// Returns the process state when there is no postmaster. Its leftover processes may still write, so the server counts as up until they have
    /// exited or have been killed. A killed process cannot exit while it waits for the disk.
    async fn down(&mut self, server: &mut impl Server, probe_directory: DirectoryProbe) -> Process {
        if !probe_directory.seen {
            // The disk has not answered yet, so a server left by an earlier agent may be running.
            return Process::Up;
        }
        if server.kill_leftovers(self).await || server.kill_remaining(self).await {
            Process::Down {
                crashed: server.lifecycle().crashed,
            }
        } else {
            Process::Up
        }
    }

    fn observe_role(&mut self, local: &Local, probe_directory: DirectoryProbe) -> Role {
        let role = match (&local.directory, local.process, &local.position) {
            (Directory::Empty | Directory::Inaccessible(_), _, _) => Role::Uninitialized,
            (_, Process::Up, Some(Position::Primary { .. })) => Role::Primary,
            (_, Process::Up, Some(Position::Standby { .. }) | None)
                if self.job.is_promoting() || probe_directory.promoting =>
            {
                Role::Promoted
            }
            (_, Process::Up, Some(Position::Standby { .. })) => self.standby_role(),
            // The server runs but rejects this agent, so its files determine the role.
            (_, Process::Up, None) if local.refusal.is_some() => {
                if local.standby_configured {
                    self.standby_role()
                } else {
                    Role::Primary
                }
            }
            // The server runs but does not answer, so it keeps its last role.
            (_, Process::Up, None) if self.role != Role::Uninitialized => self.role,
            (_, _, _) if local.standby_configured => Role::Replica,
            (_, _, _) => Role::Demoted,
        };
        if role != self.role {
            tracing::debug!(from = ?self.role, to = ?role, "role");
            self.role = role;
        }
        role
    }

    /// The role that this member has when its server is a standby.
    pub fn standby_role(&self) -> Role {
        if self.lead.is_held() && self.settings.standby_cluster.is_some() {
            Role::StandbyLeader
        } else {
            Role::Replica
        }
    }

    /// Begins a job the core decided on.
    pub(crate) fn start_job(
        &mut self,
        server: &mut impl Server,
        job: Job,
        why: &Why,
        obs: &Observation,
    ) {
        tracing::info!("{why}");
        if let Job::Stop { purpose, .. } = &job
            && let Some(how) = demotion(obs.postgres.role, *purpose)
        {
            tracing::info!("Demoting self ({how})");
        }
        self.give_up_restart();
        if matches!(
            job,
            Job::Promote | Job::StartPrimary { .. } | Job::Restart { .. }
        ) && self.lead.is_held()
        {
            // Arm init's guard before PostgreSQL can accept its first write.
            self.confirm_lease();
        }
        match &job {
            Job::Stop {
                purpose,
                checkpoint,
                ..
            } => {
                server.lifecycle().asked_to_stop = true;
                server.disconnect();
                if !matches!(purpose, StopPurpose::Maintenance) && !checkpoint {
                    server.notify(self, Notice::NotLeader);
                }
            }
            Job::Restart { .. }
            | Job::RestartToFollow { .. }
            | Job::CopySlots { .. }
            | Job::Rewind { .. }
            | Job::Replace { .. } => {
                server.lifecycle().asked_to_stop = true;
                server.disconnect();
            }
            Job::Promote if !self.lead.authority().holds(obs.now) => {
                tracing::error!(
                    "a promotion was decided without the leader key; the job will refuse it"
                );
            }
            // Disarm the guards, so that they do not take this standby for a primary.
            Job::StartStandby { .. } => self.update_guard(obs),
            Job::Bootstrap
            | Job::Clone { .. }
            | Job::StartPrimary { .. }
            | Job::Promote
            | Job::CheckDivergence { .. }
            | Job::CrashRecovery => {}
        }
        let clearance = Clearance {
            gate: CancelGate::default(),
            authority: self.lead.authority().clone(),
            // In a paused cluster a running primary needs no lease, but one that is started on request does.
            leased: self.lead.is_held()
                && (!self.settings.pause || matches!(job, Job::StartPrimary { .. })),
        };
        let assignment = self.job.start(job, clearance);
        server.start_job(self, assignment, obs);
    }

    /// Updates the agent's state with the result of the job that has just ended.
    pub(crate) fn settle_job(&mut self, server: &mut impl Server) {
        let Some((job, ended)) = self.job.ended().cloned() else {
            return;
        };
        if let Some(divergence) = ended.divergence {
            self.divergence = divergence;
        }
        let done = matches!(ended.end, JobEnd::Done | JobEnd::StoppedAt(_));
        let failed = matches!(ended.end, JobEnd::Failed(_));
        self.backoff.note(&job, failed, clock::now());
        if starts_server(&job) {
            server.lifecycle().start_failed = !done;
        }
        let is_running = server.settle_job(self);
        // A replacement that was refused has not stopped the server, so its next exit is a crash.
        if !done && is_running && matches!(job, Job::Replace { .. }) {
            server.lifecycle().asked_to_stop = false;
        }
        // A standby that was stopped to be repaired is still known to have diverged.
        if done && matches!(job, Job::Stop { purpose, .. } if purpose != StopPurpose::Maintenance) {
            self.divergence = Divergence::Unchecked;
        }
        self.settle_restart(is_running);
    }

    /// The leader picks a successor that it sees has all WAL. No event signals the arrival of the last WAL, so a standby polls for it.
    pub(crate) fn poll_while_leader_stops(&mut self) {
        if self.leader_stops(clock::now()) {
            self.wake_by(clock::now() + LEADER_STOP_POLL_INTERVAL);
        }
    }

    /// Whether another member leads and has recently begun to report its PostgreSQL as stopping or stopped.
    pub(crate) fn leader_stops(&mut self, now: Moment) -> bool {
        let leader = self.last_cluster.as_ref().and_then(|cluster| {
            let leader = cluster.leader.as_ref().filter(|it| it.name != self.me)?;
            cluster.members.get(&leader.name)
        });
        let stops = leader.is_some_and(|leader| {
            matches!(leader.state, Some(PgState::Stopping | PgState::Stopped))
        });
        if !stops {
            self.outage.leader_stops_since = None;
            return false;
        }
        let since = *self.outage.leader_stops_since.get_or_insert(now);
        now.since(since) < LEADER_STOP_POLL_DURATION
    }
}

/// Returns the PostgreSQL state for a process state. A server that exits during its start counts as a failed start, not as a crash.
fn state_of(process: Process, start_failed: bool) -> PgState {
    match process {
        Process::Up => PgState::Running,
        Process::Starting { .. } => PgState::Starting,
        Process::Down { .. } if start_failed => PgState::StartFailed,
        Process::Down { crashed: true } => PgState::Crashed,
        Process::Down { crashed: false } => PgState::Stopped,
    }
}

/// Returns Patroni's name for this kind of demotion, or `None` if the member is not the leader or remains the leader.
fn demotion(role: Role, purpose: StopPurpose) -> Option<&'static str> {
    match role {
        Role::Primary | Role::Promoted | Role::StandbyLeader => {}
        Role::Replica | Role::Demoted | Role::Uninitialized => return None,
    }
    match purpose {
        StopPurpose::Switchover | StopPurpose::Shutdown => Some("graceful"),
        StopPurpose::DemoteCluster => Some("demote-cluster"),
        StopPurpose::LostLease | StopPurpose::CannotLead => Some("immediate"),
        StopPurpose::StoreSilent => Some("offline"),
        StopPurpose::Maintenance => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_ended_during_its_start_could_not_be_started() {
        let down = |crashed| Process::Down { crashed };
        assert_eq!(state_of(down(true), true), PgState::StartFailed);
        assert_eq!(state_of(down(false), true), PgState::StartFailed);
        assert_eq!(state_of(down(true), false), PgState::Crashed);
    }

    #[test]
    fn a_leader_that_is_stopped_says_how() {
        for (purpose, how) in [
            (StopPurpose::Switchover, Some("graceful")),
            (StopPurpose::Shutdown, Some("graceful")),
            (StopPurpose::DemoteCluster, Some("demote-cluster")),
            (StopPurpose::LostLease, Some("immediate")),
            (StopPurpose::CannotLead, Some("immediate")),
            (StopPurpose::StoreSilent, Some("offline")),
            (StopPurpose::Maintenance, None),
        ] {
            assert_eq!(demotion(Role::Primary, purpose), how, "{purpose:?}");
            assert_eq!(demotion(Role::Replica, purpose), None);
        }
    }
}
