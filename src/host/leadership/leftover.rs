//! Finds and stops the server that an earlier agent has left running.

use std::time::Duration;

use howdah_config::dynamic::CACHE_FILE;
use howdah_member::server::LeftServer;
use howdah_postgres::process::pidfile::{self, Found};
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::{Settings, directory};

pub(in crate::host) struct LocalServer<'a>(pub(in crate::host) &'a Settings);

impl LeftServer for LocalServer<'_> {
    fn was_in_a_cluster(&self) -> bool {
        self.0.data_dir.join(CACHE_FILE).exists()
    }

    fn runs(&self) -> bool {
        matches!(pidfile::find(self.0), Found::Postmaster(_))
    }

    fn is_standby(&self) -> bool {
        directory::is_standby(&self.0.data_dir)
    }

    fn is_promoting(&self) -> bool {
        directory::promotion::is_pending(&self.0.data_dir)
    }

    async fn stop(&self, limit: Duration) -> Result<(), String> {
        let Found::Postmaster(postmaster) = pidfile::find(self.0) else {
            return Ok(());
        };
        let stopped = stop::stop(self.0, &postmaster, Mode::Fast, Some(limit), &mut ()).await;
        stopped.map(drop).map_err(|error| error.to_string())
    }
}
