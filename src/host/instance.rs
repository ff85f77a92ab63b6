//! The local PostgreSQL as the agent knows it: the plan in force, the last observation, what was written and what is pending.
//!
//! This module observes and keeps state. Starting, stopping and similar work are jobs (`jobs`).

mod arguments;
pub(super) mod awaited_slots;
pub(super) mod callbacks;
pub(super) mod candidate;
pub(super) mod disk;
pub(crate) mod effective;
pub(super) mod extensions;
pub(super) mod files;
mod following;
mod history;
pub(super) mod host_addresses;
mod keepalives;
pub(super) mod lineage;
pub(super) mod logins;
mod member_access;
mod own_slot;
pub(super) mod plan;
pub(super) mod postmaster;
pub(super) mod programs;
pub(super) mod progress;
mod receive_stop;
pub(super) mod reconnect;
mod refusals;
pub(super) mod server_files;
pub(super) mod serving_checks;
pub(super) mod silent_connection;
pub(super) mod slots;
mod sparse_wal;
pub(super) mod stall_probe;
mod validate;
pub(super) mod wal;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_member::agent::instance::Lifecycle;
use tokio::runtime::Handle;

use crate::cluster::{Cluster, PendingChange};
use crate::ha::observation::{ControlState, StandbyNames, Upstream};
use crate::postgres::control::ControlData;
use crate::postgres::directory;
use crate::postgres::directory::former_primary;
use crate::postgres::directory::lock::DirectoryLock;
use crate::postgres::files::changes::{self, RequiredAction, SettingRow};
use crate::postgres::files::conninfo::Conninfo;
use crate::postgres::files::introspect;
use crate::postgres::files::params::{Parameters, PendingRestart};
use crate::postgres::files::write::{self, DesiredFiles, Written};
use crate::postgres::observe::{Observer, Sample, SampleOptions};
use crate::postgres::process::hooks::Event;
use crate::postgres::process::{self, Postmaster};
use crate::postgres::sql::{SqlError, Target};
use crate::postgres::wal::missing_wal::MissingWal;
use crate::types::{Lsn, Moment, PgVersion, Role, SystemId, Timeline};
use crate::view::node::{PgTimestamp, PostgresStatus};

use self::callbacks::{CallbackRunner, CallbackState, DueCallback};
use self::files::Files;
use self::lineage::DataPosition;
use self::plan::{Plan, StartAs, address_of};
use self::postmaster::Server;
use self::refusals::Refusals;
use super::FILE_IO_TIMEOUT;
use super::blocking_worker::BlockingWorker;

/// The delay before asking for pending restarts. PostgreSQL marks them only once its processes have read the files.
const PENDING_RESTART_CHECK_DELAY: Duration = Duration::from_secs(1);

/// How long the `postgres` program may take to check the settings when the agent starts.
const SETTINGS_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The local PostgreSQL between two turns.
pub(super) struct Instance {
    plan: Arc<Plan>,
    /// The plan that the files and a running server reflect, or `None` if that is unknown, as for a server that was found running.
    applied: Option<Arc<Plan>>,
    /// The configured settings that the `postgres` program checked last.
    pub(super) validated: Option<Parameters>,
    reload_wanted: bool,
    /// The server may still keep clients from writing, whatever the plan says.
    pub(super) is_closed: bool,
    /// The last error from applying a plan, kept so that it is logged once.
    apply_error: Option<String>,
    /// When to ask the server which settings need a restart. That is shortly after it was given a configuration.
    pending_restart_refresh_at: Option<Moment>,
    binaries: PgVersion,
    observer: Observer,
    pub(super) sample: Option<Sample>,
    /// The error and its remedy, if the server runs and answers but rejects the status query.
    pub(super) refusal: Option<String>,
    pub(super) control: Option<ControlData>,
    /// The state of the data directory when the disk last answered.
    pub(super) files: Files,
    /// The worker through which the loop reads and writes files.
    pub(super) blocking_worker: BlockingWorker,
    pub(super) postmaster: Option<Postmaster>,
    /// The running postmaster, shared with the jobs.
    pub(super) server: Server,
    pub(super) lock: DirectoryLock,
    pub(super) lifecycle: Lifecycle,
    /// See [`Sample::checkpointer`]. It is the last one seen under the present postmaster.
    checkpointer: Option<i32>,
    /// The agent has determined at least once whether a postmaster runs here.
    looked: bool,
    /// Processes of a dead postmaster may still be running.
    pub(super) has_leftovers: bool,
    /// The leftover processes that have been killed, and have yet to exit.
    pub(super) exiting: Vec<crate::postgres::process::Process>,
    /// The WAL that this standby needs next and its upstream has removed, as of the last check.
    pub(super) missing_wal: Option<MissingWal>,
    /// See [`crate::ha::observation::Local::is_astray`].
    pub(super) is_astray: bool,
    pub(super) wal: wal::WalState,
    pub(super) follows: Option<Upstream>,
    pending: Option<BTreeMap<String, PendingChange>>,
    checkpointing: Option<Timeline>,
    pub(super) caller: CallbackRunner,
}

