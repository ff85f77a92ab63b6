//! Builds the local half of the observation, starts jobs, and records their results.

use std::time::Duration;

use howdah_core::ha::decision::{Data, Job};
use howdah_core::ha::observation::{
    Acknowledged, Connection, Divergence, JobEnd, JobView, Local, Observation, Position, Process,
    Replication, SenderSyncState, Upstream,
};
use howdah_core::types::{PgState, Role, Timeline};
use howdah_member::agent::job::Assignment;
use howdah_member::server::{DirectoryProbe, SampleError};
use howdah_peers::Members;
use howdah_postgres::inspection::observe::{Sample, Sender};
use howdah_postgres::process::hooks::Event;
use howdah_postgres::protocol::ready::Readiness;
use howdah_support::clock;

use super::instance::callbacks::CallbackState;
use super::job::JobThread;
use super::jobs::JobContext;
use super::{Agent, FILE_IO_TIMEOUT, Host};

/// How long each operation at the end of a turn may delay it.
const UPKEEP_TIMEOUT: Duration = Duration::from_secs(2);

impl Host {
    pub(super) async fn look(&mut self, agent: &mut Agent) -> DirectoryProbe {
        self.take_addresses(agent).await;
        let limit = agent.budget(FILE_IO_TIMEOUT);
        if self.instance.look(limit).await
            && let Some(postmaster) = &self.instance.postmaster
            && let Err(error) = self.guard.watch(postmaster.pid())
        {
            tracing::warn!("{error}");
        }
        self.select_binaries(agent).await;
        let (files, postmaster) = (&self.instance.files, self.instance.postmaster.as_ref());
        DirectoryProbe {
            seen: files.seen,
            has_postmaster: postmaster.is_some(),
            readiness: postmaster.and_then(|it| match it.is_alive() {
                true => files.readiness,
                false => Some(Readiness::Exited),
            }),
            promoting: files.promoting,
        }
    }

    pub(super) async fn sample(
        &mut self,
        agent: &Agent,
        limit: Duration,
    ) -> Result<(), SampleError> {
        let before = self.instance.sample.clone();
        let checkpointer = agent.memory.waits_for_checkpointer();
        let sampled = self.instance.take_sample(limit, checkpointer).await;
        sampled.map_err(|error| SampleError {
            text: error.to_string(),
            is_starting: error.is_not_accepting_connections(),
            is_refusal: self.instance.refusal.is_some(),
        })?;
        self.note_standby_replies(before.as_ref());
        self.note_wal_received(before.as_ref());
        Ok(())
    }

