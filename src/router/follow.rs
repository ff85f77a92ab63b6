//! Hears what members say, from all of them at once, and tells the forwarding thread where connections go.
//!
//! Nobody is asked in intervals: each member that speaks our REST API sends its report when it changes. One that cannot be heard is tried
//! again, and what it said last still counts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hyper::Method;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use crate::clock;
use crate::dcs::{Freshness, Store};
use crate::peers::{Client, Introduction};
use crate::pooler::Primary;

use super::forward::{ForwarderRequest, RouteSender};
use super::report::{self, Report, Seen};
use super::routing::{Backend, Routes, RoutingState, Rules, STORE};
use super::status::Known;

/// Pause before a member is tried again that cannot be heard.
const AGAIN: Duration = Duration::from_millis(250);
/// A watch that hangs tells as little as one that has nothing to tell: the store is read after that, news or not.
const READ_AGAIN: Duration = Duration::from_secs(10);
/// Between two questions whose an address is.
const WHOSE: Duration = Duration::from_secs(2);
/// Time for a member to end sessions: they are named again in the next round.
const END: Duration = Duration::from_secs(2);
/// Time to look a name up, or to hear whose an address is.
const LOOK_UP: Duration = Duration::from_secs(5);

/// What there is to hear.
enum News {
    /// Somebody speaks there, who may have been started anew, under another address.
    Voice,
    Report(String, Report),
    /// The store's; `None`: it does not answer.
    Store(Option<Seen>),
    /// Nobody speaks at this address.
    Silence(String),
    /// Who answers at this address, where nobody tells anything by itself.
    Owner(String, Introduction),
    /// Where a name leads; empty: nowhere.
    Address((String, u16), Vec<SocketAddr>),
}

/// Whom to follow, and how.
pub(super) struct Follower {
    /// The cluster; empty: that of whoever speaks.
    pub(super) scope: String,
    /// REST addresses of some members; they know the others.
    pub(super) seeds: BTreeSet<String>,
    /// The store that knows them, where this is nobody's neighbour.
    pub(super) store: Option<Store>,
    /// The agent beside this router.
    pub(super) agent: Option<String>,
    pub(super) client: Client,
    pub(super) rules: Rules,
    pub(super) route_sender: RouteSender,
    pub(super) known: watch::Sender<Known>,
    /// Tells the pooler about the state of the primary.
    pub(super) primary: watch::Sender<Primary>,
}

impl Follower {
    /// Follows for ever, and does what the forwarding thread requests.
    pub(super) async fn run(mut self, mut requests: mpsc::UnboundedReceiver<ForwarderRequest>) {
        let (sender, mut news) = mpsc::unbounded_channel();
        let judge = (self.store.is_some().then(|| STORE.to_owned())).or_else(|| self.agent.clone());
        let mut routing = RoutingState::new(&self.scope, judge, &self.seeds);
        let mut strangers = BTreeMap::new();
        let mut listeners: BTreeMap<String, AbortHandle> = BTreeMap::new();
        let mut names = Names::new(sender.clone());
        let mut told = Routes::default();
        if let Some(store) = self.store.take() {
            tokio::spawn(watch(store, sender.clone()));
        }
        loop {
            let wanted = self.seeds.iter().map(String::as_str);
            let wanted: BTreeSet<String> = wanted
                .chain(routing.api_urls())
                .map(str::to_owned)
                .collect();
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
            let mut routes = routing.routes(self.rules);
            routes
                .backends_mut()
                .for_each(|backend| names.fill_in(backend));
            let known = Known {
                is_ready: routes.primary.is_some() || !routes.replicas.is_empty(),
                speakers: routing.speakers(),
            };
            (self.known).send_if_modified(|before| {
                let is_new = *before != known;
                *before = known;
                is_new
            });
            let primary = routing.primary(&routes);
            (self.primary).send_if_modified(|before| std::mem::replace(before, primary) != primary);
            if routes != told {
                log_change(&told, &routes);
                self.route_sender.tell(routes.clone());
                told = routes;
            }
            let found = routing.strangers();
            for (member, who) in found.iter().filter(|it| strangers.get(it.0) != Some(it.1)) {
                tracing::warn!("no connections go to {member}: {who}");
            }
            strangers = found;
            tokio::select! {
                heard = news.recv() => {
                    let Some(heard) = heard else { return };
                    take(heard, &mut routing, &mut names);
                    while let Ok(heard) = news.try_recv() {
                        take(heard, &mut routing, &mut names);
                    }
                }
                request = requests.recv() => match request {
                    None => return,
                    Some(ForwarderRequest::Find(member)) => {
                        let backend = told.backends_mut().find(|backend| backend.name == member);
                        if let Some(backend) = backend {
                            names.look_up(&backend.host, backend.port);
                        }
                    }
                    Some(ForwarderRequest::EndIdle(member, sessions)) => {
                        if let Some((url, sought)) = routing.whom_to_ask(&member) {
                            tokio::spawn(end_idle(self.client.only(sought), url, sessions));
                        }
                    }
                }
            }
        }
    }
}