impl Instance {
    /// Checks the binaries, the access rights and the major version before anything is changed. Waits for access to the data directory.
    ///
    /// # Errors
    /// Returns an error if there are no usable binaries, or the data directory belongs to another major version.
    pub(super) async fn open(mut plan: Plan, lock: DirectoryLock) -> anyhow::Result<Self> {
        let settings = &plan.effective.settings;
        let binaries = introspect::usable_programs(settings).await?;
        match introspect::known_names(settings).await {
            Ok(names) => plan.known_names = Some(Arc::new(names)),
            Err(error) => tracing::warn!("cannot list the settings PostgreSQL knows: {error}"),
        }
        let data_dir = &plan.effective.settings.data_dir;
        if data_dir.exists() {
            await_access(data_dir).await;
            directory::check_major(data_dir, binaries)?;
        }
        // A former primary that was started for reads is recognised by its files, which name no upstream. That also works for a new agent.
        let alone = plan.standby_cluster.is_none() && former_primary::follows_nobody(settings);
        let conf = std::fs::read_to_string(settings.config_file()).unwrap_or_default();
        plan.waits_for_standbys = conf
            .lines()
            .any(|line| line.starts_with(plan::AWAITS_STANDBYS));
        let mut instance = Instance {
            follows: alone.then_some(Upstream::Nobody),
            is_closed: plan.waits_for_standbys,
            plan: Arc::new(plan),
            applied: None,
            validated: None,
            reload_wanted: false,
            apply_error: None,
            pending_restart_refresh_at: None,
            binaries,
            observer: Observer::new(),
            sample: None,
            refusal: None,
            control: None,
            files: Files::unknown(),
            blocking_worker: BlockingWorker::default(),
            postmaster: None,
            server: Server::default(),
            lock,
            lifecycle: Lifecycle::default(),
            checkpointer: None,
            looked: false,
            has_leftovers: true,
            exiting: Vec::new(),
            missing_wal: None,
            is_astray: false,
            wal: wal::WalState::default(),
            pending: None,
            checkpointing: None,
            caller: CallbackRunner::new(),
        };
        // Check the settings at start-up, when the check delays nothing else.
        instance.validate_settings(SETTINGS_CHECK_TIMEOUT).await;
        Ok(instance)
    }

    /// The major version of the binaries.
    pub(super) fn binaries_major(&self) -> PgVersion {
        self.binaries.first_of_major()
    }

    /// Records the version of the new binaries and the settings that they know, after the plan has switched to them.
    pub(super) fn set_binaries(&mut self, version: PgVersion, known: Option<BTreeSet<String>>) {
        self.binaries = version;
        Arc::make_mut(&mut self.plan).known_names = known.map(Arc::new);
    }

    pub(super) fn plan(&self) -> Arc<Plan> {
        Arc::clone(&self.plan)
    }

    /// Resolves when the known postmaster has exited. Never resolves if there is none.
    pub(super) fn postmaster_exit(&self) -> impl Future<Output = ()> + use<> {
        let postmaster = self.postmaster.clone();
        async move {
            match postmaster {
                Some(postmaster) => postmaster.exited().await,
                None => std::future::pending().await,
            }
        }
    }

    /// Forgets the postmaster, which is gone, and everything that it had reported.
    pub(super) fn forget_postmaster(&mut self) {
        if self.postmaster.take().is_some() {
            self.lifecycle.exited();
            self.has_leftovers = true;
            self.checkpointer = None;
        }
        self.sample = None;
        self.refusal = None;
        self.observer.forget();
    }

    /// Notes that neither a postmaster nor a job is running. Logs that if this is the agent's first observation of existing data.
    pub(super) fn note_not_running(&mut self) {
        if !std::mem::replace(&mut self.looked, true) && self.control.is_some() {
            // Patroni warns at every start.
            match self.plan.effective.is_production && self.was_shut_down() {
                true => tracing::info!("Postgresql is not running."),
                false => tracing::warn!("Postgresql is not running."),
            }
        }
    }

