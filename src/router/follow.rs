//! Receives the reports of all members at once, and sends the resulting routes to the forwarding thread.
//!
//! Reports are not polled: each Howdah member streams its report whenever it changes. An unreachable member is retried, and its last report still
//! counts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use howdah_member::dcs::Freshness;
use howdah_peers::key_file::KnownCallers;
use howdah_peers::{Client, ReportedIdentity};
use howdah_stores::Store;
use howdah_support::clock;
use howdah_view::routers::report::{self, ClusterSnapshot, HeldSessions, Report};
use hyper::Method;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use super::forward::{ForwarderRequest, Order, RouteSender};
use super::partition::Partition;
use super::routing::{Backend, Routes, RoutingState, Rules, STORE_KEY};
use super::status::RoutingSummary;
use crate::pooler::Primary;

/// The pause before an unreachable member is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The store is read again after this time even without a notification, because a hung watch looks the same as a quiet one.
const STORE_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How often to look for the key of the REST API until the agent has one.
const KEY_WAIT_INTERVAL: Duration = Duration::from_secs(1);
/// How often to ask which member answers at an address that streams no reports.
const IDENTITY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout for a member to end idle sessions. The sessions that remain are named again in a later round.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for resolving a host name, or for asking which member answers at an address.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// An event for the follower's loop.
enum FollowerEvent {
    /// A member's stream has connected. The member may have been restarted with another IP address.
    Connected,
    Report(String, Report),
    /// A snapshot of the store, or `None` if the store does not answer.
    Store(Option<ClusterSnapshot>),
    /// The stream from this URL has ended or cannot be opened.
    Silence(String),
    /// The identity of the member at a URL that streams no reports.
    Owner(String, ReportedIdentity),
    /// The addresses of a host name. Empty if the lookup failed.
    Address((String, u16), Vec<SocketAddr>),
}

/// Follows the members' reports and publishes the routes.
pub(super) struct Follower {
    /// The cluster's name. If it is empty, it is taken from the members' reports.
    pub(super) scope: String,
    /// The REST URLs of some members, through which the others are found.
    pub(super) seeds: BTreeSet<String>,
    /// The store, through which the members are found if there are no seeds.
    pub(super) store: Option<Store>,
    /// The REST URLs to follow instead if the store refuses this router.
    pub(super) spare_seeds: BTreeSet<String>,
    /// The data directory of the member beside this router, which has the key of the REST API.
    pub(super) data_dir: Option<PathBuf>,
    /// The REST URL of the agent beside this router.
    pub(super) agent: Option<String>,
    pub(super) client: Client,
    pub(super) rules: Rules,
    pub(super) route_sender: RouteSender,
    pub(super) known: watch::Sender<RoutingSummary>,
    /// Tells the pooler about the state of the primary.
    pub(super) primary: watch::Sender<Primary>,
    /// Publishes the cluster's `drain_timeout`, if it is set.
    pub(super) drain_timeout: watch::Sender<Option<Duration>>,
    /// Publishes the number of members.
    pub(super) members: watch::Sender<usize>,
}

