//! The backup before an upgrade. The one after it follows from the schedule's rules (`backup::planning`).

use howdah_view::backups::report::{BackupRequest, Backups, RequestOutcome};
use howdah_view::node::{NodeView, ViewReceiver};
use tokio::sync::oneshot;

/// The backup task, or `None` if the cluster has no repository.
pub(super) fn task(view: &NodeView) -> Option<Backups> {
    view.backups
        .clone()
        .filter(|it| !it.report.borrow().repository.is_empty())
}

/// Makes the backup that is due, and waits for it. A backup that is running counts.
pub(super) async fn make(view: &ViewReceiver, begin: &dyn Fn(&'static str)) -> Result<(), String> {
    let Some(mut backups) = task(&view.borrow()) else {
        return Ok(());
    };
    begin("takes a backup");
    let gone = || "this member is no longer the leader".to_owned();
    let (reply, outcome) = oneshot::channel();
    backups
        .requests
        .send(BackupRequest::Make(None, reply))
        .await
        .map_err(|_| gone())?;
    match outcome.await.map_err(|_| gone())? {
        RequestOutcome::Begun(_) | RequestOutcome::Busy(_) => {}
        RequestOutcome::Trouble(trouble) => return Err(trouble),
        RequestOutcome::NotLeader | RequestOutcome::Restoring | RequestOutcome::Done => {
            return Err(gone());
        }
    }
    let report = backups
        .report
        .wait_for(|report| report.running.is_none())
        .await
        .map_err(|_| gone())?;
    report.trouble.clone().map_or(Ok(()), Err)
}
