//! The long jobs: what happens to the data directory and the postmaster, one function each. They run beside the loop, where they may wait
//! for a disk, and may be dropped at any await; they never write to the store.

mod import;
mod restore;
mod seed;
mod source;
mod upgrade;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use serde_json::Value;

use crate::backup::options::is_fetch;
use crate::backup::timelines::Newest;
use crate::citus::agenda::Phase;
use crate::config::{Secret, secrets};
use crate::ha::decision::{Data, Job, ReplaceReason, StopPurpose};
use crate::ha::observation::{ControlState, Divergence, JobEnd, Source, Upstream};
use crate::init::Guard;
use crate::node::ViewSender;
use crate::postgres::clone::{self, CloneRequest};
use crate::postgres::comparison::{self, Verdict};
use crate::postgres::conflicts;
use crate::postgres::control;
use crate::postgres::copies;
use crate::postgres::directory::exchange::contents;
use crate::postgres::directory::lock::DirectoryLock;
use crate::postgres::directory::promotion;
use crate::postgres::directory::{self, Removal};
use crate::postgres::files::conninfo::{self, Conninfo};
use crate::postgres::files::inquire;
use crate::postgres::files::locales;
use crate::postgres::files::params::{Parameters, PendingRestart};
use crate::postgres::files::write::Recovery;
use crate::postgres::process::hooks::Event;
use crate::postgres::process::start::{self, Output, StartError};
use crate::postgres::process::{self, Postmaster};
use crate::postgres::promote::{self, Promoted};
use crate::postgres::provision;
use crate::postgres::ready::{self, Readiness};
use crate::postgres::rewind::{self, RewindError, RewindRequest};
use crate::postgres::scripts;
use crate::postgres::skipped_history;
use crate::postgres::sql::{SqlError, Target};
use crate::postgres::stop::{self, Mode};
use crate::postgres::upgrade::marks;
use crate::postgres::wal::archive::{self, Last};
use crate::postgres::wal::missing_wal::{self, Missing};
use crate::postgres::wal::silent_archive;
use crate::postgres::wal::slot_copy;
use crate::postgres::{
    self, LocalHost, Settings, bootstrap, directory::former_primary, files::render, files::write,
    process::hooks, process::single_user,
};
use crate::slots::LogicalSlot;
use crate::types::{MemberName, PgVersion, SystemId, Timeline};
use crate::{causes, clock};

use super::Authority;
use super::backups::reached;
use super::blocking_worker::BlockingWorker;
use super::callbacks::{Caller, Known};
use super::citus::CoordinatorNotifier;
use super::job::{Ended, Gate, Reporter};
use super::lineage::remote_timeline;
use super::plan::{Layout, Plan, Restored, StartAs, address_of};
use super::server::Server;
use super::server_files::ServerFiles;

/// A start that takes longer than this without a timeout of its own is given up (spec/postgres-management.md §3.3: pg_ctl_timeout).
const STANDBY_START_LIMIT: Duration = Duration::from_secs(300);

/// How long the leader may take to hand out its slots.
const COPY_LIMIT: Duration = Duration::from_secs(5);
/// For the archive to hand out a few small files after a promotion.
const HISTORIES_LIMIT: Duration = Duration::from_secs(10);
/// For the archive command to take what a primary left behind.
const ARCHIVE_LIMIT: Duration = Duration::from_secs(600);

/// Who has brought the data of a new cluster.
#[derive(Debug, Clone, Copy)]
enum DataOrigin<'a> {
    /// A method of the configuration.
    Method,
    /// A backup. The recovery has to come to the `end` at least.
    Backup {
        end: Option<&'a Newest>,
        /// The cluster takes the place of the one that made it.
        replaces: bool,
    },
}

fn names_of(settings: &PendingRestart) -> String {
    settings.keys().cloned().collect::<Vec<_>>().join(", ")
}

/// The `restore_command` of a custom bootstrap that is to recover everything there is.
fn command_to_the_end(section: &serde_json::Map<String, Value>) -> Option<&str> {
    let recovery = section.get("recovery_conf")?.as_object()?;
    let is_target = |name: &str| {
        name.starts_with("recovery_target")
            && !["recovery_target_timeline", "recovery_target_action"].contains(&name)
    };
    let command = recovery.get("restore_command")?.as_str()?;
    let is_endless = !recovery.keys().any(|name| is_target(name));
    (is_endless && !command.trim().is_empty()).then_some(command)
}

/// How the clients of a server that stops are parted from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sessions {
    /// They may end their transactions first, for `drain_timeout` at most.
    Drained,
    /// As `Drained`, and consumers of logical slots may catch up.
    DrainedForUpgrade,
    /// In the middle of whatever they do.
    CutOff,
}

/// Everything a job may use.
#[derive(Clone)]
pub(super) struct Work {
    pub(super) plan: Arc<Plan>,
    /// Calls back in the moments that are the jobs' own.
    pub(super) caller: Caller,
    pub(super) server: Server,
    pub(super) lock: DirectoryLock,
    pub(super) version: PgVersion,
    pub(super) authority: Authority,
    /// What a command that prepares a promotion may take.
    pub(super) patience: Duration,
    /// What clients get to end their transactions before a planned stop.
    pub(super) drain_timeout: Duration,
    /// What the API tells.
    pub(super) view: ViewSender,
    /// It was begun under a lease: without one no primary may be started by then.
    pub(super) leased: bool,
    pub(super) guard: Guard,
    /// Whom the configuration on disk follows: a restart keeps it.
    pub(super) restart_upstream: Option<Upstream>,
    /// The newest timeline that a standby started here may follow by itself; `None`: any.
    pub(super) newest_history: Option<Timeline>,
    /// The timeline on which the server was a primary, if that is not known to be part of the cluster's history.
    pub(super) was_primary_on: Option<Timeline>,
    /// Who leads, for the log.
    pub(super) leader: Option<MemberName>,
    /// The identifier of the cluster's data, as the store has it.
    pub(super) system_id: Option<SystemId>,
    /// The permanent logical slots of the configuration.
    pub(super) logical_slots: BTreeMap<String, LogicalSlot>,
    /// A worker's leader tells the coordinator what this job does.
    pub(super) citus: Option<CoordinatorNotifier>,
    /// Whether it has been cancelled.
    pub(super) gate: Gate,
    /// Where the loop ends what a server has left behind.
    pub(super) blocking_workers: [BlockingWorker; 2],
}

