//! The last steps of a bootstrap. An interrupted bootstrap is discarded, so its server admits clients only once nothing is left to do.

use std::time::Duration;

use anyhow::Context as _;
use howdah_postgres::Settings;
use howdah_postgres::creation::citus;
use howdah_postgres::creation::provision::{self, PrivateServer};
use howdah_postgres::declared::Occasion;
use howdah_postgres::directory::{self, FillMethod};
use howdah_postgres::files::params::PendingRestart;
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::upkeep::pooler;

use super::JobContext;
use crate::host::instance::plan::StartAs;

/// The SQLSTATE class of logins that the access rules or a password refuse.
const REFUSED_LOGIN: &str = "28";

/// What has been added to the result of initdb. Scripts and imports come with the configured users.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InitialContents {
    None,
    Scripted,
    Imported,
}

impl JobContext {
    pub(super) fn first_start_limit(&self) -> Duration {
        self.settings().pg_ctl_timeout.max(Duration::from_secs(60))
    }

    /// Creates what a stopped new cluster still lacks, and starts its server for clients.
    pub(super) async fn set_up_and_open(
        &self,
        contents: InitialContents,
    ) -> anyhow::Result<PendingRestart> {
        let (settings, plan) = (self.settings(), &self.plan);
        let is_bare = contents == InitialContents::None;
        // A hook that was written for Patroni may connect by any of the server's addresses.
        if is_bare && plan.bootstrap.post_bootstrap.is_some() {
            directory::mark_incomplete(&settings.data_dir, FillMethod::Hook)?;
            let raised = self
                .start(&StartAs::Primary, self.first_start_limit())
                .await?;
            self.set_up(settings, contents).await?;
            return Ok(raised);
        }
        let needs_server = contents != InitialContents::Scripted
            || !plan.effective.extensions.creatable.is_empty()
            || !plan.bootstrap.declared.is_empty()
            || plan.pooler_password.is_some()
            || plan.citus.is_some();
        let private = match needs_server {
            true => Some(self.start_privately().await?),
            false => None,
        };
        self.set_up(
            private.as_ref().map_or(settings, |it| &it.settings),
            contents,
        )
        .await?;
        if let Some(postmaster) = self.postmaster() {
            stop::stop(settings, &postmaster, Mode::Fast, None, &mut ()).await?;
        }
        drop(private);
        let raised = self.open().await?;
        // The private server has its own access rules, so it does not show that the cluster's rules admit the agent.
        if is_bare && let Err(error) = provision::session(settings, &settings.database).await {
            if error.code().is_some_and(|it| it.starts_with(REFUSED_LOGIN)) {
                return Err(error).context("connect to the new cluster");
            }
            // Any other failure may pass, and clients may have committed already.
            tracing::warn!(
                "cannot connect to the new cluster: {error}. If this lasts, check the superuser's connection settings"
            );
        }
        Ok(raised)
    }

    /// Marks the data directory as complete, and then starts its server for clients.
    pub(super) async fn open(&self) -> anyhow::Result<PendingRestart> {
        directory::mark_complete(&self.settings().data_dir)?;
        let result = self
            .start(&StartAs::Primary, self.first_start_limit())
            .await;
        // A corrected `bootstrap` section applies only to a new directory, so one whose server has not come up may be deleted.
        if result.is_err()
            && self.postmaster().is_none()
            && let Err(error) =
                directory::mark_incomplete(&self.settings().data_dir, FillMethod::Bootstrap)
        {
            tracing::warn!("cannot mark the failed bootstrap: {error}");
        }
        result
    }

    async fn start_privately(&self) -> anyhow::Result<PrivateServer> {
        let private = PrivateServer::prepare(self.settings())?;
        let mut layout = self.layout_for_this_data(&StartAs::Primary, None);
        layout.arguments.extend(private.arguments.iter().cloned());
        // The stop must not wait for an archive. The WAL is kept, and the next server archives it.
        layout.arguments.push("--archive_command=".to_owned());
        // Tools connect once the log says that the server is ready, so this server must not say it.
        let mut silent = layout.clone();
        silent.arguments.push("--log_min_messages=fatal".to_owned());
        let limit = self.first_start_limit();
        match self.launch(&silent, limit).await {
            // PostgreSQL names an invalid setting at the same level, so the start is repeated to show the reason.
            Err(_) if self.postmaster().is_none() => self.launch(&layout, limit).await?,
            launched => launched?,
        }
        Ok(private)
    }

    /// Creates the users, extensions and roles that `contents` lack. `settings` describes how to reach the server.
    async fn set_up(&self, settings: &Settings, contents: InitialContents) -> anyhow::Result<()> {
        if contents == InitialContents::None {
            self.populate(settings, Occasion::BeforeScripts, true)
                .await?;
        }
        if contents != InitialContents::Imported {
            self.apply_declared(settings, Occasion::AfterScripts)
                .await?;
        }
        // This comes after the scripts, which may create the same extensions without IF NOT EXISTS.
        if let Some(application) = &self.plan.bootstrap.application {
            let names = &self.plan.effective.extensions.creatable;
            provision::extensions(settings, application, names).await;
        }
        // Poolers log in as soon as there is a primary. After a failure here, the leader tries again and reports it.
        if let Some(password) = &self.plan.pooler_password
            && let Ok(true) = pooler::provide_role(settings, password).await
        {
            tracing::info!("poolers look users up as the role {}", pooler::ROLE);
        }
        if let Some(group) = &self.plan.citus {
            let coordinator = group.coordinator.as_ref();
            let coordinator = coordinator.map(|(host, port)| (host.as_str(), *port));
            citus::set_up(settings, &group.database, coordinator)
                .await
                .with_context(|| format!("set up Citus in database {:?}", group.database))?;
        }
        Ok(())
    }
}
