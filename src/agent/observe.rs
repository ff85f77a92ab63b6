//! Builds the local half of the observation, starts jobs, and records their results.

use std::time::Duration;

use crate::clock;
use crate::ha::Why;
use crate::ha::decision::{Data, Job, StopPurpose};
use crate::ha::observation::{
    Acknowledged, Connection, Divergence, JobEnd, JobView, Local, Observation, Position, Process,
    Replication, SenderSyncState, Upstream,
};
use crate::postgres::observe::Sample;
use crate::postgres::process::hooks::Event;
use crate::postgres::ready::Readiness;
use crate::types::{Moment, PgState, Role, Timeline};

use super::instance::callbacks::CallbackState;
use super::job::CancelGate;
use super::jobs::JobContext;
use super::publish::state_during;
use super::{Agent, FILE_IO_TIMEOUT};

/// How long one status query may delay a turn. The limit is a quarter of `ttl` if that is shorter.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a standby checks its own WAL position while its leader is stopping.
const LEADER_STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a standby checks more often while its leader stops. A longer stop is not a switchover, so the regular timer is enough.
const LEADER_STOP_POLL_DURATION: Duration = Duration::from_secs(10);
/// How long each operation at the end of a turn may delay it.
const UPKEEP_TIMEOUT: Duration = Duration::from_secs(2);

impl Agent {
    /// Observes the current state of the local PostgreSQL.
    pub(super) async fn observe_postgres(&mut self) -> Local {
        self.take_addresses().await;
        self.instance.bootstrapping = matches!(self.job.running(), Some(Job::Bootstrap));
        let limit = self.budget(FILE_IO_TIMEOUT);
        if self.instance.look(limit).await
            && let Some(postmaster) = &self.instance.postmaster
            && let Err(error) = self.lead.guard().watch(postmaster.pid())
        {
            tracing::warn!("{error}");
        }
        self.select_binaries().await;
        let directory = self.instance.files.directory.clone();
        let process = self.observe_process().await;
        let malfunction = self.observe_malfunction(process);
        let position = self.instance.sample.as_ref().map(position_of);
        if matches!(position, Some(Position::Standby { .. })) {
            let cluster = self.last_cluster.clone();
            let remote = self.settings.standby_cluster.as_ref();
            self.instance.derive_upstream(cluster.as_deref(), remote);
        }
        let standby_configured = self.instance.files.standby;
        let role = self.observe_role(&directory, process, position.as_ref(), standby_configured);
        let seen = state_of(process, self.instance.start_failed);
        // PostgreSQL pauses replay when a limit such as `max_connections` is too low. A pause by an operator does not count here.
        let room = self.instance.sample.as_ref().and_then(|it| it.limits);
        let needed = self.instance.control.as_ref().map(|it| it.limits);
        let replay_paused = needed
            .zip(room)
            .is_some_and(|(needed, room)| needed.exceed(&room));
        self.refresh_rewind();
        let missing_wal = self.instance.missing_wal.as_ref();
        let stands = position.as_ref().map(Position::lsn);
        let missing_wal = missing_wal.filter(|missing| stands == Some(missing.at));
        let missing_wal = missing_wal.map(|missing| missing.segment.clone());
        let lacks = self.lacked_waypoint(position.as_ref()).await;
        let wal_to_recover = self.wal_to_recover(process).await;
        Local {
            directory,
            lacks,
            succeeds: self.instance.files.succeeds.clone(),
            untried: self.instance.files.unused,
            process,
            role,
            state: state_during(self.job.running(), seen),
            version: Some(self.instance.version()),
            standby_configured,
            was_primary_on: self.instance.files.was_primary_on,
            opener: self.instance.files.opener.clone(),
            unusable: self.instance.files.unusable.clone(),
            position,
            refusal: self.instance.refusal.clone(),
            malfunction,
            crashed_at: self.instance.crashed_at,
            wal_to_recover,
            follows: self.instance.follows.clone(),
            divergence: self.instance.divergence.clone(),
            replay_paused,
            standby_names: self.instance.plan().standby_names.clone(),
            replication: self.instance.sample.as_ref().map(replication_of),
            missing_slots: self.slots.missing().to_vec(),
            missing_wal,
            is_astray: self.instance.is_astray,
            cut: self.instance.cut(),
            waits_for_standbys: self.instance.plan().waits_for_standbys,
            received_at: self.replication.received_at,
        }
    }