impl Work {
    /// Carries a job out.
    pub(super) async fn run(self, job: Job, reporter: Reporter) -> Ended {
        // Those two are for a server that runs, and has it.
        if !matches!(job, Job::Stop { .. } | Job::Promote) {
            // A new server must not be taken for what was left of the last.
            for blocking_worker in &self.blocking_workers {
                blocking_worker.settled().await;
            }
            // One that was killed may be on its way out; PostgreSQL does not start beside it.
            if let Some(last) = self.server.last().filter(Postmaster::is_doomed) {
                last.exited().await;
            }
            if let Err(error) = self.lock.take(self.settings()).await {
                return JobEnd::Failed(error.to_string()).into();
            }
        }
        let result = match job {
            Job::Bootstrap => self.bootstrap().await,
            Job::Clone { from } => self.copy_from(&from, None, &reporter).await,
            Job::StartPrimary { timeout } => self.start_primary(timeout).await,
            Job::StartStandby { of } => self.start_standby(&of).await,
            Job::RestartToFollow { of } => self.restart_to_follow(&of).await,
            Job::Promote => self.promote(&reporter).await,
            Job::Stop {
                mode,
                bound,
                checkpoint,
                purpose,
            } => {
                let stopped = self.stop(mode, bound, checkpoint, purpose, &reporter).await;
                if purpose == StopPurpose::DemoteCluster && stopped.is_ok() {
                    self.archive_the_end(ARCHIVE_LIMIT, Last::Whole).await;
                }
                stopped
            }
            Job::Restart { timeout, data } => self.restart(timeout, data).await,
            Job::CopySlots { from, slots } => self.copy_slots(&from, &slots).await,
            Job::CheckDivergence { with } => self.check_divergence(&with).await,
            Job::CrashRecovery => self.crash_recovery().await,
            Job::Rewind { from } => self.rewind(&from).await,
            Job::Replace {
                from,
                because: ReplaceReason::Upgraded,
            } => self.follow_upgrade(&from, &reporter).await,
            Job::Replace { from, because } => self.replace(&from, because, &reporter).await,
        };
        result.unwrap_or_else(|error| JobEnd::Failed(causes::line(&error)).into())
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.plan.effective.settings
    }

    pub(super) fn postmaster(&self) -> Option<Postmaster> {
        self.server.find(self.settings())
    }

    /// Writes the files and starts the server; returns when it accepts connections.
    async fn start(&self, way: &StartAs<'_>, limit: Duration) -> anyhow::Result<PendingRestart> {
        let settings = self.settings();
        let limits = control::read(settings)
            .await
            .ok()
            .map(|control| control.limits);
        let layout = self.plan.layout(self.version, way, limits);
        self.launch(&layout, limit).await?;
        Ok(layout.raised)
    }

    /// Starts the postmaster. One that is no standby takes writes as soon as it is up: between the look at the lease and the start there is
    /// nothing that could take time. `Err`: the lease has been lost.
    fn begin(&self, layout: &Layout) -> anyhow::Result<Result<Postmaster, StartError>> {
        let standby = directory::is_standby(&self.settings().data_dir);
        if self.leased && !standby && !self.authority.holds(clock::now()) {
            bail!("the leader key is not ours any more; not starting PostgreSQL as a primary");
        }
        // A disk that hung may have kept it here since.
        if self.gate.is_shut() {
            bail!("cancelled; not starting PostgreSQL");
        }
        Ok(start::start(
            self.settings(),
            &layout.arguments,
            layout.output,
        ))
    }

    async fn launch(&self, layout: &Layout, limit: Duration) -> anyhow::Result<()> {
        let settings = self.settings();
        let postmaster = self.spawn_postmaster(layout).await?;
        match tokio::time::timeout(limit, ready::wait(settings, &postmaster)).await {
            Ok(Readiness::Accepting | Readiness::Standby) => Ok(self.back_up(layout)?),
            Ok(Readiness::Stopping | Readiness::Exited) => {
                if let Some((setting, locale)) = locales::missing(settings).await {
                    bail!(
                        "PostgreSQL ended while starting: this system has no locale {locale:?}, which the data directory names ({setting}). \
                         Add it to the image, or set {setting} to one that `locale -a` lists"
                    );
                }
                bail!("PostgreSQL ended while starting; its reason is in its log output above")
            }
            Err(_) => bail!(
                "PostgreSQL is not ready after {} s; it goes on starting",
                limit.as_secs()
            ),
        }
    }

    /// The files of a server that has started are good ones.
    fn back_up(&self, layout: &Layout) -> Result<(), write::FileError> {
        let custom = layout.wanted.custom_conf.is_some();
        write::back_up(self.settings(), &layout.wanted.parameters, custom)
    }

    /// Writes the files and starts the postmaster.
    async fn spawn_postmaster(&self, layout: &Layout) -> anyhow::Result<Postmaster> {
        let settings = self.settings();
        contents::resume(&settings.data_dir)?;
        directory::check_startable(&settings.data_dir)?;
        // A tool may have made it anew.
        self.lock.take(settings).await?;
        for problem in &layout.problems {
            tracing::warn!("{problem}");
        }
        directory::close_to_others(&settings.data_dir)?;
        directory::ensure_support(
            settings,
            layout.wanted.parameters.get("stats_temp_directory"),
        )?;
        write::restore(
            settings,
            &layout.wanted.parameters,
            layout.wanted.custom_conf.is_some(),
        )?;
        if let Some(file) = write::supply_hba(settings, &layout.wanted)? {
            let file = file.display();
            tracing::warn!(
                "there was no {file}: one was written that lets everybody in with a password"
            );
        }
        write::write(settings, &layout.wanted)?;
        let takes_histories = match &layout.wanted.recovery {
            Recovery::Set(recovery) => recovery.parameters.get("restore_command").is_some(),
            Recovery::Untouched => true,
            Recovery::Removed => false,
        };
        let newest = match takes_histories {
            true => self.newest_history().await,
            false => None,
        };
        write::limit_histories(settings, newest)?;
        // A rewind takes it away, and the volume may be all that is left of this container.
        if let Err(error) = secrets::keep_with_data(&settings.data_dir) {
            tracing::warn!("the passwords that were made are not kept with the data: {error}");
        }
        marks::use_up(&settings.data_dir)?;
        let postmaster = match self.begin(layout)? {
            Err(StartError::Survivors(_)) => {
                stop::bury(settings).await;
                self.begin(layout)??
            }
            started => started?,
        };
        self.server.started(&postmaster);
        if let Err(error) = self.guard.watch(postmaster.pid()) {
            tracing::warn!("{error}");
        }
        Ok(postmaster)
    }

