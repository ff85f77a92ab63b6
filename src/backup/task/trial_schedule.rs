//! Runs a trial restore when one is due on this member, and records its result.

use howdah_config::Backup;
use howdah_core::types::WallTime;
use howdah_postgres::Settings;
use howdah_support::clock;
use howdah_view::backups::inventory::{
    BackupInfo, Inventory, TRIAL_FAILED_ANNOTATION, TRIAL_PASSED_ANNOTATION,
};
use howdah_view::backups::report::RequestOutcome;

use super::role::{is_tester, leadership_changed};
use super::{BackupWorker, TrialResult, local, trial};
use crate::options::Address;
use crate::pgbackrest;
use crate::planning;

impl BackupWorker {
    /// Runs a trial restore if one is due on this member. The trial is cancelled when this member becomes or stops being the leader, so that it does
    /// not delay more important work.
    pub(super) async fn consider_trial(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        there: &Inventory,
    ) {
        let next = self.next_trial(backup);
        let is_due = next.is_some_and(|next| next <= clock::wall());
        let (true, Some(last)) = (is_due, planning::backup_for_trial(there)) else {
            return;
        };
        tracing::info!(backup = last.label, "backups: trying a restore");
        let mut changed = std::pin::pin!(leadership_changed(self.context.view.clone()));
        let busy = "a trial restore is running on this member; try again when it has finished";
        let busy = RequestOutcome::Trouble(busy.to_owned());
        let address = Address::of(backup, &settings.data_dir);
        let trying = self.run_while_answering(trial::run(&address, settings, last), &busy);
        let done = tokio::select! {
            done = trying => done,
            () = &mut changed => {
                tracing::info!("backups: the trial restore is cancelled because this member's role changed");
                return;
            }
        };
        self.record(&address, last, &done).await;
        match done {
            Ok(()) => {
                tracing::info!(
                    backup = last.label,
                    "backups: the trial restore succeeded, and all data could be read"
                );
            }
            Err(error) => tracing::error!(
                backup = last.label,
                "backups: the trial restore failed: {error}"
            ),
        }
        if let Err(error) = self.read(backup, settings).await {
            tracing::debug!("cannot refresh the backup status: {error}");
        }
    }

    /// Records the result of a trial restore in the repository, unless the trial failed for a reason unrelated to the backup.
    pub(super) async fn record(
        &mut self,
        address: &Address,
        made: &BackupInfo,
        done: &Result<(), trial::TrialError>,
    ) {
        let reason = match done {
            Ok(()) => None,
            Err(error) if error.is_about_backup() => {
                Some(error.to_string().replace(char::is_control, " "))
            }
            Err(_) => return,
        };
        let at = WallTime(clock::wall().0 / 1000 * 1000);
        let now = howdah_core::timestamps::iso_utc(at);
        let (name, text) = match &reason {
            None => (TRIAL_PASSED_ANNOTATION, now),
            Some(reason) => (TRIAL_FAILED_ANNOTATION, format!("{now} {reason}")),
        };
        if let Err(error) = pgbackrest::annotate(address, made, name, &text).await {
            tracing::warn!(
                "backups: cannot share the result of the trial restore with the other members: {error}"
            );
        }
        self.tried = Some(TrialResult {
            repository: made.repository,
            label: made.label.clone(),
            at,
            reason,
        });
    }

    /// When this member's next trial restore is due, or `None` if it has none to run.
    pub(super) fn next_trial(&self, backup: &Backup) -> Option<WallTime> {
        if !is_tester(&*self.context.view.get(), clock::now()) {
            return None;
        }
        let report = self.report.borrow();
        let made = report.inventory.as_ref()?.backups();
        let next = planning::next_trial(backup, &made, &local(clock::wall()))?;
        Some(WallTime(next.timestamp_millis()))
    }
}