    pub(super) fn was_shut_down(&self) -> bool {
        use crate::ha::observation::ControlState::{ShutDown, ShutDownInRecovery};
        (self.control.as_ref()).is_some_and(|it| matches!(it.state, ShutDown | ShutDownInRecovery))
    }

    /// Ends the leftover processes of a dead postmaster. The node is not down before that. Returns `false` if it takes longer than `limit`.
    pub(super) async fn kill_leftovers(&mut self, limit: Duration) -> bool {
        if self.has_leftovers {
            let settings = self.plan.effective.settings.clone();
            let killing = move || crate::postgres::process::kill_writers(&settings);
            if let Ok(Some(killed)) = self.blocking_worker.run(limit, killing).await {
                self.exiting.extend(killed);
                self.has_leftovers = false;
            }
        }
        !self.has_leftovers
    }

    /// Reads the state of the data directory, and keeps the previous state if the disk does not answer within `limit`. Returns `true` if the
    /// postmaster has changed.
    pub(super) async fn look(&mut self, limit: Duration) -> bool {
        self.lock.complete();
        self.exiting.retain(|it| it.is_alive());
        let (settings, server) = (self.plan.effective.settings.clone(), self.server.clone());
        let runtime = Handle::current();
        let me = self.plan.me.clone();
        let looking = move || Files::look(&runtime, &settings, &me, &server);
        match self.blocking_worker.run(limit, looking).await {
            Ok(files) => self.files = files,
            Err(error) => {
                tracing::debug!("the data directory: {error}");
                let last = self.server.last();
                if last != self.files.postmaster {
                    (self.files.postmaster, self.files.readiness) = (last, None);
                }
            }
        }
        self.control.clone_from(&self.files.control);
        self.find_postmaster()
    }

    /// Adopts the postmaster that was found in the data directory. Returns `true` if the postmaster has changed.
    fn find_postmaster(&mut self) -> bool {
        let runs = |postmaster: &Postmaster| !postmaster.is_dead_or_killed();
        if self.postmaster.as_ref().is_some_and(runs) {
            return false;
        }
        let had = self.postmaster.is_some();
        if had {
            self.forget_postmaster();
        }
        let found = self.files.postmaster.clone();
        self.postmaster = found.filter(runs);
        if self.postmaster.is_none() {
            return had;
        }
        self.looked = true;
        self.lifecycle.found();
        true
    }

    /// Writes this content to the managed configuration files.
    async fn write(&self, wanted: &DesiredFiles, limit: Duration) -> anyhow::Result<Written> {
        let (settings, wanted) = (self.plan.effective.settings.clone(), wanted.clone());
        let writing = move || write::write(&settings, &wanted);
        Ok(self.blocking_worker.run(limit, writing).await??)
    }

    /// Runs the status query on the persistent connection, within `limit`. With `checkpointer`, it also asks what the checkpointer is doing.
    pub(super) async fn take_sample(
        &mut self,
        limit: Duration,
        checkpointer: bool,
    ) -> Result<(), SqlError> {
        let settings = self.plan.effective.settings.clone();
        let wants = SampleOptions {
            slots: self.plan.effective.use_slots,
            checkpointer,
        };
        let result = tokio::time::timeout(limit, self.observer.observe(&settings, wants)).await;
        self.refusal = None;
        match result {
            Ok(Ok(sample)) => {
                let before = std::mem::replace(&mut self.checkpointer, sample.checkpointer);
                if before
                    .zip(sample.checkpointer)
                    .is_some_and(|(before, now)| before != now)
                {
                    self.lifecycle.note_crash_of_a_process();
                }
                self.lifecycle.is_crash_pending = false;
                self.adopt_standby_names(&sample);
                self.sample = Some(sample);
                Ok(())
            }
            Ok(Err(error)) => {
                self.sample = None;
                if error.is_not_accepting_connections() && self.checkpointer.take().is_some() {
                    self.lifecycle.note_crash_of_a_process();
                }
                if !error.is_server_failure() {
                    let remedy = error.remedy().map(|remedy| format!("; {remedy}"));
                    self.refusal = Some(format!("{error}{}", remedy.unwrap_or_default()));
                }
                Err(error)
            }
            Err(_) => {
                self.observer.forget();
                self.sample = None;
                Err(SqlError::Timeout("query"))
            }
        }
    }

