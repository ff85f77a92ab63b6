//! Who may make changes if no protection is configured: this member's user and root, the cluster's members, and the `superuser`.
//!
//! Members and `patronictl` prove themselves with the key in the store. Members of Patroni have none, and are known by their
//! addresses. NAT hides those, so the routes that only members call stay open while there is such a member. A refusal there could stop a primary.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use axum::http::HeaderMap;
use howdah_config::secrets;
use howdah_core::cluster::{ApiKey, Cluster};
use howdah_core::types::{Moment, PgState};
use howdah_member::dcs::{Document, Expect, Freshness, Write};
use howdah_peers::API_KEY_HEADER;
use howdah_peers::key_file::KnownCallers;
use howdah_support::clock;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::Api;
use super::access::{equal_in_constant_time, is_host_of_any};
use super::routes::Audience;

/// The timeout for reading the store before a caller is refused. Members wait two seconds for most answers.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after the key could not be written.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default)]
pub(super) struct Callers {
    known: KnownCallers,
    /// The key before the store got another one. A leader that has lost the store still sends it.
    former_key: Option<ApiKey>,
}

/// It is `None` until the member's file has been read.
pub(super) type SharedCallers = watch::Sender<Option<Callers>>;

fn carries(headers: &HeaderMap, key: Option<&ApiKey>) -> bool {
    let mut sent = headers.get_all(API_KEY_HEADER).iter();
    key.is_some_and(|key| {
        sent.any(|it| equal_in_constant_time(it.as_bytes(), key.expose().as_bytes()))
    })
}

impl Api {
    pub(super) fn has_api_key(&self, headers: &HeaderMap) -> bool {
        let callers = self.callers.borrow();
        carries(
            headers,
            callers.as_ref().and_then(|it| it.known.key.as_ref()),
        )
    }

    /// Whether this caller counts as a member for this route.
    pub(super) async fn is_member(
        &self,
        address: IpAddr,
        headers: &HeaderMap,
        path: &str,
        audience: Audience,
    ) -> bool {
        let is_known = async || self.is_known_member(address, headers, path, audience).await;
        if is_known().await {
            return true;
        }
        // The caller may have seen a new key, or have joined, since this member last read the store.
        if let Some(store) = self.store.get()
            && let Ok(Ok(cluster)) =
                tokio::time::timeout(READ_TIMEOUT, store.load(Freshness::Latest)).await
        {
            self.learn_callers(&cluster);
        }
        if is_known().await {
            return true;
        }
        // Citus workers notify their coordinator.
        let has_patroni = |group: &Cluster| group.members.values().any(|it| !it.sends_api_key);
        matches!(path, "/citus" | "/mpp") && self.workers().await.values().any(has_patroni)
    }

