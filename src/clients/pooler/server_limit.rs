//! The limit on a pooler's server connections. The pooler sets it, and the router's forwarding thread enforces it.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct ServerLimit {
    /// 0 means no limit.
    most: AtomicU32,
    /// The last connection had to wait. It asks again and again, and the pooler need not hear of each time.
    is_reached: AtomicBool,
    news: Notify,
}

impl ServerLimit {
    pub(super) fn set(&self, most: Option<u32>) {
        self.most.store(most.unwrap_or(0), Ordering::Relaxed);
    }

    /// Resolves when connections begin to wait, so that the pooler can see at once whether the server has room for more.
    pub(super) async fn reached(&self) {
        self.news.notified().await;
    }

    /// Whether another connection must wait while this many are open.
    pub(crate) fn holds_up(&self, open: usize) -> bool {
        let most = self.most.load(Ordering::Relaxed) as usize;
        let is_reached = most > 0 && open >= most;
        if !self.is_reached.swap(is_reached, Ordering::Relaxed) && is_reached {
            self.news.notify_one();
        }
        is_reached
    }
}
