//! A witness: a voting node without PostgreSQL. If the cluster has gone on in another store, it joins that one as a new node.

use std::time::Duration;

use howdah_core::member_state::{StoreCopy, successors};
use howdah_support::obstacle::retry_while_transient;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{NodeSettings, RaftNode, partners, stored};

/// How often a witness without a majority asks the other nodes what they hold.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a stopped node may take to release its directory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a witness until `shutdown` resolves.
///
/// # Errors
/// Fails like [`RaftNode::start`], or if an outdated copy of the store cannot be set aside.
pub async fn witness(
    settings: NodeSettings,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let address = &settings.self_addr;
    let mut shutdown = std::pin::pin!(shutdown);
    loop {
        let node = tokio::select! {
            node = start(&settings) => node?,
            () = &mut shutdown => return Ok(()),
        };
        tracing::info!("raft: witness {address} is running");
        let successor = tokio::select! {
            successor = left_behind(&settings, &node) => successor,
            () = &mut shutdown => {
                tracing::info!("raft: witness {address} stops");
                node.0.node.depart().await;
                return Ok(());
            }
        };
        drop(node);
        give_way(&settings, &successor).await?;
    }
}

/// Looks for a successor first, because this node's vote could give a lost member a majority.
async fn start(settings: &NodeSettings) -> anyhow::Result<RaftNode> {
    let (data_dir, address) = (settings.data_dir.clone(), settings.self_addr.clone());
    // The node itself reports a directory that cannot be read.
    if let Ok(Some(own)) = spawn_blocking(move || stored::inspect(&data_dir, &address)).await?
        && let Some(successor) = successor(settings, &own).await
    {
        give_way(settings, &successor).await?;
    }
    retry_while_transient(|| RaftNode::start(settings.clone())).await
}

async fn successor(settings: &NodeSettings, own: &StoreCopy) -> Option<String> {
    successors::successor_for_witness(own, &partners::copies(settings).await).map(str::to_owned)
}

/// Resolves to the address of a node whose store has taken the place of this node's.
async fn left_behind(settings: &NodeSettings, node: &RaftNode) -> String {
    loop {
        sleep(RECHECK_INTERVAL).await;
        if let Some(own) = node.0.node.copy().filter(|it| !it.is_current)
            && let Some(successor) = successor(settings, &own).await
        {
            return successor;
        }
    }
}

async fn give_way(settings: &NodeSettings, successor: &str) -> anyhow::Result<()> {
    let deadline = howdah_support::clock::now() + RELEASE_TIMEOUT;
    let place = loop {
        let data_dir = settings.data_dir.clone();
        match spawn_blocking(move || stored::set_aside(&data_dir)).await? {
            Err(_) if howdah_support::clock::now() < deadline => sleep(RELEASE_POLL_INTERVAL).await,
            place => break place?,
        }
    };
    tracing::warn!(
        "raft: the cluster has gone on at {successor} without this witness, which joins it as a new node; the outdated copy of the store is in {}",
        place.display()
    );
    Ok(())
}
