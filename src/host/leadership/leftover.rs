//! Finds and stops the server that an earlier agent has left running.

use std::time::Duration;

use howdah_member::server::LeftServer;

use crate::host::DYNAMIC_CACHE_FILE;
use crate::postgres::process::pidfile::{self, Found};
use crate::postgres::stop::{self, Mode};
use crate::postgres::{Settings, directory};

impl LeftServer for &Settings {
    fn was_in_a_cluster(&self) -> bool {
        self.data_dir.join(DYNAMIC_CACHE_FILE).exists()
    }

    fn runs(&self) -> bool {
        matches!(pidfile::find(self), Found::Postmaster(_))
    }

    fn is_standby(&self) -> bool {
        directory::is_standby(&self.data_dir)
    }

    fn is_promoting(&self) -> bool {
        directory::promotion::is_pending(&self.data_dir)
    }

    async fn stop(&self, limit: Duration) -> Result<(), String> {
        let Found::Postmaster(postmaster) = pidfile::find(self) else {
            return Ok(());
        };
        let stopped = stop::stop(self, &postmaster, Mode::Fast, Some(limit), &mut ()).await;
        stopped.map(drop).map_err(|error| error.to_string())
    }
}
