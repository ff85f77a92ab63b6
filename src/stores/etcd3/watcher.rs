//! Keeps the copy of the cluster's keys up to date, and does the full reads. Nothing here writes to the store or touches a lease.
//!
//! A watch is silent while nothing changes. A node that hangs or is cut off is just as silent, whatever it is asked over the watch. Only reads backed
//! by a majority show that the copy is complete. The watch only saves waiting for those reads.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::{
    EventType, GetOptions, GetResponse, KeyValue, SortOrder, SortTarget, WatchOptions,
    WatchResponse,
};
use howdah_core::cluster::Cluster;
use howdah_core::types::{Moment, Revision};
use howdah_member::dcs::keys::Keys;

use super::pool::{Failure, Pool, RequestKind, error};
use crate::copy::{self, Contents, KeyCache, Stored, Summary};

/// The delay before a broken watch is restarted. `DENIED_RETRY_DELAY` applies instead if access was denied.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reads all keys with a linearizable read and updates the copy.
pub(super) async fn load(
    pool: &Pool,
    copy: &KeyCache,
    keys: &Keys,
    deadline: Moment,
) -> Result<Cluster, Failure> {
    let begun = copy.mark();
    let (contents, index) = read(pool, deadline, keys).await?;
    let cluster = copy::assemble(&contents);
    copy.replace(contents, index, Some(begun));
    Ok(cluster)
}

/// Returns a linearizable snapshot. If the watch has already delivered every change, the values are not read again. Otherwise every member of a large
/// cluster would read all other members' documents in each turn.
pub(super) async fn refresh(
    pool: &Pool,
    copy: &KeyCache,
    keys: &Keys,
    deadline: Moment,
) -> Result<Cluster, Failure> {
    if copy.is_watched() {
        let (begun, prefix) = (copy.mark(), keys.prefix());
        let answer = pool
            .call(deadline, RequestKind::Read, |client| async move {
                client.kv_client().get(prefix, Some(newest())).await
            })
            .await?;
        let index = answer.header().map_or(0, |header| header.revision());
        let found = summary(answer.kvs(), answer.count(), index);
        if let Some(cluster) = copy.compare(found, begun) {
            return Ok(cluster);
        }
    }
    load(pool, copy, keys, deadline).await
}

/// The options for a read that returns only the most recently changed key and the number of keys.
pub(super) fn newest() -> GetOptions {
    everything()
        .with_sort(SortTarget::Mod, SortOrder::Descend)
        .with_limit(1)
        .with_keys_only()
}

/// Summarises the result of a read with [`newest`].
pub(super) fn summary(found: &[KeyValue], keys: i64, revision: i64) -> Summary {
    Summary {
        keys: usize::try_from(keys).unwrap_or(0),
        newest: found.first().map_or(0, |kv| count(kv.mod_revision())),
        index: count(revision),
    }
}

/// Reads all keys below a path with a linearizable read. Returns them with the revision up to which they are complete.
pub(super) async fn read(
    pool: &Pool,
    deadline: Moment,
    keys: &Keys,
) -> Result<(Contents, u64), Failure> {
    let prefix = keys.prefix();
    let answer = pool
        .call(deadline, RequestKind::Read, |client| async move {
            client.kv_client().get(prefix, Some(everything())).await
        })
        .await?;
    Ok(contents(keys, &answer))
}

/// The options for a read of all keys with the requested prefix.
fn everything() -> GetOptions {
    GetOptions::new().with_prefix()
}

/// Extracts the keys and the store's revision from the answer to a full read.
fn contents(keys: &Keys, answer: &GetResponse) -> (Contents, u64) {
    let found = answer.kvs().iter().filter_map(|kv| entry(keys, kv));
    let revision = answer.header().map_or(0, |header| header.revision());
    (found.collect(), count(revision))
}