impl Follower {
    /// Follows the members for ever, and serves the requests of the forwarding thread.
    pub(super) async fn run(mut self, mut requests: mpsc::UnboundedReceiver<ForwarderRequest>) {
        let (sender, mut updates) = mpsc::unbounded_channel();
        if let Some(data_dir) = self.data_dir.take() {
            tokio::spawn(follow_key_file(data_dir, self.client.clone()));
        }
        if let Some(store) = &self.store
            && !self.spare_seeds.is_empty()
            && is_refused_by(store).await
        {
            let urls = Vec::from_iter(self.spare_seeds.iter().map(String::as_str)).join(", ");
            tracing::warn!(
                "the store refuses this router, which follows the REST API at {urls} instead; name the members in PATRONI_ROUTER_MEMBERS"
            );
            (self.store, self.seeds) = (None, std::mem::take(&mut self.spare_seeds));
        }
        let authority =
            (self.store.is_some().then(|| STORE_KEY.to_owned())).or_else(|| self.agent.clone());
        let mut routing = RoutingState::new(&self.scope, authority, &self.seeds);
        let (mut misdirected, mut other_scope) = (BTreeMap::new(), None);
        let mut listeners: BTreeMap<String, AbortHandle> = BTreeMap::new();
        let mut names = DnsCache {
            known: BTreeMap::new(),
            asked: BTreeSet::new(),
            updates: sender.clone(),
        };
        let (mut last_sent, mut partition) = (Routes::default(), Partition::default());
        if let Some(store) = self.store.take() {
            let (scope, client) = (self.scope.clone(), self.client.clone());
            tokio::spawn(watch(store, scope, client, sender.clone()));
        }
        loop {
            let wanted = routing.urls_to_follow(&self.seeds);
            listeners.retain(|url, listener| {
                let stays = wanted.contains(url);
                if !stays {
                    listener.abort();
                    routing.forget(url);
                }
                stays
            });
            for url in wanted {
                listeners.entry(url).or_insert_with_key(|url| {
                    let listening = listen(self.client.clone(), url.clone(), sender.clone());
                    tokio::spawn(listening).abort_handle()
                });
            }
            let stale_due = routing.find_stale_standbys(clock::now());
            let mut routes = routing.routes(self.rules);
            routes
                .backends_mut()
                .for_each(|backend| names.fill_in(backend));
            // The clients of a router without a member may have no other host to go to.
            let (is_alone, now) = (self.agent.is_some() && routing.is_alone(), clock::now());
            routes.is_partitioned = partition.next(is_alone, routes.primary.is_some(), now);
            let change_due = partition.changes_in(now).into_iter().chain(stale_due).min();
            self.members.send_replace(routing.member_count());
            let known = RoutingSummary {
                scope: routing.scope().to_owned(),
                is_ready: routes.primary.is_some() || !routes.replicas.is_empty(),
                speakers: routing.reporting_urls(),
            };
            (self.known).send_if_modified(|before| {
                let is_new = *before != known;
                *before = known;
                is_new
            });
            let primary = super::routing::primary(&routing, &routes);
            (self.primary).send_if_modified(|before| std::mem::replace(before, primary) != primary);
            self.drain_timeout.send_replace(routing.drain_timeout());
            if routes != last_sent {
                log_change(&last_sent, &routes);
                self.route_sender.send(routes.clone());
                last_sent = routes;
            }
            let found = routing.misdirected_members();
            for (member, who) in found
                .iter()
                .filter(|it| misdirected.get(it.0) != Some(it.1))
            {
                tracing::warn!("no connections go to {member}: {who}");
            }
            misdirected = found;
            let found = routing.other_scope().map(str::to_owned);
            if let Some(theirs) = found.as_ref().filter(|_| found != other_scope) {
                let ours = &self.scope;
                tracing::warn!(
                    "no connections are routed, because the members belong to the cluster {theirs:?}, not {ours:?}; correct PATRONI_SCOPE, or remove it"
                );
            }
            other_scope = found;
            tokio::select! {
                () = tokio::time::sleep(change_due.unwrap_or_default()), if change_due.is_some() => {}
                heard = updates.recv() => {
                    let Some(heard) = heard else { return };
                    take(heard, &mut routing, &mut names);
                    while let Ok(heard) = updates.try_recv() {
                        take(heard, &mut routing, &mut names);
                    }
                }
                request = requests.recv() => match request {
                    None => return,
                    Some(ForwarderRequest::Find(member)) => {
                        if last_sent.primary.as_ref().is_some_and(|primary| primary.name == member) {
                            partition.fail();
                        }
                        let backend = last_sent.backends_mut().find(|backend| backend.name == member);
                        if let Some(backend) = backend {
                            names.look_up(&backend.host, backend.port);
                        }
                    }
                    Some(ForwarderRequest::SortHeld(round, held)) => {
                        let calls = held.into_iter().filter_map(|(member, sessions)| {
                            let (url, expected) = routing.api_endpoint(&member)?;
                            Some(sort_held(self.client.only(expected), url, sessions))
                        });
                        let (calls, forwarder) = (futures_util::future::join_all(calls), self.route_sender.clone());
                        tokio::spawn(async move { forwarder.order(Order::Release(round, calls.await.concat())) });
                    }
                    Some(ForwarderRequest::EndIdle(member, sessions)) => {
                        if let Some((url, expected)) = routing.api_endpoint(&member) {
                            tokio::spawn(end_idle(self.client.only(expected), url, sessions));
                        }
                    }
                }
            }
        }
    }
}

fn take(event: FollowerEvent, routing: &mut RoutingState, names: &mut DnsCache) {
    match event {
        FollowerEvent::Report(url, report) => routing.hear(&url, report),
        FollowerEvent::Connected => names.look_up_all(),
        FollowerEvent::Store(seen) => routing.record_store_snapshot(seen),
        FollowerEvent::Silence(url) => routing.lose(&url),
        FollowerEvent::Owner(url, owner) => routing.record_identity(&url, owner),
        FollowerEvent::Address(name, addresses) => names.learn(name, addresses),
    }
}

