//! Checks at each start and promotion whether the indexes were built with the collation versions that this member has. The check runs beside the loop
//! once the server is running, and delays nothing. The leader rebuilds such indexes once that is right for every member.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use howdah_core::timestamps::PgTimestamp;
use howdah_core::types::PgState;
use howdah_member::task::{MemberView as _, Next, Task, update_report};
use howdah_postgres::Settings;
use howdah_postgres::upkeep::collations::{self, StaleObjects};
use howdah_view::documents::Explain;
use howdah_view::node::NodeView;
use howdah_view::upgrade::{Report, UpgradeRequest};
use hyper::Method;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;

use crate::host::tasks::Context;

/// The interval between checks while there are stale collations.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The interval between checks while the leader waits for the other members.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(10);

/// The interval between checks while all is well. A standby is not notified when its leader records other collation versions.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Identifies one run of the server in one role: the postmaster's start time, and whether it takes writes.
type ServerRun = (PgTimestamp, bool);

fn life(view: &NodeView) -> Option<ServerRun> {
    let server = view.postgres.as_ref();
    let server = server.filter(|_| view.state == PgState::Running)?;
    Some((server.postmaster_start_time, server.is_writable()))
}

pub(super) fn start(
    context: &Context,
    report: watch::Sender<Arc<Report>>,
    worker: mpsc::Sender<UpgradeRequest>,
) {
    // A status query that fails is no new run of the server.
    let last = std::cell::Cell::new(None);
    let condition = move |view: &NodeView| {
        last.set(life(view).or(last.get()));
        last.get().filter(|_| view.state == PgState::Running)
    };
    context.start(Task::COLLATIONS, condition, async move |context| {
        let (settings, takes_writes) = (context.settings(), context.view.borrow().is_writable());
        let found = collations::find_stale(&settings)
            .await
            .context("cannot check the collation versions")?;
        if takes_writes && let Err(error) = collations::refresh_unused(&settings, &found).await {
            tracing::warn!("cannot refresh the collation version: {error}");
        }
        let sentences: Vec<String> = found.iter().map(sentence).collect();
        for line in sentences
            .iter()
            .filter(|it| !report.borrow().collations.contains(it))
        {
            tracing::warn!("{line}");
        }
        update_report(&report, |it| it.collations.clone_from(&sentences));
        if found.is_empty() {
            return Ok(Next::After(CHECK_INTERVAL));
        }
        let is_possible =
            move || !collations::were_left(&settings, &found) && has_room(&settings, &found);
        if takes_writes && spawn_blocking(is_possible).await? {
            if !suits_every_member(context, &sentences).await {
                return Ok(Next::After(MEMBERS_INTERVAL));
            }
            let (done, end) = oneshot::channel();
            if worker
                .send(UpgradeRequest::RebuildUnasked(done))
                .await
                .is_ok()
            {
                let _ = end.await;
            }
        }
        Ok(Next::After(RECHECK_INTERVAL))
    });
}

/// A rebuild needs room for the new index, for its sort and for its WAL. It blocks.
fn has_room(settings: &Settings, found: &[StaleObjects]) -> bool {
    let largest = found
        .iter()
        .flat_map(|it| &it.indexes)
        .map(|it| it.bytes)
        .max();
    let space = rustix::fs::statvfs(&settings.data_dir);
    space.is_ok_and(|it| it.f_bavail.saturating_mul(it.f_frsize) / 3 > largest.unwrap_or(0))
}

/// Whether every member is present and finds the same as this one. A rebuild would break the indexes for a member that still has the old library.
async fn suits_every_member(context: &Context, own: &[String]) -> bool {
    let view = context.view.borrow().clone();
    let is_moving = view
        .configuration
        .as_ref()
        .is_some_and(|it| howdah_core::moving::is_closed(it));
    if view.settings.pause || is_moving {
        return false;
    }
    let answers = context
        .ask_all::<Explain>(Method::GET, "explain?only=self", MEMBERS_INTERVAL)
        .await;
    answers.is_some_and(|all| all.iter().all(|it| it.collations.as_deref() == Some(own)))
}

/// The warning about one database's stale collations, with the remedy.
fn sentence(stale: &StaleObjects) -> String {
    let [made, present] = &stale.versions;
    format!(
        "the collation version of this system ({present}) differs from the one these were built with ({made}), and queries may miss rows: {}. The leader rebuilds them online once all members have the same image; patronictl reindex does it at once",
        stale.names()
    )
}
