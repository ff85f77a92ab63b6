//! Keeps a cluster that has lost everything but its backups from beginning again empty, or from an older source.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};

use super::JobContext;
use super::restore::succeeds_source;
use crate::backup::inventory::{self, Inventory, Part};
use crate::backup::options::Address;
use crate::backup::restoring::RestoreSpec;
use crate::clock;
use crate::config::Backup;
use crate::config::restore::{LATEST, Restore, Target};
use crate::host::tasks::backups::program::{self, ProgramError};
use crate::types::Role;

/// How long a cluster that is not meant to be restored waits for its repository.
const LOOK_TIMEOUT: Duration = Duration::from_secs(20);

impl JobContext {
    /// Decides for a cluster that is about to be created. Returns the restore from its own backups, or `None` if it is new.
    pub(super) async fn own_backups(&self) -> anyhow::Result<Option<Restore>> {
        let Some(backup) = &self.plan.backup else {
            return Ok(None);
        };
        let (stanza, place) = (backup.stanza.as_str(), &backup.repository.place);
        let Some(inventory) = self.look_at(backup).await? else {
            return Ok(None);
        };
        let parts: Vec<_> = inventory
            .repositories
            .iter()
            .flat_map(|it| &it.parts)
            .collect();
        let last = parts
            .iter()
            .flat_map(|part| &part.backups)
            .max_by_key(|made| made.ended);
        let anew = "To create a new cluster instead, set PATRONI_BACKUP_START_ANEW=on, or a different PATRONI_BACKUP_STANZA if it needs backups";
        if !parts.is_empty() && (backup.start_anew || self.is_repeated_copy(backup, &parts)) {
            tracing::warn!(
                "{stanza} in {place} belongs to an earlier cluster and is left alone: this one starts anew, and without backups unless it gets \
                 a different PATRONI_BACKUP_STANZA. To restore the earlier one instead, start on an empty volume with \
                 PATRONI_BACKUP_RESTORE_IF_LOST=on"
            );
            return Ok(None);
        }
        match last {
            Some(_) if backup.restore_if_lost => {
                self.check_nobody_has_data()?;
                tracing::warn!(
                    "no member has data and the store has no cluster, so {stanza} is restored from its backups in {place}"
                );
                let newest = RestoreSpec {
                    target: Target::End,
                    inclusive: true,
                    backup: None,
                    timeline: LATEST.to_owned(),
                };
                Ok(Some(newest.of(backup)))
            }
            Some(last) => bail!(
                "this member has no data and the store has no cluster, but {place} has backups of {stanza}, the last one {}. To restore the newest \
                 state, set PATRONI_BACKUP_RESTORE_IF_LOST=on. {anew}",
                last.label
            ),
            None if !parts.is_empty()
                && (backup.restore_if_lost || self.plan.bootstrap.restore.is_some()) =>
            {
                bail!(
                    "{place} shows that {stanza} has run before, but has no backup of it, so what it wrote cannot be restored. {anew}"
                )
            }
            None => Ok(None),
        }
    }

    /// Whether this is a copy of another cluster's newest state that was last made by a release which never refused to make it again. Jobs rely on
    /// that. The later releases record the configuration with their backups, so a cluster that has run one of them is protected.
    fn is_repeated_copy(&self, backup: &Backup, parts: &[&Part]) -> bool {
        let (Some(restore), Some((config, _))) =
            (&self.plan.bootstrap.restore, self.initial.as_deref())
        else {
            return false;
        };
        let is_fresh_copy = restore.target == Target::End
            && restore.backup.is_none()
            && !restore.follow
            && !succeeds_source(restore, config);
        let mut backups = parts.iter().flat_map(|part| &part.backups).peekable();
        is_fresh_copy
            && !backup.restore_if_lost
            && backups.peek().is_some()
            && backups.all(|made| made.takes_annotations && made.configuration.is_none())
    }

    /// Whether an earlier cluster has used this cluster's stanza.
    pub(super) async fn is_stanza_used(&self) -> anyhow::Result<bool> {
        let Some(backup) = &self.plan.backup else {
            return Ok(false);
        };
        let inventory = self.look_at(backup).await?;
        Ok(inventory.is_some_and(|it| it.present().next().is_some()))
    }

    /// Reads the cluster's own repositories. Returns `None` if they cannot be read and nothing suggests that the cluster has existed before.
    async fn look_at(&self, backup: &Backup) -> anyhow::Result<Option<Inventory>> {
        let address = Address::of(backup, &self.settings().data_dir);
        let must_know =
            backup.restore_if_lost || (self.plan.bootstrap.restore.is_some() && !backup.start_anew);
        let read = match must_know {
            true => program::info(&address).await,
            false => tokio::time::timeout(LOOK_TIMEOUT, program::info(&address))
                .await
                .unwrap_or(Err(ProgramError::Silent(LOOK_TIMEOUT))),
        };
        let trouble = match read {
            Ok(inventory) => {
                let has_run = inventory.repositories.iter().any(|it| !it.parts.is_empty());
                match inventory
                    .repositories
                    .iter()
                    .find_map(|it| it.trouble.clone())
                {
                    Some(trouble) if !has_run => trouble,
                    Some(_) | None => return Ok(Some(inventory)),
                }
            }
            Err(error) => error.to_string(),
        };
        let unknown = format!(
            "cannot tell whether {} has backups of this cluster",
            backup.repository.place
        );
        if must_know || (trouble.contains(inventory::UNDECRYPTABLE) && !backup.start_anew) {
            return Err(anyhow!(trouble)).context(unknown);
        }
        tracing::warn!("{unknown}, so a new one is created: {trouble}");
        Ok(None)
    }

    /// Fails if another member has data. It may have commits that the archive lacks, and would lose them by following a restored cluster.
    pub(super) fn check_nobody_has_data(&self) -> anyhow::Result<()> {
        let view = self.view.borrow().clone();
        let mut members = view
            .current_cluster(clock::now())
            .into_iter()
            .flat_map(|it| it.members.values());
        match members.find(|it| {
            it.name != view.name && it.role.is_some_and(|role| role != Role::Uninitialized)
        }) {
            Some(other) => bail!(
                "{} has data, which may be newer than the backups: nothing is restored; start this member again once that one is the leader",
                other.name
            ),
            None => Ok(()),
        }
    }
}
