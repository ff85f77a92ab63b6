//! Creates the role with which poolers look up users. The leader does this in a task beside the loop. The poolers themselves run with the routers.

use std::time::Duration;

use tokio::sync::watch;

use crate::clock;
use crate::config::{Config, Secret};
use crate::postgres::pooler::{ROLE, provide_role};

use super::Context;

/// The delay before a retry after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The password of the lookup role, or `None` if this member's configuration has no pooler.
pub(in crate::agent) fn lookup_password(config: &Config) -> Option<Secret> {
    let pooler = &config.pooler;
    let replication = &config.postgresql.authentication.replication;
    let password = pooler.password(replication.password.as_ref());
    // An explicit password counts even without a local pooler, because poolers elsewhere may use it.
    password.filter(|_| pooler.listen.is_some() || pooler.password.is_some())
}

/// Keeps the lookup role up to date whenever this member leads. Runs until the agent ends.
pub(in crate::agent) async fn provide(
    mut passwords: watch::Receiver<Option<Secret>>,
    context: Context,
) {
    let mut view = context.view.clone();
    let mut last_problem = None;
    loop {
        // The role is replicated with the data, so a new leader checks again and normally finds it.
        let leads = |view: &std::sync::Arc<crate::node::NodeView>| {
            let writes = view.postgres.as_ref().is_some_and(|it| it.is_writable());
            writes && view.leader_until.is_some_and(|until| clock::now() < until)
        };
        if view.wait_for(leads).await.is_err() {
            return;
        }
        let pooler_password = passwords.borrow_and_update().clone();
        if let Some(password) = pooler_password {
            let current = context.settings();
            let provided = provide_role(&current, &password);
            match provided.await {
                Ok(true) => tracing::info!("poolers look users up as the role {ROLE}"),
                Ok(false) => {}
                Err(error) => {
                    let error = error.to_string();
                    if last_problem.as_ref() != Some(&error) {
                        tracing::warn!("no pooler can look users up as {ROLE}: {error}");
                    }
                    last_problem = Some(error);
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            }
        }
        last_problem = None;
        tokio::select! {
            changed = passwords.changed() => if changed.is_err() { return },
            ended = view.wait_for(|view| !leads(view)) => if ended.is_err() { return },
        }
    }
}
