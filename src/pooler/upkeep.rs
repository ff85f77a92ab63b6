//! Keeps PgBouncer's settings in line with the configuration, pg_hba.conf, renewed certificates and the password of its role.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail};

use crate::config::pooler::password_in_use;
use crate::config::{Config, Loaded, Secret, secrets};
use crate::{causes, clock};

use super::access::Access;
use super::instance::Instance;
use super::own_session::{self, Passwords};
use super::program::{self, Program};
use super::settings::Settings;
use super::{CHECK_INTERVAL, Surroundings};

/// How often a pooler that has yet to start looks for its member's pg_hba.conf.
const RULES_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The sources of PgBouncer's settings.
pub(super) struct Upkeep {
    loaded: Loaded,
    surroundings: Surroundings,
    hangups: tokio::signal::unix::Signal,
    /// The member's rules as they were last read. They stay in force while its data is being replaced.
    access: Option<Access>,
    /// The warnings that have been logged.
    warnings: Vec<String>,
}

impl Upkeep {
    pub(super) fn new(
        loaded: Loaded,
        surroundings: Surroundings,
        hangups: tokio::signal::unix::Signal,
    ) -> Upkeep {
        Upkeep {
            loaded,
            surroundings,
            hangups,
            access: None,
            warnings: Vec::new(),
        }
    }

    /// Waits for SIGHUP, and reloads the configuration. An invalid one is logged and ignored.
    pub(super) async fn reloaded(&mut self) {
        self.hangups.recv().await;
        match self.loaded.reload() {
            Ok(loaded) => self.loaded = loaded,
            Err(faults) => tracing::error!("the pooler keeps its settings: {faults}"),
        }
    }

    /// The settings that the sources call for, with the configured password.
    async fn wanted(&mut self) -> anyhow::Result<Settings> {
        let (config, known) = (self.loaded.config.clone(), self.access.clone());
        let is_member = self.surroundings.is_member;
        // A disk that hangs must not stop this thread, which follows the primary.
        let reading = tokio::task::spawn_blocking(move || {
            let access = is_member.then(|| Access::read(&config)).flatten().or(known);
            let built = password(&config).and_then(|it| build(&config, access.as_ref(), it));
            (access, built)
        });
        let (access, built) = reading.await?;
        self.access = access;
        let (settings, warnings) = built?;
        for warning in warnings.iter().filter(|it| !self.warnings.contains(it)) {
            tracing::warn!("{warning}");
        }
        self.warnings = warnings;
        Ok(settings)
    }

    /// The settings to start with. A member's pooler waits for its pg_hba.conf, which may forbid clients without TLS.
    pub(super) async fn first_settings(
        &mut self,
        program: &Program,
    ) -> anyhow::Result<(Settings, Passwords)> {
        let is_member = self.surroundings.is_member;
        let mut wanted = self.wanted().await?;
        let mut has_said = false;
        while is_member && self.access.is_none() && !Access::is_decided(&self.loaded.config.pooler)
        {
            if !std::mem::replace(&mut has_said, true) {
                tracing::info!(
                    "the pooler waits until PostgreSQL has started here, because it follows this member's pg_hba.conf"
                );
            }
            tokio::time::sleep(RULES_POLL_INTERVAL).await;
            wanted = self.wanted().await?;
        }
        if !is_member {
            tracing::info!(
                "pg_hba.conf's rules about TLS and client addresses do not hold for clients of this pooler; set its own in pooler.parameters"
            );
        }
        let data_dir = is_member.then(|| self.loaded.config.postgresql.data_dir.clone());
        let place = data_dir.clone();
        let previous = tokio::task::spawn_blocking(move || password_in_use(&place?)).await?;
        let configured = wanted.password().clone();
        if let Some(previous) = previous.filter(|previous| *previous != configured) {
            let earlier = wanted.with_password(&previous);
            if !self.logs_in(program, &wanted).await? && self.logs_in(program, &earlier).await? {
                tracing::info!(
                    "the pooler keeps its previous password until the leader sets the new one"
                );
                wanted = earlier;
            }
        }
        let in_use = wanted.password().clone();
        self.surroundings
            .counters
            .set_limit(self.loaded.config.pooler.max_connections);
        Ok((
            wanted,
            Passwords {
                in_use,
                configured,
                data_dir,
            },
        ))
    }

    /// Whether a PgBouncer with these settings can log in to the server. Fails if it refuses them.
    async fn logs_in(&self, program: &Program, settings: &Settings) -> anyhow::Result<bool> {
        let trial = Instance::try_out(program, settings, self.surroundings.server).await?;
        Ok(own_session::logs_in(&trial, settings.password()).await)
    }

