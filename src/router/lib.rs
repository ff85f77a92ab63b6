//! A TCP router with one address that follows the primary and one for the replicas. It learns of a failover as soon as the members do.
//!
//! The router is a separate process. Beside an agent, init starts and restarts it. It keeps running while the agent is down, and never delays
//! anything that keeps the lease. It has two threads. The main thread receives the members' reports (`follow`) and computes the routes (`routing`,
//! which is pure). The other thread only forwards connections (`forward`).
//!
//! Traffic passes through unchanged, with two exceptions on unencrypted connections (`protocol`). The refusal of a server that is starting or
//! stopping is withheld from a new client while another server may become available. A client that loses its server is sent the reason.

mod cancel;
mod client_rules;
mod counters;
mod follow;
mod forward;
pub mod hba;
mod loopback;
mod partition;
pub mod pooler;
mod protocol;
mod routing;
mod session;
mod source;
mod status;
mod stopping;
mod table;
mod tcp_health;

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use howdah_config::{Config, Environment, Fault, Faults, HostPort, Loaded, Purpose, certificates};
use howdah_member::dcs::Identity;
use howdah_peers::{Client, ClientSettings};
use howdah_support::silent_peers::Keepalive;
use howdah_support::{causes, clock, listen, telemetry};
use hyper::Method;
use rustix::net::sockopt;
use rustix::process::{Resource, Signal, getrlimit, set_parent_process_death_signal, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};

use self::pooler::{Listeners, Pooler, Primary, Surroundings};
use counters::LiveCounters;
use follow::Follower;
use forward::{Forwarder, Limits};
use routing::{Port, Rules};
use status::{RoutingSummary, Status};

/// The file descriptors that are reserved for everything except sessions.
const RESERVED_DESCRIPTORS: usize = 128;
/// How often the counters are checked for changes to send to the agent.
const COUNTERS_CHECK_INTERVAL: Duration = clock::BEAT.saturating_mul(4);
/// Unchanged counters are sent again after this many checks.
const COUNTERS_RESEND_CHECKS: u32 = 8;
/// The router's `oom_score_adj`. When memory is short, the kernel kills the router before PostgreSQL and the agent.
const OOM_SCORE_ADJ: &str = "500";

/// Returns a hash of the settings of the router beside an agent, or `None` if no router is configured. If it changes, the router must be restarted.
/// With a pooler, a space and a hash of the pooler's settings follow. A change in that part needs only a SIGHUP.
#[must_use]
pub fn fingerprint(config: &Config) -> Option<String> {
    use std::hash::{DefaultHasher, Hash, Hasher as _};
    fn hash(text: impl Hash) -> String {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        format!("{:016x}", hasher.finish())
    }
    let (router, rest, pooler) = (&config.router, &config.restapi, &config.pooler);
    let mut own = format!(
        "{:?}",
        (&config.scope, router, &rest.listen, &rest.certfile)
    );
    if pooler.listen.is_none() {
        return router.is_wanted().then(|| hash(own));
    }
    own.push_str(" with a pooler");
    let replication = &config.postgresql.authentication.replication;
    let password = pooler.password(replication.password.as_ref());
    let password = password.as_ref().map(howdah_core::secret::Secret::expose);
    let files = pooler
        .parameters
        .iter()
        .filter(|(name, _)| name.ends_with("_file"));
    // Certificates are renewed in place.
    let files: Vec<_> = files
        .map(|(_, path)| {
            std::fs::metadata(path)
                .and_then(|file| file.modified())
                .ok()
        })
        .collect();
    let pooler = format!("{pooler:?} {files:?} {}", config.local_database());
    Some(format!("{} {}", hash(own), hash((pooler, password))))
}

/// Runs the router of a member until it is told to stop, or until init is gone. After SIGTERM, its clients get time to finish.
///
/// # Errors
/// Fails with [`config::Faults`] if the configuration is invalid, and with another error if a port cannot be bound.
pub fn beside_agent(path: Option<&Path>, environment: &dyn Environment) -> anyhow::Result<()> {
    // Without init, the router must free its ports at once for the next one.
    set_parent_process_death_signal(Some(Signal::INT))?;
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
        tracing::debug!("/proc/self/oom_score_adj: {error}");
    }
    let loaded = Config::load_for(Purpose::Client, path, environment)?;
    let mut config = loaded.config.clone();
    // Only the agent writes to the log file.
    config.log.dir = None;
    let seeds = BTreeSet::from([config.local_api_url()]);
    let agent = config.local_api_url();
    run(&config, &config.router, seeds, Some(agent), loaded)
}