/// Waits until the store has answered or refused.
async fn is_refused_by(store: &Store) -> bool {
    let refused = async {
        while !store.is_refused() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    let answered = async {
        while let Err(error) = store.load(Freshness::Latest).await {
            tracing::warn!("the store does not answer: {error}");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        () = refused => true,
        () = answered => false,
    }
}

/// Gives the client the key that the agent keeps. Never returns.
async fn follow_key_file(data_dir: PathBuf, client: Client) {
    loop {
        let data_dir = data_dir.clone();
        let reading = tokio::task::spawn_blocking(move || KnownCallers::read(&data_dir).key);
        let mut pause = KEY_WAIT_INTERVAL;
        if let Ok(Some(key)) = reading.await {
            client.use_api_key(key);
            pause = STORE_REFRESH_INTERVAL;
        }
        tokio::time::sleep_until(clock::beat(pause)).await;
    }
}

/// Asks a member to end those of `sessions` that are idle. A member that runs Patroni, or does not know this router, leaves them open.
async fn end_idle(member: Client, url: String, sessions: Vec<SocketAddr>) {
    let body = report::readers_text(&sessions);
    let call = member.call(
        Method::DELETE,
        &url,
        "router",
        Some(&body),
        TERMINATE_TIMEOUT,
    );
    match call.await {
        Ok(answer) => tracing::debug!("readers at {url}: {}", answer.body),
        Err(error) => tracing::debug!("read connections are not moved: {error}"),
    }
}

/// Asks a member about the sessions that are held still. Returns those of the pooler's that have answered a health check.
async fn sort_held(member: Client, url: String, held: HeldSessions) -> Vec<SocketAddr> {
    let body = held.text();
    let call = member.call(
        Method::DELETE,
        &url,
        "router",
        Some(&body),
        TERMINATE_TIMEOUT,
    );
    let ports: Vec<u16> = match call.await {
        Ok(answer) => serde_json::from_str(&answer.body).unwrap_or_default(),
        Err(error) => {
            tracing::debug!("encrypted sessions are not drained: {error}");
            Vec::new()
        }
    };
    let mut checks = held.pooled;
    checks.retain(|session| ports.contains(&session.port()));
    checks
}

fn log_change(before: &Routes, after: &Routes) {
    let name = |backend: &Backend| backend.name.to_string();
    let primary = |routes: &Routes| routes.primary.as_ref().map(name);
    let replicas = |routes: &Routes| {
        routes
            .replicas
            .iter()
            .map(name)
            .collect::<Vec<_>>()
            .join(", ")
    };
    match (before.is_partitioned, after.is_partitioned) {
        (false, true) => tracing::warn!(
            "this member reaches neither the store, nor the primary, nor most members; its ports for the primary are closed, so that clients try their next host"
        ),
        (true, false) => {
            tracing::info!("this member reaches the cluster again; its ports for the primary open")
        }
        _ => {}
    }
    if primary(before) != primary(after) {
        match primary(after) {
            Some(primary) => tracing::info!("connections to the primary go to {primary}"),
            None => tracing::info!("connections to the primary wait: there is none"),
        }
    }
    for member in after.stale.difference(&before.stale) {
        tracing::info!("{member} gets no readers until it streams the leader's WAL");
    }
    if replicas(before) != replicas(after) {
        match replicas(after).as_str() {
            "" => tracing::info!("connections to a replica wait: there is none"),
            replicas => tracing::info!("connections to a replica go to {replicas}"),
        }
    }
}

/// Reads the store whenever it reports a change.
async fn watch(
    store: Store,
    scope: String,
    client: Client,
    updates: mpsc::UnboundedSender<FollowerEvent>,
) {
    let mut changes = store.changes();
    let mut last_problem = None;
    let mut freshness = Freshness::Latest;
    // New members get this long to start.
    let expected = clock::now() + STORE_REFRESH_INTERVAL;
    loop {
        changes.mark_unchanged();
        let (seen, problem) = match store.load(freshness).await {
            Ok(cluster) => {
                if let Some(key) = &cluster.api_key {
                    client.use_api_key(key.clone());
                }
                let is_unknown = cluster.members.is_empty() && cluster.config.is_none();
                let problem = (is_unknown && clock::now() >= expected).then(|| {
                    format!(
                        "no connections are routed, because the store has no cluster {scope:?}; start its members, or correct PATRONI_SCOPE and PATRONI_NAMESPACE"
                    )
                });
                (Some(report::snapshot(&cluster)), problem)
            }
            Err(error) => (None, Some(format!("the store does not answer: {error}"))),
        };
        if let Some(problem) = problem.as_ref().filter(|_| problem != last_problem) {
            tracing::warn!("{problem}");
        }
        last_problem = problem;
        let answers = seen.is_some();
        if updates.send(FollowerEvent::Store(seen)).is_err() {
            return;
        }
        if !answers {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        freshness = match tokio::time::timeout(STORE_REFRESH_INTERVAL, changes.changed()).await {
            Ok(Ok(())) => Freshness::Recent,
            Ok(Err(_)) => return,
            Err(_) => Freshness::Latest,
        };
    }
}

/// Receives one member's reports for ever. If the member streams none, as with Patroni, asks it for its identity now and then.
async fn listen(client: Client, url: String, updates: mpsc::UnboundedSender<FollowerEvent>) {
    let (mut last_problem, mut asked) = (None, None);
    loop {
        match client.events(&url, "router").await {
            Ok(mut events) => {
                last_problem = None;
                let _ = updates.send(FollowerEvent::Connected);
                while let Some(event) = events.next().await {
                    if let Some(report) = report::parse(&event)
                        && updates
                            .send(FollowerEvent::Report(url.clone(), report))
                            .is_err()
                    {
                        return;
                    }
                }
                let _ = updates.send(FollowerEvent::Silence(url.clone()));
            }
            Err(error) => {
                if last_problem.as_ref() != Some(&error) {
                    tracing::debug!("{error}");
                    last_problem = Some(error);
                    let _ = updates.send(FollowerEvent::Silence(url.clone()));
                }
                let now = clock::now();
                if asked.is_none_or(|at| now.since(at) >= IDENTITY_CHECK_INTERVAL) {
                    asked = Some(now);
                    if let Some(owner) = client.introduction(&url, LOOKUP_TIMEOUT).await
                        && updates
                            .send(FollowerEvent::Owner(url.clone(), owner))
                            .is_err()
                    {
                        return;
                    }
                }
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// A cache of resolved host names. Names are resolved in advance, so that a failover does not wait for a name server.
struct DnsCache {
    known: BTreeMap<(String, u16), Vec<SocketAddr>>,
    asked: BTreeSet<(String, u16)>,
    updates: mpsc::UnboundedSender<FollowerEvent>,
}

impl DnsCache {
    fn fill_in(&mut self, backend: &mut Backend) {
        if let Ok(address) = backend.host.parse::<IpAddr>() {
            backend.addresses = vec![SocketAddr::new(address, backend.port)];
            return;
        }
        match self.known.get(&(backend.host.clone(), backend.port)) {
            Some(addresses) => backend.addresses.clone_from(addresses),
            None => self.look_up(&backend.host, backend.port),
        }
    }

    fn look_up(&mut self, host: &str, port: u16) {
        let name = (host.to_owned(), port);
        if host.parse::<IpAddr>().is_ok() || !self.asked.insert(name.clone()) {
            return;
        }
        let updates = self.updates.clone();
        tokio::spawn(async move {
            let looking = tokio::net::lookup_host((name.0.as_str(), name.1));
            let found = match tokio::time::timeout(LOOKUP_TIMEOUT, looking).await {
                Ok(Ok(found)) => found.collect(),
                Ok(Err(error)) => {
                    tracing::debug!("{}: {error}", name.0);
                    Vec::new()
                }
                Err(_) => Vec::new(),
            };
            if found.is_empty() {
                // Delay the empty result, because the name is looked up again as soon as it arrives.
                tokio::time::sleep(RETRY_DELAY).await;
            }
            let _ = updates.send(FollowerEvent::Address(name, found));
        });
    }

    fn look_up_all(&mut self) {
        let known: Vec<_> = self.known.keys().cloned().collect();
        for (host, port) in known {
            self.look_up(&host, port);
        }
    }

    /// Records the result of a lookup. An empty result keeps the previous addresses.
    fn learn(&mut self, name: (String, u16), addresses: Vec<SocketAddr>) {
        self.asked.remove(&name);
        if !addresses.is_empty() {
            self.known.insert(name, addresses);
        }
    }
}
