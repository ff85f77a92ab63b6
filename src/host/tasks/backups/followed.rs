//! Notices when the cluster whose archive this one follows has been upgraded. Its WAL then goes to another part of the repository, and the
//! `restore_command` here finds nothing new, just as if that cluster were idle.

use std::sync::Arc;
use std::time::Duration;

use super::program;
use crate::backup::options::Address;
use crate::config::restore::Restore;
use crate::host::tasks::Context;
use crate::types::PgVersion;
use crate::view::node::ViewSender;

const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// Keeps `NodeView::outdated` up to date until the agent ends.
pub(in crate::host) async fn watch(followed: Restore, context: Context, view: ViewSender) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let ours = Some(context.view.borrow().clone())
            .filter(|it| it.settings.standby_cluster)
            .and_then(|it| it.system_id.clone());
        let mut outdated = None;
        if let Some(ours) = ours {
            // PostgreSQL logs each failure to reach the repository.
            let Ok(inventory) =
                program::info(&Address::of_source(&followed, &context.settings().data_dir)).await
            else {
                continue;
            };
            let mut presents = inventory.present();
            outdated = presents.find(|part| part.owner.as_ref().is_some_and(|owner| *owner != ours)).map(|part| {
                format!(
                    "{} continues with different data, on PostgreSQL {}, so this standby cluster gets no more changes: recreate it from the archive",
                    followed.stanza.as_str(),
                    part.major.map(PgVersion::major).unwrap_or_default()
                )
            });
        }
        if view.borrow().outdated != outdated {
            if let Some(reason) = &outdated {
                tracing::error!("{reason}");
            }
            view.send_modify(|view| Arc::make_mut(view).outdated = outdated);
        }
    }
}
