//! Everything that the loop calls on the host. The longer methods are in the modules of their subjects, under the same names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::{Cluster, History, Member, Status, wire};
use howdah_core::ha::Why;
use howdah_core::ha::decision::Job;
use howdah_core::ha::observation::{
    Local, Observation, Outcome, PrimaryProbe, Process, StandbyNames, Upstream,
};
use howdah_core::types::{Lsn, MemberName, Moment, Revision, Timeline};
use howdah_member::agent::instance::Lifecycle;
use howdah_member::agent::job::Assignment;
use howdah_member::server::{CheckResults, DirectoryProbe, Event, Notice, SampleError, Server};
use howdah_support::{clock, resident, systemd, telemetry};
use howdah_view::node::{Command, Xlog};

use super::instance::callbacks::CallbackState;
use super::leadership::duplicate_name::published_restart;
use super::{Agent, FILE_IO_TIMEOUT, Host};

impl Server for Host {
    type Command = Command;

    async fn event(&mut self) -> Event {
        tokio::select! {
            biased;
            told = self.signals.next() => told,
            () = self.contradicted.notified() => Event::Stop,
            () = self.instance.postmaster_exit() => Event::PostmasterExit,
            () = self.health.logins.changed() => Event::Changed,
            () = self.host_addresses.changed() => Event::Changed,
        }
    }

    fn accept(&mut self, agent: &mut Agent, command: Self::Command) -> bool {
        Host::accept(self, agent, command)
    }

    fn notify(&mut self, agent: &Agent, notice: Notice<'_>) {
        match notice {
            // An idle agent needs few of the program's code pages.
            Notice::Idle => resident::release_code_pages(),
            Notice::Stopping => {
                self.is_stopping.send_replace(true);
                self.systemd.notify(systemd::Notice::Stopping);
            }
            Notice::GivingUp(why) => telemetry::critical(why),
            Notice::Predecessor(member) => {
                let restart = published_restart(member);
                self.scheduled_restart = self.scheduled_restart.take().or(restart);
            }
            Notice::Read(cluster) => self.choose_slot(agent, cluster),
            Notice::Snapshot => self.view.send_modify(|view| {
                let view = Arc::make_mut(view);
                view.snapshot = agent.snapshot();
                view.dcs_last_seen = agent.store_health.heard_wall;
            }),
            Notice::Decided => {
                self.publish_wal_link(agent);
                self.instance
                    .set_waits_for_standbys(agent.memory.waits_for_standbys());
                self.freeze_commits(agent);
            }
            Notice::Announced(state, role) => self.announce_primary(agent, state, role),
            Notice::KeyTaken => self.retention.forget(),
            // The callbacks of a server that is still shutting down get the role `demoted`.
            Notice::KeyReleased => {
                if matches!(agent.job.running(), Some(Job::Stop { .. })) {
                    self.instance.caller.known().released_leader_key();
                }
            }
            Notice::NotLeader => self
                .view
                .send_modify(|view| Arc::make_mut(view).leader_until = None),
            Notice::FailedToLead => self.instance.run_callback(CallbackState::failed_to_lead),
            Notice::NotRunning => self.instance.note_not_running(),
            Notice::Killed => self.instance.run_callback(CallbackState::stopped),
        }
    }

    fn reload(&mut self, agent: &mut Agent) {
        let at = clock::monotonic_micros();
        self.systemd.notify(systemd::Notice::Reloading { at });
        self.reload_local(agent);
        self.systemd.notify(systemd::Notice::Ready);
    }

    fn take_dynamic_configuration(&mut self, agent: &mut Agent, cluster: &Cluster) {
        Host::take_dynamic_configuration(self, agent, cluster);
    }

    fn logs_heartbeats(&self) -> bool {
        !self.loaded.config.log.deduplicate_heartbeat_logs
    }

    fn lifecycle(&mut self) -> &mut Lifecycle {
        &mut self.instance.lifecycle
    }

    async fn look(&mut self, agent: &mut Agent) -> DirectoryProbe {
        Host::look(self, agent).await
    }

    fn forget_postmaster(&mut self) {
        self.instance.forget_postmaster();
    }

    fn is_suspended(&self) -> bool {
        (self.instance.postmaster.as_ref()).is_some_and(|it| it.is_stopped())
    }

    async fn sample(&mut self, agent: &Agent, limit: Duration) -> Result<(), SampleError> {
        Host::sample(self, agent, limit).await
    }

    fn disconnect(&mut self) {
        self.instance.disconnect();
    }

    async fn describe(&mut self, agent: &mut Agent, process: Process) -> Local {
        Host::describe(self, agent, process).await
    }

    fn check_results(&mut self, agent: &mut Agent) -> CheckResults {
        CheckResults {
            job_stalled_since: self.job_stalled_since(agent),
            serving_problem: self.serving.serving_problem(),
            disk_hangs_since: self.disk_hangs_since(agent),
        }
    }

