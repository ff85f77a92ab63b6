//! Backups that a user asks for before the cutover of a logical move. The attempt may be abandoned, so they go to a stanza of its own, which no
//! restore picks unasked. WAL is archived there only while a backup runs.

use std::path::PathBuf;
use std::sync::Arc;

use howdah_config::Backup;
use howdah_core::moving::{Move, Route};
use howdah_core::types::SystemId;
use howdah_member::task::{MemberView, update_report};
use howdah_postgres::Settings;
use howdah_postgres::wal::{self, if_present};
use howdah_support::clock;
use howdah_view::backups::inventory::Inventory;

use super::error::BackupError;
use super::{BackupWorker, LeaderRequest};
use crate::options::{self, Address, WorkDirectory};
use crate::pgbackrest::{self, StanzaChange};

/// The system identifier of a logical move's copy that admits no clients yet.
pub(super) fn attempt(view: &dyn MemberView) -> Option<SystemId> {
    Move::of(view.configuration()?)
        .filter(|it| it.route == Route::Logical && !it.phase.is_open())?;
    view.system_id().cloned()
}

/// The file that makes the move's `archive_command` archive, until this is dropped.
struct Archiving(PathBuf);

impl Drop for Archiving {
    fn drop(&mut self) {
        if let Err(error) = if_present(std::fs::remove_file(&self.0)) {
            tracing::warn!(
                "cannot remove {}, so WAL is archived until the cutover: {error}",
                self.0.display()
            );
        }
    }
}

/// Removes what a killed agent or a move that is over has left.
pub(super) fn clear(settings: &Settings) {
    let work = WorkDirectory::of(&settings.data_dir);
    for file in [work.move_stanza(), work.move_configuration()] {
        let _is_absent = std::fs::remove_file(file).is_err();
    }
}

impl BackupWorker {
    /// The settings of the backups that this member reads and makes at present.
    pub(super) fn present(&mut self, backup: Arc<Backup>) -> Arc<Backup> {
        let (attempt, settings) = (attempt(&*self.context.view.get()), self.context.settings());
        let Some(of_move) = attempt.map(|it| backup.of_move(&it.to_string())) else {
            if std::mem::take(&mut self.has_move_files) {
                clear(&settings);
            }
            return super::trial::at_once_if_new(backup, self.context.view.get().system_id());
        };
        self.has_move_files = true;
        let file = WorkDirectory::of(&settings.data_dir).move_configuration();
        if let Err(error) = pgbackrest::place_configuration(
            &file,
            &options::configuration(&of_move, &settings.data_dir),
        ) {
            tracing::warn!(
                "cannot write {}, so no backup can be made before the cutover: {error}",
                file.display()
            );
        }
        Arc::new(of_move)
    }

    /// Makes the backup that has been asked for, if any.
    pub(super) async fn serve_before_cutover(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        inventory: Inventory,
    ) -> Result<(), BackupError> {
        let may_go_on =
            |view: &dyn MemberView| view.takes_writes(clock::now()) && attempt(view).is_some();
        let mut view = self.context.view.clone();
        if !matches!(
            self.asked,
            Some((LeaderRequest::Backup(_) | LeaderRequest::Keep(..), _))
        ) || !may_go_on(&*view.get())
        {
            return Ok(());
        }
        if let Some((number, reason)) = inventory.failure() {
            return Err(BackupError::Repository { number, reason });
        }
        let making = async {
            let address = Address::of(backup, &settings.data_dir);
            let usable = inventory.usable().map(|it| it.number).collect();
            pgbackrest::change_stanza(&address, settings, StanzaChange::Create, usable).await?;
            let archiving = Archiving(WorkDirectory::of(&settings.data_dir).move_stanza());
            pgbackrest::place(&archiving.0, &format!("{}\n", address.stanza()))
                .map_err(|error| BackupError::File(archiving.0.clone(), error))?;
            // PostgreSQL has offered these already.
            let files = std::fs::read_dir(wal::directory_of(&settings.data_dir))
                .into_iter()
                .flatten()
                .flatten();
            for history in files
                .map(|it| it.path())
                .filter(|it| it.extension().is_some_and(|it| it == "history"))
            {
                pgbackrest::push(&address, &history).await?;
            }
            let inventory = self.read(backup, settings).await?;
            self.lead(backup, settings, inventory).await.map(drop)
        };
        let made = tokio::select! {
            made = making => made,
            _ = view.wait_for(|it| !may_go_on(it)) => Ok(()),
        };
        update_report(&self.report, |report| report.running = None);
        made
    }
}
