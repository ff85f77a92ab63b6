//! Keeps the cache up to date. For each of the two kinds of objects, it lists them and then watches from the list's version.
//!
//! The server ends a watch after a while, and the watch is then resumed where it stopped. Kubernetes sends no heartbeat while nothing changes. But
//! the leader renews its lease in the state objects, so a watch of those is also restarted if it is silent for one `ttl`.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::backoff::Backoff;
use howdah_core::types::Moment;
use howdah_support::clock;
use serde_json::Value;

use super::api::{Api, Failure};
use super::cache::{Cache, Kind};
use super::object::{Object, version};

/// How long one watch lasts.
const WATCH_TIMEOUT: Duration = Duration::from_secs(300);
/// The delay before a broken watch is restarted. `DENIED_RETRY_DELAY` applies instead if access was denied.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How old the list of API servers may get.
const SERVER_LIST_REFRESH_INTERVAL: Duration = Duration::from_millis(9500);
/// How long after its planned end a watch is considered dead.
const WATCH_TIMEOUT_MARGIN: Duration = Duration::from_secs(3);

/// Where the objects of one kind are.
#[derive(Debug, Clone)]
pub(super) struct Source {
    pub(super) kind: Kind,
    /// `/api/v1/namespaces/…/configmaps`.
    pub(super) path: String,
    pub(super) selector: String,
}

/// Runs for as long as the store's handle lives.
pub(super) async fn run(api: Arc<Api>, cache: Arc<Cache>, source: Source) {
    let (mut restarted, mut announced) = (false, false);
    let mut backoff = Backoff::new(RETRY_DELAY, DENIED_RETRY_DELAY);
    loop {
        let began = clock::now();
        let ended = follow(&api, &cache, &source, restarted).await;
        cache.set_alive(source.kind, false);
        restarted = true;
        // Back off if watches end quickly. Each start lists everything, which adds load to a server that is already too busy for watches.
        backoff.step();
        if clock::now().since(began) > DENIED_RETRY_DELAY {
            backoff.reset();
        }
        let pause = match ended {
            Ok(()) => RETRY_DELAY,
            // A denial or rejection does not go away quickly, and an operator has to fix it.
            Err(Failure::Forbidden(detail) | Failure::Rejected(detail)) => {
                if !announced {
                    tracing::warn!("the cluster's objects cannot be watched: {detail}");
                }
                announced = true;
                DENIED_RETRY_DELAY
            }
            Err(failure) => {
                announced = false;
                let error = api.error(failure);
                tracing::debug!(%error, path = source.path, "the watch was interrupted, restarting it");
                backoff.pause()
            }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Lists all objects of one kind into the cache.
pub(super) async fn refresh(
    api: &Api,
    cache: &Cache,
    source: &Source,
    deadline: Moment,
) -> Result<(), Failure> {
    let before = cache.newest(source.kind);
    let (objects, version) = api.list(deadline, &source.path, &source.selector).await?;
    // A list includes every write before the request. If it is older than what was known then, etcd was restored from a backup.
    cache.replace(source.kind, objects, version, version < before);
    Ok(())
}

/// Lists the objects and then follows their changes until the first failure.
async fn follow(api: &Api, cache: &Cache, source: &Source, restarted: bool) -> Result<(), Failure> {
    refresh(api, cache, source, api.timings.deadline()).await?;
    if restarted {
        cache.announce();
    }
    let mut listed = true;
    let mut departure = api.departure();
    loop {
        departure.mark_unchanged();
        let from = cache.version(source.kind);
        let mut lines = api
            .watch(&source.path, &source.selector, from, WATCH_TIMEOUT)
            .await?;
        // A watch that resumes an earlier one without a new list counts as alive only once it has delivered an event.
        if listed {
            cache.set_alive(source.kind, true);
        }
        let mut announced = false;
        let ends = clock::now() + WATCH_TIMEOUT + WATCH_TIMEOUT_MARGIN;
        loop {
            let silent = match source.kind {
                Kind::State => ends.min(clock::now() + api.timings.get().ttl),
                Kind::Pod => ends,
            };
            let next = tokio::select! {
                next = lines.next() => next,
                _ = departure.changed() => break,
                () = tokio::time::sleep(clock::now().until(silent)) => {
                    // Either there is no leader or the server hangs. A hung server is silent about the pods too, so restart both watches.
                    api.signal_server_lost();
                    break;
                }
            };
            let line = match next {
                Ok(Some(line)) => line,
                Ok(None) => break,
                Err(error) => return Err(Failure::Unreachable(api.describe(&error))),
            };
            let event = serde_json::from_slice(&line).unwrap_or(Value::Null);
            match apply(cache, source.kind, &event) {
                Some(()) => announced = true,
                None if event["object"]["code"] == 410 => return Err(Failure::Gone),
                None => {
                    let text = String::from_utf8_lossy(&line);
                    let text: String = text.chars().take(200).collect();
                    return Err(Failure::Unreachable(api.describe(&text)));
                }
            }
            // A bookmark does not confirm the state objects, because a server that is cut off from its store keeps sending its last version.
            if source.kind == Kind::Pod || event["type"] != "BOOKMARK" {
                cache.set_alive(source.kind, true);
            }
        }
        // Before it ends, a watch reports its version, unless no object of its kind has changed anywhere. A silent watch may also be waiting for
        // versions that an etcd restored from a backup has not reached yet. A new list shows which is the case.
        listed = !announced;
        if !announced {
            refresh(api, cache, source, api.timings.deadline()).await?;
        }
    }
}

/// Applies a watch event to the cache. Returns `None` if it is not a valid event.
fn apply(cache: &Cache, kind: Kind, event: &Value) -> Option<()> {
    let object = &event["object"];
    match event["type"].as_str()? {
        "BOOKMARK" => cache.reach(kind, version(&object["metadata"])?),
        "ADDED" | "MODIFIED" => cache.put(kind, Object::parse(object)?, true),
        "DELETED" => cache.remove(kind, &Object::parse(object)?),
        _ => return None,
    }
    Some(())
}

/// Periodically refreshes the addresses of the API servers, which come and go. Runs as long as the store's handle lives, or until access is denied.
pub(super) async fn refresh_servers(api: Arc<Api>) {
    while api.learn_servers().await {
        tokio::time::sleep(SERVER_LIST_REFRESH_INTERVAL).await;
    }
}

/// Announces a change when the leader's lease ends, because the API servers know nothing of the lease. Runs as long as the store's handle lives.
pub(super) async fn announce_lease_expiry(cache: Arc<Cache>) {
    let mut changes = cache.changes();
    let mut announced = None;
    loop {
        match cache.ends_at().filter(|at| announced != Some(*at)) {
            Some(at) => {
                tokio::time::sleep(clock::now().until(at) + Duration::from_millis(1)).await;
                if !cache.has_leader() {
                    announced = Some(at);
                    cache.announce();
                }
            }
            None => {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        }
    }
}
