//! Creates the role with which poolers look up users. The leader does this in a task beside the loop. The poolers themselves run with the routers.

use std::time::Duration;

use anyhow::Context as _;
use howdah_config::Config;
use howdah_config::pooler::password_in_use;
use howdah_core::secret::Secret;
use howdah_member::task::{MemberView as _, Next, Task};
use howdah_postgres::sql::SqlError;
use howdah_postgres::upkeep::pooler::{ROLE, has_password, provide_role, standbys};
use howdah_view::node::NodeView;
use tokio::sync::watch;

use super::Context;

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

/// Keeps the lookup role up to date. It is replicated with the data, so a new leader normally finds it. Until a move is over, the agent's database may
/// not be the one that poolers use.
pub(in crate::host) fn start(context: &Context, passwords: watch::Receiver<Option<Secret>>) {
    let (wanted, mut awaited) = (passwords.clone(), Vec::new());
    let condition = move |view: &NodeView| wanted.borrow().clone().filter(|_| view.is_writable());
    context.start(Task::POOLER_ROLE, condition, async move |context| {
        let Some(password) = passwords.borrow().clone() else {
            return Ok(Next::Turn);
        };
        let failure = || format!("no pooler can look users up as {ROLE}");
        let members = members_left_behind(context, &password)
            .await
            .with_context(failure)?;
        if std::mem::replace(&mut awaited, members) != awaited && !awaited.is_empty() {
            let members = awaited.join(", ");
            tracing::info!(
                "the role {ROLE} keeps its previous password until these members stream: {members}"
            );
        }
        if !awaited.is_empty() {
            return Ok(Next::After(ROTATION_POLL_INTERVAL));
        }
        if provide_role(&context.settings(), &password)
            .await
            .with_context(failure)?
        {
            tracing::info!("poolers look users up as the role {ROLE}");
        }
        Ok(Next::Occasion)
    });
}