fn take(news: News, routing: &mut RoutingState, names: &mut Names) {
    match news {
        News::Report(url, report) => routing.hear(&url, report),
        News::Voice => names.look_up_all(),
        News::Store(seen) => routing.hear_store(seen),
        News::Silence(url) => routing.lose(&url),
        News::Owner(url, owner) => routing.hear_owner(&url, owner),
        News::Address(name, addresses) => names.learn(name, addresses),
    }
}

/// Has a member end those of these sessions that are idle. One that runs Patroni, or does not know this router, leaves them as they are.
async fn end_idle(member: Client, url: String, sessions: Vec<SocketAddr>) {
    let body = report::readers_text(&sessions);
    let call = member.call(Method::DELETE, &url, "router", Some(&body), END);
    match call.await {
        Ok(answer) => tracing::debug!("readers at {url}: {}", answer.body),
        Err(error) => tracing::debug!("readers stay where they are: {error}"),
    }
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
    if primary(before) != primary(after) {
        match primary(after) {
            Some(primary) => tracing::info!("connections to the primary go to {primary}"),
            None => tracing::info!("connections to the primary wait: there is none"),
        }
    }
    if replicas(before) != replicas(after) {
        match replicas(after).as_str() {
            "" => tracing::info!("connections to a replica wait: there is none"),
            replicas => tracing::info!("connections to a replica go to {replicas}"),
        }
    }
}

/// Reads the store whenever it says that something has changed.
async fn watch(store: Store, news: mpsc::UnboundedSender<News>) {
    let mut changes = store.changes();
    let mut complaint = None;
    let mut freshness = Freshness::Latest;
    loop {
        changes.mark_unchanged();
        let seen = match store.load(freshness).await {
            Ok(cluster) => {
                complaint = None;
                Some(Seen::of(&cluster))
            }
            Err(error) => {
                let error = error.to_string();
                if complaint.as_ref() != Some(&error) {
                    tracing::warn!("the store does not answer: {error}");
                    complaint = Some(error);
                }
                None
            }
        };
        let answers = seen.is_some();
        if news.send(News::Store(seen)).is_err() {
            return;
        }
        if !answers {
            tokio::time::sleep(AGAIN).await;
            continue;
        }
        freshness = match tokio::time::timeout(READ_AGAIN, changes.changed()).await {
            Ok(Ok(())) => Freshness::Recent,
            Ok(Err(_)) => return,
            Err(_) => Freshness::Latest,
        };
    }
}

/// Hears one member for ever. One that does not speak by itself, as Patroni's, is asked now and then whose it is.
async fn listen(client: Client, url: String, news: mpsc::UnboundedSender<News>) {
    let (mut complaint, mut asked) = (None, None);
    loop {
        match client.events(&url, "router").await {
            Ok(mut events) => {
                complaint = None;
                let _ = news.send(News::Voice);
                while let Some(event) = events.next().await {
                    if let Some(report) = Report::parse(&event)
                        && news.send(News::Report(url.clone(), report)).is_err()
                    {
                        return;
                    }
                }
                let _ = news.send(News::Silence(url.clone()));
            }
            Err(error) => {
                if complaint.as_ref() != Some(&error) {
                    tracing::debug!("{error}");
                    complaint = Some(error);
                    let _ = news.send(News::Silence(url.clone()));
                }
                let now = clock::now();
                if asked.is_none_or(|at| now.since(at) >= WHOSE) {
                    asked = Some(now);
                    if let Some(owner) = client.introduction(&url, LOOK_UP).await
                        && news.send(News::Owner(url.clone(), owner)).is_err()
                    {
                        return;
                    }
                }
            }
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Where names lead. They are looked up beforehand: a failover does not wait for a name server.
struct Names {
    known: BTreeMap<(String, u16), Vec<SocketAddr>>,
    asked: BTreeSet<(String, u16)>,
    news: mpsc::UnboundedSender<News>,
}

impl Names {
    fn new(news: mpsc::UnboundedSender<News>) -> Names {
        Names {
            known: BTreeMap::new(),
            asked: BTreeSet::new(),
            news,
        }
    }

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
        let news = self.news.clone();
        tokio::spawn(async move {
            let looking = tokio::net::lookup_host((name.0.as_str(), name.1));
            let found = match tokio::time::timeout(LOOK_UP, looking).await {
                Ok(Ok(found)) => found.collect(),
                Ok(Err(error)) => {
                    tracing::debug!("{}: {error}", name.0);
                    Vec::new()
                }
                Err(_) => Vec::new(),
            };
            if found.is_empty() {
                // It will be asked for again at once.
                tokio::time::sleep(AGAIN).await;
            }
            let _ = news.send(News::Address(name, found));
        });
    }

    fn look_up_all(&mut self) {
        let known: Vec<_> = self.known.keys().cloned().collect();
        for (host, port) in known {
            self.look_up(&host, port);
        }
    }

    /// What was known stays when nothing is found.
    fn learn(&mut self, name: (String, u16), addresses: Vec<SocketAddr>) {
        self.asked.remove(&name);
        if !addresses.is_empty() {
            self.known.insert(name, addresses);
        }
    }
}
