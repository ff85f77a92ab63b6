//! Creates a new cluster with initdb or a custom method, and sets up its users and databases.

use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use howdah_backup::restore::end_of_archive;
use howdah_config::sample::FIXME;
use howdah_config::server_files;
use howdah_core::ha::observation::JobEnd;
use howdah_moving::import::Findings;
use howdah_postgres::creation::{bootstrap, provision, scripts};
use howdah_postgres::declared::Occasion;
use howdah_postgres::files::params::{Parameters, PendingRestart};
use howdah_postgres::files::write;
use howdah_postgres::process::start::Output;
use howdah_postgres::server::needs::Needs;
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::sql::Target;
use howdah_postgres::upkeep::copies;
use howdah_postgres::{Credentials, LocalHost, Settings, directory, operations, process};
use serde_json::Value;

use super::JobContext;
use super::opening::InitialContents;
use super::restore::DataOrigin;
use crate::host::instance::plan::{Layout, Restored, StartAs};
use crate::host::instance::server_files::ServerFiles;
use crate::host::job::Ended;

impl JobContext {
    pub(super) async fn bootstrap(&self) -> anyhow::Result<Ended> {
        self.for_import().rest_if_cancelled().await;
        let stop = async {
            if let Some(postmaster) = self.postmaster() {
                let limit = Some(Duration::from_secs(10));
                stop::stop(
                    self.settings(),
                    &postmaster,
                    Mode::Immediate,
                    limit,
                    &mut (),
                )
                .await?;
            }
            Ok(())
        };
        operations::bootstrap(self.settings(), Box::pin(self.create_cluster()), stop).await
    }

    async fn create_cluster(&self) -> anyhow::Result<Ended> {
        for warning in &self.plan.bootstrap.warnings {
            tracing::warn!("{warning}");
        }
        // A cluster that comes back from its own backups is not new, and nobody may be there to correct an entry.
        if let Some(restore) = self.own_backups().await? {
            return self.restore_cluster(&restore).await;
        }
        self.refuse_faulty_entries()?;
        let is_placeholder =
            |it: &&Credentials| it.password.as_ref().is_some_and(|it| it.expose() == FIXME);
        if let Some(user) = self.settings().users().find(is_placeholder) {
            let name = user.username.as_deref().unwrap_or("the superuser");
            bail!(
                "the password of {name} is {FIXME}, which is the sample configuration's placeholder; choose one under postgresql.authentication"
            );
        }
        if let Some(restore) = &self.plan.bootstrap.restore {
            return self.restore_cluster(restore).await;
        }
        self.create_empty().await
    }

    async fn create_empty(&self) -> anyhow::Result<Ended> {
        let ended = |raised, dynamic| Ended {
            raised: Some(raised),
            dynamic,
            ..JobEnd::Done.into()
        };
        let settings = self.settings();
        match &self.plan.bootstrap.custom {
            Some(section) => {
                let plan = &self.plan;
                bootstrap::custom(settings, &plan.bootstrap.method, section, &plan.scope).await?
            }
            None => {
                bootstrap::initdb(
                    settings,
                    &Value::Array(self.plan.bootstrap.initdb.clone()),
                    &self.plan.bootstrap.initdb_words,
                )
                .await?
            }
        }
        write::copy_to_config_dir(settings)?;
        if let Some(section) = &self.plan.bootstrap.custom {
            return Ok(ended(
                self.finish_custom(section, DataOrigin::Method).await?,
                None,
            ));
        }
        let hba_is_ours = self.plan.effective.pg_hba.is_some()
            || self.plan.effective.parameters.get("hba_file").is_some();
        if !hba_is_ours {
            let section = Value::Array(self.plan.bootstrap.initdb.clone());
            let words = &self.plan.bootstrap.initdb_words;
            let is_ours_to_say = self.plan.effective.pg_ident.is_none()
                && settings.superuser.password.is_some()
                && !bootstrap::names_authentication(&section, words);
            let mut own = self.hba_of_new_cluster();
            if is_ours_to_say && !self.plan.bootstrap.trusts_socket {
                bootstrap::identify_local_users(settings, self.version, &mut own)?;
            }
            bootstrap::append_hba(settings, &own)?;
        }
        let scripts = match &self.plan.bootstrap.scripts {
            Some(directory) => scripts::find(directory)?,
            None => Vec::new(),
        };
        // Tools written for the `postgres` image wait for the server's second start.
        let bootstrap = &self.plan.bootstrap;
        let has_initial_contents =
            bootstrap.official || bootstrap.import.is_some() || !scripts.is_empty();
        let imported = match has_initial_contents {
            true => self.initialize_contents(&scripts).await?,
            false => None,
        };
        let (configured, dynamic) = match &imported {
            Some(findings) => self.with_findings(findings)?,
            None => (self.clone(), None),
        };
        let contents = match (has_initial_contents, &imported) {
            (false, _) => InitialContents::None,
            (true, None) => InitialContents::Scripted,
            (true, Some(_)) => InitialContents::Imported,
        };
        let configured = configured.with_server_files()?;
        Ok(ended(configured.set_up_and_open(contents).await?, dynamic))
    }

