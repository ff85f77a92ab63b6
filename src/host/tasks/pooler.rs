//! Creates the role with which poolers look up users. The leader does this in a task beside the loop. The poolers themselves run with the routers.

use std::time::Duration;

use howdah_config::Config;
use howdah_config::pooler::password_in_use;
use howdah_core::secret::Secret;
use howdah_postgres::sql::SqlError;
use howdah_postgres::upkeep::pooler::{ROLE, has_password, provide_role, standbys};
use howdah_support::clock;
use howdah_view::node::NodeView;
use tokio::sync::watch;

use super::Context;

/// The delay before a retry after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// How often the members are checked while a new password waits for them.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The password of the lookup role, or `None` if this member's configuration has no pooler.
pub(in crate::host) fn lookup_password(config: &Config) -> Option<Secret> {
    let pooler = &config.pooler;
    let replication = &config.postgresql.authentication.replication;
    let password = pooler.password(replication.password.as_ref());
    // An explicit password counts even without a local pooler, because poolers elsewhere may use it.
    password.filter(|_| pooler.listen.is_some() || pooler.password.is_some())
}

/// The members that may not know `password` yet, while the role still has the one that the poolers use.
///
/// The password follows from the replication password, which is rotated member by member. A member with the old one cannot log in to a new leader.
/// The poolers of the others go on with the old password meanwhile.
async fn members_left_behind(
    context: &Context,
    password: &Secret,
) -> Result<Vec<String>, SqlError> {
    let settings = context.settings();
    let data_dir = settings.data_dir.clone();
    let in_use = tokio::task::spawn_blocking(move || password_in_use(&data_dir)).await;
    let Some(in_use) = in_use.ok().flatten().filter(|in_use| in_use != password) else {
        return Ok(Vec::new());
    };
    if !has_password(&settings, &in_use).await? {
        return Ok(Vec::new());
    }
    let standbys = standbys(&settings).await?;
    let view = context.view.borrow();
    let members = view
        .snapshot
        .iter()
        .flat_map(|it| it.cluster.members.values());
    let direct = members
        .filter(|it| it.name != view.name && !it.tags.nostream && it.tags.replicatefrom.is_none());
    let names = direct.map(|member| member.name.to_string());
    Ok(names.filter(|name| !standbys.contains(name)).collect())
}

/// Keeps the lookup role up to date whenever this member leads. Runs until the agent ends.
pub(in crate::host) async fn provide(
    mut passwords: watch::Receiver<Option<Secret>>,
    context: Context,
) {
    let mut view = context.view.clone();
    let mut last_problem = None;
    loop {
        // The role is replicated with the data, so a new leader checks again and normally finds it.
        let leads = |view: &std::sync::Arc<NodeView>| {
            let writes = view.postgres.as_ref().is_some_and(|it| it.is_writable());
            // Until a move is over, the agent's database may not be the one that poolers use.
            let is_closed = view
                .configuration
                .as_deref()
                .is_some_and(howdah_core::moving::is_closed);
            writes && !is_closed && view.leader_until.is_some_and(|until| clock::now() < until)
        };
        if view.wait_for(leads).await.is_err() {
            return;
        }
        let pooler_password = passwords.borrow_and_update().clone();
        if let Some(password) = pooler_password {
            let current = context.settings();
            let provided = match members_left_behind(&context, &password).await {
                Ok(members) if members.is_empty() => provide_role(&current, &password).await,
                Ok(members) => {
                    let members = members.join(", ");
                    if last_problem.as_ref() != Some(&members) {
                        tracing::info!(
                            "the role {ROLE} keeps its previous password until these members stream: {members}"
                        );
                    }
                    last_problem = Some(members);
                    tokio::time::sleep(ROTATION_POLL_INTERVAL).await;
                    continue;
                }
                Err(error) => Err(error),
            };
            match provided {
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
