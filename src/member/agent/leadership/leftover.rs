//! Handles a server that an earlier agent has left running, when this agent cannot ask the store whether it still leads. A primary is stopped in
//! time, and the node can then serve reads without waiting for the store.
//!
//! If the same init guarded the earlier agent, that agent's deadline stands: init stops PostgreSQL in time, and no sooner. Without init, or
//! under a new one, only this agent can stop it.

use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;

use crate::agent::server::LeftServer;

/// The server that an earlier agent may have left running.
pub struct Leftover<S> {
    server: S,
    limit: Duration,
    guarded: bool,
    /// When an earlier agent's lease, if there was one, ends at the latest.
    over_at: Moment,
    /// A primary was found running.
    was_primary: bool,
}

impl<S: LeftServer> Leftover<S> {
    /// Returns `None` if a running server is to be left alone: the cluster is paused, or the server has never been in a cluster and has no lease to
    /// lose. With `guarded`, init enforces the earlier agent's deadline.
    pub fn of(server: S, ttl: Duration, pause: bool, guarded: bool) -> Option<Self> {
        (server.was_in_a_cluster() && !pause).then(|| Leftover {
            server,
            limit: howdah_core::lease::stop_margin(ttl) / 2,
            guarded,
            over_at: clock::now() + ttl,
            was_primary: false,
        })
    }

    /// Stops a running primary unless init guards it, because the rest of its lease is unknown. Returns `true` if nothing here accepts writes and
    /// waiting gains nothing. For a server that was found down it is worth waiting: the server can resume if the store answers before its lease ends.
    pub(crate) async fn settle(&mut self) -> bool {
        if self.runs_a_primary() {
            self.was_primary = true;
            if self.guarded {
                return false;
            }
            tracing::warn!(
                "demoting self because DCS is not accessible and there is no lease on record"
            );
            if let Err(error) = self.server.stop(self.limit).await {
                tracing::error!("{error}");
            }
        }
        let runs = self.server.runs();
        !self.runs_a_primary() && (runs || self.was_primary || clock::now() >= self.over_at)
    }

    /// Whether a server runs here that may accept writes. No server is started before the agent's first turn.
    pub(crate) fn runs_a_primary(&self) -> bool {
        (!self.server.is_standby() || self.server.is_promoting()) && self.server.runs()
    }
}
