//! Sends the leader's list of buffers to the standbys that could take over, so that a new primary does not begin with a cold cache.

use std::num::NonZeroU32;
use std::time::Duration;

use bytesize::ByteSize;
use futures_util::future::join_all;
use howdah_core::cluster::Cluster;
use howdah_core::types::{MemberName, ReplicationState};
use howdah_member::task::{Next, Task};
use howdah_peers::{Client, Members};
use howdah_postgres::Settings;
use howdah_postgres::inspection::buffers;
use howdah_postgres::sql::SqlError;
use howdah_support::clock;
use howdah_support::prewarm::{Batch, Extent, MAX_BATCH_EXTENTS};
use howdah_view::node::NodeView;
use hyper::Method;

use super::Context;

/// The pause between two rounds. It is longer where listing the buffers would otherwise take more than a hundredth of the time.
const INTERVAL: Duration = Duration::from_secs(60);
/// A server is idle until its sessions have used this many more blocks. The list costs a little WAL, which an idle server should not write.
const BUSY_BLOCKS: u64 = 100_000;
/// A batch with a rate is sized to take at most so many seconds.
const BATCH_SECONDS: u32 = 5;
const BATCH_TIMEOUT: Duration = Duration::from_secs(20);

/// A standby that could take over.
#[derive(Clone)]
pub(in crate::host) struct Successor {
    name: MemberName,
    api_url: String,
    client: Client,
}

/// The streaming standbys that may lead. While a request names its candidate, that is the only one.
pub(in crate::host) fn successors(
    members: &Members,
    cluster: &Cluster,
    me: &MemberName,
) -> Vec<Successor> {
    let request = cluster
        .failover
        .as_ref()
        .filter(|it| it.scheduled_at.is_none());
    let named = request.and_then(|it| it.candidate.as_ref());
    (cluster.members.values())
        .filter(|it| it.name != *me && named.is_none_or(|named| *named == it.name))
        // Only Howdah's members have an instance.
        .filter(|it| {
            it.instance.is_some()
                && !it.tags.never_leads()
                && it.replication_state == Some(ReplicationState::Streaming)
        })
        .filter_map(|it| {
            Some(Successor {
                name: it.name.clone(),
                api_url: it.api_url.clone()?,
                client: members.member(&it.name),
            })
        })
        .collect()
}

/// Warms the standbys with at most `rate` disk reads per second each. Returns how long the list took to make.
pub(in crate::host) async fn warm(
    settings: &Settings,
    successors: &[Successor],
    rate: Option<NonZeroU32>,
) -> Result<Duration, SqlError> {
    if successors.is_empty() {
        return Ok(Duration::ZERO);
    }
    let began = clock::now();
    let extents = buffers::list(settings).await?;
    let took = clock::now().since(began);
    join_all(
        successors
            .iter()
            .map(|successor| send(successor, &extents, rate)),
    )
    .await;
    Ok(took)
}

/// Sends the list batch by batch, until the standby has it all or refuses more.
async fn send(to: &Successor, extents: &[Extent], rate: Option<NonZeroU32>) {
    let size = rate.map_or(MAX_BATCH_EXTENTS, |rate| {
        rate.get()
            .saturating_mul(BATCH_SECONDS)
            .min(MAX_BATCH_EXTENTS)
    });
    let mut read_before = 0_u64;
    for extents in extents.chunks(size as usize) {
        let batch = Batch {
            extents: extents.to_vec(),
            rate,
            read_before,
        };
        let body = serde_json::json!(batch).to_string();
        let answer = to
            .client
            .call(
                Method::POST,
                &to.api_url,
                "prewarm",
                Some(&body),
                BATCH_TIMEOUT,
            )
            .await;
        match answer.map(|it| {
            (
                it.body
                    .trim()
                    .parse::<u64>()
                    .ok()
                    .filter(|_| it.status == 200),
                it.body,
            )
        }) {
            Ok((Some(bytes), _)) => read_before = read_before.saturating_add(bytes),
            Ok((None, refusal)) => {
                return tracing::debug!("{} is not warmed further: {refusal}", to.name);
            }
            Err(error) => return tracing::debug!("{} is not warmed further: {error}", to.name),
        }
    }
    if rate.is_none() && read_before >= 1 << 20 {
        tracing::info!(
            "{} has read {} of this server's buffers into its cache",
            to.name,
            ByteSize(read_before)
        );
    }
}

/// Keeps the standbys warm for a failover, whenever this member is a busy primary.
pub(in crate::host) fn start(context: &Context) {
    let (mut pause, mut used_before) = (INTERVAL, 0);
    let condition = |view: &NodeView| NonZeroU32::new(view.settings.prewarm_rate);
    context.start(Task::PREWARM, condition, async move |context| {
        tokio::time::sleep(pause).await;
        let (view, settings) = (context.view.borrow().clone(), context.settings());
        let Some(cluster) = view.current_cluster(clock::now()) else {
            return Ok(Next::Now);
        };
        let members = Members::new(context.client.clone(), &view.scope, cluster.system_ids());
        let successors = successors(&members, cluster, &view.name);
        if successors.is_empty() {
            return Ok(Next::Now);
        }
        let used = buffers::blocks_used(&settings).await.unwrap_or(used_before);
        if used_before.abs_diff(used) >= BUSY_BLOCKS {
            let took = warm(&settings, &successors, condition(&view)).await.map_err(|error| {
                anyhow::anyhow!("the standbys' caches are not warmed: {error}. Install PostgreSQL's contrib modules, or set prewarm_rate to 0")
            })?;
            pause = INTERVAL.max(took * 100);
        }
        // A failure leaves the count, so the next step tries again although the server is idle.
        used_before = used;
        Ok(Next::Now)
    });
}
