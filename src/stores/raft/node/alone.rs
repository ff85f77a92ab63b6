//! Restarts a running node as the only voter of its store, when an operator has asked for that (`disk::stored`).

use std::sync::Arc;
use std::time::Duration;

use howdah_core::mutex::lock;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::super::disk::{Directory, NodeFile, stored};
use super::{DISK_RETRY_DELAY, Node, shut_down};

/// How often the node looks for the request. It is a file, because only someone with access to the volume may make it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    /// Runs [`Node::live`], and begins it again after each request. Never returns.
    pub(super) async fn live_and_take_requests(
        self: Arc<Self>,
        directory: Arc<Directory>,
        mut file: Option<NodeFile>,
    ) {
        loop {
            tokio::select! {
                () = Arc::clone(&self).live(Arc::clone(&directory), file) => {}
                () = self.alone_requested() => {}
            }
            if let Some(raft) = self.life.send_replace(None) {
                shut_down(raft).await;
            }
            file = loop {
                match self.continue_alone(&directory).await {
                    Ok(file) => break file,
                    Err(error) => tracing::error!("raft: cannot continue alone: {error:#}"),
                }
                sleep(DISK_RETRY_DELAY).await;
            };
            *lock(&self.who.id) = file.as_ref().map(|it| it.id);
            // The existing connections introduced this node as part of the old store.
            lock(&self.peers).clear();
        }
    }

    async fn alone_requested(&self) {
        if self.settings().partners().is_empty() {
            return std::future::pending().await;
        }
        loop {
            sleep(POLL_INTERVAL).await;
            let data_dir = self.settings().data_dir.clone();
            if let Ok(true) = spawn_blocking(move || stored::is_alone_requested(&data_dir)).await {
                return;
            }
        }
    }

    async fn continue_alone(&self, directory: &Arc<Directory>) -> anyhow::Result<Option<NodeFile>> {
        let (directory, address) = (Arc::clone(directory), self.settings().self_addr.clone());
        let rewriting = spawn_blocking(move || {
            directory.continue_alone_if_requested(&address)?;
            directory.read_node()
        });
        rewriting.await?
    }
}
