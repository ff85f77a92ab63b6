//! Starts the agent from a checked configuration: the API, the passwords, the store and PostgreSQL, in that order.
//!
//! The API port opens before the store is reachable, and reports that state. Start-up waits out problems that may pass (`obstacle`).

mod creation;
mod own_recovery;
mod tasks;
mod volume;

use std::future::ready;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use anyhow::Context as _;
use howdah_api::{ApiSettings, StoreSlot};
use howdah_config::dynamic::{CACHE_FILE, Dynamic, SynchronousMode};
use howdah_config::secrets::Origin;
use howdah_config::{
    Config, Environment as _, IN_CONTAINER, Loaded, ProcessEnvironment, certificates,
};
use howdah_core::member_state::opening::Blocker;
use howdah_core::slots::Retention;
use howdah_core::types::Moment;
use howdah_init::Guard;
use howdah_member::agent::leadership::duplicate_name::Predecessor;
use howdah_member::agent::{Leftover, Responder, Startup};
use howdah_member::dcs::Identity;
use howdah_member::roll_call::Roll;
use howdah_member::server::LeftServer as _;
use howdah_member::task::{self, Task, ViewReceiver};
use howdah_peers::Client;
use howdah_postgres::directory::exchange::contents;
use howdah_postgres::directory::lock::DirectoryLock;
use howdah_postgres::directory::{self, DirectoryError};
use howdah_postgres::process::priority;
use howdah_postgres::{Settings, upgrade};
use howdah_stores::Store;
use howdah_support::clock;
use howdah_support::obstacle::{self, retry_while_transient};
use howdah_support::systemd::{Notice, Notifier};
use howdah_view::node::{CommandReceiver, CommandSender, NodeView, ViewSender};
use howdah_view::space::Volumes;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};

use super::instance::Instance;
use super::instance::effective::Effective;
use super::instance::plan::Plan;
use super::instance::server_files::ServerFiles;
use super::instance::serving_checks::{CheckSettings, HealthChecker};
use super::leadership::{duplicate_name, failsafe};
use super::tasks::variables::Variables;
use super::tasks::{membership, pooler};
use super::{Agent, End, Host, Signals, instance, leadership, roll_call};

/// How long systemd waits for the loop to begin. A member that needs longer waits for other hosts, and systemd would end it again and again.
const SYSTEMD_PATIENCE: std::time::Duration = std::time::Duration::from_secs(10);

/// Runs one node until its end. Must be called inside a `tokio::task::LocalSet`.
///
/// # Errors
/// Returns an error if the agent cannot start, for example because of the passwords, the port, a certificate or the store's settings, or because the
/// member's name is taken.
pub async fn start(loaded: Loaded, guard: Guard) -> anyhow::Result<End> {
    match run(loaded, guard).await {
        Err(error) if error.is::<Stopped>() => Ok(End::Clean),
        end => end,
    }
}

