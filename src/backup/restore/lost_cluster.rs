//! Finds out what the backups of a cluster without data show, for the choice between restoring and creating it ([`howdah_core::origin`]).

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use howdah_config::restore::{Restore, Target, TargetTimeline};
use howdah_config::{Backup, Config};
use howdah_core::moving;
use howdah_core::origin::{Options, Origin, Repository};
use howdah_core::types::Role;
use howdah_member::agent::log_dedup::LogDedup;
use howdah_support::clock;
use howdah_view::backups::inventory::{self, Inventory};
use howdah_view::backups::remedies;
use howdah_view::backups::restore_spec::RestoreSpec;

use super::new_cluster::NewCluster;
use crate::configuration;
use crate::options::Address;
use crate::pgbackrest::{self, ProgramError};
use crate::repository::saved_configuration;

/// How long one look at the repository takes at most, for a cluster that is not meant to be restored.
const LOOK_TIMEOUT: Duration = Duration::from_secs(20);

/// Reads the repositories. Fails if one cannot be read, unless another shows that the cluster has existed.
async fn look(address: &Address, limit: Option<Duration>) -> Result<Inventory, String> {
    let read = match limit {
        Some(limit) => tokio::time::timeout(limit, pgbackrest::info(address))
            .await
            .unwrap_or(Err(ProgramError::Silent(limit))),
        None => pgbackrest::info(address).await,
    };
    let inventory = read.map_err(|it| it.to_string())?;
    let has_run = inventory.repositories.iter().any(|it| !it.parts.is_empty());
    match inventory
        .repositories
        .iter()
        .find_map(|it| it.trouble.clone())
    {
        Some(trouble) if !has_run => Err(trouble),
        Some(_) | None => Ok(inventory),
    }
}

