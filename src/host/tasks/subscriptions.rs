//! Makes a synchronous cluster's subscriptions wait for its standbys. By default they confirm a change to their publisher that only the primary has,
//! and a failover loses it.
//!
//! This has a session of its own, because `DROP SUBSCRIPTION` locks the catalogue for as long as the publisher takes to answer.

use std::sync::Arc;
use std::time::Duration;

use howdah_postgres::sql::{SqlError, Target};
use howdah_postgres::upkeep::subscriptions;
use howdah_support::clock;
use howdah_view::node::{NodeView, SynchronousMode};

use super::Context;
use crate::host::log_dedup::LogDedup;

const INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(10);

fn is_due(view: &Arc<NodeView>) -> bool {
    view.settings.synchronous_mode != SynchronousMode::Off
        && !view.settings.pause
        && !view.waits_for_standbys
        && view.is_leader(clock::now())
        && (view.postgres.as_ref())
            .is_some_and(|it| it.is_writable() && subscriptions::exist(it.server_version))
}

/// Runs until the agent ends.
pub(in crate::host) async fn keep_synchronous(context: Context) {
    let (mut view, mut logged) = (context.view.clone(), LogDedup::default());
    while view.wait_for(is_due).await.is_ok() {
        let error = tokio::select! {
            Err(error) = watch(&context) => error.to_string(),
            _ = view.wait_for(|view| !is_due(view)) => continue,
        };
        tokio::time::sleep(RETRY_DELAY).await;
        // A primary that stops or restarts ends the session, which is no news.
        if is_due(&view.borrow()) && logged.is_new_line(&error) {
            tracing::info!("looking at the subscriptions again after a failure: {error}");
        }
    }
}

async fn watch(context: &Context) -> Result<(), SqlError> {
    loop {
        let settings = context.settings();
        let target = Target::local(&settings).named("Patroni subscriptions");
        let session = target.connect().await?;
        // During a move the agent's database is template1, where a session that stayed would block CREATE DATABASE.
        while context.settings().database == settings.database {
            for name in subscriptions::make_synchronous(&session).await? {
                tracing::warn!(
                    "the subscription {name} now has synchronous_commit = on, so that a failover loses none of its rows. It applies small transactions \
                     more slowly; ALTER SUBSCRIPTION … SET (synchronous_commit = local) declines"
                );
            }
            tokio::time::sleep_until(clock::beat(INTERVAL)).await;
        }
    }
}