async fn run(mut loaded: Loaded, guard: Guard) -> anyhow::Result<End> {
    let config = &mut loaded.config;
    prepare_process(config, &guard);
    howdah_moving::task::prepare(config)?;
    // One listener lasts until the agent exits, so that no signal is lost between two listeners.
    let mut signals = Signals::new().context("listen for signals")?;
    let certificates = prepare_ports(config, &guard)?;
    let (api, commands) = open_api(config, &mut signals).await?;
    if let Some((production, generation)) = config.production.clone().zip(certificates) {
        let renewing =
            async move || certificates::keep(production.clone(), generation.clone()).await;
        task::start_worker(
            ViewReceiver::new(api.view.subscribe()),
            Task::CERTIFICATE_RENEWAL,
            renewing,
        );
    }
    let lock = take_volume(config, &mut signals).await?;
    howdah_backup::task::follow_archive(config);
    howdah_backup::task::configure(config);
    let mut settings = InitialSettings::read(config, &guard);

    let ready_anyway = tokio::spawn(async {
        tokio::time::sleep(SYSTEMD_PATIENCE).await;
        systemd_notifier().notify(Notice::Ready);
    });
    let joined = join_cluster(config, &settings, &api, commands, &guard, &mut signals).await?;
    let store = joined.store.clone();
    // The loop hears signals only between its turns, and a turn may be waiting for the store.
    let (mut stop, told) = (Signals::new()?, Arc::downgrade(&store));
    tokio::spawn(async move {
        stop.stop().await;
        told.upgrade().inspect(|store| store.expect_stop());
    });
    let awaiting = creation::await_cluster(
        config,
        &settings.effective.settings,
        &store,
        joined.roll.as_deref(),
    );
    unless_stopped(&mut signals, awaiting).await??;
    choose_binaries(config, &mut settings, &mut signals).await?;
    let variables = apply_variables(config, &settings, &joined, &mut signals).await?;
    let instance = open_instance(config, &settings, lock, &mut signals).await?;
    Box::pin(own_recovery::finish(
        config,
        &instance,
        (&store, &guard),
        &mut signals,
    ))
    .await?;
    let previous_variables = variables.previous.clone();
    let tasks = tasks::start(config, &settings, &api, &store, variables, &mut signals).await?;

    let server = settings.effective.settings.clone();
    let parts = Parts {
        loaded,
        settings,
        api,
        guard,
        signals,
        instance,
        tasks,
        previous_variables,
    };
    let (agent, mut host, commands, contradiction) = assemble(parts, joined);
    ready_anyway.abort();
    host.systemd.notify(Notice::Ready);
    let end = agent.run(&mut host, commands).await;

    drop(host);
    store.leave().await;
    if contradiction.is_finished() {
        roll_call::stop_server(&server).await;
        anyhow::bail!("{}", contradiction.await?);
    }
    Ok(end)
}

fn systemd_notifier() -> Notifier {
    Notifier::new(ProcessEnvironment.variables().remove("NOTIFY_SOCKET"))
}

/// A signal has asked the agent to stop before its loop began.
#[derive(Debug, thiserror::Error)]
#[error("asked to stop")]
struct Stopped;

async fn unless_stopped<T>(
    signals: &mut Signals,
    step: impl Future<Output = T>,
) -> Result<T, Stopped> {
    tokio::select! {
        done = step => Ok(done),
        () = signals.stop() => Err(Stopped),
    }
}

/// Tells init where the data is, and gives the agent its priority.
fn prepare_process(config: &Config, guard: &Guard) {
    if let Err(error) = guard.data_dir(&config.postgresql.data_dir) {
        tracing::warn!("{error}");
    }
    // Elsewhere, PostgreSQL may share its processors with applications, and must not give way to those.
    let is_container = ProcessEnvironment.variables().contains_key(IN_CONTAINER);
    let is_apart = is_container || (config.production.is_some() && priority::has_own_share());
    if is_apart && config.may_have_other_members() {
        priority::put_agent_first();
    }
}

/// Issues the production mode's certificates, and asks init for the router.
fn prepare_ports(
    config: &Config,
    guard: &Guard,
) -> anyhow::Result<Option<certificates::Generation>> {
    let issued = config
        .production
        .as_ref()
        .map(certificates::provide)
        .transpose()?;
    // The certificates are among the router's settings. With a move, only the dynamic configuration says whether it may run.
    if !howdah_core::moving::is_closed(&config.bootstrap.dcs) {
        super::settings::want_router(guard, config, &Dynamic::default());
    }
    Ok(issued)
}

/// The channels to the REST API, which is being served.
struct OpenApi {
    address: watch::Receiver<SocketAddr>,
    began: Moment,
    view: ViewSender,
    settings: watch::Sender<Arc<ApiSettings>>,
    commands: CommandSender,
    store: StoreSlot,
    client: Client,
}

async fn open_api(
    config: &Config,
    signals: &mut Signals,
) -> anyhow::Result<(OpenApi, CommandReceiver)> {
    let now = clock::now();
    let mut view = NodeView::starting(config.name.clone(), &config.scope, now);
    view.group = config.citus.as_ref().map(|citus| citus.group);
    view.volumes = Volumes::of(config);
    view.listed = howdah_view::listed::listed(config).into();
    let (view, views) = watch::channel(Arc::new(view));
    let (sender, commands) = mpsc::channel(64);
    let (api_settings, api_watch) = watch::channel(Arc::new(ApiSettings::from_config(config)));
    let slot: StoreSlot = Arc::new(OnceLock::new());
    let binding = retry_while_transient(|| {
        let (settings, views, sender) = (api_watch.clone(), views.clone(), sender.clone());
        howdah_api::bind(settings, views, sender, Arc::clone(&slot))
    });
    let bound = unless_stopped(signals, binding).await??;
    let api = OpenApi {
        address: bound.address(),
        began: now,
        view,
        settings: api_settings,
        commands: sender,
        store: slot,
        client: bound.client(),
    };
    tokio::spawn(bound.serve());
    Ok((api, commands))
}

