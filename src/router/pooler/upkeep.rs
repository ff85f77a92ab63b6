//! Keeps PgBouncer's settings in line with the configuration, pg_hba.conf, renewed certificates, the number of pools and the password of its role.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_config::pooler::password_in_use;
use howdah_config::{Config, Loaded, secrets};
use howdah_core::backoff::Backoff;
use howdah_core::secret::Secret;
use howdah_core::types::Moment;
use howdah_postgres::upkeep::pooler::{PrimaryFacts, ROLE};
use howdah_support::silent_peers::SilentPeers;
use howdah_support::{causes, clock};
use howdah_view::production::clients::{BLOCKED_CLIENTS, BLOCKED_CLIENTS_REMEDY};

use super::access::Access;
use super::console::Console;
use super::instance::Instance;
use super::own_session::{self, Census, Passwords};
use super::program::{self, Program};
use super::server_key::LockedKey;
use super::settings::{Circumstances, PgBouncerSettings};
use super::{CHECK_INTERVAL, Listeners, Primary, Surroundings};

/// How often a pooler that has yet to start looks for its member's pg_hba.conf.
const RULES_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The first and the longest delay before a pooler that has yet to start tries its login again.
const LOGIN_BACKOFF: Backoff = Backoff::millis(100, 5000);
/// From this version on, PostgreSQL reports changes of `search_path`. Before, PgBouncer would accept the parameter and ignore it.
const REPORTS_SEARCH_PATH: u32 = 18;

/// Clients that wait for each other are logged again only after this long without any.
const QUIET_TIME: Duration = Duration::from_secs(60);

const LEAK_WARNING: &str = "the pooler does not reset server connections between clients: a client can run another's unnamed statement (lib/pq, pg8000) and get its settings. Use the router's port, or take server_reset_query_always out of pooler.parameters, which turns this into errors";