    /// The newest timeline that the server may follow by itself. It chooses one when it starts, so a remote server that nobody has asked yet
    /// is asked now.
    async fn newest_history(&self) -> Option<Timeline> {
        let standby = self.plan.standby_cluster.as_ref();
        match (self.newest_history, standby.and_then(|it| it.host.clone())) {
            (None, Some(host)) => {
                let remote = conninfo::Upstream {
                    host,
                    port: standby.and_then(|it| it.port.clone()).unwrap_or_default(),
                    dbname: None,
                };
                remote_timeline(self.settings(), &remote).await
            }
            (known, _) => known,
        }
    }

    async fn bootstrap(&self) -> anyhow::Result<Ended> {
        match self.create_cluster().await {
            Ok(raised) => Ok(Ended {
                raised: Some(raised),
                ..JobEnd::Done.into()
            }),
            Err(error) => {
                if let Some(postmaster) = self.postmaster() {
                    stop::stop(
                        self.settings(),
                        &postmaster,
                        Mode::Immediate,
                        Some(Duration::from_secs(10)),
                        &mut (),
                    )
                    .await?;
                }
                match bootstrap::clean_up(self.settings()) {
                    Ok(cleaned) => {
                        tracing::info!(?cleaned, "cleaned up after the failed bootstrap")
                    }
                    Err(error) => {
                        tracing::error!("cannot clean up after the failed bootstrap: {error}")
                    }
                }
                Err(error)
            }
        }
    }

    async fn create_cluster(&self) -> anyhow::Result<PendingRestart> {
        let settings = self.settings();
        for warning in &self.plan.bootstrap.warnings {
            tracing::warn!("{warning}");
        }
        if let Some(restore) = &self.plan.bootstrap.restore {
            return self.restore_cluster(restore).await;
        }
        let never = std::future::pending::<()>;
        match &self.plan.bootstrap.custom {
            Some(section) => {
                let plan = &self.plan;
                bootstrap::custom(
                    settings,
                    &plan.bootstrap.method,
                    section,
                    &plan.scope,
                    never(),
                )
                .await?
            }
            None => {
                bootstrap::initdb(
                    settings,
                    &Value::Array(self.plan.bootstrap.initdb.clone()),
                    &self.plan.bootstrap.initdb_words,
                    never(),
                )
                .await?
            }
        }
        write::bring_to_config_dir(settings)?;
        if let Some(section) = &self.plan.bootstrap.custom {
            return self.finish_custom(section, DataOrigin::Method).await;
        }
        let hba_is_ours = self.plan.effective.pg_hba.is_some()
            || self.plan.effective.parameters.get("hba_file").is_some();
        if !hba_is_ours {
            let section = Value::Array(self.plan.bootstrap.initdb.clone());
            let words = &self.plan.bootstrap.initdb_words;
            let is_ours_to_say = self.plan.effective.pg_ident.is_none()
                && settings.superuser.password.is_some()
                && !bootstrap::names_authentication(&section, words);
            if is_ours_to_say && !self.plan.bootstrap.trusts_socket {
                bootstrap::identify_local_users(settings, self.version)?;
            }
            bootstrap::append_hba(settings, &self.hba_of_new_cluster())?;
        }
        let scripts = match &self.plan.bootstrap.scripts {
            Some(directory) => scripts::find(directory)?,
            None => Vec::new(),
        };
        let limit = settings.pg_ctl_timeout.max(Duration::from_secs(60));
        // Who waits for the image `postgres` waits for the second start.
        let bootstrap = &self.plan.bootstrap;
        let has_initial_contents =
            bootstrap.official || bootstrap.import.is_some() || !scripts.is_empty();
        if has_initial_contents {
            self.initialize_contents(&scripts, limit).await?;
        }
        let raised = self
            .with_server_files()?
            .start(&StartAs::Primary, limit)
            .await?;
        if !has_initial_contents {
            self.populate(settings, true).await?;
        }
        if let Some(citus) = &self.plan.citus {
            let coordinator = citus.coordinator.as_ref();
            let coordinator = coordinator.map(|(host, port)| (host.as_str(), *port));
            postgres::citus::set_up(settings, &citus.database, coordinator)
                .await
                .with_context(|| format!("set Citus up in database {:?}", citus.database))?;
        }
        directory::mark_complete(&settings.data_dir)?;
        Ok(raised)
    }

    /// The same with what scripts have written into the server's files.
    fn with_server_files(&self) -> anyhow::Result<Work> {
        let mut plan = (*self.plan).clone();
        let custom = plan.effective.custom_conf.clone();
        write::take_over(self.settings(), custom.as_deref())?;
        let files = ServerFiles::read(self.settings(), custom.as_deref());
        files.lay_over(&mut plan.effective, &plan.bootstrap);
        let plan = Arc::new(plan);
        Ok(Work {
            plan,
            ..self.clone()
        })
    }

    /// The lines of pg_hba.conf after those of initdb.
    fn hba_of_new_cluster(&self) -> Vec<String> {
        let Some(access) = &self.plan.bootstrap.access else {
            return self.plan.bootstrap.pg_hba.clone();
        };
        let encryption = self.plan.effective.parameters.get("password_encryption");
        let encryption = match encryption {
            Some("scram-sha-256") => "scram-sha-256",
            None if self.version.at_least(14) => "scram-sha-256",
            // This method takes passwords of either form.
            _ => "md5",
        };
        let user = self.settings().replication.username.as_deref();
        access.lines(user.unwrap_or("all"), encryption)
    }

    /// Everything that a client may count on, on a server that no client reaches yet; then that server is stopped.
    async fn initialize_contents(
        &self,
        scripts: &[PathBuf],
        limit: Duration,
    ) -> anyhow::Result<()> {
        let closed = provision::Closed::prepare(self.settings())?;
        let mut layout = self.plan.layout(self.version, &StartAs::Primary, None);
        layout.arguments.extend(closed.arguments.iter().cloned());
        layout.output = Output::StandardOutput;
        self.launch(&layout, limit).await?;
        let bootstrap = &self.plan.bootstrap;
        // First of all: what the configuration says of users and databases wins over what comes from elsewhere.
        if let Some(import) = &bootstrap.import {
            self.import(import, &closed.settings).await?;
        }
        let official = bootstrap.official;
        self.populate(&closed.settings, !official).await?;
        let database = bootstrap.database.as_deref();
        let database = database.unwrap_or(&closed.settings.database);
        scripts::run(&closed.settings, database, scripts, official).await?;
        if official {
            self.add_replication_users(&closed.settings).await?;
        }
        if let Some(postmaster) = self.postmaster() {
            stop::stop(self.settings(), &postmaster, Mode::Fast, None, &mut ()).await?;
        }
        // Word for word what tools wait for, where they look for it.
        let done = "\nPostgreSQL init process complete; ready for start up.\n";
        if let Err(error) = writeln!(std::io::stdout(), "{done}") {
            tracing::debug!(%error, "nobody reads the standard output");
        }
        Ok(())
    }