    /// A copy of this `JobContext` whose plan includes what scripts have written into the server's files.
    fn with_server_files(&self) -> anyhow::Result<JobContext> {
        let mut plan = (*self.plan).clone();
        let custom = plan.effective.custom_conf.clone();
        write::take_over(self.settings(), custom.as_deref())?;
        let mut files = ServerFiles::read(self.settings(), custom.as_deref());
        files.apply_overrides(&mut plan.effective, &plan.bootstrap);
        let plan = Arc::new(plan);
        Ok(JobContext {
            plan,
            ..self.clone()
        })
    }

    /// The lines of pg_hba.conf after those of initdb.
    pub(super) fn hba_of_new_cluster(&self) -> Vec<String> {
        let Some(access) = &self.plan.bootstrap.access else {
            return self.plan.bootstrap.pg_hba.clone();
        };
        let encryption = self.plan.effective.parameters.get("password_encryption");
        // initdb chooses MD5 if its own rules ask for that.
        let written = server_files::read(&self.settings().config_file());
        let written = written.iter().rfind(|it| it.name == "password_encryption");
        let encryption = match encryption.or(written.map(|it| it.value.as_str())) {
            Some("scram-sha-256") => "scram-sha-256",
            None if self.version.at_least(14) => "scram-sha-256",
            // This method takes passwords of either form.
            _ => "md5",
        };
        let user = self.settings().replication.username.as_deref();
        access.lines(user.unwrap_or("all"), encryption)
    }

    /// Creates the initial contents on a temporary server that clients cannot reach, and then stops that server.
    async fn initialize_contents(&self, scripts: &[PathBuf]) -> anyhow::Result<Option<Findings>> {
        let closed = provision::PrivateServer::prepare(self.settings())?;
        let mut layout = self.layout_for_this_data(&StartAs::Primary, None);
        layout.arguments.extend(closed.arguments.iter().cloned());
        // No stanza is known yet, so the stop would wait for an archiver that fails. No backup needs this WAL.
        if self.plan.backup.is_some() {
            layout.arguments.push("--archive_mode=off".to_owned());
        }
        layout.output = Output::StandardOutput;
        self.launch(&layout, self.first_start_limit()).await?;
        let bootstrap = &self.plan.bootstrap;
        // Import first, so that the configured users and databases override the imported ones.
        let imported = match &bootstrap.import {
            Some(import) => {
                Some(Box::pin(self.for_import().import(import, &closed.settings)).await?)
            }
            None => None,
        };
        let official = bootstrap.official;
        let occasion = match imported {
            Some(_) => Occasion::ForeignData,
            None => Occasion::BeforeScripts,
        };
        self.populate(&closed.settings, occasion, !official).await?;
        let database = bootstrap.database.as_deref();
        let database = database.unwrap_or(&closed.settings.database);
        scripts::run(
            &closed.settings,
            database,
            scripts,
            official,
            &bootstrap.declared,
        )
        .await?;
        if official {
            self.add_replication_users(&closed.settings).await?;
        }
        if let Some(postmaster) = self.postmaster() {
            stop::stop(self.settings(), &postmaster, Mode::Fast, None, &mut ()).await?;
        }
        // Tools wait for exactly this line on standard output.
        let done = "\nPostgreSQL init process complete; ready for start up.\n";
        if let Err(error) = writeln!(std::io::stdout(), "{done}") {
            tracing::debug!(%error, "the standard output is not being read");
        }
        Ok(imported)
    }

