//! The local PostgreSQL as the agent knows it: the plan in force, the last observation, what was written and what is pending.
//!
//! This module observes and keeps state. Starting, stopping and similar work are jobs (`jobs`).

mod applying;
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
mod sampling;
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

use anyhow::Context as _;
use howdah_core::cluster::{Cluster, PendingChange};
use howdah_core::ha::observation::{StandbyNames, Upstream};
use howdah_core::types::{Moment, PgVersion, Role, Timeline};
use howdah_member::agent::instance::Lifecycle;
use howdah_postgres::control::ControlData;
use howdah_postgres::directory::lock::DirectoryLock;
use howdah_postgres::directory::{self, former_primary};
use howdah_postgres::files::introspect;
use howdah_postgres::files::params::Parameters;
use howdah_postgres::files::write::{self, DesiredFiles, Written};
use howdah_postgres::inspection::observe::{Observer, Sample};
use howdah_postgres::process::hooks::Event;
use howdah_postgres::process::{self, Postmaster};
use howdah_postgres::sql::Target;
use howdah_postgres::wal::missing_wal::MissingWal;
use tokio::runtime::Handle;

use self::applying::SETTINGS_CHECK_TIMEOUT;
use self::callbacks::{CallbackRunner, CallbackState, DueCallback};
use self::files::Files;
use self::plan::{Plan, StartAs};
use self::postmaster::Server;
use super::blocking_worker::BlockingWorker;

pub(super) use self::applying::setting_rows;

/// The local PostgreSQL between two turns.
pub(super) struct Instance {
    plan: Arc<Plan>,
    /// The plan that the files and a running server reflect, or `None` if that is unknown, as for a server that was found running.
    applied: Option<Arc<Plan>>,
    /// The configured settings that the `postgres` program checked last.
    validated: Option<validate::Sections>,
    /// The values that were in force after that check.
    accepted: Parameters,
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
    pub(super) exiting: Vec<howdah_postgres::process::Process>,
    /// The WAL that this standby needs next and its upstream has removed, as of the last check.
    pub(super) missing_wal: Option<MissingWal>,
    /// See [`howdah_core::ha::observation::Local::is_astray`].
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
            accepted: Parameters::new(),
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
        self.validated = None;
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
        use howdah_core::ha::observation::ControlState::{ShutDown, ShutDownInRecovery};
        (self.control.as_ref()).is_some_and(|it| matches!(it.state, ShutDown | ShutDownInRecovery))
    }

    /// Ends the leftover processes of a dead postmaster. The node is not down before that. Returns `false` if it takes longer than `limit`.
    pub(super) async fn kill_leftovers(&mut self, limit: Duration) -> bool {
        if self.has_leftovers {
            let settings = self.plan.effective.settings.clone();
            let killing = move || howdah_postgres::process::kill_writers(&settings);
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

    pub(super) fn pending_restart(&self) -> Option<BTreeMap<String, PendingChange>> {
        self.pending.clone()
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