    /// The replication user after the scripts, which may make a role of that name without knowing of ours. A member that is alone needs none and
    /// leaves theirs as it is.
    async fn add_replication_users(&self, settings: &Settings) -> anyhow::Result<()> {
        let session = provision::session(settings, &settings.database)
            .await
            .context("connect to the new cluster")?;
        if self.plan.bootstrap.is_alone
            && let Some(user) = &settings.replication.username
        {
            let there = "SELECT FROM pg_catalog.pg_roles WHERE rolname = $1::text";
            if !session.query(there, &[user]).await?.is_empty() {
                tracing::info!(
                    "the role {user} was made by a script and stays as it is; for further members, give its password in PATRONI_REPLICATION_PASSWORD"
                );
                return Ok(());
            }
        }
        bootstrap::create_replication_users(session.client(), settings, self.version).await?;
        Ok(())
    }

    /// Users, their databases and the hook (spec/postgres-management.md §7.4). `settings`: how the server is reached now. `replicates`: with the
    /// replication user.
    async fn populate(&self, settings: &Settings, replicates: bool) -> anyhow::Result<()> {
        let session = Target::local(settings)
            .named("Patroni")
            .statement_limit(None)
            .connect()
            .await
            .context("connect to the new cluster")?;
        bootstrap::create_superuser(session.client(), settings).await?;
        if let Some(database) = &self.plan.bootstrap.database {
            provision::database(settings, database).await?;
        }
        if let Some(application) = &self.plan.bootstrap.application {
            provision::application(settings, application).await?;
        }
        if let Some(command) = &self.plan.bootstrap.post_bootstrap {
            let never = std::future::pending::<()>();
            bootstrap::post_bootstrap(settings, command, self.version, never).await?;
        }
        if replicates {
            bootstrap::create_replication_users(session.client(), settings, self.version).await?;
        }
        Ok(())
    }

    /// What a custom method has brought is recovered, with access for this machine only, and then configured like any other primary.
    async fn finish_custom(
        &self,
        section: &serde_json::Map<String, Value>,
        origin: DataOrigin<'_>,
    ) -> anyhow::Result<PendingRestart> {
        let settings = self.settings();
        let recovery_conf = section
            .get("recovery_conf")
            .and_then(Value::as_object)
            .map(|map| {
                map.iter()
                    .filter(|(_, value)| !value.is_null())
                    .map(|(name, value)| match value {
                        Value::String(text) => (name.clone(), text.clone()),
                        other => (name.clone(), other.to_string()),
                    })
                    .collect::<Parameters>()
            });
        let restored = Restored {
            keep: section
                .get("keep_existing_recovery_conf")
                .is_some_and(|value| crate::config::value::parse_bool(value) == Some(true)),
            recovery_conf: recovery_conf.filter(|settings| !settings.is_empty()),
            local_addresses: local_addresses(settings).await,
        };
        write::remove_trigger_file(
            settings,
            restored
                .recovery_conf
                .as_ref()
                .unwrap_or(&Parameters::new()),
        )?;
        let mut layout = self
            .plan
            .layout(self.version, &StartAs::Restored(&restored), None);
        // What the original does to the world around it is in the data, too.
        let is_copy = matches!(
            origin,
            DataOrigin::Backup {
                replaces: false,
                ..
            }
        );
        if is_copy {
            layout.arguments.extend(copies::quiet(self.version));
        }
        // Without the parameters: the recovery replaces pg_hba.conf also where `hba_file` is set.
        let custom_conf = layout.wanted.custom_conf.is_some();
        write::back_up(settings, &Parameters::new(), custom_conf)?;
        // It may be long until it accepts even the first connection: everything since the backup comes from the archive.
        let recovered = async {
            self.spawn_postmaster(&layout).await?;
            self.end_of_recovery().await?;
            match (origin, command_to_the_end(section)) {
                (DataOrigin::Backup { end: Some(end), .. }, _) => {
                    reached::check(settings, end).await?;
                }
                (DataOrigin::Method, Some(command)) => reached::probe(settings, command).await?,
                (DataOrigin::Backup { end: None, .. }, _) | (DataOrigin::Method, None) => {}
            }
            // Before the hook, which may enable them.
            if is_copy {
                copies::disable(settings).await?;
            }
            self.populate(settings, true).await
        };
        let recovered = recovered.await;
        // After a failure, too: where `config_dir` is elsewhere, the next attempt finds the file.
        write::restore_hba(settings)?;
        recovered?;

        // A primary does without `hot_standby`. Patroni restarts the server for it, and whoever has connected by then is thrown out.
        let is_for_method = matches!(origin, DataOrigin::Method);
        let restart = (is_for_method && restored.without_hot_standby(self.version))
            || is_copy
            || self.plan.effective.parameters.get("hba_file").is_some()
            || !layout.raised.is_empty();
        let postmaster = self
            .postmaster()
            .ok_or_else(|| anyhow!("PostgreSQL has ended after its recovery"))?;
        let raised = if restart {
            stop::stop(settings, &postmaster, Mode::Fast, None, &mut ()).await?;
            let limit = settings.pg_ctl_timeout.max(Duration::from_secs(60));
            self.start(&StartAs::Primary, limit).await?
        } else {
            let layout = self.plan.layout(self.version, &StartAs::Primary, None);
            write::write(settings, &layout.wanted)?;
            process::reload(&postmaster)?;
            layout.raised
        };
        directory::mark_complete(&settings.data_dir)?;
        Ok(raised)
    }