    /// Adopts a running server's `synchronous_standby_names` after a restart of the agent. It stays until the core decides otherwise.
    fn adopt_standby_names(&mut self, sample: &Sample) {
        if self.plan.standby_names.is_some() {
            return;
        }
        let running = sample.synchronous_standby_names.as_str();
        let configured = self
            .plan
            .effective
            .parameters
            .get("synchronous_standby_names")
            .unwrap_or_default();
        let names = if running == configured && !self.plan.synchronous {
            StandbyNames::Configured
        } else {
            StandbyNames::Managed((!running.is_empty()).then(|| running.to_owned()))
        };
        Arc::make_mut(&mut self.plan).standby_names = Some(names);
    }

    /// Whether this standby had replayed all received WAL at the last sample, and runs with the planned settings.
    pub(super) fn is_caught_up(&self) -> bool {
        !self.is_unsettled() && self.sample.as_ref().is_some_and(Sample::has_replayed_all)
    }

    /// Puts the core's decision about `synchronous_standby_names` into the plan, and into the files of a running server. Returns the value that the
    /// server should have.
    pub(super) async fn set_standby_names(
        &mut self,
        names: StandbyNames,
        limit: Duration,
    ) -> anyhow::Result<String> {
        let settled = self.applied.as_ref() == Some(&self.plan);
        Arc::make_mut(&mut self.plan).standby_names = Some(names);
        let limits = self.control.as_ref().map(|control| control.limits);
        let standby = self
            .sample
            .as_ref()
            .is_some_and(|sample| sample.in_recovery);
        let way = match (&self.follows, standby) {
            // A promoted server keeps its recovery settings, because removing them would require a restart.
            (_, false) => StartAs::RunningPrimary,
            (Some(upstream), true) => StartAs::Standby(upstream),
            (None, true) => StartAs::AnyStandby,
        };
        let layout = self.plan.layout(self.version(), &way, limits);
        let value = layout
            .wanted
            .parameters
            .get("synchronous_standby_names")
            .unwrap_or_default()
            .to_owned();
        if self.sample.is_some() && self.postmaster.is_some() {
            self.write(&layout.wanted, limit).await?;
            self.reload()?;
            self.run_reload_callback(standby);
            if settled {
                self.applied = Some(Arc::clone(&self.plan));
            }
        }
        Ok(value)
    }

    /// Closes the persistent connection, so that a fast shutdown does not wait for it.
    pub(super) fn disconnect(&mut self) {
        self.observer.forget();
        self.sample = None;
        self.refusal = None;
    }

    /// Returns the timeline and position of the local data, or `None` if there is no data or only a base backup that has yet to be recovered.
    pub(super) fn place(&self) -> Option<DataPosition> {
        if let Some(sample) = self.sample.as_ref().filter(|sample| sample.in_recovery)
            && let Some(timeline) = sample.timeline()
        {
            let reached = sample.received_effectively().max(sample.replayed);
            return Some(DataPosition {
                timeline,
                reached: Some(reached),
            });
        }
        let control = self.control.as_ref()?;
        if self.files.has_backup_label() {
            return None;
        }
        let is_end_known = matches!(
            control.state,
            ControlState::ShutDown
                | ControlState::ShutDownInRecovery
                | ControlState::InArchiveRecovery
        );
        // The checkpoint record begins at that position, so the WAL extends beyond it.
        let reached = Lsn(control.checkpoint.0 + 1).max(control.min_recovery_end);
        Some(DataPosition {
            timeline: control.latest_timeline(),
            reached: is_end_known.then_some(reached),
        })
    }

    /// Whether this is a running standby that may restore WAL from an archive. Before version 12 that is unknown and assumed.
    pub(super) fn restores(&self) -> bool {
        self.sample.as_ref().is_some_and(|sample| {
            sample.in_recovery && (sample.restores || !sample.version.at_least(12))
        })
    }

    /// The timeline of the WAL that the server streams, or `None` if it is not streaming.
    pub(super) fn received_timeline(&self) -> Option<Timeline> {
        let receiver = self.sample.as_ref()?.receiver.as_ref()?;
        receiver.timeline.filter(|_| receiver.status == "streaming")
    }