    pub(super) async fn describe(&mut self, agent: &mut Agent, process: Process) -> Local {
        let malfunction = self.observe_malfunction(agent, process);
        let position = self.instance.sample.as_ref().map(position_of);
        if matches!(position, Some(Position::Standby { .. })) {
            let cluster = agent.last_cluster.clone();
            let remote = agent.settings.standby_cluster.as_ref();
            self.instance.derive_upstream(cluster.as_deref(), remote);
        }
        // PostgreSQL pauses replay when a limit such as `max_connections` is too low. A pause by an operator does not count here.
        let room = self.instance.sample.as_ref().and_then(|it| it.limits);
        let needed = self.instance.control.as_ref().map(|it| it.limits);
        let replay_paused = needed
            .zip(room)
            .is_some_and(|(needed, room)| needed.exceed(&room));
        self.refresh_rewind(agent);
        // Nodes can join a store without being listed in this member's configuration.
        agent.settings.has_own_store = !self.loaded.config.may_have_other_members()
            && self.store.copy().is_none_or(|it| it.voters.len() <= 1);
        let missing_wal = self.instance.missing_wal.as_ref();
        let stands = position.as_ref().map(Position::lsn);
        let missing_wal = missing_wal.filter(|missing| stands == Some(missing.at));
        let missing_wal = missing_wal.map(|missing| missing.segment.clone());
        let lacks = self.lacked_waypoint(agent, position.as_ref()).await;
        let wal_to_recover = self.wal_to_recover(agent, process).await;
        Local {
            directory: self.instance.files.directory.clone(),
            lacks,
            succeeds: self.instance.files.succeeds.clone(),
            untried: self.instance.files.unused,
            process,
            role: agent.role,
            state: PgState::Stopped,
            version: Some(self.instance.version()),
            standby_configured: self.instance.files.standby,
            was_primary_on: self.instance.files.was_primary_on,
            opener: self.instance.files.opener.clone(),
            unusable: self.instance.files.unusable.clone(),
            is_damaged: self.health.checksum_failures.count > 0,
            is_left_behind: self.instance.files.is_left_behind,
            is_quiet: self.instance.files.is_quiet,
            position,
            refusal: self.instance.refusal.clone(),
            malfunction,
            crashed_at: self.instance.lifecycle.crashed_at,
            wal_to_recover,
            follows: self.instance.follows.clone(),
            divergence: Divergence::Unchecked,
            replay_paused,
            standby_names: self.instance.plan().standby_names.clone(),
            replication: self.instance.sample.as_ref().map(replication_of),
            missing_slots: self.slots.missing().to_vec(),
            logical_slots: self.usable_logical_slots(agent),
            lacking_slots: self.slots.lacking(),
            lacks_locale: self.view.borrow().locales().map(|it| it.is_err()),
            is_missorted: self.view.borrow().is_missorted(),
            better_sorted: (self.view.borrow().sorting())
                .map_or_else(Vec::new, |it| it.better_members),
            missing_wal,
            is_astray: self.instance.is_astray,
            receive_stop: self.instance.receive_stop(),
            waits_for_standbys: self.instance.plan().waits_for_standbys,
            received_at: self.replication.received_at,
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

    pub(super) async fn prepare_settings(&mut self, agent: &mut Agent, job: &Job) {
        if let Job::StartPrimary { .. } | Job::StartStandby { .. } | Job::Restart { .. } = job {
            self.recognise_superuser(agent).await;
        }
        if let Job::Bootstrap
        | Job::StartPrimary { .. }
        | Job::StartStandby { .. }
        | Job::Restart { .. } = job
        {
            self.read_server_files(agent).await;
        }
        if let Job::StartStandby { .. } | Job::RestartToFollow { .. } = job {
            self.take_host_addresses();
        }
        if matches!(job, Job::Bootstrap) {
            self.server_files.expect_changes();
        }
        if let Job::StartPrimary { .. } = job {
            self.prepare_role(agent, Role::Primary);
            if self.instance.was_shut_down() {
                self.instance.caller.known().resuming();
            }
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
                let limit = agent.budget(UPKEEP_TIMEOUT.min(agent.settings.ttl / 4));
                self.instance.validate_settings(limit).await;
            }
            Job::Promote | Job::Stop { .. } | Job::CheckDivergence { .. } | Job::CrashRecovery => {}
        }
    }

    pub(super) fn start_job(&mut self, agent: &Agent, assignment: Assignment, obs: &Observation) {
        let job = assignment.job.clone();
        let is_caught_up = self.instance.is_caught_up();
        if job == Job::Promote {
            self.disk.postpone_disk_probe();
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
        self.expect_callback(agent, &job);
        let has_ended = obs.postgres.process == (Process::Down { crashed: true })
            || self.instance.lifecycle.start_failed;
        let keeps_ending =
            matches!(job, Job::StartStandby { .. }) && self.health.note_standby_start(has_ended);
        let has_configuration = obs.cluster().is_some_and(|it| it.config.is_some());
        let initial = || (self.loaded.config.clone(), self.dynamic.document.clone()).into();
        self.membership.note(agent, obs);
        let work = JobContext {
            membership: self.membership.text(),
            initial: (matches!(job, Job::Bootstrap | Job::Clone { .. }) && !has_configuration)
                .then(initial),
            plan: self.instance.plan(),
            caller: self.instance.caller.clone(),
            server: self.instance.server.clone(),
            lock: self.instance.lock.clone(),
            version: self.instance.version(),
            clearance: assignment.clearance.clone(),
            time_limit: agent.settings.start_time_limit(),
            drain_timeout: self.dynamic.drain_timeout,
            shutdown_checkpoint_timeout: self.dynamic.shutdown_checkpoint_timeout,
            is_stopping: self.is_stopping.subscribe(),
            successors: match (&job, obs.cluster()) {
                (
                    Job::Stop {
                        checkpoint: true, ..
                    },
                    Some(cluster),
                ) if self.dynamic.prewarm_rate > 0 => {
                    let scope = &self.loaded.config.scope;
                    let members = Members::new(self.client.clone(), scope, cluster.system_ids());
                    super::tasks::prewarm::successors(&members, cluster, &agent.me)
                }
                _ => Vec::new(),
            },
            view: self.view.clone(),
            guard: self.guard.clone(),
            logical_slots: self.logical_slots(),
            is_caught_up,
            has_failed_to_start: self.instance.lifecycle.start_failed,
            keeps_ending,
            restart_upstream: self.instance.follows.clone(),
            newest_history: self.newest_history(agent),
            has_run: agent.memory.has_run(),
            was_primary_on: agent.memory.was_primary_on(),
            replayed: self
                .instance
                .sample
                .as_ref()
                .and_then(|it| it.replayed.known()),
            reserved: (obs.postgres.position.as_ref())
                .and_then(Position::timeline)
                .zip(agent.memory.reserved_timeline()),
            archives_on: self.custody.keeper.timeline(),
            sent_to_standbys: agent.memory.sent_to_standbys(),
            last_replayed: self.instance.wal.last_replayed.clone(),
            leader: obs
                .cluster()
                .and_then(|cluster| Some(cluster.leader.as_ref()?.name.clone())),
            system_id: (agent.last_cluster.as_ref())
                .and_then(|cluster| cluster.system_id().cloned()),
            citus: self.notifier_for(agent, &job),
            exiting: self.instance.exiting.clone(),
            blocking_workers: [
                self.instance.blocking_worker.clone(),
                self.disk.killing.clone(),
            ],
        };
        let (before, work) = (self.job_thread.take(), |reporter| work.run(job, reporter));
        self.job_thread = Some(JobThread::start(assignment, before, work));
    }

    /// Records which callback is due after this job, in case the job ends before the server is up. A job that first stops the server records its
    /// callback itself once the server is down, because until then the job may come to nothing.
    fn expect_callback(&self, agent: &Agent, job: &Job) {
        let mut known = self.instance.caller.known();
        known.taken(agent.role);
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

    pub(super) fn settle_job(&mut self, agent: &mut Agent) {
        let standby_role = agent.standby_role();
        let Some((job, ended)) = agent.job.ended() else {
            return;
        };
        let findings = self.job_thread.take().and_then(JobThread::findings);
        let ended = findings.unwrap_or_else(|| ended.end.clone().into());
        let restored = ended.dynamic.clone();
        self.instance.missing_wal = ended.missing_wal.clone();
        self.instance.is_astray = ended.is_astray;
        if let Some(left) = ended.unarchived.clone() {
            self.custody.keeper.note_stop(left);
        }
        if let Some(follows) = ended.follows.clone() {
            self.instance.follows = Some(follows);
        }
        if let Some(raised) = ended.raised.clone() {
            self.instance.set_pending(raised);
        }
        let done = matches!(ended.end, JobEnd::Done | JobEnd::StoppedAt(_));
        let failed = matches!(ended.end, JobEnd::Failed(_));
        self.health
            .note_job(job, &ended.end, self.instance.server.runs());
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
            // A promotion may have removed the upstream from the files before it failed.
            let follows = &mut self.instance.follows;
            follows.take_if(|it| *job == Job::Promote && *it != Upstream::Nobody);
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
                data: Data::Upgraded | Data::OnNewTimeline,
                ..
            } => {}
            Job::Restart { .. } => self.instance.run_callback(CallbackState::restarted),
            Job::Promote => self.instance.follows = None,
            Job::Clone { .. } | Job::Replace { .. } => {
                self.health.checksum_failures = Default::default();
                self.instance.caller.known().replaced();
            }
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
            super::settings::want_router(&self.guard, &self.loaded.config, &self.dynamic);
            self.apply_configuration(agent);
        }
    }

    pub(super) async fn follow(&mut self, agent: &Agent, upstream: &Upstream) {
        self.take_host_addresses();
        self.begin_sparse_wal(agent, upstream);
        let role = agent.standby_role();
        let limit = agent.budget(FILE_IO_TIMEOUT);
        match self.instance.follow(upstream, role, limit).await {
            Ok(()) if *upstream == Upstream::Nobody => {
                tracing::info!("this standby has no primary to stream from")
            }
            Ok(()) => tracing::info!("receiving from {}", upstream_name(upstream)),
            Err(error) => tracing::error!("cannot follow {}: {error:#}", upstream_name(upstream)),
        }
    }

    pub(super) async fn upkeep(&mut self, agent: &mut Agent, obs: &mut Observation) {
        self.scheduled_restart_due(agent);
        self.watch_receiver(agent);
        self.clear_way_for_replay(agent, obs);
        if self.reload_requested {
            self.reload_local(agent);
        }
        if agent.job.running().is_none() {
            if self.instance.sample.is_some() {
                let (role, leads) = (agent.role, agent.lead.is_held());
                self.instance
                    .run_callback(|known| known.runs_as(role, leads));
            }
            self.follow_role(agent);
            self.read_changed_server_files(agent).await;
            self.limit_histories(agent).await;
            self.note_opener(agent, obs).await;
            self.watch_replayed_wal(agent, obs).await;
            self.archive_placeholders(agent, obs).await;

            self.follow_host_address(agent).await;
            self.end_sparse_wal(agent).await;
            let limit = agent.budget(UPKEEP_TIMEOUT);
            let was_closed = self.instance.is_closed;
            self.instance.settle_plan(clock::now(), limit).await;
            if was_closed && !self.instance.is_closed {
                // Routers wait for the view that the next turn publishes.
                agent.wake_by(clock::now());
            }
            let limit = agent.budget(UPKEEP_TIMEOUT);
            self.instance
                .refresh_pending_restart(clock::now(), limit)
                .await;
            if let Some(at) = self.instance.pending_restart_refresh_at() {
                agent.wake_by(at);
            }
            let limit = agent.budget(UPKEEP_TIMEOUT);
            self.keep_following(agent, limit).await;
            let limit = agent.budget(UPKEEP_TIMEOUT);
            if self.count_checksum_failures(clock::now(), limit).await {
                agent.wake_by(clock::now());
            }
        }
        // This comes before the checkpoint after a promotion, which would remove WAL that has not been taken over.
        if matches!(agent.job.running(), None | Some(Job::Promote)) {
            self.look_after_archive(agent, obs).await;
        }
        if matches!(obs.postgres.position, Some(Position::Primary { .. }))
            && agent.lead.is_held()
            && !agent.memory.sync_names_pending(clock::now())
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
            self.keep_slots(agent, obs).await;
        }
        self.cache_configuration(agent).await;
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
    let connection = |sender: &Sender| {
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
