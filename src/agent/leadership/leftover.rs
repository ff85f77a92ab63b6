//! Handles a server that an earlier agent has left running, when this agent cannot ask the store whether it still leads. A primary is stopped in
//! time, and the node can then serve reads without waiting for the store.
//!
//! If the same init guarded the earlier agent, that agent's deadline stands: init stops PostgreSQL in time, and no sooner. Without init, or
//! under a new one, only this agent can stop it.

use std::time::Duration;

use crate::clock;
use crate::config::dynamic::Dynamic;
use crate::postgres::process::Postmaster;
use crate::postgres::process::pidfile::{self, Found};
use crate::postgres::stop::{self, Mode};
use crate::postgres::{
    Settings,
    directory::{self, promotion},
};
use crate::types::Moment;

/// The server that an earlier agent may have left running.
pub(in crate::agent) struct Leftover<'a> {
    settings: &'a Settings,
    limit: Duration,
    guarded: bool,
    /// When an earlier agent's lease, if there was one, ends at the latest.
    over_at: Moment,
    /// A primary was found running.
    was_primary: bool,
}

impl<'a> Leftover<'a> {
    /// Returns `None` if a running server is to be left alone: the cluster is paused, or the server has never been in a cluster and has no lease to
    /// lose.
    pub(in crate::agent) fn of(dynamic: &Dynamic, settings: &'a Settings) -> Option<Self> {
        let was_in_a_cluster = settings
            .data_dir
            .join(crate::agent::settings::DYNAMIC_CACHE_FILE)
            .exists();
        (was_in_a_cluster && !dynamic.pause).then(|| Leftover {
            settings,
            limit: crate::lease::stop_margin(dynamic.ttl) / 2,
            guarded: crate::init::enforces_earlier_deadline(),
            over_at: clock::now() + dynamic.ttl,
            was_primary: false,
        })
    }

    /// Stops a running primary unless init guards it, because the rest of its lease is unknown. Returns `true` if nothing here accepts writes and
    /// waiting gains nothing. For a server that was found down it is worth waiting: the server can resume if the store answers before its lease ends.
    pub(in crate::agent) async fn settle(&mut self) -> bool {
        if let Some(postmaster) = self.primary() {
            self.was_primary = true;
            if self.guarded {
                return false;
            }
            tracing::warn!(
                "demoting self because DCS is not accessible and there is no lease on record"
            );
            let (mode, limit) = (Mode::Fast, Some(self.limit));
            if let Err(error) = stop::stop(self.settings, &postmaster, mode, limit, &mut ()).await {
                tracing::error!("{error}");
            }
        }
        let runs = matches!(pidfile::find(self.settings), Found::Postmaster(_));
        self.primary().is_none() && (runs || self.was_primary || clock::now() >= self.over_at)
    }

    /// Whether a server runs here that may accept writes. No server is started before the agent's first turn.
    pub(in crate::agent) fn runs_a_primary(&self) -> bool {
        self.primary().is_some()
    }

    /// Returns the postmaster of a running primary. A standby that is being promoted counts as a primary.
    fn primary(&self) -> Option<Postmaster> {
        let data_dir = &self.settings.data_dir;
        let is_primary = !directory::is_standby(data_dir) || promotion::is_pending(data_dir);
        match pidfile::find(self.settings) {
            Found::Postmaster(postmaster) if is_primary => Some(postmaster),
            _ => None,
        }
    }
}