/// Returns once the repository can tell whether this cluster has existed, so that no empty database takes the place of a lost one. Waiting does not
/// mend a wrong passphrase, which the cluster's creation then refuses.
pub async fn await_repository(config: &Config) {
    const RETRY_DELAY: Duration = Duration::from_secs(3);
    let has_source = config.bootstrap.restore.is_some();
    let Some(backup) = config
        .backup
        .as_ref()
        .filter(|it| options(it, has_source).waits())
    else {
        return;
    };
    let (address, mut logged) = (
        Address::of(backup, &config.postgresql.data_dir),
        LogDedup::default(),
    );
    while let Err(trouble) = look(&address, Some(LOOK_TIMEOUT)).await
        && !trouble.contains(inventory::UNDECRYPTABLE)
    {
        if logged.is_new_line(&trouble) {
            tracing::error!(
                "no cluster is created yet, because {} may have backups of it and cannot be read: {}. Mend the repository, and this member goes on by \
                 itself. If you are sure that the cluster is new, set PATRONI_BACKUP_START_ANEW=on",
                backup.repository.place,
                remedies::added_to(&trouble).trim_end_matches('.')
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn options(backup: &Backup, has_source: bool) -> Options {
    Options {
        restore_if_lost: backup.restore_if_lost,
        start_anew: backup.start_anew,
        has_source,
    }
}

impl NewCluster<'_> {
    /// Decides for a cluster that is about to be created. Returns the restore from its own backups, or `None` if it is new.
    ///
    /// # Errors
    /// Fails if the backups show an earlier cluster that may be neither restored nor left alone.
    pub async fn own_backups(&self) -> anyhow::Result<Option<Restore>> {
        let Some(backup) = self.backup else {
            return Ok(None);
        };
        let (stanza, place) = (backup.stanza.as_str(), &backup.repository.place);
        let inventory = self.read_inventory(backup).await?;
        let (repository, last) = summary(inventory.as_ref());
        if let Some(inventory) = inventory.filter(|_| !backup.start_anew) {
            self.check_no_rehearsal(backup, &inventory).await?;
        }
        let anew = "To create a new cluster instead, set PATRONI_BACKUP_START_ANEW=on, or a different PATRONI_BACKUP_STANZA if it needs backups";
        match (self.options(backup).origin(repository), last) {
            (Origin::New, _) => Ok(None),
            (Origin::Anew, _) => {
                tracing::warn!(
                    "{stanza} in {place} belongs to an earlier cluster and is left alone: this one starts anew, and without backups unless it gets \
                     a different PATRONI_BACKUP_STANZA. To restore the earlier one instead, start on an empty volume with \
                     PATRONI_BACKUP_RESTORE_IF_LOST=on"
                );
                Ok(None)
            }
            (Origin::OwnBackups, _) => {
                self.check_nobody_has_data()?;
                tracing::warn!(
                    "no member has data and the store has no cluster, so {stanza} is restored from its backups in {place}"
                );
                let newest = RestoreSpec {
                    target: Target::End,
                    inclusive: true,
                    backup: None,
                    timeline: TargetTimeline::Latest,
                };
                Ok(Some(newest.of(backup)))
            }
            (Origin::Refused, Some(last)) => bail!(
                "this member has no data and the store has no cluster, but {place} has backups of {stanza}, the last one {last}. To restore the newest \
                 state, set PATRONI_BACKUP_RESTORE_IF_LOST=on. {anew}"
            ),
            (Origin::Refused, None) => {
                bail!(
                    "{place} shows that {stanza} has run before, but has no backup of it, so what it wrote cannot be restored. {anew}"
                )
            }
        }
    }

    fn options(&self, backup: &Backup) -> Options {
        options(backup, self.restore.is_some())
    }

    /// Whether an earlier cluster has used this cluster's stanza.
    pub(crate) async fn is_stanza_used(&self) -> anyhow::Result<bool> {
        let Some(backup) = self.backup else {
            return Ok(false);
        };
        let inventory = self.read_inventory(backup).await?;
        Ok(inventory.is_some_and(|it| it.present().next().is_some()))
    }

    /// Fails if a move is to begin, and the backups are those of its rehearsal. Restored, that would take writes beside the source.
    async fn check_no_rehearsal(
        &self,
        backup: &Backup,
        inventory: &Inventory,
    ) -> anyhow::Result<()> {
        let view = self.view.get();
        let initial = self.initial.map(|(_, initial)| initial);
        if !(initial.or(view.configuration().map(|it| &**it))).is_some_and(moving::is_closed) {
            return Ok(());
        }
        let address = Address::of(backup, &self.settings.data_dir);
        for (part, last) in (inventory.present()).filter_map(|it| Some((it, it.backups.last()?))) {
            let saved = saved_configuration::load(&address, part, last).await?;
            let saved = saved.as_deref().and_then(configuration::decode);
            if saved.as_ref().is_some_and(moving::is_rehearsal) {
                bail!(
                    "{} has the backups of a cancelled move's copy, which was opened beside its source. To begin this move, set a different \
                     PATRONI_BACKUP_STANZA. To restore that copy instead, remove PATRONI_IMPORT_FOLLOW",
                    backup.stanza.as_str()
                );
            }
        }
        Ok(())
    }

    /// Reads the cluster's own repositories. Returns `None` if they cannot be read and a cluster may be created all the same.
    async fn read_inventory(&self, backup: &Backup) -> anyhow::Result<Option<Inventory>> {
        let address = Address::of(backup, &self.settings.data_dir);
        let limit = backup.start_anew.then_some(LOOK_TIMEOUT);
        let trouble = match look(&address, limit).await {
            Ok(inventory) => return Ok(Some(inventory)),
            Err(trouble) => trouble,
        };
        let unknown = format!(
            "cannot tell whether {} has backups of this cluster",
            backup.repository.place
        );
        if self.options(backup).origin(Repository::Unreadable) == Origin::Refused {
            return Err(anyhow!(trouble)).context(unknown);
        }
        tracing::warn!("{unknown}, so a new one is created: {trouble}");
        Ok(None)
    }

    /// Fails if another member has data. It may have commits that the archive lacks, and would lose them by following a restored cluster.
    pub(crate) fn check_nobody_has_data(&self) -> anyhow::Result<()> {
        let view = self.view.get();
        let mut members = view
            .current_cluster(clock::now())
            .into_iter()
            .flat_map(|it| it.members.values());
        match members.find(|it| {
            it.name != *view.name() && it.role.is_some_and(|role| role != Role::Uninitialized)
        }) {
            Some(other) => bail!(
                "{} has data, which may be newer than the backups: nothing is restored; start this member again once that one is the leader",
                other.name
            ),
            None => Ok(()),
        }
    }
}

/// What the cluster's own repositories show, and the label of their last backup.
fn summary(inventory: Option<&Inventory>) -> (Repository, Option<String>) {
    let Some(inventory) = inventory else {
        return (Repository::Unreadable, None);
    };
    let parts = || inventory.repositories.iter().flat_map(|it| &it.parts);
    let backups = parts().flat_map(|part| &part.backups);
    let last = backups.max_by_key(|made| made.ended);
    let repository = match (parts().next(), last) {
        (None, _) => Repository::Unused,
        (Some(_), None) => Repository::Used,
        (Some(_), Some(_)) => Repository::Backups,
    };
    (repository, last.map(|made| made.label.clone()))
}