    fn standbys_heard(&self) -> Option<Moment> {
        self.replication.standbys_heard
    }

    async fn prepare_settings(&mut self, agent: &mut Agent, job: &Job) {
        Host::prepare_settings(self, agent, job).await;
    }

    fn start_job(&mut self, agent: &Agent, assignment: Assignment, obs: &Observation) {
        Host::start_job(self, agent, assignment, obs);
    }

    fn settle_job(&mut self, agent: &mut Agent) -> bool {
        Host::settle_job(self, agent);
        self.instance.server.runs()
    }

    async fn follow(&mut self, agent: &mut Agent, upstream: &Upstream) {
        Host::follow(self, agent, upstream).await;
    }

    async fn set_synchronous_names(&mut self, agent: &Agent, names: StandbyNames) -> Outcome {
        Host::set_synchronous_names(self, agent, names).await
    }

    async fn record_membership(&mut self, agent: &Agent) {
        self.cache_configuration(agent).await;
    }

    async fn open_to_clients(&mut self, agent: &Agent) {
        let limit = agent.budget(FILE_IO_TIMEOUT);
        self.instance.open_to_clients(limit).await;
    }

    async fn stop_receiving(&mut self, agent: &mut Agent, from: Revision) -> Outcome {
        Host::stop_receiving(self, agent, from).await
    }

    async fn resume_receiving(&mut self, agent: &Agent) {
        Host::resume_receiving(self, agent).await;
    }

    async fn kill_leftovers(&mut self, agent: &Agent) -> bool {
        let limit = agent.budget(FILE_IO_TIMEOUT);
        self.instance.kill_leftovers(limit).await
    }

    async fn kill_remaining(&mut self, agent: &Agent) -> bool {
        Host::kill_remaining(self, agent).await
    }

    async fn undo_upgrade(&mut self, agent: &Agent) -> bool {
        Host::undo_upgrade(self, agent).await
    }

    async fn probe_primary(
        &mut self,
        agent: &Agent,
        conn_url: &str,
        obs: &Observation,
    ) -> PrimaryProbe {
        Host::probe_primary(self, agent, conn_url, obs).await
    }

    fn config_text(&self) -> String {
        wire::config_text(&self.dynamic.document)
    }

    async fn history(&mut self, agent: &Agent, obs: &Observation) -> Option<History> {
        let (cluster, keep) = (obs.cluster()?, agent.settings.max_timelines_history);
        let history = self.instance.history(&agent.me, cluster, keep).await?;
        // The data must name the opener first. Otherwise a member that crashes here and returns under another name would take its own
        // timeline for another member's.
        self.note_opener(agent, obs).await;
        Some(history)
    }

    async fn digest(&self, agent: &Agent, timeline: Timeline, lsn: Lsn) -> Option<u32> {
        self.with_wal(agent, timeline, move |wal| wal.digest(lsn))
            .await?
    }

    fn slot_positions(&self) -> BTreeMap<String, Lsn> {
        let mut slots = self.instance.slot_positions().unwrap_or_default();
        if let Some(status) = self.instance.status() {
            let at = match status.xlog {
                Xlog::Primary { location } => location,
                Xlog::Standby { .. } => Lsn::ZERO,
            };
            slots.insert(self.instance.plan().slot.clone(), at);
        }
        slots
    }

    fn complete_status(
        &mut self,
        agent: &Agent,
        obs: &Observation,
        status: &mut Status,
        keeps_slots: bool,
    ) {
        Host::complete_status(self, agent, obs, status, keeps_slots);
    }

    fn document(&self, agent: &Agent) -> Member {
        let slot = self.instance.plan().slot.clone();
        Member {
            checkpoint_after_promote: self.instance.checkpointed_after_promote(),
            pending_restart: self.instance.pending_restart(),
            scheduled_restart: self.scheduled_restart.as_ref().map(|it| it.published()),
            last_failure: self.health.last_failure.clone(),
            data_problem: self.data_problem(),
            slot: (slot != agent.me.slot_name()).then_some(slot),
            certificate: self.certificate(),
            restores_blocks: self.loaded.config.backup.is_some()
                && howdah_backup::pgbackrest::abilities::restores_blocks(),
            unarchived: self.custody.keeper.left().cloned(),
            ..Member::unknown(agent.me.clone())
        }
    }

    fn disconnected(&self, agent: &Agent, obs: &Observation) -> BTreeSet<MemberName> {
        Host::disconnected(self, agent, obs)
    }

    fn publish_view(&mut self, agent: &Agent, obs: &Observation, why: &Why) {
        telemetry::settle();
        Host::publish_view(self, agent, obs, why);
    }

    async fn upkeep(&mut self, agent: &mut Agent, obs: &mut Observation) {
        Host::upkeep(self, agent, obs).await;
    }
}
