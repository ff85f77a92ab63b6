//! Starts the agent from a checked configuration: the API, the passwords, the store and PostgreSQL, in that order.
//!
//! The API port opens before the store is reachable, and reports that state. Start-up waits out problems that may pass (`obstacle`).

use std::future::ready;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use anyhow::Context as _;
use howdah_member::agent::leadership::duplicate_name::Predecessor;
use howdah_member::agent::{Leftover, Responder, Startup};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;

use crate::api;
use crate::clock;
use crate::config::dynamic::Dynamic;
use crate::config::{self, Config, Environment as _, Loaded};
use crate::init::Guard;
use crate::postgres::directory::exchange::contents;
use crate::postgres::directory::lock::DirectoryLock;
use crate::postgres::directory::{self, DirectoryError};
use crate::postgres::process::priority;
use crate::postgres::{Settings, upgrade};
use crate::stores::{self, Identity};
use crate::support::obstacle::{self, retry_while_transient};
use crate::tls::issued;
use crate::view::node::NodeView;

use super::instance::Instance;
use super::instance::effective::Effective;
use super::instance::plan::Plan;
use super::instance::server_files::ServerFiles;
use super::instance::serving::{CheckSettings, HealthChecker};
use super::leadership::{duplicate_name, failsafe};
use super::{Agent, End, Host};
use super::{instance, leadership, roll_call, tasks};