/// The sources of PgBouncer's settings.
pub(super) struct Upkeep {
    loaded: Loaded,
    surroundings: Surroundings,
    hangups: tokio::signal::unix::Signal,
    /// The member's rules as they were last read. They stay in force while its data is being replaced.
    access: Option<Access>,
    circumstances: Circumstances,
    /// The last key that had a passphrase, and what it was decrypted to.
    unlocked: Option<(LockedKey, Secret)>,
    /// The warnings that have been logged.
    warnings: Vec<String>,
    /// When a client last waited for another one to disconnect.
    blocked_at: Option<Moment>,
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
            circumstances: Circumstances::default(),
            unlocked: None,
            warnings: Vec::new(),
            blocked_at: None,
        }
    }

    /// Waits for SIGHUP, and reloads the configuration. An invalid one is logged and ignored.
    pub(super) async fn reloaded(&mut self) {
        self.hangups.recv().await;
        self.surroundings
            .counters
            .note(|it| it.refused_parameters.clear());
        match self.loaded.reload() {
            Ok(loaded) => self.loaded = loaded,
            Err(faults) => tracing::error!("the pooler keeps its settings: {faults}"),
        }
    }

    /// The settings that the sources call for, with the configured password.
    async fn wanted(&mut self) -> anyhow::Result<Built> {
        let (config, known) = (self.loaded.config.clone(), self.access.clone());
        let (is_member, circumstances) = (self.surroundings.is_member, self.circumstances.clone());
        // A disk that hangs must not stop this thread, which follows the primary.
        let reading = tokio::task::spawn_blocking(move || {
            let access = is_member
                .then(|| Access::read(&config, known.as_ref()))
                .flatten()
                .or(known);
            let built = password(&config)
                .and_then(|it| build(&config, access.as_ref(), it, &circumstances));
            (access, built)
        });
        let (access, built) = reading.await?;
        self.access = access;
        let mut built = built?;
        if let Some(locked) = built.locked_key.take() {
            let key = match &self.unlocked {
                Some((known, key)) if *known == locked => key.clone(),
                _ => locked.unlock().await?,
            };
            built.settings = built.settings.with_key(Some(key.clone()));
            self.unlocked = Some((locked, key));
        }
        Ok(built)
    }

    /// Like [`Upkeep::wanted`], for the PgBouncer that serves clients. Logs each new warning.
    async fn wanted_for_clients(
        &mut self,
        facts: &PrimaryFacts,
    ) -> anyhow::Result<PgBouncerSettings> {
        // Every member is taken to have a pooler. A router without a member knows of no other.
        let poolers = match self.surroundings.is_member {
            true => u32::try_from(*self.surroundings.members.borrow()).unwrap_or(u32::MAX),
            false => 1,
        };
        // PgBouncer keeps a limit that has left its file.
        let limits = &mut self.circumstances.role_limits;
        limits.values_mut().for_each(|it| *it = 0);
        limits.extend(facts.role_limits.clone());
        let usage = &mut self.circumstances.usage;
        (usage.connections, usage.poolers) = (facts.connections, poolers);
        let Built {
            settings,
            mut warnings,
            ..
        } = self.wanted().await?;
        warnings.extend(settings.leaks_sessions().then(|| LEAK_WARNING.to_owned()));
        for warning in warnings.iter().filter(|it| !self.warnings.contains(it)) {
            tracing::warn!("{warning}");
        }
        self.warnings = warnings;
        Ok(settings)
    }

    /// Reads what the pools use, and what others use if that matters. A figure that cannot be read stays as it was.
    async fn measure(&mut self, console: &mut Console, census: &mut Census) {
        let Ok(pools) = console.pools().await else {
            return;
        };
        let usage = &mut self.circumstances.usage;
        usage.pools = pools;
        if !usage.share(&self.loaded.config.pooler).needs_count() {
            usage.others = None;
        } else if let Ok(all) = census.take().await {
            usage.others = Some(all.saturating_sub(usage.held()));
        }
    }

    /// Tells the router and the agent about the settings in force.
    fn publish(&mut self, settings: &PgBouncerSettings) {
        let pooler = &self.loaded.config.pooler;
        let share = self.circumstances.usage.share(pooler);
        (self.surroundings.servers).set(share.limit(), !settings.shares_sessions());
        let is_blocking = share.has_blocked_clients();
        self.surroundings.counters.note(|counters| {
            counters.clients_limit = pooler.max_connections.into();
            counters.leaks_sessions = settings.leaks_sessions();
            counters.lost_rules.clone_from(&settings.rules().lost);
            counters.blocks_clients = is_blocking;
        });
        let now = clock::now();
        if is_blocking
            && (self.blocked_at.replace(now)).is_none_or(|at| now.since(at) >= QUIET_TIME)
        {
            tracing::warn!("{BLOCKED_CLIENTS}. {BLOCKED_CLIENTS_REMEDY}");
        }
    }

    /// What to start with. A member's pooler waits for its pg_hba.conf, which may forbid clients without TLS. Every pooler waits until it can log in,
    /// because its settings depend on the primary's.
    pub(super) async fn first_settings(&mut self, program: &Program) -> anyhow::Result<Start> {
        let is_member = self.surroundings.is_member;
        self.circumstances = Circumstances::default();
        self.wanted().await?;
        let mut has_said = false;
        while is_member && self.access.is_none() && !Access::is_decided(&self.loaded.config.pooler)
        {
            if !std::mem::replace(&mut has_said, true) {
                tracing::info!(
                    "the pooler waits until PostgreSQL has started here, because it follows this member's pg_hba.conf"
                );
            }
            tokio::time::sleep(RULES_POLL_INTERVAL).await;
            self.wanted().await?;
        }
        if !is_member {
            tracing::info!(
                "pg_hba.conf's rules about TLS and client addresses do not hold for clients of this pooler; set its own in pooler.parameters"
            );
        }
        let data_dir = is_member.then(|| self.loaded.config.postgresql.data_dir.clone());
        let place = data_dir.clone();
        let previous = tokio::task::spawn_blocking(move || password_in_use(&place?)).await?;
        let (facts, in_use) = self.await_login(program, previous).await?;
        if facts.has_lookup_database {
            self.try_lookup_database(program, &in_use).await?;
        }
        self.circumstances.limits_roles = program.can_limit_roles();
        self.circumstances.misses_resets =
            program.always_tracks_search_path() && !facts.version.at_least(REPORTS_SEARCH_PATH);
        // This is decided once, because a change restarts PgBouncer, and an upgrade must not disconnect its clients.
        self.circumstances.tracks_search_path =
            facts.version.at_least(REPORTS_SEARCH_PATH) && program.can_track_search_path();
        let wanted = self.wanted_for_clients(&facts).await?;
        self.publish(&wanted);
        Ok(Start {
            settings: wanted.with_password(&in_use),
            passwords: Passwords {
                in_use,
                configured: wanted.password().clone(),
                data_dir,
            },
            facts,
        })
    }

    /// Waits until the configured password or the `previous` one opens the role. Returns the primary's answer, and that password.
    async fn await_login(
        &mut self,
        program: &Program,
        previous: Option<Secret>,
    ) -> anyhow::Result<(PrimaryFacts, Secret)> {
        let mut wait = LOGIN_BACKOFF;
        loop {
            let wanted = self.wanted().await?.settings;
            let failure = match self.query_primary(program, &wanted).await? {
                Ok(facts) => return Ok((facts, wanted.password().clone())),
                Err(failure) => failure,
            };
            if let Some(previous) = previous.as_ref().filter(|it| *it != wanted.password())
                && let Ok(facts) = self
                    .query_primary(program, &wanted.with_password(previous))
                    .await?
            {
                tracing::info!(
                    "the pooler keeps its previous password until the leader sets the new one"
                );
                return Ok((facts, previous.clone()));
            }
            // The first attempts may come before the leader has made the role.
            if wait.is_about_to_level_off() {
                let failure = causes::line(&failure);
                tracing::warn!(
                    "the pooler stays closed until it can log in as {ROLE}; check pg_hba.conf and PATRONI_POOLER_PASSWORD, or in the production mode PATRONI_SECRET: {failure}"
                );
            }
            tokio::select! {
                () = tokio::time::sleep(wait.step()) => {},
                () = self.reloaded() => {}
            }
        }
    }

    /// Looks users up in the cluster's database for that, unless the pooler is kept out of it.
    async fn try_lookup_database(
        &mut self,
        program: &Program,
        password: &Secret,
    ) -> anyhow::Result<()> {
        self.circumstances.uses_lookup_database = true;
        let wanted = self.wanted().await?.settings.with_password(password);
        let Err(failure) = self.query_primary(program, &wanted).await? else {
            return Ok(());
        };
        self.circumstances.uses_lookup_database = false;
        tracing::warn!(
            "the pooler cannot log in to the database {ROLE}, so a lock in the database {} can hold up its logins; check pg_hba.conf, and restart: {}",
            self.loaded.config.local_database(),
            causes::line(&failure)
        );
        Ok(())
    }

    /// Asks the primary through a PgBouncer with these settings. The outer error says that PgBouncer refuses them.
    async fn query_primary(
        &self,
        program: &Program,
        settings: &PgBouncerSettings,
    ) -> anyhow::Result<anyhow::Result<PrimaryFacts>> {
        let trial = Instance::try_out(program, settings, self.surroundings.server).await?;
        let facts = own_session::query_primary(&trial, settings.password()).await;
        if facts.is_ok() {
            trial.leave().await;
        }
        Ok(facts)
    }

    /// Applies every change to the running PgBouncer, and keeps the pooler's own session open. Returns when a change needs a restart.
    pub(super) async fn maintain(&mut self, program: &Program, instance: &Instance, start: Start) {
        let (mut settings, mut passwords) = (start.settings, start.passwords);
        let (primary, facts) = (self.surroundings.primary.clone(), RefCell::new(start.facts));
        let surroundings = self.surroundings.clone();
        let attend = |passwords: &Passwords| {
            own_session::keep(instance, passwords.clone(), surroundings.clone(), &facts)
        };
        let mut census = Census::new(instance, &passwords.in_use);
        let mut session = std::pin::pin!(attend(&passwords));
        let (mut console, mut clients) = (instance.console(), SilentPeers::default());
        let mut looks_at_clients = false;
        // Settings that were refused are tried again only once they change, or on request.
        let mut last_seen = Some(settings.with_password(&passwords.configured));
        loop {
            let (mut is_requested, mut has_session_ended) = (false, false);
            tokio::select! {
                () = self.reloaded() => is_requested = true,
                () = &mut session => has_session_ended = true,
                () = surroundings.servers.reached() => {}
                () = tokio::time::sleep_until(clock::beat(CHECK_INTERVAL)) => {}
            }
            let checking = async {
                // Without a primary, every pool has waiting clients and no connection.
                if *primary.borrow() == Primary::Serves {
                    self.measure(&mut console, &mut census).await;
                    self.publish(&settings);
                }
                // Every other check is often enough. Without a server connection, a silent client holds nothing.
                looks_at_clients = !looks_at_clients;
                if looks_at_clients && !self.circumstances.usage.pools.is_empty() {
                    disconnect_silent(&settings, &mut clients, &mut console).await;
                }
                let facts = facts.borrow().clone();
                self.wanted_for_clients(&facts).await
            };
            let wanted = with_session(checking, &mut session, &mut has_session_ended).await;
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
                } else if self.query_primary(program, &wanted).await?.is_err() {
                    wanted = wanted.with_password(&passwords.in_use);
                }
                let needs_restart = wanted.need_restart(&settings);
                if !needs_restart && (is_requested || wanted != settings) {
                    instance
                        .apply(&wanted, (!is_requested).then_some(&settings))
                        .await?;
                    self.publish(&wanted);
                    passwords.in_use = wanted.password().clone();
                    settings = wanted;
                }
                anyhow::Ok(needs_restart)
            };
            match with_session(applying, &mut session, &mut has_session_ended).await {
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
                census = Census::new(instance, &passwords.in_use);
            }
        }
    }
}

