//! Creates the replication role in a database that was made without Howdah, so that the other members of the production mode can clone it.

use anyhow::Context as _;
use howdah_core::types::PgVersion;
use howdah_member::task::{Next, Task};
use howdah_postgres::Settings;
use howdah_postgres::creation::{bootstrap, provision};
use howdah_view::node::NodeView;

use super::Context;

/// The task ends once this member has led and found the role there, because the role is replicated with the data.
pub(in crate::host) fn start(context: &Context) {
    let version = |view: &NodeView| Some(view.postgres.as_ref()?.server_version);
    context.start(
        Task::REPLICATION_ROLE,
        |_| Some(()),
        async move |context| {
            let Some(version) = version(&context.view.borrow()) else {
                return Ok(Next::Turn);
            };
            let created = create_if_missing(&context.settings(), version).await;
            created.context("cannot create the replication role")?;
            Ok(Next::Never)
        },
    );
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