/// `howdah router`: runs a router without a member until it is told to stop. It finds the cluster as `patronictl` does, or through the REST API of the
/// configured members.
pub fn alone(path: Option<&Path>, environment: &dyn Environment) -> anyhow::Result<()> {
    let loaded = Config::load_for(Purpose::Router, path, environment)?;
    let config = loaded.config.clone();
    let mut settings = config.router.clone();
    if !settings.is_wanted() {
        let host = if environment.needs_ipv6(settings.members.clone()) {
            "*"
        } else {
            "0.0.0.0"
        };
        let everywhere = |port| HostPort {
            host: host.to_owned(),
            port: Some(port),
        };
        settings.listen = Some(everywhere(5000));
        settings.replica_listen = Some(everywhere(5001));
    }
    if settings.members.is_empty() && config.scope.is_empty() {
        let reason = "is required: the name of the cluster, or set PATRONI_ROUTER_MEMBERS";
        return Err(Faults(vec![Fault::new("PATRONI_SCOPE", reason)]).into());
    }
    let replication = &config.postgresql.authentication.replication.password;
    if config.pooler.listen.is_some() && config.pooler.password(replication.as_ref()).is_none() {
        let fault = match config.local.0.contains_key("members") {
            true => Fault::new(
                "PATRONI_SECRET",
                "is required for a pooler in the production mode: give this router the members' secret, for example with PATRONI_SECRET_FILE",
            ),
            false => Fault::new(
                "PATRONI_POOLER_PASSWORD",
                "is required: set it as on the members, which use it to create the role that looks up users. In the production mode, set PATRONI_MEMBERS and PATRONI_SECRET instead",
            ),
        };
        return Err(Faults(vec![fault]).into());
    }
    let seeds = settings.members.iter().map(|member| api_url(member));
    run(&config, &settings, seeds.collect(), None, loaded)
}

/// The URL of a REST API that may be given as `host` or `host:port`.
fn api_url(member: &str) -> String {
    if member.contains("://") {
        return member.to_owned();
    }
    match member.parse::<HostPort>() {
        Ok(address) => format!("http://{}", address.or_port(8008)),
        Err(_) => format!("http://{member}"),
    }
}

/// An embedded store without a password admits no router, but its nodes are usually the members.
fn spare_seeds(config: &Config) -> BTreeSet<String> {
    let nodes = match &config.dcs {
        howdah_config::DcsSection::Raft(raft) if raft.password.is_none() => &raft.partner_addrs[..],
        _ => &[],
    };
    let nodes = nodes.iter().filter_map(|it| it.parse::<HostPort>().ok());
    let port = config.restapi.listen.port;
    nodes
        .map(|it| config.api_url_at(&HostPort { port, ..it }.or_port(8008)))
        .collect()
}