    async fn observe_process(&mut self) -> Process {
        let Some(postmaster) = self.instance.postmaster.clone() else {
            if self.job.running().is_none() {
                self.instance.note_not_running();
                return self.down().await;
            }
            return Process::Down {
                crashed: self.instance.crashed,
            };
        };
        let stopping = matches!(
            self.job.running(),
            Some(
                Job::Stop { .. }
                    | Job::Restart { .. }
                    | Job::RestartToFollow { .. }
                    | Job::CopySlots { .. }
            )
        );
        let starting = |instance: &mut super::instance::Instance| {
            let since = *instance.starting_since.get_or_insert_with(clock::now);
            Process::Starting { since }
        };
        let readiness = match postmaster.is_alive() {
            true => self.instance.files.readiness,
            false => Some(Readiness::Exited),
        };
        match readiness {
            None => starting(&mut self.instance),
            Some(Readiness::Exited) => {
                self.instance.forget_postmaster();
                self.down().await
            }
            Some(Readiness::Stopping | Readiness::Standby) => {
                self.instance.disconnect();
                Process::Up
            }
            Some(Readiness::Accepting)
                if stopping || self.monitors.members_lease.has_frozen(&postmaster) =>
            {
                self.instance.disconnect();
                Process::Up
            }
            Some(Readiness::Accepting) => {
                // The start job may have given up on this server before it became ready.
                self.instance.start_failed = false;
                let limit = self.budget(SAMPLE_TIMEOUT.min(self.settings.ttl / 4));
                let before = self.instance.sample.clone();
                let checkpointer = self.memory.waits_for_checkpointer();
                let sampled = self.instance.take_sample(limit, checkpointer).await;
                // The lock file says "ready" throughout a crash recovery, so only an answer ends the start.
                if sampled.is_ok() || self.instance.refusal.is_some() {
                    self.instance.starting_since = None;
                }
                match sampled {
                    Ok(()) => {
                        self.note_standby_replies(before.as_ref());
                        self.note_wal_received(before.as_ref());
                        Process::Up
                    }
                    Err(error) if error.is_not_accepting_connections() => {
                        starting(&mut self.instance)
                    }
                    Err(error) => {
                        self.counters.postgres_failures += 1;
                        let line = format!("the status query failed: {error}");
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
    async fn down(&mut self) -> Process {
        if !self.instance.files.seen {
            // The disk has not answered yet, so a server left by an earlier agent may be running.
            return Process::Up;
        }
        let limit = self.budget(FILE_IO_TIMEOUT);
        if self.instance.kill_leftovers(limit).await || self.kill_remaining().await {
            Process::Down {
                crashed: self.instance.crashed,
            }
        } else {
            Process::Up
        }
    }

    /// Records the time of the previous sample in `standbys_heard` if a standby has sent a message since that sample.
    fn note_standby_replies(&mut self, before: Option<&Sample>) {
        let (Some(before), Some(now)) = (before, &self.instance.sample) else {
            return;
        };
        let has_replied = now.walsenders.iter().any(|sender| {
            before
                .walsenders
                .iter()
                .any(|old| old.pid == sender.pid && old.has_replied_by(sender))
        });
        if has_replied {
            self.replication.standbys_heard = self.replication.standbys_heard.max(Some(before.at));
        }
    }

    /// Records the time of the previous sample in `received_at` if this standby has received WAL since that sample.
    fn note_wal_received(&mut self, before: Option<&Sample>) {
        if let (Some(before), Some(now)) = (before, &self.instance.sample)
            && now.in_recovery
            && now.received_effectively() > before.received_effectively()
        {
            self.replication.received_at = self.replication.received_at.max(Some(before.at));
        }
    }

    fn observe_role(
        &mut self,
        directory: &crate::ha::observation::Directory,
        process: Process,
        position: Option<&Position>,
        standby_configured: bool,
    ) -> Role {
        use crate::ha::observation::Directory;
        let role = match (directory, process, position) {
            (Directory::Empty | Directory::Inaccessible(_), _, _) => Role::Uninitialized,
            (_, Process::Up, Some(Position::Primary { .. })) => Role::Primary,
            (_, Process::Up, Some(Position::Standby { .. }) | None)
                if self.job.is_promoting() || self.instance.files.promoting =>
            {
                Role::Promoted
            }
            (_, Process::Up, Some(Position::Standby { .. })) => self.standby_role(),
            // The server runs but rejects this agent, so its files determine the role.
            (_, Process::Up, None) if self.instance.refusal.is_some() => {
                if standby_configured {
                    self.standby_role()
                } else {
                    Role::Primary
                }
            }
            // The server runs but does not answer, so it keeps its last role.
            (_, Process::Up, None) if self.role != Role::Uninitialized => self.role,
            (_, _, _) if standby_configured => Role::Replica,
            (_, _, _) => Role::Demoted,
        };
        if role != self.role {
            tracing::debug!(from = ?self.role, to = ?role, "role");
            self.role = role;
        }
        role
    }

    /// The role that this member has when its server is a standby.
    pub(super) fn standby_role(&self) -> Role {
        if self.lead.is_held() && self.settings.standby_cluster.is_some() {
            Role::StandbyLeader
        } else {
            Role::Replica
        }
    }

    /// Prepares the settings for the server that this job starts.
    pub(super) async fn prepare_settings(&mut self, job: &Job) {
        if let Job::StartPrimary { .. } | Job::StartStandby { .. } | Job::Restart { .. } = job {
            self.recognise_superuser().await;
        }
        if let Job::Bootstrap
        | Job::StartPrimary { .. }
        | Job::StartStandby { .. }
        | Job::Restart { .. } = job
        {
            self.read_server_files().await;
        }
        if let Job::StartStandby { .. } | Job::RestartToFollow { .. } = job {
            self.take_host_addresses();
        }
        if matches!(job, Job::Bootstrap) {
            self.server_files.expect_changes();
        }
        if let Job::StartPrimary { .. } = job {
            self.prepare_role(Role::Primary);
        }
        match job {
            Job::Bootstrap
            | Job::Clone { .. }
            | Job::StartPrimary { .. }
            | Job::StartStandby { .. }
            | Job::RestartToFollow { .. }
            | Job::CopySlots { .. }
            | Job::Restart { .. }
            | Job::Rewind { .. }
            | Job::Replace { .. } => {
                let limit = self.budget(UPKEEP_TIMEOUT.min(self.settings.ttl / 4));
                self.instance.validate_settings(limit).await;
            }
            Job::Promote | Job::Stop { .. } | Job::CheckDivergence { .. } | Job::CrashRecovery => {}
        }
    }

    /// Begins a job the core decided on.
    pub(super) fn start_job(&mut self, job: Job, why: &Why, obs: &Observation) {
        tracing::info!("{why}");
        if let Job::Stop { purpose, .. } = &job
            && let Some(how) = demotion(obs.postgres.role, *purpose)
        {
            tracing::info!("Demoting self ({how})");
        }
        self.give_up_restart();
        let is_caught_up = self.instance.is_caught_up();
        if job == Job::Promote {
            self.disk.postpone_disk_probe();
        }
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
                self.instance.asked_to_stop = true;
                self.instance.disconnect();
                if !matches!(purpose, StopPurpose::Maintenance) && !checkpoint {
                    self.publish_not_leader();
                }
            }
            Job::Restart { .. }
            | Job::RestartToFollow { .. }
            | Job::CopySlots { .. }
            | Job::Rewind { .. }
            | Job::Replace { .. } => {
                self.instance.asked_to_stop = true;
                self.instance.disconnect();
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
        self.slots.make_way(&job);
        match &job {
            Job::Bootstrap
            | Job::Clone { .. }
            | Job::StartPrimary { .. }
            | Job::StartStandby { .. }
            | Job::RestartToFollow { .. }
            | Job::CopySlots { .. }
            | Job::Promote
            | Job::Restart { .. }
            | Job::Rewind { .. }
            | Job::Replace { .. } => {
                self.instance.set_applied(None);
                self.job_plan = Some(self.instance.plan());
            }
            Job::Stop { .. } | Job::CheckDivergence { .. } | Job::CrashRecovery => {}
        }
        self.expect_callback(&job);
        let has_configuration = obs.cluster().is_some_and(|it| it.config.is_some());
        let initial = || (self.loaded.config.clone(), self.dynamic.document.clone()).into();
        let work = JobContext {
            initial: (job == Job::Bootstrap && !has_configuration).then(initial),
            plan: self.instance.plan(),
            caller: self.instance.caller.clone(),
            server: self.instance.server.clone(),
            lock: self.instance.lock.clone(),
            version: self.instance.version(),
            authority: self.lead.authority().clone(),
            time_limit: self.settings.start_time_limit(),
            drain_timeout: self.dynamic.drain_timeout,
            shutdown_checkpoint_timeout: self.dynamic.shutdown_checkpoint_timeout,
            successors: match (&job, obs.cluster()) {
                (
                    Job::Stop {
                        checkpoint: true, ..
                    },
                    Some(cluster),
                ) if self.dynamic.prewarm_rate > 0 => {
                    super::tasks::prewarm::successors(&self.members(), cluster, &self.me)
                }
                _ => Vec::new(),
            },
            view: self.view.clone(),
            // In a paused cluster a running primary needs no lease, but one that is started on request does.
            leased: self.lead.is_held()
                && (!self.settings.pause || matches!(job, Job::StartPrimary { .. })),
            guard: self.lead.guard().clone(),
            logical_slots: self.logical_slots(),
            is_caught_up,
            has_failed_to_start: self.instance.start_failed,
            restart_upstream: self.instance.follows.clone(),
            newest_history: self.newest_history(),
            was_primary_on: self.memory.was_primary_on(),
            replayed: self
                .instance
                .sample
                .as_ref()
                .and_then(|it| it.replayed.known()),
            reserved: (obs.postgres.position.as_ref())
                .and_then(Position::timeline)
                .zip(self.memory.reserved_timeline()),
            sent_to_standbys: self.memory.sent_to_standbys(),
            last_replayed: self.instance.wal.last_replayed.clone(),
            leader: obs
                .cluster()
                .and_then(|cluster| Some(cluster.leader.as_ref()?.name.clone())),
            system_id: (self.last_cluster.as_ref())
                .and_then(|cluster| cluster.system_id().cloned()),
            citus: self.notifier_for(&job),
            gate: CancelGate::default(),
            blocking_workers: [
                self.instance.blocking_worker.clone(),
                self.disk.killing.clone(),
            ],
        };
        let (task, gate) = (job.clone(), work.gate.clone());
        self.job
            .start(job, gate, |reporter| work.run(task, reporter));
    }

    /// Records which callback is due after this job, in case the job ends before the server is up. A job that first stops the server records its
    /// callback itself once the server is down, because until then the job may come to nothing.
    fn expect_callback(&self, job: &Job) {
        let mut known = self.instance.caller.known();
        known.taken(self.role);
        match job {
            Job::Bootstrap => known.created(),
            Job::StartPrimary { .. } | Job::StartStandby { .. } => known.starting(Event::OnStart),
            Job::Restart { .. }
            | Job::RestartToFollow { .. }
            | Job::CopySlots { .. }
            | Job::Clone { .. }
            | Job::Promote
            | Job::Stop { .. }
            | Job::CheckDivergence { .. }
            | Job::CrashRecovery
            | Job::Rewind { .. }
            | Job::Replace { .. } => {}
        }
    }

    /// Updates the agent's state with the result of the job that has just ended.
    pub(super) async fn settle_job(&mut self) {
        let standby_role = self.standby_role();
        let Some((job, ended)) = self.job.ended() else {
            return;
        };
        let restored = ended.dynamic.clone();
        self.instance.missing_wal = ended.missing_wal.clone();
        self.instance.is_astray = ended.is_astray;
        if let Some(divergence) = ended.divergence.clone() {
            self.instance.divergence = divergence;
        }
        if let Some(follows) = ended.follows.clone() {
            self.instance.follows = Some(follows);
        }
        if let Some(raised) = ended.raised.clone() {
            self.instance.set_pending(raised);
        }
        let done = matches!(ended.end, JobEnd::Done | JobEnd::StoppedAt(_));
        let failed = matches!(ended.end, JobEnd::Failed(_));
        self.backoff.note(job, failed, clock::now());
        self.health
            .note_job(job, &ended.end, self.instance.server.runs());
        match job {
            Job::StartPrimary { .. }
            | Job::StartStandby { .. }
            | Job::RestartToFollow { .. }
            | Job::Restart { .. } => {
                self.instance.start_failed = !done;
            }
            Job::Bootstrap
            | Job::Clone { .. }
            | Job::Promote
            | Job::Stop { .. }
            | Job::CheckDivergence { .. }
            | Job::CopySlots { .. }
            | Job::CrashRecovery
            | Job::Rewind { .. }
            | Job::Replace { .. } => {}
        }
        let plan = self.job_plan.take();
        if let Job::StartStandby { .. } | Job::RestartToFollow { .. } = job
            && (done || failed)
        {
            let event = if matches!(job, Job::StartStandby { .. }) {
                Event::OnStart
            } else {
                Event::OnRestart
            };
            self.instance
                .run_callback(|known| known.followed(standby_role, event, done));
        }
        if !done {
            // A replacement that was refused has not stopped the server, so its next exit is a crash.
            let postmaster = self.instance.postmaster.as_ref();
            if matches!(job, Job::Replace { .. }) && postmaster.is_some_and(|it| it.is_alive()) {
                self.instance.asked_to_stop = false;
            }
            self.settle_restart();
            return;
        }
        match job {
            Job::Bootstrap
            | Job::StartPrimary { .. }
            | Job::StartStandby { .. }
            | Job::RestartToFollow { .. }
            | Job::CopySlots { .. }
            | Job::Promote
            | Job::Restart { .. } => self.instance.set_applied(plan),
            Job::Clone { .. }
            | Job::Stop { .. }
            | Job::CheckDivergence { .. }
            | Job::CrashRecovery
            | Job::Rewind { .. }
            | Job::Replace { .. } => {}
        }
        match job {
            Job::StartPrimary { .. } => self.instance.run_callback(CallbackState::started_primary),
            Job::CopySlots { .. } => {
                self.instance
                    .run_callback(|known| known.followed(standby_role, Event::OnStart, true));
            }
            Job::Restart {
                data: Data::Upgraded,
                ..
            } => {}
            Job::Restart { .. } => self.instance.run_callback(CallbackState::restarted),
            Job::Promote => self.instance.follows = None,
            // A standby that was stopped to be repaired is still known to have diverged.
            Job::Stop { purpose, .. } if *purpose != StopPurpose::Maintenance => {
                self.instance.divergence = Divergence::Unchecked;
            }
            Job::Clone { .. } | Job::Replace { .. } => self.instance.caller.known().replaced(),
            Job::Stop { .. }
            | Job::Bootstrap
            | Job::StartStandby { .. }
            | Job::RestartToFollow { .. }
            | Job::CheckDivergence { .. }
            | Job::CrashRecovery
            | Job::Rewind { .. } => {}
        }
        if let Some(dynamic) = restored.filter(|_| self.applied.revision.is_none()) {
            self.dynamic = *dynamic;
            self.apply_configuration();
        }
        self.settle_restart();
    }

    /// Points a running standby at another upstream.
    pub(super) async fn follow(&mut self, upstream: &Upstream) {
        self.take_host_addresses();
        self.begin_sparse_wal(upstream);
        let role = self.standby_role();
        let limit = self.budget(FILE_IO_TIMEOUT);
        match self.instance.follow(upstream, role, limit).await {
            Ok(()) => tracing::info!("receiving from {}", upstream_name(upstream)),
            Err(error) => tracing::error!("cannot follow {}: {error:#}", upstream_name(upstream)),
        }
    }

    /// Whether another member leads and has recently begun to report its PostgreSQL as stopping or stopped.
    pub(super) fn leader_stops(&mut self, now: Moment) -> bool {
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

    /// Does the work of a turn that needs no decision, such as slots, the checkpoint after a promotion, and the cached configuration.
    pub(super) async fn upkeep(&mut self, obs: &mut Observation) {
        self.scheduled_restart_due();
        self.watch_receiver();
        self.clear_way_for_replay(obs);
        if self.inbox.reload_requested {
            self.reload_local();
        }
        if self.job.running().is_none() {
            if self.instance.sample.is_some() {
                let (role, leads) = (self.role, self.lead.is_held());
                self.instance
                    .run_callback(|known| known.runs_as(role, leads));
            }
            self.follow_role();
            self.read_changed_server_files().await;
            self.limit_histories().await;
            self.note_opener(obs).await;
            self.watch_replayed_wal(obs).await;
            self.archive_placeholders(obs).await;

            self.follow_host_address().await;
            self.end_sparse_wal().await;
            let limit = self.budget(UPKEEP_TIMEOUT);
            let was_closed = self.instance.is_closed;
            self.instance.settle_plan(clock::now(), limit).await;
            if was_closed && !self.instance.is_closed {
                // Routers wait for the view that the next turn publishes.
                self.wake_by(clock::now());
            }
            let limit = self.budget(UPKEEP_TIMEOUT);
            self.instance
                .refresh_pending_restart(clock::now(), limit)
                .await;
            if let Some(at) = self.instance.pending_restart_refresh_at() {
                self.wake_by(at);
            }
            let limit = self.budget(UPKEEP_TIMEOUT);
            self.keep_following(limit).await;
        }
        // This comes before the checkpoint after a promotion, which would remove WAL that has not been taken over.
        if matches!(self.job.running(), None | Some(Job::Promote)) {
            self.look_after_archive(obs).await;
        }
        if self.leader_stops(clock::now()) {
            // The leader picks a successor that it sees has all WAL. No event signals the arrival of the last WAL, so poll for it.
            self.wake_by(clock::now() + LEADER_STOP_POLL_INTERVAL);
        }
        if matches!(obs.postgres.position, Some(Position::Primary { .. }))
            && self.lead.is_held()
            && !self.memory.sync_names_pending(clock::now())
        {
            self.instance.checkpoint_after_promote();
        }
        if matches!(
            obs.job,
            JobView::Idle
                | JobView::Finished { .. }
                | JobView::Running {
                    job: Job::Promote,
                    ..
                }
        ) {
            self.keep_slots(obs).await;
        }
        self.cache_configuration().await;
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

fn upstream_name(upstream: &Upstream) -> String {
    match upstream {
        Upstream::Member { name, .. } => name.to_string(),
        Upstream::Remote { host, .. } => host.clone().unwrap_or_else(|| "the archive".to_owned()),
        Upstream::Nobody => "nobody".to_owned(),
    }
}

fn replication_of(sample: &Sample) -> Replication {
    let connection = |sender: &crate::postgres::observe::Sender| {
        let shown = &sender.shown;
        Some(Connection {
            name: shown.application_name.clone()?,
            streaming: shown.state.as_deref() == Some("streaming"),
            standing: match shown.sync_state.as_deref() {
                Some("sync") => SenderSyncState::Sync,
                Some("quorum") => SenderSyncState::Quorum,
                Some("potential") => SenderSyncState::Potential,
                Some(_) | None => SenderSyncState::Async,
            },
            written: sender.written,
            flushed: sender.flushed,
            replayed: sender.replayed,
        })
    };
    Replication {
        at: sample.at,
        names: sample.synchronous_standby_names.clone(),
        acknowledged: match sample.synchronous_commit.as_str() {
            "remote_apply" => Acknowledged::Replayed,
            "remote_write" => Acknowledged::Written,
            _ => Acknowledged::Flushed,
        },
        standbys: sample.walsenders.iter().filter_map(connection).collect(),
        checkpointing: sample.checkpointing,
    }
}

fn position_of(sample: &Sample) -> Position {
    if sample.in_recovery {
        Position::Standby {
            timeline: sample.timeline(),
            received: sample.received_effectively(),
            replayed: sample.replayed,
            replication: sample.replication_state(),
        }
    } else {
        Position::Primary {
            timeline: sample.primary_timeline.unwrap_or(Timeline(1)),
            lsn: sample.flushed,
        }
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