    /// Derives the upstream from the running WAL receiver if this agent has not set it, as after a restart of the agent. `remote` is the remote
    /// primary of a standby cluster.
    pub(super) fn derive_upstream(&mut self, cluster: Option<&Cluster>, remote: Option<&Upstream>) {
        if self.follows.is_some() {
            return;
        }
        let Some(receiver) = self
            .sample
            .as_ref()
            .and_then(|sample| sample.receiver.as_ref())
        else {
            return;
        };
        let Ok(conninfo) = Conninfo::parse(&receiver.conninfo) else {
            return;
        };
        let (host, port) = (
            conninfo.get("host").unwrap_or_default(),
            conninfo.get("port").unwrap_or("5432"),
        );
        let is_there = |upstream: &Upstream| {
            address_of(upstream).is_some_and(|address| {
                address.host == host && (address.port == port || address.port.is_empty())
            })
        };
        if let Some(remote) = remote.filter(|remote| is_there(remote)) {
            self.follows = Some(remote.clone());
            return;
        }
        // A standby that streams through another member's slot would block that member, so its upstream must be set again.
        if (receiver.slot_name.as_ref()).is_some_and(|slot| *slot != self.plan.slot) {
            return;
        }
        let of = cluster.and_then(|cluster| {
            cluster.members.values().find_map(|member| {
                let conn_url = member.conn_url.clone()?;
                let upstream = Upstream::Member {
                    name: member.name.clone(),
                    conn_url,
                };
                is_there(&upstream).then_some(upstream)
            })
        });
        self.follows = of;
        self.adopt_host_address(&conninfo);
    }

    pub(super) fn system_id(&self) -> Option<SystemId> {
        self.control
            .as_ref()
            .map(|control| control.system_id.clone())
    }

    pub(super) fn server_version(&self) -> Option<PgVersion> {
        self.sample.as_ref().map(|sample| sample.version)
    }

    pub(super) fn postmaster_start_time(&self) -> Option<PgTimestamp> {
        self.sample
            .as_ref()
            .map(|sample| sample.postmaster_start_time)
    }

    pub(super) fn status(&self) -> Option<PostgresStatus> {
        self.sample.as_ref().map(Sample::status)
    }

    pub(super) fn pending_restart(&self) -> Option<BTreeMap<String, PendingChange>> {
        self.pending.clone()
    }

    /// Replaces the pending-restart set.
    pub(super) fn set_pending(&mut self, pending: PendingRestart) {
        let pending: BTreeMap<String, PendingChange> = pending
            .into_iter()
            .map(|(name, reason)| {
                (
                    name,
                    PendingChange {
                        old_value: reason.old_value,
                        new_value: reason.new_value,
                    },
                )
            })
            .collect();
        self.pending = (!pending.is_empty()).then_some(pending);
    }

    /// Whether pg_rewind could work on this directory (checksums or `wal_log_hints`). Returns `true` if that is unknown.
    pub(super) fn rewindable(&self) -> bool {
        self.control.as_ref().is_none_or(ControlData::rewindable)
    }

    /// Whether the control file has a checkpoint of the current timeline, so that others may use this primary as a source for pg_rewind.
    pub(super) fn checkpointed_after_promote(&self) -> bool {
        let current = self
            .sample
            .as_ref()
            .and_then(|sample| sample.primary_timeline);
        match (current, &self.control) {
            (Some(current), Some(control)) => control.timeline == current,
            (None, _) | (_, None) => true,
        }
    }

    /// Runs the checkpoint that a newly promoted primary needs, once per timeline, beside the loop.
    pub(super) fn checkpoint_after_promote(&mut self) {
        let Some(timeline) = self
            .sample
            .as_ref()
            .and_then(|sample| sample.primary_timeline)
        else {
            return;
        };
        if self.checkpointed_after_promote() || self.checkpointing == Some(timeline) {
            return;
        }
        self.checkpointing = Some(timeline);
        let (settings, version) = (self.plan.effective.settings.clone(), self.binaries);
        tokio::task::spawn_local(async move {
            let done = async {
                Target::local(&settings)
                    .named("Patroni heartbeat")
                    .statement_limit(None)
                    .connect()
                    .await?
                    .checkpoint(version)
                    .await
            };
            match done.await {
                Ok(()) => tracing::info!(%timeline, "the checkpoint after the promotion is done"),
                Err(error) => {
                    tracing::warn!(%timeline, "the checkpoint after the promotion failed: {error}")
                }
            }
        });
    }