/// Runs one node until its end. Must be called inside a `tokio::task::LocalSet`.
///
/// # Errors
/// Returns an error if the agent cannot start, for example because of the passwords, the port, a certificate or the store's settings, or because the
/// member's name is taken.
pub async fn start(mut loaded: Loaded, guard: Guard) -> anyhow::Result<End> {
    let data_dir = loaded.config.postgresql.data_dir.clone();
    if let Err(error) = guard.data_dir(&data_dir) {
        tracing::warn!("{error}");
    }

    // Elsewhere, PostgreSQL may share its processors with applications, and must not give way to those.
    let is_container = config::ProcessEnvironment
        .variables()
        .contains_key(config::IN_CONTAINER);
    let is_apart =
        is_container || (loaded.config.production.is_some() && priority::has_own_share());
    if is_apart && loaded.config.may_have_other_members() {
        priority::put_agent_first();
    }
    howdah_moving::task::prepare(&mut loaded.config)?;
    // One listener lasts until the agent exits, so that no signal is lost between two listeners.
    let mut signals = super::Signals::new().context("listen for signals")?;
    if let Some(production) = loaded.config.production.clone() {
        let edition = issued::provide(&production)?;
        tokio::spawn(issued::keep(production, edition));
    }
    // The certificates are among the router's settings. With a move, only the dynamic configuration says whether it may run.
    if !crate::moving::is_closed(&loaded.config.bootstrap.dcs) {
        super::settings::want_router(&guard, &loaded.config, &Dynamic::default());
    }
    let now = clock::now();
    let mut view = NodeView::starting(loaded.config.name.clone(), &loaded.config.scope, now);
    view.group = loaded.config.citus.as_ref().map(|citus| citus.group);
    view.volumes = crate::view::space::Volumes::of(&loaded.config);
    let instance_id = view.instance.clone();
    let (view, views) = watch::channel(Arc::new(view));
    let (sender, commands) = mpsc::channel(64);
    let (api_settings, api_watch) =
        watch::channel(Arc::new(api::Settings::from_config(&loaded.config)));
    let slot: api::StoreSlot = Arc::new(OnceLock::new());
    let binding = retry_while_transient(|| {
        let (settings, views, sender) = (api_watch.clone(), views.clone(), sender.clone());
        api::bind(settings, views, sender, Arc::clone(&slot))
    });
    let bound = tokio::select! {
        bound = binding => bound?,
        () = signals.stop() => return Ok(End::Clean),
    };
    let (own_api, client) = (bound.address(), bound.client());
    tokio::spawn(bound.serve());

    // Take the directory lock before anything is written to the volume.
    let lock = DirectoryLock::default();
    let (as_configured, _) = Effective::build(&loaded.config, &Dynamic::default(), None);
    let alone = retry_while_transient(|| {
        let (lock, settings) = (lock.clone(), as_configured.settings.clone());
        let runtime = Handle::current();
        // Use a separate thread, so that the API keeps answering if the volume hangs.
        let taking = spawn_blocking(move || runtime.block_on(alone(&lock, &settings)));
        async { Ok(taking.await??) }
    });
    tokio::select! {
        alone = alone => alone?,
        () = signals.stop() => return Ok(End::Clean),
    }
    let volume = retry_while_transient(|| ready(passwords(&mut loaded.config)));
    let origin = tokio::select! {
        origin = volume => origin?,
        () = signals.stop() => return Ok(End::Clean),
    };
    tracing::info!("{origin}");
    api_settings.send_replace(Arc::new(api::Settings::from_config(&loaded.config)));
    if let Some(warning) = loaded.config.open_ports() {
        tracing::warn!("{warning}");
    }
    crate::backup::task::follow_archive(&mut loaded.config);
    let config = loaded.config.clone();
    crate::backup::task::configure(&config);

    let initial =
        cached_dynamic(&config.postgresql.data_dir).unwrap_or_else(|| config.bootstrap.dcs.clone());
    let dynamic = match Dynamic::read(&initial) {
        Ok((dynamic, warnings)) => {
            for warning in warnings {
                tracing::warn!("initial dynamic configuration: {warning}");
            }
            dynamic
        }
        Err(error) => {
            tracing::error!("{error}");
            Dynamic::default()
        }
    };
    super::settings::want_router(&guard, &config, &dynamic);
    let identity = Identity {
        name: Some(config.name.clone()),
        base: config.base_path(),
        group: config.citus.as_ref().map(|citus| citus.group),
        ttl: dynamic.ttl,
        retry_timeout: dynamic.retry_timeout,
    };
    let (mut effective, warnings) = Effective::build(&config, &dynamic, None);
    let mut server_files = ServerFiles::read(&effective.settings, effective.custom_conf.as_deref());
    server_files.apply_overrides(&mut effective, &config.bootstrap);
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    let guarded = crate::init::enforces_earlier_deadline();
    let leftover = Leftover::of(
        leadership::leftover::LocalServer(&effective.settings),
        dynamic.ttl,
        dynamic.pause,
        guarded,
    );
    tokio::select! {
        cleared = tasks::membership::set_stale_copy_aside(&config) => cleared.context("set an outdated copy of the embedded store aside")?,
        () = signals.stop() => return Ok(End::Clean),
    }
    let roll = tokio::select! {
        roll = roll_call::begin(&config, &effective.settings, &client, &view, &slot) => roll?,
        () = signals.stop() => return Ok(End::Clean),
    };
    let store = tokio::select! {
        store = roll_call::retry_start(&view, async || stores::open(&config, identity.clone()).await) => store?,
        () = signals.stop() => return Ok(End::Clean),
    };
    if slot.set(Arc::clone(&store)).is_err() {
        anyhow::bail!("the store was opened twice");
    }
    let responder = Responder::new(config.name.clone(), store.clone());
    let probe = Rc::new(instance::service::LocalProbe::default());
    let startup = Startup {
        probe: probe.clone(),
        verdict: view.borrow().verdict.clone(),
        me: config.name.clone(),
        scope: config.scope.clone(),
        instance: instance_id,
        began: now,
        store: store.clone(),
        peers: Rc::new(super::peers::RestPeers(client.keeping_connections())),
        init: Rc::new(guard.clone()),
        ledger: view.borrow().ledger.clone(),
        responder: responder.clone(),
    };
    let mut commands = commands;
    let answers_failsafe =
        responder.open_early(dynamic.failsafe_mode, dynamic.ttl, leftover.as_ref());
    if answers_failsafe {
        view.send_modify(|view| {
            let mut next = (**view).clone();
            next.settings.failsafe_mode = true;
            next.settings.ttl = dynamic.ttl;
            *view = Arc::new(next);
        });
        commands = failsafe::spawn_responder(commands, responder.clone());
    }
    let contradicted = Rc::new(tokio::sync::Notify::new());
    let mut contradiction =
        tokio::task::spawn_local(roll_call::watch(roll.clone(), Rc::clone(&contradicted)));
    let predecessor = tokio::select! {
        hindrance = &mut contradiction => anyhow::bail!("{}", hindrance?),
        free = startup.ensure_unique_name(leftover) => free.map_err(anyhow::Error::msg)?,
        () = signals.stop() => {
            tracing::info!("asked to stop while waiting for the store");
            return Ok(End::Clean);
        }
    };
    let scheduled_restart = match &predecessor {
        Predecessor::Known(Some(member)) => duplicate_name::published_restart(member),
        Predecessor::Known(None) | Predecessor::Unknown => None,
    };

    let programs = instance::programs::of_data(&effective.settings);
    let programs = tokio::select! {
        programs = programs => programs,
        () = signals.stop() => return Ok(End::Clean),
    };
    let (config, effective) = match programs {
        None => (config, effective),
        programs @ Some(_) => {
            loaded.config.postgresql.programs = programs;
            let (mut effective, _) = Effective::build(&loaded.config, &dynamic, None);
            server_files.apply_overrides(&mut effective, &loaded.config.bootstrap);
            (loaded.config.clone(), effective)
        }
    };

    let applying = async {
        let mut variables =
            tasks::variables::Variables::read(&config, &effective.settings, store.clone()).await;
        if matches!(predecessor, Predecessor::Known(_)) {
            variables.apply_before_start().await;
        }
        variables
    };
    let variables = tokio::select! {
        variables = applying => variables,
        () = signals.stop() => return Ok(End::Clean),
    };
    let previous_variables = variables.previous.clone();

    let plan = Plan {
        me: config.name.clone(),
        slot: config.name.slot_name(),
        scope: config.scope.clone(),
        effective: effective.clone(),
        standby_cluster: dynamic.standby_cluster.clone(),
        bootstrap: config.bootstrap.clone(),
        known_names: None,
        refused: Arc::default(),
        synchronous: dynamic.synchronous_mode != config::dynamic::SynchronousMode::Off,
        is_paused: dynamic.pause,
        waits_for_standbys: false,
        is_quiet: false,
        standby_names: None,
        feedback: false,
        member_slots: instance::awaited_slots::MemberSlots::default(),
        sparse_wal: false,
        host_addresses: std::collections::BTreeMap::new(),
        citus: instance::plan::Citus::of(&config),
        pooler_password: tasks::pooler::lookup_password(&config),
        backup: config.backup.clone(),
    };
    let instance = tokio::select! {
        instance = Instance::open(plan, lock) => instance?,
        () = signals.stop() => {
            tracing::info!("asked to stop before PostgreSQL could be checked");
            return Ok(End::Clean);
        }
    };
    let settings =
        super::settings::core_settings(&config, &dynamic, &effective, instance.rewindable());
    let checks = CheckSettings::of(&dynamic, &config.postgresql.data_dir);
    let (live_settings, live_watch) = watch::channel(effective.settings.clone());
    let live = tasks::live::start(live_watch);
    let (backup, backup_config) = watch::channel(config.backup.clone().map(Arc::new));
    let (pooler, pooler_password) = watch::channel(tasks::pooler::lookup_password(&config));
    let context = tasks::Context {
        view: view.subscribe(),
        settings: live_settings.subscribe(),
        commands: sender,
        client: client.clone(),
    };
    let (membership, former_store, store_check) = tokio::select! {
        former = tasks::membership::start(&config, context.clone()) => former,
        () = signals.stop() => return Ok(End::Clean),
    };
    let moves = howdah_moving::task::start(
        context.for_moves(),
        store.clone(),
        &config,
        dynamic.document.clone(),
        pooler_password.clone(),
    );
    tokio::task::spawn_local(tasks::pooler::provide(pooler_password, context.clone()));
    if config.production.is_some() {
        tokio::task::spawn_local(tasks::replication_role::provide(context.clone()));
    }
    tokio::task::spawn_local(tasks::copy::switch_effects(
        context.clone(),
        Arc::clone(&store),
    ));
    tokio::task::spawn_local(crate::clients::router::loopback::confirm_reloads(
        Arc::new(config.clone()),
        context.settings.clone(),
    ));
    tokio::task::spawn_local(variables.keep(context.clone()));
    tokio::task::spawn_local(tasks::certificates::follow(context.clone()));
    tokio::task::spawn_local(tasks::prewarm::keep_warm(context.clone()));
    tokio::task::spawn_local(tasks::statistics::recount_after_promotions(context.clone()));
    tasks::readings::start(&config, api_settings.subscribe(), context.clone());
    let custody = tasks::custody::start(context.clone());
    let (parameters, configured) = watch::channel(effective.parameters.clone());
    tokio::task::spawn_local(tasks::silent_clients::end_sessions(
        configured.clone(),
        context.clone(),
    ));
    let upgrades = tasks::upgrade::start(context.clone(), configured);
    if let Some(followed) = config.bootstrap.restore.clone().filter(|it| it.follow) {
        tokio::task::spawn_local(crate::backup::task::followed_stanza::watch(
            followed,
            context.for_backups(&view),
        ));
    }
    let backups =
        crate::backup::task::start(context.for_backups(&view), store.clone(), backup_config);
    view.send_modify(|view| {
        let mut next = (**view).clone();
        next.live = Some(live);
        next.backups = Some(backups);
        next.upgrades = Some(upgrades);
        next.moves = Some(moves);
        *view = Arc::new(next);
    });
    let watchdog = crate::host::watchdog::Watchdog::new(
        Box::new(crate::host::watchdog::HostDriver),
        leadership::watchdog::rules(&config.watchdog, dynamic.ttl, dynamic.loop_wait),
        crate::init::watchdog_left_armed(),
    );
    let leaving = Arc::clone(&store);
    if !answers_failsafe {
        commands = failsafe::spawn_responder(commands, responder.clone());
    }
    let citus = config
        .citus
        .as_ref()
        .map(|citus| tasks::citus::Citus::start(citus, &config.name, &store, context));
    let (tags, addresses) = (config.tags.clone(), super::addresses(&config));
    let mut agent = Agent::new(startup, &predecessor, settings, tags, addresses, watchdog);
    (agent.roll, agent.former_store) = (roll, former_store);
    agent.store_check = store_check;
    let mut host = Host {
        systemd: crate::support::systemd::Notifier::new(
            config::ProcessEnvironment
                .variables()
                .remove("NOTIFY_SOCKET"),
        ),
        loaded,
        dynamic,
        applied: super::AppliedConfig {
            revision: None,
            compared_initial_settings: false,
            previous_variables,
            warnings: Vec::new(),
            role: None,
            cached_document: None,
        },
        store,
        remote: instance::lineage::Remote::default(),
        missing_programs: super::log_dedup::LogDedup::default(),
        instance,
        job_thread: None,
        job_plan: None,
        replay_clearance: None,
        is_stopping: Default::default(),
        host_addresses: instance::host_addresses::HostAddresses::start(view.subscribe()),
        reconnection: instance::reconnect::ReceiverMonitor::new(
            client.clone(),
            agent.monitors.leader.forgotten(),
        ),
        client,
        replication: super::ReplicationTimes::default(),
        serving: HealthChecker::start(own_api, checks),
        health: super::health::Health::start(probe),
        disk: instance::disk::Disk::default(),
        guard,
        task_settings: super::TaskSettings {
            postgres: live_settings,
            api: api_settings,
            backup,
            pooler,
            held_sorter: crate::postgres::drain::HeldSorter::default(),
            parameters,
        },
        view,
        scheduled_restart,
        reload_requested: false,
        signals,
        contradicted,
        frozen_commits: leadership::frozen_commits::FrozenCommits::default(),
        citus,
        custody,
        membership,
        slots: instance::slots::Slots::default(),
        retention: crate::slots::Retention::default(),
        server_files,
    };
    host.systemd.notify(crate::support::systemd::Notice::Ready);
    let end = agent.run(&mut host, commands).await;
    drop(host);
    leaving.leave().await;
    if contradiction.is_finished() {
        roll_call::stop_server(&effective.settings).await;
        anyhow::bail!("{}", contradiction.await?);
    }
    Ok(end)
}