    /// Applies every change to the running PgBouncer, and keeps the pooler's own session open. Returns when a change needs a restart.
    pub(super) async fn maintain(
        &mut self,
        program: &Program,
        instance: &Instance,
        mut settings: Settings,
        mut passwords: Passwords,
    ) {
        let primary = self.surroundings.primary.clone();
        let attend =
            |passwords: &Passwords| own_session::keep(instance, passwords.clone(), primary.clone());
        let mut session = std::pin::pin!(attend(&passwords));
        // Settings that were refused are tried again only once they change, or on request.
        let mut last_seen = Some(settings.with_password(&passwords.configured));
        loop {
            let (mut is_requested, mut has_session_ended) = (false, false);
            tokio::select! {
                () = self.reloaded() => is_requested = true,
                () = &mut session => has_session_ended = true,
                () = tokio::time::sleep_until(clock::beat(CHECK_INTERVAL)) => {}
            }
            let wanted = self.wanted().await;
            let is_new = wanted.as_ref().ok() != last_seen.as_ref();
            if !(is_new || is_requested || has_session_ended) {
                continue;
            }
            last_seen = wanted.as_ref().ok().cloned();
            let before = passwords.clone();
            let applying = async {
                let mut wanted = wanted?;
                passwords.configured = wanted.password().clone();
                if passwords.configured == passwords.in_use {
                    Instance::try_out(program, &wanted, self.surroundings.server).await?;
                } else if !self.logs_in(program, &wanted).await? {
                    wanted = wanted.with_password(&passwords.in_use);
                }
                let needs_restart = wanted.need_restart(&settings);
                if !needs_restart && (is_requested || wanted != settings) {
                    instance.reload(&wanted)?;
                    self.surroundings
                        .counters
                        .set_limit(self.loaded.config.pooler.max_connections);
                    passwords.in_use = wanted.password().clone();
                    settings = wanted;
                }
                anyhow::Ok(needs_restart)
            };
            match applying.await {
                Ok(true) => {
                    return tracing::info!("restarting the pooler to apply its new settings");
                }
                Ok(false) => {}
                Err(error) => {
                    tracing::error!("the pooler keeps its settings: {}", causes::line(&error))
                }
            }
            if has_session_ended || passwords != before {
                session.set(attend(&passwords));
            }
        }
    }
}

fn password(config: &Config) -> anyhow::Result<Secret> {
    let replication = &config.postgresql.authentication.replication.password;
    let kept = || secrets::kept_replication(&config.postgresql.data_dir);
    let replication = replication.clone().or_else(kept);
    let Some(password) = config.pooler.password(replication.as_ref()) else {
        bail!(
            "PATRONI_POOLER_PASSWORD is not set, and there is no replication password to derive it from"
        );
    };
    Ok(password)
}

/// Returns the settings, and warnings about the rules of pg_hba.conf that do not hold with them.
fn build(
    config: &Config,
    access: Option<&Access>,
    password: Secret,
) -> anyhow::Result<(Settings, Vec<String>)> {
    let mut pooler = config.pooler.clone();
    let warnings = access.map(|access| access.apply(&mut pooler));
    let settings = Settings::new(
        &pooler,
        &config.local_database(),
        config.router.wait,
        password,
    );
    Ok((
        settings.context("pooler.listen is not set")?,
        warnings.unwrap_or_default(),
    ))
}

/// Shows the configured settings to PgBouncer, for `--validate-config`. Returns warnings.
///
/// # Errors
/// PgBouncer refuses the settings.
pub(crate) async fn validate(config: &Config) -> anyhow::Result<Vec<String>> {
    if config.pooler.listen.is_none() {
        return Ok(Vec::new());
    }
    let (settings, mut warnings) =
        build(config, Access::read(config).as_ref(), Secret::new("unused"))?;
    // Without a client, PgBouncer does not connect to its server.
    let nowhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let tried = match program::find().await {
        Ok(program) => Instance::try_out(&program, &settings, nowhere)
            .await
            .map(drop),
        Err(error) => Err(error),
    };
    match tried.map_err(|error| causes::line(&error)) {
        Ok(()) => {}
        // PgBouncer says this only after it has accepted its settings.
        Err(error) if error.contains("should not run as root") => {}
        Err(error) if error.contains("cannot load config file") => {
            bail!("pooler.parameters: {error}")
        }
        // The program or a certificate may be installed later, or be readable only for the daemon's user.
        Err(error) => warnings.push(format!("pooler: {error}")),
    }
    Ok(warnings)
}