    /// Returns the slots' positions for the status document: `restart_lsn` for a physical slot, `confirmed_flush_lsn` for a logical one. Returns
    /// `None` if the server has not reported its slots.
    pub(super) fn slot_positions(&self) -> Option<BTreeMap<String, Lsn>> {
        let slots = self.sample.as_ref()?.slots.as_ref()?;
        let position = |slot: &crate::postgres::observe::Slot| {
            if slot.physical {
                slot.restart_lsn
            } else if slot.is_lost() {
                Some(crate::slots::lost::POSITION)
            } else {
                slot.confirmed_flush_lsn
            }
        };
        let positions = slots
            .iter()
            .filter(|slot| !(slot.temporary || slot.failover && slot.synced))
            .filter_map(|slot| Some((slot.name.clone(), position(slot)?)));
        Some(positions.collect())
    }

    pub(super) fn set_waits_for_standbys(&mut self, awaits: bool) {
        if self.plan.waits_for_standbys != awaits {
            Arc::make_mut(&mut self.plan).waits_for_standbys = awaits;
        }
        self.is_closed |= awaits;
    }

    /// Sets whether the next server starts without subscriptions and scheduled jobs.
    pub(super) fn set_quiet(&mut self, is_quiet: bool) {
        if self.plan.is_quiet != is_quiet {
            Arc::make_mut(&mut self.plan).is_quiet = is_quiet;
        }
    }

    /// Sets whether `hot_standby_feedback` is forced on, so that the upstream keeps what this node's slots need.
    pub(super) fn set_feedback(&mut self, feedback: bool) {
        if self.plan.feedback != feedback {
            Arc::make_mut(&mut self.plan).feedback = feedback;
        }
    }

    /// Records the slots of the members, from which the plan derives `synchronized_standby_slots`.
    pub(super) fn note_member_slots(&mut self, cluster: &Cluster) {
        if !self.plan.effective.manages_awaited_slots {
            return;
        }
        let slots = self.plan.member_slots.updated(cluster.members.values());
        if self.plan.member_slots != slots {
            Arc::make_mut(&mut self.plan).member_slots = slots;
        }
    }

    /// Changes the name of this member's slot on other members. A standby of a member forgets its upstream, so that the core sets it again.
    pub(super) fn set_slot(&mut self, slot: String) {
        Arc::make_mut(&mut self.plan).slot = slot;
        if matches!(self.follows, Some(Upstream::Member { .. })) {
            self.follows = None;
        }
    }

    /// The persistent session, for further statements in the same turn.
    pub(super) fn session(&self) -> Option<&crate::postgres::sql::Session> {
        self.observer.session()
    }

    /// Records an event with `happened`, and runs the callback that is due, if one is configured.
    pub(super) fn run_callback(&self, happened: impl FnOnce(&mut CallbackState) -> DueCallback) {
        self.caller.run_callback(&self.plan, happened);
    }

    fn run_reload_callback(&self, standby: bool) {
        let observed = if standby {
            Role::Replica
        } else {
            Role::Primary
        };
        self.run_callback(|known| known.reloaded(observed));
    }

    /// Points a running standby at `upstream` by rewriting its configuration and reloading. `role` is passed to the callback.
    ///
    /// # Errors
    /// Returns an error if a file cannot be written or the server cannot be signalled.
    pub(super) async fn follow(
        &mut self,
        upstream: &Upstream,
        role: Role,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let limits = self.control.as_ref().map(|control| control.limits);
        let layout = self
            .plan
            .layout(self.version(), &StartAs::Standby(upstream), limits);
        self.write(&layout.wanted, limit).await?;
        self.reload()?;
        self.run_callback(|known| known.followed(role, Event::OnReload, true));
        if *upstream != Upstream::Nobody {
            let data_dir = self.plan.effective.settings.data_dir.clone();
            let removing = move || former_primary::remove(&data_dir);
            self.blocking_worker.run(limit, removing).await??;
        }
        self.follows = Some(upstream.clone());
        self.missing_wal = None;
        Ok(())
    }

    fn reload(&self) -> anyhow::Result<()> {
        if let Some(postmaster) = &self.postmaster {
            process::reload(postmaster).context("signal PostgreSQL to reload")?;
        }
        Ok(())
    }

    /// The version of the running server, or else of the binaries.
    pub(super) fn version(&self) -> PgVersion {
        self.server_version().unwrap_or(self.binaries)
    }

    /// Sets a new plan. [`Instance::settle_plan`] applies it to a running server, and a job that starts a server writes it anyway.
    pub(super) fn set_plan(&mut self, plan: Plan) {
        if plan == *self.plan {
            return;
        }
        if plan.effective.settings != self.plan.effective.settings {
            self.observer.forget();
        }
        self.plan = Arc::new(plan);
    }