/// Locks the data directory for this agent, and finishes or abandons what an earlier agent left half done.
async fn alone(lock: &DirectoryLock, settings: &Settings) -> std::io::Result<()> {
    lock.take(settings).await?;
    let me = rustix::process::geteuid().as_raw();
    let access = directory::check_access(&settings.data_dir, me);
    // A wrong owner is reported later, when the data directory is checked.
    if !matches!(access, Err(DirectoryError::WrongOwner { .. })) {
        contents::resume(&settings.data_dir).map_err(std::io::Error::other)?;
    }
    let lost_and_found = std::fs::read_dir(settings.data_dir.join("lost+found"));
    if lost_and_found.is_err_and(|it| it.kind() == std::io::ErrorKind::PermissionDenied)
        && let Err(error) = directory::remove_lost_and_found(&settings.data_dir)
    {
        tracing::warn!("{error}");
    }
    if let Err(error) = upgrade::abandon(&settings.data_dir).await {
        tracing::error!("cannot remove the leftovers of an upgrade: {error}");
    }
    Ok(())
}

/// Completes the passwords. First checks that the data directory's location is writable, because generated passwords are stored beside it.
fn passwords(config: &mut Config) -> anyhow::Result<config::secrets::Origin> {
    let place = &config.postgresql;
    if !place.data_dir.exists() {
        obstacle::writable(&place.data_dir)?;
    }
    let superusers = directory::roles::superusers(&place.data_dir);
    Ok(config::secrets::complete(config, superusers.as_ref())?)
}

fn cached_dynamic(data_dir: &Path) -> Option<serde_json::Map<String, serde_json::Value>> {
    let path = data_dir.join(crate::config::dynamic::CACHE_FILE);
    let text = std::fs::read_to_string(&path).ok()?;
    match serde_json::from_str(&text) {
        Ok(serde_json::Value::Object(map)) => Some(map),
        _ => {
            tracing::warn!("{} is unreadable and is ignored", path.display());
            None
        }
    }
}