    /// Creates the replication user after the scripts, which may themselves create a role of that name. A lone member needs no replication user, and
    /// leaves such a role as it is.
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
                    "the role {user} was created by a script and is left unchanged; to add members, set its password in PATRONI_REPLICATION_PASSWORD"
                );
                return Ok(());
            }
        }
        bootstrap::create_replication_users(session.client(), settings, self.version).await?;
        Ok(())
    }

    /// Creates the users and their databases, and runs the `post_bootstrap` hook (spec/postgres-management.md §7.4). `settings` describes how to
    /// reach the server at this stage. With `replicates`, the replication user is created too.
    pub(super) async fn populate(
        &self,
        settings: &Settings,
        occasion: Occasion,
        replicates: bool,
    ) -> anyhow::Result<()> {
        let session = Target::local(settings)
            .named("Patroni")
            .statement_limit(None)
            .connect()
            .await
            .context("connect to the new cluster")?;
        bootstrap::create_superuser(session.client(), settings).await?;
        if let Some(application) = &self.plan.bootstrap.application {
            provision::application_role(settings, application).await?;
        }
        // An entry may name the application's role, and may give the databases below their locale.
        self.apply_declared(settings, occasion).await?;
        if let Some(database) = &self.plan.bootstrap.database {
            provision::database(settings, database).await?;
        }
        if let Some(application) = &self.plan.bootstrap.application {
            provision::application_database(
                settings,
                application,
                self.for_import().new_move().is_some(),
            )
            .await?;
        }
        if let Some(command) = &self.plan.bootstrap.post_bootstrap {
            bootstrap::post_bootstrap(settings, command, self.version).await?;
        }
        if replicates {
            bootstrap::create_replication_users(session.client(), settings, self.version).await?;
        }
        Ok(())
    }

    /// Recovers the data that a custom method has supplied, with access from this machine only. Then configures the server like any other primary.
    pub(super) async fn finish_custom(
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
                .is_some_and(|value| howdah_config::value::parse_bool(value) == Some(true)),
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
        let mut layout = self.layout_for_this_data(&StartAs::Restored(&restored), None);
        // The data includes the original's subscriptions and scheduled jobs, which a copy must not run a second time.
        let is_of_move = matches!(origin, DataOrigin::Backup(it) if it.is_of_move);
        let is_copy =
            is_of_move || matches!(origin, DataOrigin::Backup(it) if !it.restore.replaces);
        // A timeline that reached the cluster's own archive from an incomplete recovery would pass for the newest state.
        let is_backup = matches!(origin, DataOrigin::Backup(_));
        if is_backup {
            layout.arguments.push("--archive_command=".to_owned());
        }
        if is_copy {
            layout.arguments.extend(copies::quiet(self.version));
        }
        // Pass no parameters, because the recovery replaces pg_hba.conf even if `hba_file` is set.
        let custom_conf = layout.wanted.custom_conf.is_some();
        write::back_up(settings, &Parameters::new(), custom_conf)?;
        // Wait without a time limit: the server may take long to accept a connection, because all WAL since the backup comes from the archive.
        let recovered = async {
            if restored.without_hot_standby(self.version) {
                self.recover_with_room(layout.clone()).await?;
            } else {
                self.spawn_postmaster(&layout).await?;
                self.end_of_recovery().await?;
            }
            match (origin, restore_command_without_target(section)) {
                (DataOrigin::Backup(recovered), _) => recovered.check(self).await?,
                (DataOrigin::Method, Some(command)) => {
                    end_of_archive::probe(settings, command).await?
                }
                (DataOrigin::Method, None) => {}
            }
            if is_of_move {
                howdah_moving::leftovers::remove(settings).await?;
            }
            // Disable subscriptions and scheduled jobs before the hook, which may enable them.
            if is_copy {
                copies::disable(settings).await?;
            }
            self.populate(settings, Occasion::ForeignData, true).await
        };
        let recovered = recovered.await;
        // Restore pg_hba.conf after a failure too: if `config_dir` is outside the data directory, the next attempt would find the file.
        write::restore_hba(settings)?;
        recovered?;

        // The restart ends the settings that only the recovery needed.
        let restart = restored.without_hot_standby(self.version)
            || is_backup
            || self.plan.effective.parameters.get("hba_file").is_some()
            || !layout.raised.is_empty();
        let postmaster = self
            .postmaster()
            .ok_or_else(|| anyhow!("PostgreSQL exited after recovery"))?;
        let raised = if restart {
            stop::stop(settings, &postmaster, Mode::Fast, None, &mut ()).await?;
            self.open().await?
        } else {
            let layout = self.layout_for_this_data(&StartAs::Primary, None);
            write::write(settings, &layout.wanted)?;
            // The reload admits clients, whose commits must survive an interruption.
            directory::mark_complete(&settings.data_dir)?;
            process::reload(&postmaster)?;
            layout.raised
        };
        Ok(raised)
    }

    /// Recovers with limits that are as high as the restored data needs.
    async fn recover_with_room(&self, mut layout: Layout) -> anyhow::Result<()> {
        let settings = self.settings();
        let mut needs = Needs::to_recover(settings).await;
        loop {
            needs.raise(settings, &mut layout.arguments).await;
            self.spawn_postmaster(&layout).await?;
            let ended = self.end_of_recovery().await;
            if ended.is_ok() || !needs.grow(settings).await {
                return ended;
            }
        }
    }

    /// Waits for the recovery to end, without a time limit.
    async fn end_of_recovery(&self) -> anyhow::Result<()> {
        tracing::info!("waiting for end of recovery after bootstrap");
        loop {
            if self.postmaster().is_none() {
                bail!("PostgreSQL exited during recovery; see its log output above");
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
}

/// Returns the `restore_command` of a custom bootstrap, if it has no recovery target.
fn restore_command_without_target(section: &serde_json::Map<String, Value>) -> Option<&str> {
    let recovery = section.get("recovery_conf")?.as_object()?;
    let is_target = |name: &str| {
        name.starts_with("recovery_target")
            && !["recovery_target_timeline", "recovery_target_action"].contains(&name)
    };
    let command = recovery.get("restore_command")?.as_str()?;
    let is_endless = !recovery.keys().any(|name| is_target(name));
    (is_endless && !command.trim().is_empty()).then_some(command)
}

/// The addresses that the local replication host resolves to. Empty if that host is a socket.
async fn local_addresses(settings: &Settings) -> Vec<std::net::IpAddr> {
    let LocalHost::Tcp(host) = settings.local_replication_host() else {
        return Vec::new();
    };
    let found = tokio::net::lookup_host((host.as_str(), settings.port)).await;
    found
        .map(|addresses| addresses.map(|address| address.ip()).collect())
        .unwrap_or_default()
}