/// Locks the data directory, and then completes the passwords, which are the first thing that is written to the volume.
async fn take_volume(config: &mut Config, signals: &mut Signals) -> anyhow::Result<DirectoryLock> {
    let lock = DirectoryLock::default();
    let (as_configured, _) = Effective::build(config, &Dynamic::default(), None);
    // Nothing is written before this, because the data directory may lie inside the user's cluster.
    let (seen, server) = (config.clone(), as_configured.settings.clone());
    let looking = spawn_blocking(move || {
        volume::examine(&seen, &server)?;
        anyhow::Ok(creation::forget_primarys_configuration(&seen)?)
    });
    unless_stopped(signals, looking).await???;
    let alone = retry_while_transient(|| {
        let (lock, settings) = (lock.clone(), as_configured.settings.clone());
        let runtime = Handle::current();
        // Use a separate thread, so that the API keeps answering if the volume hangs.
        let taking = spawn_blocking(move || runtime.block_on(alone(&lock, &settings)));
        async { Ok(taking.await??) }
    });
    unless_stopped(signals, alone).await??;
    unless_stopped(
        signals,
        super::jobs::free_temporary_files(&as_configured.settings),
    )
    .await?;
    let volume = retry_while_transient(|| ready(passwords(config)));
    let origin = unless_stopped(signals, volume).await??;
    tracing::info!("{origin}");
    Ok(lock)
}

/// The settings that hold until the store has been read.
struct InitialSettings {
    dynamic: Dynamic,
    effective: Effective,
    server_files: ServerFiles,
}

impl InitialSettings {
    fn read(config: &Config, guard: &Guard) -> InitialSettings {
        let initial = cached_dynamic(&config.postgresql.data_dir)
            .unwrap_or_else(|| config.bootstrap.dcs.clone());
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
        super::settings::want_router(guard, config, &dynamic);
        let (mut effective, warnings) = Effective::build(config, &dynamic, None);
        let mut server_files =
            ServerFiles::read(&effective.settings, effective.custom_conf.as_deref());
        server_files.apply_overrides(&mut effective, &config.bootstrap);
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        InitialSettings {
            dynamic,
            effective,
            server_files,
        }
    }
}

/// A member that has opened its store, and is the only one with its name.
struct Joined {
    store: Store,
    startup: Startup,
    predecessor: Predecessor,
    roll: Option<Rc<Roll>>,
    probe: Rc<instance::stall_probe::LocalProbe>,
    commands: CommandReceiver,
    /// The responder has been put between the API and the loop.
    answers_failsafe: bool,
    /// Ends, and notifies `contradicted`, when the listed members show that this member must stop.
    contradiction: Contradiction,
    contradicted: Rc<Notify>,
}

type Contradiction = JoinHandle<Blocker>;