    /// Waits as long as the recovery takes.
    async fn end_of_recovery(&self) -> anyhow::Result<()> {
        tracing::info!("waiting for end of recovery after bootstrap");
        loop {
            if self.postmaster().is_none() {
                bail!(
                    "PostgreSQL ended during its recovery; its reason is in its log output above"
                );
            }
            let target = Target::local(self.settings())
                .named("Patroni")
                .statement_limit(None);
            if let Ok(session) = target.connect().await
                && let Ok(false) = session.is_in_recovery().await
            {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    async fn copy_from(
        &self,
        from: &Upstream,
        because: Option<ReplaceReason>,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        match self.with_programs_of(from).await? {
            Some(fitting) => fitting.copy(from, because, reporter).await,
            None => self.copy(from, because, reporter).await,
        }
    }

    async fn copy(
        &self,
        from: &Upstream,
        because: Option<ReplaceReason>,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        let settings = self.settings();
        let effective = &self.plan.effective;
        let source_name = from.as_source(self.leader.as_ref());
        if because.is_some() {
            tracing::info!("trying to bootstrap from {source_name}");
        }
        let section = |name: &str| effective.section.0.get(name);
        // Nobody has a backup of data that have just been upgraded.
        let is_from_leader = matches!(
            because,
            Some(ReplaceReason::RequestedFromLeader | ReplaceReason::Upgraded)
        );
        let names = match (&self.plan.standby_cluster, from) {
            // None means a base backup.
            _ if is_from_leader => &Vec::new(),
            (Some(standby), Upstream::Remote { .. } | Upstream::Nobody)
                if !standby.create_replica_methods.is_empty() =>
            {
                &standby.create_replica_methods
            }
            _ => &effective.create_replica_methods,
        };
        let replace = because.map(|because| match because.on_request() {
            true => Removal::Reinitialise,
            false => Removal::Configured,
        });
        let source = address_of(from).map(|address| clone::Source {
            conninfo: Conninfo::new(
                &address,
                &settings.replication,
                &settings.database,
                self.version,
            )
            .with("application_name", &self.plan.me.application_name()),
            passwords: passwords(&address, &settings.replication),
            version: self.version,
            sql: Some(Target::remote(
                &address,
                &settings.database,
                settings.rewind_credentials(self.version),
            )),
        });
        let (mut methods, problems) =
            clone::methods(names, section, source.is_some(), self.version);
        for problem in problems {
            tracing::warn!("{problem}");
        }
        let begins_there = matches!(methods.first(), Some(clone::Method::BaseBackup(_)));
        let is_unasked = because.is_some_and(|because| !because.on_request());
        self.check_source(from, is_unasked || (replace.is_some() && begins_there))
            .await?;
        let followed = self.followed_backup(from).await?;
        let follows_archive = followed.is_some();
        if let Some(backup) = followed {
            methods = vec![backup];
        }
        // Who has methods of their own has chosen.
        if matches!(methods[..], [clone::Method::BaseBackup(_)])
            && !is_from_leader
            && let Some(backup) = self.backup_as_seed(from).await
        {
            methods.insert(0, backup);
        }
        let progress = clone::Progress::default();
        let request = CloneRequest {
            settings,
            scope: &self.plan.scope,
            methods: &methods,
            source: source.as_ref(),
            replace,
            keep_replaced: effective.keep_diverged,
            only_if_kept: because == Some(ReplaceReason::Unrewindable),
            system_id: self.system_id.as_ref(),
            progress: &progress,
        };
        let copying = clone::clone(&request, std::future::pending::<()>());
        let mut copying = std::pin::pin!(copying);
        let method = loop {
            tokio::select! {
                done = &mut copying => break done?,
                () = tokio::time::sleep(Duration::from_secs(1)) => {
                    let (done, total) = progress.bytes();
                    if let Some(percent) = (done * 100).checked_div(total) {
                        reporter.send_if_modified(|report| {
                            let text = Some(format!("copying: {} of {} MB, {} %", done >> 20, total >> 20, percent.min(100)));
                            let changed = report.text != text;
                            report.text = text;
                            report.bytes = Some((done, total));
                            changed
                        });
                    }
                }
            }
        };
        tracing::info!("replica has been created using {method}");
        if follows_archive {
            // Once it is promoted it would write into the place of the other.
            archive::forget_commands(settings)?;
        }
        let layout = self
            .plan
            .layout(self.version, &StartAs::Standby(from), None);
        write::restore(
            settings,
            &layout.wanted.parameters,
            layout.wanted.custom_conf.is_some(),
        )?;
        write::write(settings, &layout.wanted)?;
        tracing::info!("bootstrapped from {source_name}");
        Ok(Ended {
            follows: Some(from.clone()),
            divergence: Some(Divergence::Unchecked),
            ..JobEnd::Done.into()
        })
    }

    /// Whether the source of a copy lets this node in, and has this cluster's data: what is here is not given up for a copy that will never
    /// begin, nor for another cluster's. One that does not answer is an obstacle only if it `must_answer`.
    async fn check_source(&self, source: &Upstream, must_answer: bool) -> anyhow::Result<()> {
        let Some(address) = address_of(source) else {
            return Ok(());
        };
        let settings = self.settings();
        let wanted = match &self.system_id {
            Some(known) => Some(known.clone()),
            None => control::system_id(settings).await,
        };
        let target = Target::remote(&address, &settings.database, &settings.replication)
            .replication()
            .of_system(wanted);
        match target.connect().await {
            Ok(_) => Ok(()),
            Err(error @ SqlError::OtherSystem { .. }) => bail!(
                "nothing is copied from {}: {error}; the data directory is left as it is",
                address.host
            ),
            Err(error) if must_answer => bail!(
                "the source, {}, does not let this node in: {error}; the data directory is left as it is",
                address.host
            ),
            Err(_) => Ok(()),
        }
    }

    async fn start_primary(&self, limit: Duration) -> anyhow::Result<Ended> {
        let raised = self.start(&StartAs::Primary, limit).await?;
        Ok(Ended {
            raised: Some(raised),
            ..JobEnd::Done.into()
        })
    }

    async fn start_standby(&self, of: &Upstream) -> anyhow::Result<Ended> {
        let data_dir = &self.settings().data_dir;
        match (of, self.was_primary_on) {
            (Upstream::Nobody, Some(timeline)) => {
                former_primary::write(data_dir, &self.plan.me, timeline)?;
            }
            (Upstream::Nobody, None) => {}
            (Upstream::Member { .. } | Upstream::Remote { .. }, _) => {
                former_primary::remove(data_dir)?;
            }
        }
        if self.plan.bootstrap.is_alone && matches!(of, Upstream::Nobody) {
            self.lower_limits(of).await;
        }
        let limit = self.settings().pg_ctl_timeout.max(STANDBY_START_LIMIT);
        let raised = self.start(&StartAs::Standby(of), limit).await?;
        Ok(Ended {
            raised: Some(raised),
            follows: Some(of.clone()),
            ..JobEnd::Done.into()
        })
    }

    /// A member that is alone starts as a standby, too, before it leads again. Smaller limits than it had would wait for one more restart.
    async fn lower_limits(&self, of: &Upstream) {
        let Ok(control) = control::read(self.settings()).await else {
            return;
        };
        let way = StartAs::Standby(of);
        let layout = self.plan.layout(self.version, &way, Some(control.limits));
        let is_standby = directory::is_standby(&self.settings().data_dir);
        if control.state != ControlState::ShutDown || is_standby || layout.raised.is_empty() {
            return;
        }
        let arguments = self
            .plan
            .layout(self.version, &StartAs::Primary, None)
            .arguments;
        match single_user::lower_limits(self.settings(), &arguments).await {
            Ok(()) => tracing::info!("{} lowered", names_of(&layout.raised)),
            Err(error) => tracing::warn!(
                "{} can be lowered with one more restart only: {error}",
                names_of(&layout.raised)
            ),
        }
    }

    async fn restart_to_follow(&self, of: &Upstream) -> anyhow::Result<Ended> {
        if let Some(postmaster) = self.postmaster() {
            self.checkpoint_before_stop().await;
            let sessions = Sessions::Drained;
            self.stop_server(&postmaster, Mode::Fast, None, sessions, &mut ())
                .await?;
        }
        self.caller.known().starting(Event::OnRestart);
        self.start_standby(of).await
    }

    async fn restart(&self, limit: Duration, data: Data) -> anyhow::Result<Ended> {
        let standby = directory::is_standby(&self.settings().data_dir);
        if let Some(postmaster) = self.postmaster() {
            self.checkpoint_before_stop().await;
            let sessions = match data {
                // An older server's logical slots do not come along.
                Data::Upgraded if self.version.at_least(17) => Sessions::DrainedForUpgrade,
                Data::Present | Data::Restored | Data::Upgraded => Sessions::Drained,
            };
            self.stop_server(&postmaster, Mode::Fast, None, sessions, &mut ())
                .await?;
        }
        let exchanged = match data {
            Data::Present => Ok(()),
            Data::Restored => self.take_restored_files(),
            // The loop starts it, once the cluster knows whose successor these data are.
            Data::Upgraded => match self.upgrade().await {
                Ok(()) => {
                    self.caller.tell(&self.plan, Known::stopped);
                    return Ok(JobEnd::Done.into());
                }
                failed => failed,
            },
        };
        let way = match (&self.restart_upstream, standby) {
            (_, false) => StartAs::Primary,
            (Some(upstream), true) => StartAs::Standby(upstream),
            (None, true) => StartAs::AnyStandby,
        };
        self.caller.known().starting(Event::OnRestart);
        // With the files that it had, if the others could not be put in their place.
        let raised = self.start(&way, limit).await?;
        exchanged?;
        Ok(Ended {
            raised: Some(raised),
            ..JobEnd::Done.into()
        })
    }

    /// Reads the slots first: without them nothing is stopped (spec/postgres-management.md §11.6).
    async fn copy_slots(&self, from: &Upstream, slots: &[String]) -> anyhow::Result<Ended> {
        let settings = self.settings();
        let address = address_of(from).ok_or_else(|| anyhow!("no address to copy slots from"))?;
        let mut wanted = self.logical_slots.clone();
        wanted.retain(|name, _| slots.contains(name));
        let here = control::read(settings).await?;
        let reading = async {
            let copies = slot_copy::read(settings, self.version, &address, &wanted, &here).await?;
            slot_copy::await_replay(settings, &copies).await?;
            Ok::<_, slot_copy::CopyError>(copies)
        };
        let copies = tokio::time::timeout(COPY_LIMIT, reading)
            .await
            .with_context(|| {
                let limit = COPY_LIMIT.as_secs();
                format!(
                    "within {limit} s the WAL was not here, or not replayed up to what the slots' consumers have; the next try goes on"
                )
            })
            .and_then(|copies| Ok(copies?))
            .with_context(|| format!("read slots from {}", address.host))?;
        if copies.is_empty() {
            bail!(
                "nothing to copy on {} for the slots {}",
                address.host,
                slots.join(", ")
            );
        }
        if let Some(postmaster) = self.postmaster() {
            self.checkpoint_before_stop().await;
            let sessions = Sessions::Drained;
            self.stop_server(&postmaster, Mode::Fast, None, sessions, &mut ())
                .await?;
            self.caller.tell(&self.plan, Known::stopped);
        }
        self.caller.known().starting(Event::OnStart);
        let installed = match control::read(settings).await {
            Ok(here) => slot_copy::install(&settings.data_dir, &copies, &here).map_err(Into::into),
            Err(error) => Err(anyhow::Error::from(error)),
        };
        let way = match &self.restart_upstream {
            Some(upstream) => StartAs::Standby(upstream),
            None => StartAs::AnyStandby,
        };
        let limit = settings.pg_ctl_timeout.max(STANDBY_START_LIMIT);
        let raised = self.start(&way, limit).await?;
        tracing::info!(slots = ?installed?, "copied logical replication slots");
        Ok(Ended {
            raised: Some(raised),
            ..JobEnd::Done.into()
        })
    }

    async fn promote(&self, reporter: &Reporter) -> anyhow::Result<Ended> {
        let settings = self.settings();
        let postmaster = self
            .postmaster()
            .ok_or_else(|| anyhow!("PostgreSQL is not running"))?;
        // It has run when an earlier agent has told PostgreSQL already.
        let is_told = promotion::is_pending(&settings.data_dir);
        if let Some(command) = self.plan.effective.pre_promote.as_ref()
            && !is_told
        {
            hooks::run(
                "postgresql.pre_promote",
                command,
                &[],
                &[],
                Some(self.patience),
                std::future::pending::<()>(),
            )
            .await?;
        }
        let told = self.tell_citus(Phase::BeforePromote);
        let (cut, ()) = tokio::join!(self.cut_receiver(&postmaster), told);
        cut?;
        // The number of its timeline must be one that the archive does not have yet.
        write::limit_histories(settings, None)?;
        // The point of no return. Nothing may come between these checks and the signal.
        if !self.gate.pass() {
            bail!("cancelled; not promoting");
        }
        if !self.authority.holds(clock::now()) {
            bail!("the leader key is not ours any more; not promoting");
        }
        promote::promote(settings, &postmaster).await?;
        self.caller.tell(&self.plan, Known::promoted);
        // The loop looks again.
        reporter.send_modify(|_| {});
        let promoted = tokio::select! {
            promoted = promote::finished(settings, &postmaster) => promoted,
            never = conflicts::end_blockers(settings, self.version, &postmaster) => match never {},
            never = silent_archive::give_up(&postmaster, is_fetch) => match never {},
        };
        match promoted {
            Promoted::InProduction => {}
            Promoted::Exited => bail!("PostgreSQL ended while it was being promoted"),
        }
        let layout = self
            .plan
            .layout(self.version, &StartAs::RunningPrimary, None);
        write::write(settings, &layout.wanted)?;
        process::reload(&postmaster)?;
        self.supply_histories().await;
        Ok(Ended {
            divergence: Some(Divergence::Unchecked),
            ..JobEnd::Done.into()
        })
    }

    /// The other standbys may ask for the history of timelines that are not this cluster's.
    async fn supply_histories(&self) {
        let (recovery, _) = self
            .plan
            .recovery(self.version.first_of_major(), &Upstream::Nobody);
        let Some(command) = recovery.parameters.get("restore_command") else {
            return;
        };
        let supplying = skipped_history::supply(self.settings(), self.version, command);
        match tokio::time::timeout(HISTORIES_LIMIT, supplying).await {
            Ok(Ok(0)) => {}
            Ok(Ok(files)) => {
                tracing::info!(
                    "{files} history files of other timelines are kept for the standbys"
                );
            }
            Ok(Err(error)) => tracing::warn!("histories for the standbys: {error}"),
            Err(_) => tracing::warn!("histories for the standbys: the archive does not answer"),
        }
    }

    /// A standby that is promoted must not wait for its receiver to notice it (13+).
    async fn cut_receiver(&self, postmaster: &Postmaster) -> anyhow::Result<()> {
        if !self.version.at_least(13) {
            return Ok(());
        }
        let settings = self.settings();
        let mut layout = self.plan.layout(
            self.version,
            &StartAs::Standby(&Upstream::Nobody),
            control::read(settings).await.ok().map(|c| c.limits),
        );
        conflicts::forbid_delay(&mut layout.wanted.parameters);
        let rewrite = async {
            write::write(settings, &layout.wanted)
                .map(|_| ())
                .map_err(std::io::Error::other)
        };
        if !promote::cut_receiver(postmaster, rewrite).await? {
            tracing::warn!("the WAL receiver is still there; promoting anyway");
        }
        Ok(())
    }

    /// Whatever comes of it, the job goes on.
    pub(super) async fn tell_citus(&self, phase: Phase) {
        if let Some(notifier) = &self.citus {
            notifier.tell(phase).await;
        }
    }

    /// What the stopped server here has for this setting; `None`: nothing, or an empty text. The configuration of this node is not all that
    /// it reads: `custom_conf`, the original configuration file and `ALTER SYSTEM` have a say, too.
    async fn setting_of_server(&self, name: &str) -> Option<String> {
        let layout = self
            .plan
            .layout(self.version, &StartAs::RunningPrimary, None);
        let asked = match write::write(self.settings(), &layout.wanted) {
            Ok(_) => inquire::value_by_files(self.settings(), name)
                .await
                .map_err(anyhow::Error::from),
            Err(error) => Err(error.into()),
        };
        let value = asked.unwrap_or_else(|error| {
            tracing::warn!(
                "the server's files do not tell its {name}, taking the configured one: {error:#}"
            );
            let configured = layout.wanted.parameters.get(name);
            configured.unwrap_or_default().to_owned()
        });
        (!value.is_empty()).then_some(value)
    }

    /// The command that archives WAL, when archiving is on.
    async fn archive_command(&self) -> Option<String> {
        let mode = self.setting_of_server("archive_mode").await?;
        let is_on = crate::config::value::parse_bool(&Value::from(mode.as_str())) == Some(true);
        if !is_on && mode != "always" {
            return None;
        }
        self.setting_of_server("archive_command").await
    }

    /// Whoever continues from the archive of a cluster that has become a standby cluster needs its very last record too: with it no
    /// rewind is needed here later (spec/postgres-management.md §4.4).
    async fn archive_the_end(&self, limit: Duration, name: Last) {
        let Some(command) = self.archive_command().await else {
            return;
        };
        let settings = self.settings();
        let file = match control::read(settings).await {
            Ok(control) if control.state == ControlState::ShutDown => control.redo_wal_file,
            Ok(control) => {
                tracing::warn!(state = ?control.state, "the last WAL is not archived: PostgreSQL was not shut down cleanly");
                return;
            }
            Err(error) => {
                tracing::warn!("the last WAL is not archived: {error}");
                return;
            }
        };
        // An archive that stands still must not keep the cluster's only leader from coming back.
        let late = tokio::time::sleep(limit);
        match archive::archive_until(settings, self.version, &command, (&file, name), late).await {
            Ok(failed) if failed.is_empty() => {
                tracing::info!(file, "archived the WAL up to the shutdown checkpoint");
            }
            Ok(failed) => tracing::warn!(?failed, "the last WAL could not be archived"),
            Err(error) => tracing::warn!("the last WAL is not archived: {error}"),
        }
    }

    /// Hands the archive what this server wrote and did not archive any more: a new primary archives its own WAL only, so what is lost here
    /// is missing there for ever (spec/postgres-management.md §10.6).
    async fn archive_waiting(&self) {
        let waiting = match archive::not_archived(self.settings(), self.version) {
            Ok(waiting) if waiting.is_empty() => return,
            Ok(waiting) => waiting.len(),
            Err(error) => {
                return tracing::warn!("cannot tell what WAL waits for the archive: {error}");
            }
        };
        let Some(command) = self.archive_command().await else {
            // A library archives in a running server only.
            return tracing::warn!(
                "{waiting} WAL segments were not archived and will not be: archive_mode is off, or there is no archive_command"
            );
        };
        let late = tokio::time::sleep(ARCHIVE_LIMIT);
        match archive::archive_ready(self.settings(), self.version, &command, late).await {
            Ok(failed) if failed.is_empty() => {
                tracing::info!("archived {waiting} WAL segments that had waited for it");
            }
            Ok(failed) => tracing::warn!(segments = failed.len(), "WAL could not be archived"),
            Err(error) => tracing::warn!("cannot archive the WAL that waits: {error}"),
        }
    }

    async fn crash_recovery(&self) -> anyhow::Result<Ended> {
        directory::check_startable(&self.settings().data_dir)?;
        stop::bury(self.settings()).await;
        self.archive_waiting().await;
        single_user::recover(self.settings(), self.version, std::future::pending::<()>()).await?;
        Ok(JobEnd::Done.into())
    }

    /// Compares histories (spec/ha.md §15, spec/postgres-management.md §10.3).
    async fn check_divergence(&self, with: &Upstream) -> anyhow::Result<Ended> {
        let name = self.source_of(with)?;
        let address = address_of(with)
            .ok_or_else(|| anyhow!("{name} has no address to compare histories with"))?;
        let running = self.postmaster().is_some();
        let compared = comparison::check(self.settings(), self.version, &address, running).await;
        let divergence = match compared.verdict {
            Verdict::Same { reason } => {
                tracing::info!(leader = %name, "histories agree: {reason}");
                Divergence::Prefix { of: name }
            }
            Verdict::Diverged { reason } => {
                tracing::warn!(leader = %name, "histories have diverged: {reason}");
                Divergence::Diverged {
                    from: name,
                    detail: reason,
                }
            }
            Verdict::Undecided { reason } => {
                bail!("cannot compare histories with {name} yet: {reason}")
            }
        };
        let agrees = matches!(divergence, Divergence::Prefix { .. });
        let missing_wal = match running && agrees && compared.is_segments_behind {
            true => self.missing_wal(with).await,
            false => None,
        };
        Ok(Ended {
            divergence: Some(divergence),
            missing_wal,
            ..JobEnd::Done.into()
        })
    }

    /// Histories are compared while a standby does not stream. That it never will is the one reason that only the server's log has.
    async fn missing_wal(&self, leader: &Upstream) -> Option<Missing> {
        let source = self.restart_upstream.as_ref().unwrap_or(leader);
        let address = address_of(source)?;
        match missing_wal::look(self.settings(), self.version, &address).await {
            Ok(missing) => missing,
            Err(error) => {
                tracing::debug!(
                    "cannot tell whether the WAL is there that is needed next: {error}"
                );
                None
            }
        }
    }

    /// The command that brings WAL back from the archive. From 13 on pg_rewind runs it itself and takes it from the files of the server
    /// that it rewinds, where a former primary has none of those that a standby is given.
    async fn restore_command_for_rewind(&self, from: &Upstream) -> anyhow::Result<Option<String>> {
        let (recovery, _) = self.plan.recovery(self.version.first_of_major(), from);
        let command = recovery.parameters.get("restore_command");
        let Some(command) = command.filter(|command| !command.is_empty()) else {
            // Before 12 it is no setting of the server.
            return Ok(match self.version.at_least(12) {
                true => self.setting_of_server("restore_command").await,
                false => None,
            });
        };
        if self.version.at_least(13) {
            let mut layout = self
                .plan
                .layout(self.version, &StartAs::RunningPrimary, None);
            let parameters = &mut layout.wanted.parameters;
            parameters.set("restore_command", command);
            write::write(self.settings(), &layout.wanted)?;
        }
        Ok(Some(command.to_owned()))
    }

    async fn rewind(&self, from: &Upstream) -> anyhow::Result<Ended> {
        let settings = self.settings();
        let address = address_of(from).ok_or_else(|| anyhow!("no address to rewind from"))?;
        let credentials = settings.rewind_credentials(self.version);
        match rewind::source_is_ready(settings, self.version, &address).await {
            Ok(true) => {}
            Ok(false) => {
                bail!(
                    "{} has not written a checkpoint of its timeline yet",
                    self.source_of(from)?
                )
            }
            Err(error) => bail!(
                "{} is no source of a rewind now: {error}",
                self.source_of(from)?
            ),
        }
        if let Some(postmaster) = self.postmaster() {
            self.stop_server(&postmaster, Mode::Fast, None, Sessions::CutOff, &mut ())
                .await?;
            self.caller.tell(&self.plan, Known::stopped);
        }
        self.archive_waiting().await;
        let source = Conninfo::new(&address, credentials, &settings.database, self.version);
        let lines = passwords(&address, credentials);
        let (options, problems) = rewind::options(&self.plan.effective.rewind);
        for problem in problems {
            tracing::warn!("{problem}");
        }
        let restore_command = self.restore_command_for_rewind(from).await?;
        let request = RewindRequest {
            settings,
            version: self.version,
            source: &source,
            passwords: lines.as_ref(),
            options: &options,
            restore_command: restore_command.as_deref(),
        };
        tracing::info!(from = %self.source_of(from)?, "running pg_rewind");
        match rewind::run(&request, std::future::pending::<()>()).await {
            Ok(()) => {
                let of = self.source_of(from)?;
                Ok(Ended {
                    divergence: Some(Divergence::Prefix { of }),
                    ..JobEnd::Done.into()
                })
            }
            // It did not run: that says nothing about the directory.
            Err(
                error @ (RewindError::NoRoom { .. }
                | RewindError::OtherSystem { .. }
                | RewindError::NotRun(_)
                | RewindError::File(_)),
            ) => Err(error.into()),
            Err(error @ RewindError::Failed { for_good, .. }) => {
                let from = self.source_of(from)?;
                Ok(Ended {
                    divergence: Some(Divergence::RewindFailed { from, for_good }),
                    ..JobEnd::Failed(error.to_string()).into()
                })
            }
        }
    }

    fn source_of(&self, upstream: &Upstream) -> anyhow::Result<Source> {
        upstream
            .source()
            .ok_or_else(|| anyhow!("there is no server to compare histories with"))
    }

    async fn replace(
        &self,
        from: &Upstream,
        because: ReplaceReason,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        self.check_source(from, !because.on_request()).await?;
        if let Some(postmaster) = self.postmaster() {
            let limit = Some(Duration::from_secs(10));
            self.stop_server(
                &postmaster,
                Mode::Immediate,
                limit,
                Sessions::CutOff,
                &mut (),
            )
            .await?;
            self.caller.tell(&self.plan, Known::stopped);
        }
        // What was not copied or rewound to its end has torn segments.
        let data_dir = &self.settings().data_dir;
        if directory::incomplete(data_dir).is_none() && directory::half_rewound(data_dir).is_none()
        {
            self.archive_waiting().await;
        }
        self.copy_from(from, Some(because), reporter).await
    }
}

/// What the local replication host resolves to; nothing if that is a socket.
async fn local_addresses(settings: &Settings) -> Vec<std::net::IpAddr> {
    let LocalHost::Tcp(host) = settings.local_replication_host() else {
        return Vec::new();
    };
    let found = tokio::net::lookup_host((host.as_str(), settings.port)).await;
    found
        .map(|addresses| addresses.map(|address| address.ip()).collect())
        .unwrap_or_default()
}

/// Lines of the password file for a connection.
fn passwords(
    address: &crate::postgres::files::conninfo::Upstream,
    credentials: &crate::postgres::Credentials,
) -> Option<Secret> {
    let password = credentials
        .password
        .as_ref()
        .map(Secret::expose)
        .filter(|password| !password.is_empty())?;
    let lines = render::pgpass(
        &address.host,
        &address.port,
        credentials.username.as_deref().unwrap_or_default(),
        password,
    );
    Some(lines.into())
}