/// Runs the router. `agent` is the URL of the REST API that publishes its counters. `loaded` is the configuration for the pooler.
fn run(
    config: &Config,
    settings: &howdah_config::Router,
    seeds: BTreeSet<String>,
    agent: Option<String>,
    loaded: Loaded,
) -> anyhow::Result<()> {
    let _log = telemetry::install(&telemetry::LogSettings::from_config(&config.log))?;
    let certificates = match config.production.clone() {
        Some(production) => Some((certificates::provide(&production)?, production)),
        None => None,
    };
    let mut listeners = Vec::new();
    for (port, address) in [
        (Port::Primary, &settings.listen),
        (Port::Replica, &settings.replica_listen),
    ] {
        if let Some(address) = address {
            let listener = open(address).with_context(|| format!("listen on {address}"))?;
            tracing::info!(
                "listening on {address} for connections to the {}",
                port.name()
            );
            listeners.push((port, listener));
        }
    }
    // The pooler gets its own listeners, which reach the primary whichever other ports are configured. They are open only to this machine.
    let mut open_for_pooler = || {
        let listener = open(&HostPort {
            host: "127.0.0.1".to_owned(),
            port: Some(0),
        });
        let listener = listener.context("open a port for the pooler")?;
        let address = listener.local_addr()?;
        listeners.push((Port::Primary, listener));
        anyhow::Ok(address)
    };
    let server = match config.pooler.listen {
        Some(_) => Some(Listeners {
            applications: open_for_pooler()?,
            lookups: open_for_pooler()?,
        }),
        None => None,
    };
    let limits = Limits {
        wait: settings.wait,
        connections: connections(settings.max_connections),
        silence: forward::DEAD_HOST_TIMEOUT,
        pooler: server,
        is_pooler_public: is_public(config.pooler.listen.as_ref()),
        replica_affinity: settings.replica_affinity,
    };
    let (sender, requests) = mpsc::unbounded_channel();
    let figures = Arc::new(LiveCounters::default());
    let (forwarder, route_sender) = Forwarder::new(listeners, limits, figures.clone(), sender)?;
    let (end, ended) = oneshot::channel();
    std::thread::Builder::new()
        .name("forward".to_owned())
        .spawn(move || {
            // A panic drops the sender, which ends the process as well.
            let _ = end.send(forwarder.run());
        })?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(howdah_support::threads::BLOCKING_THREADS)
        .build()?;
    let store = if seeds.is_empty() {
        let _in_runtime = runtime.enter();
        Some(howdah_stores::open_client(config, &identity(config))?)
    } else {
        None
    };
    let client = Client::new(&ClientSettings::for_daemon(config))?;
    let (known, knows) = watch::channel(RoutingSummary::default());
    let (primary, of_primary) = watch::channel(Primary::default());
    let (drain_timeout, cluster_drain_timeout) = watch::channel(None);
    let (members, of_members) = watch::channel(1);
    let status = Status {
        scope: config.scope.clone(),
        client: client.clone(),
        known: knows,
        figures: figures.clone(),
    };
    let page = match agent {
        Some(_) => None,
        None => open_page(settings)?,
    };
    let follower = Follower {
        scope: config.scope.clone(),
        seeds,
        store,
        spare_seeds: spare_seeds(config),
        data_dir: agent.as_ref().map(|_| config.postgresql.data_dir.clone()),
        agent: agent.clone(),
        client: client.clone(),
        rules: Rules {
            maximum_lag: settings.maximum_lag,
            read_from_primary: settings.read_from_primary,
        },
        route_sender: route_sender.clone(),
        known,
        primary,
        drain_timeout,
        members,
    };
    let outcome = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut quit = signal(SignalKind::quit())?;
        // Without a handler, SIGHUP would end the process and every session with it.
        let hangups = signal(SignalKind::hangup())?;
        if let Some((generation, production)) = certificates {
            tokio::spawn(certificates::keep(production, generation));
        }
        if agent.is_some() {
            let own = Arc::new(config.clone());
            figures.client_rules.follow(own, client.clone()).await;
            tokio::spawn(figures.loopback.clone().watch(Arc::new(config.clone())));
            let (clients, api) = (figures.clients.clone(), config.restapi.listen.or_port(8008));
            tokio::spawn(async move {
                if let Err(error) = clients.serve(&api.to_string()).await {
                    tracing::warn!(
                        "`patronictl clients` cannot list this router's clients: {error}"
                    );
                }
            });
        }
        let mut pooler = server.map(|server| {
            let surroundings = Surroundings {
                server,
                primary: of_primary.clone(),
                counters: figures.pooler.clone(),
                members: of_members,
                servers: figures.pooled.clone(),
                is_member: agent.is_some(),
            };
            Pooler::new(loaded, surroundings, hangups)
        });
        let serving = async {
            tokio::select! {
                _ = terminate.recv() => {}
                () = show(&figures, &client, agent.as_deref()) => {}
                () = serve(status, page) => {}
                () = pool(pooler.as_mut()) => {}
            }
            let (limit, primary) = (*cluster_drain_timeout.borrow(), *of_primary.borrow());
            stopping::drain(&route_sender, pooler.as_mut(), primary, limit).await;
        };
        tokio::select! {
            () = serving => Ok(()),
            _ = interrupt.recv() => Ok(()),
            _ = quit.recv() => Ok(()),
            () = follower.run(requests) => anyhow::bail!("updates from the cluster have stopped"),
            ended = ended => match ended {
                Ok(outcome) => Ok(outcome?),
                Err(_) => anyhow::bail!("the thread that forwards connections has exited"),
            },
        }
    });
    runtime.shutdown_background();
    outcome
}

/// Whether other machines may reach this listener.
fn is_public(listen: Option<&HostPort>) -> bool {
    listen.is_some_and(|listen| !routing::is_loopback_name(&listen.host))
}