fn entry(keys: &Keys, kv: &KeyValue) -> Option<(String, Stored)> {
    let key = String::from_utf8_lossy(kv.key());
    let stored = Stored {
        value: String::from_utf8_lossy(kv.value()).into_owned(),
        revision: count(kv.mod_revision()),
        session: session(kv.lease()),
    };
    Some((keys.relative(&key)?.to_owned(), stored))
}

/// Formats a lease ID as a snapshot's session. Returns `None` for 0, which means no lease.
pub(super) fn session(lease: i64) -> Option<String> {
    (lease != 0).then(|| lease.to_string())
}

/// Keeps the copy and the list of nodes up to date for as long as the store's handle lives.
pub(super) async fn run(pool: Arc<Pool>, copy: Arc<KeyCache>, keys: Keys) {
    tokio::join!(keep_following(&pool, &copy, &keys), pool.keep_discovering());
}

async fn keep_following(pool: &Pool, copy: &KeyCache, keys: &Keys) {
    let mut restarted = false;
    loop {
        let end = follow(pool, copy, keys, restarted).await;
        copy.set_watched(false);
        // Wait longer after a denial. Passwords and permissions do not change quickly, and etcd's password check is deliberately expensive.
        let forbidden = matches!(end, Err(Failure::Forbidden(_)));
        match end.map_err(Failure::into_error) {
            Ok(reason) => tracing::debug!(reason, "the watch has ended, starting it again"),
            Err(error) => tracing::debug!(%error, "the watch was interrupted, restarting it"),
        }
        restarted = true;
        tokio::time::sleep(if forbidden {
            DENIED_RETRY_DELAY
        } else {
            RETRY_DELAY
        })
        .await;
    }
}

/// Runs one watch from its first read to its end, and returns why it ended.
async fn follow(
    pool: &Pool,
    copy: &KeyCache,
    keys: &Keys,
    restarted: bool,
) -> Result<&'static str, Failure> {
    load(pool, copy, keys, pool.timings.deadline()).await?;
    let mut departure = pool.departure();
    let (client, url) = pool.stream_client().await?;
    let failed = |detail: String| Failure::Unreachable(error(&url, &detail));
    let options = WatchOptions::new()
        .with_prefix()
        .with_start_revision(revision(copy.index()) + 1);
    let mut watch_client = client.watch_client();
    let opening = async {
        let mut stream = watch_client.watch(keys.prefix(), Some(options)).await?;
        let first = stream.message().await?;
        Ok::<_, etcd_client::Error>((stream, first))
    };
    let (mut stream, mut message) = tokio::time::timeout(pool.share(), opening)
        .await
        .map_err(|_| failed("the watch does not start".to_owned()))?
        .map_err(|e| failed(e.to_string()))?;
    copy.set_watched(true);
    if restarted {
        copy.announce();
    }
    loop {
        let Some(response) = message else {
            return Ok("closed by the node");
        };
        if response.canceled() || response.compact_revision() > 0 {
            return Ok("cancelled by the node");
        }
        copy.apply_events(changes(keys, &response));
        message = tokio::select! {
            message = stream.message() => message.map_err(|e| failed(e.to_string()))?,
            _ = departure.changed() => return Ok("requests go to another node"),
            () = copy.watch_stalled() => return Ok("it does not deliver events"),
        };
    }
}

fn changes(keys: &Keys, message: &WatchResponse) -> Vec<(String, u64, Option<Stored>)> {
    let changes = message.events().iter().filter_map(|event| {
        let (key, stored) = entry(keys, event.kv()?)?;
        let index = stored.revision;
        let stays = event.event_type() == EventType::Put;
        Some((key, index, stays.then_some(stored)))
    });
    changes.collect()
}

/// Converts an etcd revision to the copy's index. [`revision`] converts it back.
pub(super) fn count(revision: i64) -> u64 {
    u64::try_from(revision).unwrap_or(0)
}

pub(super) fn revision(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Converts an etcd revision to a snapshot's [`Revision`].
pub(super) fn model_revision(revision: i64) -> Revision {
    Revision(count(revision))
}