    async fn is_known_member(
        &self,
        address: IpAddr,
        headers: &HeaderMap,
        path: &str,
        audience: Audience,
    ) -> bool {
        let mut callers = self.callers.subscribe();
        let callers = callers
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|it| it.clone());
        let Callers { known, former_key } = callers.unwrap_or_default();
        // A member that has never seen the key cannot tell members from strangers.
        let is_open = known.key.is_none() || !known.without_key.is_empty();
        if carries(headers, known.key.as_ref())
            || (audience == Audience::Members && (is_open || carries(headers, former_key.as_ref())))
        {
            return true;
        }
        let view = self.view();
        let mut urls: Vec<&str> = known.without_key.values().map(String::as_str).collect();
        // The leader may have been rolled back since this member lost the store.
        if path == "/failsafe" && view.current_cluster(clock::now()).is_none() {
            let topology = view.failsafe_topology.iter().flat_map(|it| it.iter());
            urls.extend(
                topology
                    .filter(|(name, _)| **name != view.name)
                    .map(|(_, url)| url.as_str()),
            );
        }
        is_host_of_any(urls, address).await
    }

    /// Says why strangers can call the routes of members, if they can.
    pub(super) fn open_routes(&self) -> Option<String> {
        let known = self.callers.borrow().clone()?.known;
        let keyless = Vec::from_iter(known.without_key.keys().map(|it| it.as_str()));
        let why = match known.key {
            _ if self.live().rules.is_configured() => return None,
            None => "the store has no key for it".to_owned(),
            Some(_) if keyless.is_empty() => return None,
            Some(_) => format!("Patroni runs on {}", keyless.join(", ")),
        };
        Some(format!(
            "every host can call the REST API's routes for members, because {why}"
        ))
    }

    fn learn_callers(&self, cluster: &Cluster) {
        let view = self.view();
        // Before its first turn, this member does not know the settings.
        let failsafe_mode = view.settings.failsafe_mode || view.counters.turns == 0;
        self.change_callers(|known| {
            known.learn(cluster, failsafe_mode);
            // This member's document may be that of the program which ran here before.
            known.without_key.remove(&view.name);
        });
    }

    fn change_callers(&self, change: impl FnOnce(&mut KnownCallers)) {
        self.callers.send_if_modified(|callers| {
            let Some(callers) = callers else { return false };
            let before = callers.known.clone();
            change(&mut callers.known);
            if let Some(key) = &callers.known.key
                && callers.known.key != before.key
            {
                self.client.use_api_key(key.clone());
                callers.former_key.clone_from(&before.key);
            }
            callers.known != before
        });
    }

    /// Follows the store's key and members, gives the store a key if it has none, and keeps the member's file up to date. Never returns.
    pub(super) async fn follow_callers(&self, data_dir: Option<PathBuf>) {
        let reading = data_dir
            .clone()
            .map(|it| spawn_blocking(move || KnownCallers::read(&it)));
        let known = match reading {
            Some(reading) => reading.await.unwrap_or_default(),
            None => KnownCallers::default(),
        };
        if let Some(key) = &known.key {
            self.client.use_api_key(key.clone());
        }
        self.callers.send_replace(Some(Callers {
            known,
            former_key: None,
        }));
        tokio::join!(self.follow_store(), self.keep_file(data_dir));
        std::future::pending().await
    }

    async fn follow_store(&self) {
        let mut views = self.view.clone();
        let mut last: Option<Moment> = None;
        loop {
            let snapshot = views.borrow_and_update().snapshot.clone();
            if let Some(snapshot) =
                snapshot.filter(|it| last.replace(it.read_at) != Some(it.read_at))
            {
                self.learn_callers(&snapshot.cluster);
                while snapshot.cluster.api_key.is_none() && self.provide_key().await.is_none() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Sees to it that the store has a key. A wiped store gets the same key again, so that members which cannot read it stay in step.
    async fn provide_key(&self) -> Option<()> {
        let store = self.store.get()?;
        if self.live().rules.is_configured() {
            return Some(());
        }
        let cluster = store.load(Freshness::Latest).await.ok()?;
        self.learn_callers(&cluster);
        if cluster.api_key.is_some() {
            return Some(());
        }
        let kept = self.callers.borrow().as_ref()?.known.key.clone();
        let key = kept.or_else(|| ApiKey::parse(&secrets::password()))?;
        let expect = cluster.api_key_revision.map_or(Expect::Absent, Expect::At);
        if let Write::Done(_) = store.put(Document::ApiKey, key.expose(), expect).await {
            self.change_callers(|known| known.key = Some(key));
            return Some(());
        }
        // Members that start together all try, and the others need the winner's key at once.
        let cluster = store.load(Freshness::Latest).await.ok()?;
        self.learn_callers(&cluster);
        cluster.api_key.map(drop)
    }

    /// Writes only while PostgreSQL runs, because the data directory may be replaced at any other time.
    async fn keep_file(&self, data_dir: Option<PathBuf>) {
        let Some(data_dir) = data_dir else { return };
        let (mut views, mut callers) = (self.view.clone(), self.callers.subscribe());
        let mut written = None;
        loop {
            let known = callers
                .borrow_and_update()
                .as_ref()
                .map(|it| it.known.clone());
            let runs = views.borrow_and_update().state == PgState::Running;
            match known.filter(|it| runs && it.key.is_some()) {
                Some(known) if written.as_ref() != Some(&known) => {
                    let data_dir = data_dir.clone();
                    let writing = spawn_blocking(move || {
                        if KnownCallers::read(&data_dir) != known {
                            known.write(&data_dir)?;
                        }
                        std::io::Result::Ok(known)
                    });
                    match writing.await {
                        Ok(Ok(known)) => written = Some(known),
                        failed => {
                            tracing::debug!("cannot keep the key of the REST API: {failed:?}")
                        }
                    }
                }
                Some(_) => {}
                None => written = None,
            }
            let changed = tokio::select! {
                changed = views.changed() => changed,
                changed = callers.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }
}
