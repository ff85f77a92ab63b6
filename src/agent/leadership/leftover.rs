//! What an earlier agent has left here, when this one cannot ask the store whether it still leads: a primary is stopped in time, and then
//! this node need not wait for the store to be read.
//!
//! Below init the earlier agent's promise stands: init stops PostgreSQL in time, and not before. Without init nobody else would.

use std::time::Duration;

use crate::clock;
use crate::config::dynamic::Dynamic;
use crate::init::Guard;
use crate::postgres::process::Postmaster;
use crate::postgres::process::pidfile::{self, Found};
use crate::postgres::stop::{self, Mode};
use crate::postgres::{
    Settings,
    directory::{self, promotion},
};
use crate::types::Moment;

/// What may have been left.
pub(in crate::agent) struct Leftover<'a> {
    settings: &'a Settings,
    limit: Duration,
    guarded: bool,
    /// The lease of an earlier agent, if there was one, is over by then.
    over_at: Moment,
    /// A primary was found running.
    was_primary: bool,
}

impl<'a> Leftover<'a> {
    /// `None`: whatever runs here is left alone. A server that has not been in a cluster yet has no lease to lose.
    pub(in crate::agent) fn of(
        guard: &Guard,
        dynamic: &Dynamic,
        settings: &'a Settings,
    ) -> Option<Self> {
        let was_in_a_cluster = settings
            .data_dir
            .join(crate::agent::settings::DYNAMIC_CACHE)
            .exists();
        (was_in_a_cluster && !dynamic.pause).then(|| Leftover {
            settings,
            limit: crate::lease::stop_margin(dynamic.ttl) / 2,
            guarded: guard.is_active(),
            over_at: clock::now() + dynamic.ttl,
            was_primary: false,
        })
    }

    /// Stops a primary, if one runs and nobody else does it: how much of its lease is left is not known. `true`: nothing here takes writes,
    /// and nothing is gained by waiting. A server that was found down may go on where it stands if the store answers before its lease is over.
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

    /// Whether a server runs here that may take writes. Until the agent's first turn nobody starts one.
    pub(in crate::agent) fn runs_a_primary(&self) -> bool {
        self.primary().is_some()
    }

    /// One that is about to leave recovery is a primary, too.
    fn primary(&self) -> Option<Postmaster> {
        let data_dir = &self.settings.data_dir;
        let is_primary = !directory::is_standby(data_dir) || promotion::is_pending(data_dir);
        match pidfile::find(self.settings) {
            Found::Postmaster(postmaster) if is_primary => Some(postmaster),
            _ => None,
        }
    }
}
