//! Lends the job to a restore (`backup/restore/new_cluster.rs`), and takes over the files of a restore in place.

mod access;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::bail;
use howdah_backup::restore::new_cluster::{self, NewCluster, Recovered, Restored};
use howdah_backup::restore::undo;
use howdah_config::dynamic::{self, Dynamic};
use howdah_config::restore::Restore;
use howdah_core::ha::observation::JobEnd;
use howdah_core::types::PgVersion;
use howdah_member::task::ViewReceiver;
use howdah_postgres::directory::exchange::Replacement;
use howdah_postgres::files::params::PendingRestart;
use howdah_postgres::operations;
use howdah_postgres::process::Postmaster;
use howdah_postgres::wal::slots::records::Record;
use serde_json::{Map, Value};

use super::JobContext;
use crate::host::instance::effective::Effective;
use crate::host::instance::slots::permanent_logical;
use crate::host::job::Ended;

/// Where the data of a new cluster came from.
#[derive(Debug, Clone, Copy)]
pub(super) enum DataOrigin<'a> {
    /// A bootstrap method from the configuration.
    Method,
    Backup(&'a Recovered<'a>),
}

impl JobContext {
    /// Replaces the data directory with the files that were restored beside it. The current dynamic configuration is copied over, because a member
    /// that starts without its store relies on it.
    pub(super) async fn take_restored_files(&self) -> anyhow::Result<()> {
        undo::note_end(self.settings()).await?;
        self.note_lost_slots(&Replacement::Restore.staging_path(&self.settings().data_dir))?;
        // Without the lease, another leader continues with the full history, and this member must follow it with its present data.
        if self.clearance.has_lost_lease() {
            bail!("the leader key is not ours any more; the restored files are not used");
        }
        operations::take_restored(&self.settings().data_dir, dynamic::CACHE_FILE)
    }

    /// Notes in restored files that the permanent logical slots are lost. A slot that was created again would begin at the present, and its consumer
    /// would skip the changes that it had yet to read.
    fn note_lost_slots(&self, restored: &Path) -> anyhow::Result<()> {
        let names: BTreeSet<String> = self.logical_slots.keys().cloned().collect();
        let names = Some(&names).filter(|it| !it.is_empty());
        Ok(Record::LostInRestore.write(restored, names)?)
    }

    /// The restore from the cluster's own backups, or `None` if the cluster is new.
    pub(super) async fn own_backups(&self) -> anyhow::Result<Option<Restore>> {
        new_cluster::Job::cluster(self).own_backups().await
    }

    pub(super) async fn restore_cluster(&self, restore: &Restore) -> anyhow::Result<Ended> {
        let Restored { raised, dynamic } = new_cluster::restore_cluster(self, restore).await?;
        Ok(Ended {
            raised: Some(raised),
            dynamic,
            ..JobEnd::Done.into()
        })
    }
}

impl new_cluster::Job for JobContext {
    fn cluster(&self) -> NewCluster<'_> {
        NewCluster {
            scope: &self.plan.scope,
            settings: self.settings(),
            version: self.version,
            backup: self.plan.backup.as_ref(),
            restore: self.plan.bootstrap.restore.as_ref(),
            initial: self.initial.as_deref(),
            view: ViewReceiver::new(self.view.subscribe()),
        }
    }

    fn postmaster(&self) -> Option<Postmaster> {
        JobContext::postmaster(self)
    }

    async fn with_binaries_of(&self, major: PgVersion) -> anyhow::Result<Self> {
        self.with_binaries_for_version(major, "the backup").await
    }

    fn replace_unusable_rules(&self) -> anyhow::Result<bool> {
        self.replace_rules_of_production()
    }

    fn with_configuration(&self, recovered: &Recovered<'_>, dynamic: Option<&Dynamic>) -> Self {
        let mut configured = self.clone();
        configured
            .logical_slots
            .extend(dynamic.into_iter().flat_map(permanent_logical));
        let plan = std::sync::Arc::make_mut(&mut configured.plan);
        // The hook has run on this data.
        plan.bootstrap.post_bootstrap.take_if(|_| recovered.is_own);
        if let Some(((config, _), dynamic)) = self.initial.as_deref().zip(dynamic) {
            let programs = plan.effective.settings.bin_dir.take();
            plan.effective = Effective::build(config, dynamic, None).0;
            plan.effective.settings.bin_dir = programs;
        }
        configured
    }

    async fn recover(
        &self,
        section: &Map<String, Value>,
        recovered: &Recovered<'_>,
    ) -> anyhow::Result<PendingRestart> {
        self.note_lost_slots(&self.settings().data_dir)?;
        self.finish_custom(section, DataOrigin::Backup(recovered))
            .await
    }
}