async fn join_cluster(
    config: &Config,
    InitialSettings {
        dynamic, effective, ..
    }: &InitialSettings,
    api: &OpenApi,
    mut commands: CommandReceiver,
    guard: &Guard,
    signals: &mut Signals,
) -> anyhow::Result<Joined> {
    let view = &api.view;
    let identity = Identity {
        name: Some(config.name.clone()),
        base: config.base_path(),
        group: config.citus.as_ref().map(|citus| citus.group),
        ttl: dynamic.ttl,
        retry_timeout: dynamic.retry_timeout,
    };
    let guarded = howdah_init::enforces_earlier_deadline();
    let leftover = Leftover::of(
        leadership::leftover::LocalServer(&effective.settings),
        dynamic.ttl,
        dynamic.pause,
        guarded,
    );
    unless_stopped(signals, membership::set_stale_copy_aside(config))
        .await?
        .context("set an outdated copy of the embedded store aside")?;
    let roll = roll_call::begin(config, &effective.settings, &api.client, view, &api.store);
    let roll = unless_stopped(signals, roll).await??;
    // A server that still runs is waiting for its lease to be renewed.
    if roll.is_none() && !leadership::leftover::LocalServer(&effective.settings).runs() {
        unless_stopped(signals, membership::give_way_to_survivor(config)).await??;
    }
    let opening = roll_call::retry_start(view, async || {
        howdah_stores::open(config, identity.clone()).await
    });
    let store = unless_stopped(signals, opening).await??;
    if api.store.set(Arc::clone(&store)).is_err() {
        anyhow::bail!("the store was opened twice");
    }
    let responder = Responder::new(config.name.clone(), store.clone());
    let probe = Rc::new(instance::stall_probe::LocalProbe::default());
    let startup = Startup {
        probe: probe.clone(),
        failure_report: view.borrow().failure_report.clone(),
        me: config.name.clone(),
        scope: config.scope.clone(),
        instance: view.borrow().instance.clone(),
        began: api.began,
        store: store.clone(),
        peers: Rc::new(super::peers::RestPeers(api.client.keeping_connections())),
        init: Rc::new(guard.clone()),
        ledger: view.borrow().ledger.clone(),
        responder: responder.clone(),
    };
    let answers_failsafe =
        responder.open_early(dynamic.failsafe_mode, dynamic.ttl, leftover.as_ref());
    if answers_failsafe {
        view.send_modify(|view| {
            let mut next = (**view).clone();
            next.settings.failsafe_mode = true;
            next.settings.ttl = dynamic.ttl;
            *view = Arc::new(next);
        });
        commands = failsafe::spawn_responder(commands, responder);
    }
    let contradicted = Rc::new(Notify::new());
    let mut contradiction =
        tokio::task::spawn_local(roll_call::watch(roll.clone(), Rc::clone(&contradicted)));
    let predecessor = tokio::select! {
        blocker = &mut contradiction => anyhow::bail!("{}", blocker?),
        free = startup.ensure_unique_name(leftover) => free.map_err(anyhow::Error::msg)?,
        () = signals.stop() => {
            tracing::info!("asked to stop while waiting for the store");
            return Err(Stopped.into());
        }
    };
    Ok(Joined {
        store,
        startup,
        predecessor,
        roll,
        probe,
        commands,
        answers_failsafe,
        contradiction,
        contradicted,
    })
}

/// Switches to the binaries of the data's major version, if the configured ones are of another.
async fn choose_binaries(
    config: &mut Config,
    settings: &mut InitialSettings,
    signals: &mut Signals,
) -> Result<(), Stopped> {
    let programs = instance::programs::of_data(&settings.effective.settings);
    if let Some(programs) = unless_stopped(signals, programs).await? {
        config.postgresql.programs = Some(programs);
        settings.effective = Effective::build(config, &settings.dynamic, None).0;
        settings
            .server_files
            .apply_overrides(&mut settings.effective, &config.bootstrap);
    }
    Ok(())
}

/// Writes the cluster-wide variables that have changed since this member's last start to the store.
async fn apply_variables(
    config: &Config,
    settings: &InitialSettings,
    joined: &Joined,
    signals: &mut Signals,
) -> Result<Variables, Stopped> {
    let applying = async {
        let server = &settings.effective.settings;
        let mut variables = Variables::read(config, server, joined.store.clone()).await;
        if matches!(joined.predecessor, Predecessor::Known(_)) {
            variables.apply_before_start().await;
        }
        variables
    };
    unless_stopped(signals, applying).await
}

async fn open_instance(
    config: &Config,
    InitialSettings {
        dynamic, effective, ..
    }: &InitialSettings,
    lock: DirectoryLock,
    signals: &mut Signals,
) -> anyhow::Result<Instance> {
    let plan = Plan {
        me: config.name.clone(),
        slot: config.name.slot_name(),
        scope: config.scope.clone(),
        effective: effective.clone(),
        standby_cluster: dynamic.standby_cluster.clone(),
        name_at_source: howdah_config::name_at_source::of(config, &dynamic.document, &config.name),
        bootstrap: config.bootstrap.clone(),
        known_names: None,
        verdicts: Arc::default(),
        synchronous: dynamic.synchronous_mode != SynchronousMode::Off,
        is_paused: dynamic.pause,
        waits_for_standbys: false,
        is_quiet: false,
        standby_names: None,
        feedback: false,
        member_slots: instance::awaited_slots::MemberSlots::default(),
        sparse_wal: false,
        host_addresses: std::collections::BTreeMap::new(),
        citus: instance::plan::Citus::of(config),
        pooler_password: pooler::lookup_password(config),
        backup: config.backup.clone(),
    };
    let opened = unless_stopped(signals, Instance::open(plan, lock)).await;
    opened.inspect_err(|_| tracing::info!("asked to stop before PostgreSQL could be checked"))?
}

