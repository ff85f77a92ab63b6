//! What must hold before the leader takes a backup or restores one: its cluster owns the stanza, and that is ready for this data.

use std::time::Duration;

use howdah_config::Backup;
use howdah_core::stanza::ownership::Standing;
use howdah_core::types::SystemId;
use howdah_postgres::Settings;
use howdah_view::backups::inventory::Inventory;

use super::BackupWorker;
use super::error::BackupError;
use crate::options::Address;
use crate::pgbackrest::{self, StanzaChange};

/// How long a request waits for the outcome of a claim.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(18);

impl BackupWorker {
    /// Creates or upgrades this cluster's stanza in each repository where needed. Fails if the stanza belongs to another cluster, and returns `None`
    /// while that is open.
    pub(super) async fn admit(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        inventory: Inventory,
        ours: &SystemId,
    ) -> Result<Option<Inventory>, BackupError> {
        // If no repository is usable, nothing can be done. Report that here, because the check of the archiver would give a less useful reason.
        if let Some((number, reason)) = inventory.failure() {
            return Err(BackupError::Repository { number, reason });
        }
        let Some(standing) = self.standing(backup, &inventory, ours).await? else {
            return Ok(None);
        };
        let (address, stanza) = (
            Address::of(backup, &settings.data_dir),
            backup.stanza.as_str(),
        );
        let owners = || inventory.usable().map(|it| it.present()?.owner.as_ref());
        // `stanza-upgrade` would take over another cluster's stanza, so it gets only the repositories that have been judged.
        let judged = || inventory.usable().map(|it| it.number).collect();
        let is_older = owners().flatten().any(|theirs| theirs != ours);
        if is_older {
            pgbackrest::change_stanza(&address, settings, StanzaChange::Upgrade, judged()).await?;
            tracing::info!("backups: {stanza} continues with another major version");
        }
        // A new stanza would make a copy its owner while the original's directory is not mounted.
        let is_new = owners().any(|it| it.is_none()) && !self.misses_stanza;
        if is_new {
            pgbackrest::change_stanza(&address, settings, StanzaChange::Create, judged()).await?;
            tracing::info!(
                "backups: created the stanza {stanza} in {}",
                backup.repository.place
            );
        }
        if !is_new && !is_older {
            return Ok((standing == Standing::Owner).then_some(inventory));
        }
        let inventory = self.read(backup, settings).await?;
        let standing = self.standing(backup, &inventory, ours).await?;
        Ok((standing == Some(Standing::Owner)).then_some(inventory))
    }

    /// Has the stanza judged, and returns this cluster's standing if it is the owner.
    async fn standing(
        &mut self,
        backup: &Backup,
        inventory: &Inventory,
        ours: &SystemId,
    ) -> Result<Option<Standing>, BackupError> {
        let checked = self.ownership.check(inventory);
        // An owner's standing is only seconds old, and a request would time out behind a second reading of a slow repository.
        let is_ready = inventory.usable().all(|it| {
            it.present()
                .is_some_and(|it| it.owner.as_ref() == Some(ours))
        });
        if !is_ready || *self.ownership.standing.borrow() != Some(Ok(Standing::Owner)) {
            let _ = checked.await;
        }
        let known = &mut self.ownership.standing;
        if self.asked.is_some() {
            let decided =
                known.wait_for(|it| !matches!(it, None | Some(Ok(Standing::Claiming { .. }))));
            let _is_late = tokio::time::timeout(CLAIM_TIMEOUT, decided).await.is_err();
        }
        let Some(standing) = known
            .borrow_and_update()
            .clone()
            .transpose()
            .map_err(BackupError::Undecided)?
        else {
            return Ok(None);
        };
        match BackupError::of_standing(&standing, backup, ours) {
            Some(refusal) => Err(refusal),
            None => Ok(Some(standing).filter(Standing::is_owner)),
        }
    }
}