    /// Records the settings that PostgreSQL rejects, so that they are left out of its files.
    pub(super) fn refuse(&mut self, refused: Refusals) {
        if *self.plan.refused != refused {
            Arc::make_mut(&mut self.plan).refused = Arc::new(refused);
        }
    }

    /// Makes the next [`Instance::settle_plan`] reload a running server, even if its files have not changed.
    pub(super) fn force_reload(&mut self) {
        self.reload_wanted = self.postmaster.is_some();
    }

    /// Records the plan from which a job has written the files. `None` means that their content is uncertain.
    pub(super) fn set_applied(&mut self, plan: Option<Arc<Plan>>) {
        self.is_closed = plan
            .as_ref()
            .map_or(self.is_closed, |it| it.waits_for_standbys);
        self.applied = plan;
    }

    /// Whether the running server's configuration may differ from the plan, or a reload was requested.
    pub(super) fn is_unsettled(&self) -> bool {
        self.sample.is_some() && (self.reload_wanted || self.applied.as_ref() != Some(&self.plan))
    }

    /// Applies the plan to a running server as far as a reload can. The rest is shown as pending a restart. For a server that was found running, this
    /// is how the agent attaches to it (spec/postgres-management.md §3.2).
    pub(super) async fn settle_plan(&mut self, now: Moment, limit: Duration) {
        if !self.is_unsettled() {
            return;
        }
        self.validate_settings(limit).await;
        let applied = tokio::time::timeout(limit, self.apply_running(now)).await;
        let error = match applied {
            Ok(Ok(())) => {
                self.applied = Some(Arc::clone(&self.plan));
                self.reload_wanted = false;
                self.is_closed = self.plan.waits_for_standbys;
                None
            }
            Ok(Err(error)) => Some(format!("{error:#}")),
            Err(_) => {
                self.observer.forget();
                Some(format!(
                    "PostgreSQL does not answer within {} ms",
                    limit.as_millis()
                ))
            }
        };
        if let Some(error) = &error
            && self.apply_error.as_ref() != Some(error)
        {
            tracing::error!("the PostgreSQL configuration is not applied: {error}");
        }
        self.apply_error = error;
    }

    /// Lets clients write as soon as the plan allows it, if nothing else in the plan has changed. [`Instance::settle_plan`] would first wait for the
    /// rest of the turn, and for the server's list of settings.
    pub(super) async fn open_to_clients(&mut self, limit: Duration) {
        let is_primary = self.sample.as_ref().is_some_and(|it| !it.in_recovery);
        if !self.is_closed || self.plan.waits_for_standbys || !is_primary {
            return;
        }
        let opened = self.applied.as_deref().map(|applied| Plan {
            waits_for_standbys: false,
            ..applied.clone()
        });
        if opened.as_ref() != Some(&*self.plan) {
            return;
        }
        let limits = self.control.as_ref().map(|control| control.limits);
        let layout = self
            .plan
            .layout(self.version(), &StartAs::RunningPrimary, limits);
        // After a failure the plan is still unsettled, and `settle_plan` reports why.
        if self.write(&layout.wanted, limit).await.is_ok() && self.reload().is_ok() {
            self.set_applied(Some(Arc::clone(&self.plan)));
        }
    }

