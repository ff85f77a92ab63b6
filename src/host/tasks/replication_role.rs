//! Creates the replication role in a database that was made without Howdah, so that the other members of the production mode can clone it.

use std::time::Duration;

use howdah_core::types::PgVersion;
use howdah_postgres::Settings;
use howdah_postgres::creation::{bootstrap, provision};
use howdah_support::clock;

use super::Context;

/// The delay before a retry after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Ends once this member has led and found the role there, because the role is replicated with the data.
pub(in crate::host) async fn provide(context: Context) {
    let mut view = context.view.clone();
    loop {
        let version = match view.wait_for(|it| it.takes_writes(clock::now())).await {
            Ok(view) => view.postgres.as_ref().map(|it| it.server_version),
            Err(_) => return,
        };
        if let Some(version) = version {
            match create_if_missing(&context.settings(), version).await {
                Ok(()) => return,
                Err(error) => tracing::warn!("cannot create the replication role: {error:#}"),
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn create_if_missing(settings: &Settings, version: PgVersion) -> anyhow::Result<()> {
    let Some(user) = &settings.replication.username else {
        return Ok(());
    };
    let session = provision::session(settings, &settings.database).await?;
    let there = "SELECT FROM pg_catalog.pg_roles WHERE rolname = $1::text";
    if session.query(there, &[user]).await?.is_empty() {
        bootstrap::create_replication_users(session.client(), settings, version).await?;
        tracing::info!("created the role {user}, with which the other members replicate");
    }
    Ok(())
}
