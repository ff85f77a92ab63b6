//! Makes a synchronous cluster's subscriptions wait for its standbys. By default they confirm a change to their publisher that only the primary has,
//! and a failover loses it.
//!
//! This has a session of its own, because `DROP SUBSCRIPTION` locks the catalogue for as long as the publisher takes to answer.

use std::time::Duration;

use howdah_member::task::{Next, Task};
use howdah_postgres::sql::Target;
use howdah_postgres::upkeep::subscriptions;
use howdah_support::clock;
use howdah_view::node::{NodeView, SynchronousMode};

use super::Context;

const INTERVAL: Duration = Duration::from_secs(2);

fn is_due(view: &NodeView) -> bool {
    view.settings.synchronous_mode != SynchronousMode::Off
        && !view.waits_for_standbys
        && (view.postgres.as_ref())
            .is_some_and(|it| it.is_writable() && subscriptions::exist(it.server_version))
}

pub(in crate::host) fn start(context: &Context) {
    let (condition, mut kept) = (|view: &NodeView| is_due(view).then_some(()), None);
    context.start(Task::SUBSCRIPTIONS, condition, async move |context| {
        let settings = context.settings();
        // During a move the agent's database is template1, where a session that stayed would block CREATE DATABASE.
        let session = match kept.take() {
            Some((database, session)) if database == settings.database => session,
            _ => Target::local(&settings).named("Patroni subscriptions").connect().await?,
        };
        for name in subscriptions::make_synchronous(&session).await? {
            tracing::warn!(
                "the subscription {name} now has synchronous_commit = on, so that a failover loses none of its rows. It applies small transactions \
                 more slowly; ALTER SUBSCRIPTION … SET (synchronous_commit = local) declines"
            );
        }
        // The step waits, so that its cancellation closes the session.
        tokio::time::sleep_until(clock::beat(INTERVAL)).await;
        kept = Some((settings.database, session));
        Ok(Next::Now)
    });
}