    async fn apply_running(&mut self, now: Moment) -> anyhow::Result<()> {
        let version = self.version();
        let limits = self.control.as_ref().map(|control| control.limits);
        let standby = self
            .sample
            .as_ref()
            .is_some_and(|sample| sample.in_recovery);
        let way = match (&self.follows, standby) {
            (_, false) => StartAs::RunningPrimary,
            (Some(upstream), true) if !self.files.promoting => StartAs::Standby(upstream),
            // The upstream is unknown or of no more use, so leave the recovery settings as they are.
            (_, true) => StartAs::AnyStandby,
        };
        let previous = self
            .applied
            .as_ref()
            .map(|old| old.layout(version, &way, limits).wanted.parameters)
            .unwrap_or_default();
        let mut layout = self.plan.layout(version, &way, limits);
        for problem in &layout.problems {
            tracing::warn!("{problem}");
        }
        let Some(session) = self.session() else {
            bail!("no connection to PostgreSQL");
        };
        let rows = setting_rows(session).await?;
        let comparison = changes::compare(&layout.wanted.parameters, &previous, &rows);
        for name in &comparison.invalid {
            tracing::warn!("Removing invalid parameter `{name}` from postgresql.parameters");
            layout.wanted.parameters.remove(name);
        }
        for change in &comparison.changes {
            let restart = if change.restart {
                " (restart might be required)"
            } else {
                ""
            };
            tracing::info!(
                "Changed {} from '{}' to '{}'{restart}",
                change.name,
                change.old_value,
                change.new_value
            );
        }
        let written = self.write(&layout.wanted, FILE_IO_TIMEOUT).await?;
        if self.reload_wanted || comparison.rewrite || written.need() != RequiredAction::Nothing {
            self.reload()?;
            self.run_reload_callback(standby);
        } else {
            tracing::info!("No PostgreSQL configuration items changed, nothing to reload.");
        }
        // Ask the server as well, because the comparison misses restarts that are pending from an earlier change.
        self.pending_restart_refresh_at = Some(now + PENDING_RESTART_CHECK_DELAY);
        let mut pending = comparison.pending;
        pending.extend(layout.raised);
        self.set_pending(pending);
        Ok(())
    }

    /// When [`Instance::refresh_pending_restart`] is due.
    pub(super) fn pending_restart_refresh_at(&self) -> Option<Moment> {
        self.pending_restart_refresh_at
    }

    /// Replaces the pending-restart set with the server's own list. That list also covers settings that were changed outside the agent, and omits
    /// those that were changed back.
    pub(super) async fn refresh_pending_restart(&mut self, now: Moment, limit: Duration) {
        if self.pending_restart_refresh_at.is_none_or(|at| at > now) {
            return;
        }
        let (Some(session), Some(sample)) = (self.session(), &self.sample) else {
            // A start computes the set again. A server that runs but does not answer is asked later.
            self.pending_restart_refresh_at = self
                .postmaster
                .is_some()
                .then_some(now + PENDING_RESTART_CHECK_DELAY);
            return;
        };
        let way = if sample.in_recovery {
            StartAs::AnyStandby
        } else {
            StartAs::RunningPrimary
        };
        let limits = self.control.as_ref().map(|control| control.limits);
        let settings = &self.plan.effective.settings;
        let asking = introspect::pending_restart(session.client(), settings);
        match tokio::time::timeout(limit, asking).await {
            Ok(Ok(mut pending)) => {
                // Recovery settings left from its time as a standby do not matter to a running primary. They do matter to a standby: before version
                // 14, a changed restore_command needs a restart.
                let is_standby = self.sample.as_ref().is_some_and(|it| it.in_recovery);
                pending.retain(|name, _| {
                    is_standby || !crate::postgres::files::version_rules::is_recovery(name)
                });
                // Add the limits that were raised to pg_control's values. The server cannot see them as pending, because its files have the raised
                // values.
                pending.extend(self.plan.layout(self.version(), &way, limits).raised);
                self.set_pending(pending);
            }
            Ok(Err(error)) => {
                tracing::warn!("cannot check which settings are pending a restart: {error}")
            }
            Err(_) => self.observer.forget(),
        }
        self.pending_restart_refresh_at = None;
    }
}

pub(super) async fn setting_rows(
    session: &crate::postgres::sql::Session,
) -> anyhow::Result<Vec<SettingRow>> {
    let rows = session.simple(introspect::SETTINGS_SQL).await?;
    Ok(rows
        .into_iter()
        .filter_map(|row| {
            let mut row = row.into_iter();
            Some(SettingRow {
                name: row.next()??,
                setting: row.next()?.unwrap_or_default(),
                unit: row.next()?,
                vartype: row.next()??,
                context: row.next()??,
                sourcefile: row.next()?,
                of_session: row.next()?.as_deref() == Some("t"),
            })
        })
        .collect())
}

/// Waits until the data directory is accessible. An operator can correct the volume's owner and permissions meanwhile.
async fn await_access(data_dir: &Path) {
    let mut last_logged = None;
    loop {
        if let Err(error) = directory::restrict_permissions(data_dir) {
            // Most likely another user owns the directory, which the check below reports more clearly.
            tracing::debug!("{error}");
        }
        let me = rustix::process::geteuid().as_raw();
        let Err(error) = directory::check_access(data_dir, me) else {
            return;
        };
        let line = error.to_string();
        if last_logged.as_ref() != Some(&line) {
            tracing::error!("PostgreSQL cannot use its data directory: {line}");
            last_logged = Some(line);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