/// What the steps of the start have made.
struct Parts {
    loaded: Loaded,
    settings: InitialSettings,
    api: OpenApi,
    guard: Guard,
    signals: Signals,
    instance: Instance,
    tasks: tasks::Started,
    previous_variables: serde_json::Map<String, serde_json::Value>,
}

fn assemble(parts: Parts, joined: Joined) -> (Agent, Host, CommandReceiver, Contradiction) {
    let Parts {
        loaded,
        settings,
        api,
        guard,
        signals,
        instance,
        tasks,
        previous_variables,
    } = parts;
    let InitialSettings {
        dynamic,
        effective,
        server_files,
    } = settings;
    let Joined {
        store,
        startup,
        predecessor,
        mut commands,
        ..
    } = joined;
    let (config, view, client) = (&loaded.config, api.view, api.client);
    let scheduled_restart = match &predecessor {
        Predecessor::Known(Some(member)) => duplicate_name::published_restart(member),
        Predecessor::Known(None) | Predecessor::Unknown => None,
    };
    let settings =
        super::settings::core_settings(config, &dynamic, &effective, instance.rewindable());
    let checks = CheckSettings::of(&dynamic, &config.postgresql.data_dir);
    let watchdog = crate::host::watchdog::Watchdog::new(
        Box::new(crate::host::watchdog::HostDriver),
        leadership::watchdog::rules(&config.watchdog, dynamic.ttl, dynamic.loop_wait),
        howdah_init::watchdog_left_armed(),
    );
    if !joined.answers_failsafe {
        commands = failsafe::spawn_responder(commands, startup.responder.clone());
    }
    let (tags, addresses) = (config.tags.clone(), super::addresses(config));
    let mut agent = Agent::new(startup, &predecessor, settings, tags, addresses, watchdog);
    (agent.roll, agent.former_store) = (joined.roll, tasks.former_store);
    agent.store_check = tasks.store_check;
    let member = ViewReceiver::new(view.subscribe());
    let host = Host {
        systemd: systemd_notifier(),
        loaded,
        dynamic,
        applied: super::AppliedConfig {
            revision: None,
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
            member.clone(),
            client.clone(),
            agent.monitors.leader.forgotten(),
        ),
        client,
        replication: super::ReplicationTimes::default(),
        serving: HealthChecker::start(member, api.address, checks),
        health: super::health::Health::start(joined.probe),
        disk: instance::disk::Disk::default(),
        guard,
        task_settings: tasks.settings,
        view,
        scheduled_restart,
        reload_requested: false,
        signals,
        contradicted: joined.contradicted,
        frozen_commits: None,
        citus: tasks.citus,
        custody: tasks.custody,
        membership: tasks.membership,
        slots: instance::slots::Slots::default(),
        retention: Retention::default(),
        server_files,
    };
    (agent, host, commands, joined.contradiction)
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
fn passwords(config: &mut Config) -> anyhow::Result<Origin> {
    let place = &config.postgresql;
    if !place.data_dir.exists() {
        obstacle::writable(&place.data_dir)?;
    }
    let superusers = directory::roles::superusers(&place.data_dir);
    Ok(howdah_config::secrets::complete(
        config,
        superusers.as_ref(),
    )?)
}

fn cached_dynamic(data_dir: &Path) -> Option<serde_json::Map<String, serde_json::Value>> {
    let path = data_dir.join(CACHE_FILE);
    let text = std::fs::read_to_string(&path).ok()?;
    match serde_json::from_str(&text) {
        Ok(serde_json::Value::Object(map)) => Some(map),
        _ => {
            tracing::warn!("{} is unreadable and is ignored", path.display());
            None
        }
    }
}