/// Does some work while the pooler's own session goes on, because that must react at once to a primary that drains.
async fn with_session<T>(
    work: impl Future<Output = T>,
    session: &mut (impl Future<Output = ()> + Unpin),
    has_session_ended: &mut bool,
) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            () = &mut *session, if !*has_session_ended => *has_session_ended = true,
        }
    }
}

/// Disconnects the clients whose hosts have not answered for as long as the keepalive settings allow.
async fn disconnect_silent(
    settings: &PgBouncerSettings,
    clients: &mut SilentPeers,
    console: &mut Console,
) {
    let (Some(keepalive), Some(port)) = (settings.keepalive(), settings.listen().port) else {
        return;
    };
    let silent = clients.look(port, keepalive).await;
    if !silent.is_empty()
        && let Err(error) = console.disconnect(&silent).await
    {
        let error = causes::line(&error);
        tracing::warn!("the pooler cannot disconnect a client whose host does not answer: {error}");
    }
}

/// What a PgBouncer starts with.
pub(super) struct Start {
    pub(super) settings: PgBouncerSettings,
    passwords: Passwords,
    facts: PrimaryFacts,
}

/// Settings that may still need a key decrypted.
struct Built {
    settings: PgBouncerSettings,
    locked_key: Option<LockedKey>,
    /// About the rules of pg_hba.conf that do not hold with these settings.
    warnings: Vec<String>,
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

fn build(
    config: &Config,
    access: Option<&Access>,
    password: Secret,
    circumstances: &Circumstances,
) -> anyhow::Result<Built> {
    let mut pooler = config.pooler.clone();
    let mut warnings = access.map_or_else(Vec::new, |access| access.apply(&mut pooler));
    let rules = access.map(|it| it.translate(&pooler)).unwrap_or_default();
    warnings.extend(rules.warning());
    let (database, wait) = (config.local_database(), config.router.wait);
    let settings = PgBouncerSettings::new(&pooler, &database, wait, password, circumstances);
    let mut settings = settings
        .context("pooler.listen is not set")?
        .with_rules(rules);
    if let Some(production) = &config.production
        && let Some(own) = &production.own_host
    {
        settings = settings.among(&production.members, own);
    }
    Ok(Built {
        settings,
        locked_key: access
            .and_then(|access| access.locked_key(&pooler))
            .cloned(),
        warnings,
    })
}

/// Shows the configured settings to PgBouncer, for `--validate-config`. Returns warnings.
///
/// # Errors
/// PgBouncer refuses the settings.
pub async fn validate(config: &Config) -> anyhow::Result<Vec<String>> {
    if config.pooler.listen.is_none() {
        return Ok(Vec::new());
    }
    let (access, trial) = (Access::read(config, None), Circumstances::default());
    let built = build(config, access.as_ref(), Secret::new("unused"), &trial)?;
    let (mut settings, mut warnings) = (built.settings, built.warnings);
    if let Some(locked) = built.locked_key {
        settings = settings.with_key(locked.unlock().await.ok());
    }
    // Without a client, PgBouncer does not connect to its server.
    let nowhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let nowhere = Listeners {
        applications: nowhere,
        lookups: nowhere,
    };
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
