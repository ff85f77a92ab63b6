//! Checks at each start and promotion whether the indexes were built with the collation versions that this member has. The check runs beside the loop
//! once the server is running, and delays nothing.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::host::tasks::Context;
use crate::postgres::collations::{self, StaleObjects};
use crate::timestamps::PgTimestamp;
use crate::types::PgState;
use crate::view::node::NodeView;
use crate::view::upgrade::Report;

/// The interval between checks while there are stale collations, or after a check has failed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The interval between checks while all is well. A standby is not notified when its leader records other collation versions.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Identifies one run of the server in one role: the postmaster's start time, and whether it takes writes.
type ServerRun = (PgTimestamp, bool);

fn life(view: &NodeView) -> Option<ServerRun> {
    let server = view.postgres.as_ref();
    let server = server.filter(|_| view.state == PgState::Running)?;
    Some((server.postmaster_start_time, server.is_writable()))
}

pub(super) async fn watch(mut context: Context, report: watch::Sender<Arc<Report>>) {
    let mut looked: Option<ServerRun> = None;
    let mut known: Vec<String> = Vec::new();
    let mut pause = CHECK_INTERVAL;
    loop {
        let is_other = |view: &Arc<NodeView>| life(view).is_some_and(|it| looked != Some(it));
        if let Ok(Err(_)) = tokio::time::timeout(pause, context.view.wait_for(is_other)).await {
            return;
        }
        let Some(now) = life(&context.view.borrow_and_update()) else {
            continue;
        };
        looked = Some(now);
        pause = RECHECK_INTERVAL;
        let present = context.settings();
        let found = match collations::find_stale(&present).await {
            Ok(found) => found,
            Err(error) => {
                tracing::debug!("cannot check the collation versions: {error}");
                continue;
            }
        };
        let (_, takes_writes) = now;
        if takes_writes && let Err(error) = collations::refresh_unused(&present, &found).await {
            tracing::warn!("cannot refresh the collation version: {error}");
        }
        let sentences: Vec<String> = found.iter().map(sentence).collect();
        for line in sentences.iter().filter(|line| !known.contains(line)) {
            tracing::warn!("{line}");
        }
        report.send_modify(|report| {
            if report.collations != sentences {
                Arc::make_mut(report).collations.clone_from(&sentences);
            }
        });
        if sentences.is_empty() {
            pause = CHECK_INTERVAL;
        }
        known = sentences;
    }
}

/// The warning about one database's stale collations, with the remedy.
fn sentence(stale: &StaleObjects) -> String {
    let [made, present] = &stale.versions;
    format!(
        "the collation version of this system ({present}) differs from the one these were built with ({made}), and queries may miss rows: {}. Once all members have the same image, run patronictl reindex to rebuild them online",
        stale.names()
    )
}
