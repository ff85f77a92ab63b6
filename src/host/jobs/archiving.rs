//! Archives the WAL that a stopped server has left behind.

use std::time::Duration;

use howdah_config::value::parse_bool;
use howdah_core::cluster::Unarchived;
use howdah_core::ha::observation::ControlState;
use howdah_postgres::control;
use howdah_postgres::wal::archive::{self, LastSegment};
use howdah_postgres::wal::content::LocalWal;
use howdah_postgres::wal::spool::Spool;
use serde_json::Value;

use super::{ARCHIVE_COMMAND_TIMEOUT, JobContext};

impl JobContext {
    async fn is_archiving(&self) -> bool {
        let mode = self.setting_of_server("archive_mode").await;
        mode.is_some_and(|it| it == "always" || parse_bool(&Value::from(it)) == Some(true))
    }

    /// The command that archives WAL, when archiving is on.
    pub(super) async fn archive_command(&self) -> Option<String> {
        if !self.is_archiving().await {
            return None;
        }
        self.setting_of_server("archive_command").await
    }

    /// What this primary has not archived, if it has shut down cleanly.
    pub(super) async fn left_unarchived(&self) -> Option<Unarchived> {
        let timeline = self.archives_on?;
        let control = control::read(self.settings()).await.ok();
        let control =
            control.filter(|it| it.state == ControlState::ShutDown && it.timeline == timeline)?;
        let wal = LocalWal::of(self.settings(), self.version, &control, timeline);
        let inventory = Spool::at(wal.directory()).inventory().ok()?;
        Some(inventory.unarchived(&self.plan.me, &wal, control.redo))
    }

    /// Archives the WAL up to the shutdown checkpoint when the cluster becomes a standby cluster. The cluster that continues from the archive needs
    /// that last record too, so that no rewind is needed here later (spec/postgres-management.md §4.4).
    pub(super) async fn archive_through_shutdown(&self) {
        let Some(command) = self.archive_command().await else {
            return;
        };
        let settings = self.settings();
        let file = match control::read(settings).await {
            Ok(control) if control.state == ControlState::ShutDown => control.redo_wal_file,
            Ok(control) => {
                tracing::warn!(state = ?control.state, "the last WAL is not archived: PostgreSQL was not shut down cleanly");
                return;
            }
            Err(error) => {
                tracing::warn!("the last WAL is not archived: {error}");
                return;
            }
        };
        // A stalled archive must not keep the cluster's only leader from starting again.
        let late = tokio::time::sleep(ARCHIVE_COMMAND_TIMEOUT);
        let last = (file.as_str(), LastSegment::Whole);
        match archive::archive_until(settings, self.version, &command, last, late).await {
            Ok(failed) if failed.is_empty() => {
                tracing::info!(file, "archived the WAL up to the shutdown checkpoint");
            }
            Ok(failed) => tracing::warn!(?failed, "the last WAL could not be archived"),
            Err(error) => tracing::warn!("the last WAL is not archived: {error}"),
        }
    }

    /// Archives the WAL that this server wrote or inherited but did not archive. No other member may have it, so whatever is lost here could be
    /// missing from the archive for ever (spec/postgres-management.md §10.6).
    pub(super) async fn archive_waiting(&self, limit: Duration) {
        let waiting = match archive::not_archived(self.settings(), self.version) {
            Ok(waiting) if waiting.is_empty() => return,
            Ok(waiting) => waiting.len(),
            Err(error) => {
                return tracing::warn!(
                    "cannot determine which WAL is waiting to be archived: {error}"
                );
            }
        };
        if !self.is_archiving().await {
            return;
        }
        let Some(command) = self.setting_of_server("archive_command").await else {
            // An `archive_library` works only in a running server.
            return tracing::warn!(
                "{waiting} WAL segments were not archived and will not be: there is no archive_command"
            );
        };
        let late = tokio::time::sleep(limit);
        match archive::archive_ready(self.settings(), self.version, &command, late).await {
            Ok(failed) if failed.is_empty() => {
                tracing::info!("archived {waiting} pending WAL segments");
            }
            Ok(failed) => tracing::warn!(segments = failed.len(), "WAL could not be archived"),
            Err(error) => tracing::warn!("cannot archive the pending WAL: {error}"),
        }
    }
}