/// Opens the status port of a router without a member. Failing to bind it is an error only if the port was configured explicitly.
fn open_page(settings: &howdah_config::Router) -> anyhow::Result<Option<TcpListener>> {
    let address = settings.status_address();
    let listener = listen::bind(&address.to_string(), 0);
    match listener.with_context(|| format!("listen on {address}")) {
        Ok(listener) => Ok(Some(listener)),
        Err(error) if settings.status_listen.is_some() => Err(error),
        Err(error) => {
            let error = causes::line(&error);
            tracing::warn!("no status page, metrics and health checks: {error}");
            Ok(None)
        }
    }
}

/// Runs the pooler, if one is configured. Never returns.
async fn pool(pooler: Option<&mut Pooler>) {
    match pooler {
        Some(pooler) => pooler.run().await,
        None => std::future::pending().await,
    }
}

/// Serves the status page, metrics and health checks. Never returns.
async fn serve(status: Status, page: Option<TcpListener>) {
    match page.map(tokio::net::TcpListener::from_std) {
        Some(Ok(listener)) => status.serve(listener).await,
        Some(Err(error)) => tracing::warn!("no status page, metrics and health checks: {error}"),
        None => {}
    }
    std::future::pending().await
}

/// Sends the counters to the agent's REST API whenever they have changed. Never returns.
async fn show(figures: &LiveCounters, client: &Client, agent: Option<&str>) {
    let Some(agent) = agent else {
        return std::future::pending().await;
    };
    let (mut shown, mut complaint) = (None, None);
    for look in (0..COUNTERS_RESEND_CHECKS).cycle() {
        tokio::time::sleep_until(clock::beat(COUNTERS_CHECK_INTERVAL)).await;
        let counters = figures.counters();
        // Unchanged counters are repeated now and then, because a restarted agent has none.
        if shown.as_ref() == Some(&counters) && look != 0 {
            continue;
        }
        let body = serde_json::to_string(&counters).unwrap_or_default();
        let call = client.call(
            Method::POST,
            agent,
            "router",
            Some(&body),
            COUNTERS_CHECK_INTERVAL,
        );
        let trouble = match call.await {
            Ok(answer) if answer.status == 200 => None,
            Ok(answer) => Some(answer.body),
            Err(error) => Some(error.to_string()),
        };
        if complaint != trouble
            && let Some(trouble) = &trouble
        {
            tracing::info!("cannot report this router's metrics to the agent: {trouble}");
        }
        (shown, complaint) = (Some(counters), trouble);
    }
}

/// The identity of a store client that only reads.
fn identity(config: &Config) -> Identity {
    let timings = howdah_config::Dynamic::default();
    Identity {
        name: None,
        base: config.base_path(),
        group: config.citus.as_ref().map(|citus| citus.group),
        ttl: timings.ttl,
        retry_timeout: timings.retry_timeout,
    }
}

/// Opens a listener for clients. Keepalives detect the dead host of an idle client, and the periodic rounds that of any other.
fn open(address: &howdah_config::HostPort) -> anyhow::Result<TcpListener> {
    let listener = listen::bind(&address.to_string(), 0)?;
    sockopt::set_tcp_nodelay(&listener, true)?;
    sockopt::set_tcp_keepidle(&listener, Keepalive::OF_CLIENTS.idle)?;
    sockopt::set_tcp_keepintvl(&listener, Keepalive::OF_CLIENTS.interval)?;
    sockopt::set_tcp_keepcnt(&listener, Keepalive::OF_CLIENTS.count)?;
    sockopt::set_tcp_user_timeout(&listener, 0)?;
    Ok(listener)
}

/// Returns the limit on clients. It is lower than `wanted` if the process cannot get two file descriptors for each.
fn connections(wanted: usize) -> usize {
    let needed = (wanted * 2 + RESERVED_DESCRIPTORS) as u64;
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|now| now < needed) {
        limit.current = Some(limit.maximum.map_or(needed, |most| needed.min(most)));
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::warn!("cannot raise the limit of open files: {error}");
        }
    }
    let have = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let have = usize::try_from(have).unwrap_or(usize::MAX);
    let possible = (have.saturating_sub(RESERVED_DESCRIPTORS) / 2).max(1);
    if possible < wanted {
        tracing::warn!(
            "{possible} clients at once instead of {wanted}: the limit of open files is {have}"
        );
    }
    possible.min(wanted)
}
