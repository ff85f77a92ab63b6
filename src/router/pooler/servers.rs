//! What the router's forwarding thread knows of its pooler's server connections. The pooler sets their limit, and the router enforces it.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use tokio::sync::Notify;

use super::share::MAX_STEP;

/// The router's listeners for PgBouncer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listeners {
    pub applications: SocketAddr,
    /// For looking up users. These connections are not limited, so that no application can crowd them out.
    pub lookups: SocketAddr,
}

/// The applications' server connections.
#[derive(Debug, Default)]
pub(crate) struct Servers {
    /// 0 until the pooler has started, which means no limit.
    most: AtomicU32,
    is_session_mode: AtomicBool,
    /// The last connection had to wait. It asks again and again, and the pooler need not hear of each time.
    is_reached: AtomicBool,
    news: Notify,
}

impl Servers {
    pub(super) fn set(&self, most: u32, is_session_mode: bool) {
        self.most.store(most, Ordering::Relaxed);
        (self.is_session_mode).store(is_session_mode, Ordering::Relaxed);
    }

    /// Whether each connection belongs to one client until that disconnects.
    pub(crate) fn is_session_mode(&self) -> bool {
        self.is_session_mode.load(Ordering::Relaxed)
    }

    /// Resolves when the limit is used up, so that the pooler can see at once whether the server has room for more.
    pub(super) async fn reached(&self) {
        self.news.notified().await;
    }

    /// Whether another connection must wait while this many are open.
    pub(crate) fn holds_up(&self, open: usize) -> bool {
        let open = u32::try_from(open).unwrap_or(u32::MAX);
        if self.is_session_mode() {
            // Other poolers may have taken the place of connections that have closed since the limit was set.
            (self.most).fetch_min(open.saturating_add(MAX_STEP + 1), Ordering::Relaxed);
        }
        let most = self.most.load(Ordering::Relaxed);
        let is_reached = most > 0 && open >= most;
        let was_reached = self.is_reached.swap(is_reached, Ordering::Relaxed);
        if open.saturating_add(1) == most || (is_reached && !was_reached) {
            self.news.notify_one();
        }
        is_reached
    }
}
