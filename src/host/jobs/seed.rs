//! Seeds a replica from the last backup. The repository supplies the data and the archived WAL, and the leader only what is newer.

use std::sync::Arc;
use std::time::Duration;

use howdah_backup::options::Address;
use howdah_backup::pgbackrest;
use howdah_backup::repository::scan::ClusterFacts;
use howdah_backup::restore::choice::{self, Leader};
use howdah_backup::restore::source;
use howdah_backup::task::{REPLICA_METHOD, role};
use howdah_core::ha::observation::Upstream;
use howdah_postgres::creation::clone::{CustomMethod, Method};
use howdah_postgres::sql::Target;

use super::JobContext;
use crate::host::instance::plan::address_of;

/// How long the leader may take to report its position.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

impl JobContext {
    /// Returns the method that restores the last backup, if that is cheaper than copying the leader.
    ///
    /// Returns `None` in the synchronous modes. Until it has caught up, such a member lacks commits that it confirmed before it lost its data, and
    /// could be elected as if it had them.
    pub(super) async fn backup_as_seed(&self, source: &Upstream) -> Option<Method> {
        let backup = self.plan.backup.as_ref()?;
        // The backups of a cluster that does not archive may be an earlier cluster's.
        let archives = self.plan.effective.parameters.get("archive_mode") != Some("off");
        if backup.replica_wal == 0 || self.plan.synchronous || !archives {
            return None;
        }
        let settings = self.settings();
        let address = address_of(source)?;
        let target = Target::remote(&address, &settings.database, &settings.replication);
        let asking = async {
            let session = target.replication().connect().await?;
            session.identify_system().await
        };
        let leader = match tokio::time::timeout(LEADER_QUERY_TIMEOUT, asking)
            .await
            .ok()?
        {
            Ok(identity) => Leader {
                system_id: identity.system_id,
                timeline: identity.timeline,
                position: identity.position,
            },
            Err(error) => {
                tracing::debug!("cannot get the leader's WAL position: {error}");
                return None;
            }
        };
        let trust = role::trust(&**self.view.borrow())?;
        if trust.barred(Some(&leader.system_id)) >= Some(leader.timeline) {
            return None;
        }
        let own = Address::of(backup, &settings.data_dir);
        let inventory = match pgbackrest::info(&own).await {
            Ok(inventory) => inventory,
            Err(error) => {
                tracing::warn!("this replica is not created from a backup: {error}");
                return None;
            }
        };
        let last = choice::seed(&inventory, &leader, backup.replica_wal)?;
        if let Err(error) = pgbackrest::abilities::check_can_read(&own, last).await {
            tracing::warn!("this replica is not created from a backup: {error}");
            return None;
        }
        Some(method(own.restore(last, &settings.data_dir)))
    }

    /// Returns the method that restores the last backup of the cluster whose archive this one follows, or `None` if it follows no archive.
    pub(super) async fn followed_backup(
        &self,
        upstream: &Upstream,
    ) -> anyhow::Result<Option<Method>> {
        let restore = self.plan.bootstrap.restore.as_ref();
        let Some(restore) = restore.filter(|restore| restore.follow) else {
            return Ok(None);
        };
        let is_archive = match upstream {
            Upstream::Remote { host, .. } => host.is_none(),
            Upstream::Member { .. } | Upstream::Nobody => false,
        };
        if !is_archive {
            return Ok(None);
        }
        let data_dir = &self.settings().data_dir;
        // A cluster makes backups only after its promotion, and from then on its source is older than they are.
        if self.system_id.is_none() && self.own_backups().await?.is_some() {
            anyhow::bail!(
                "this cluster has been promoted and has backups of its own: remove PATRONI_RESTORE_FOLLOW to restore them"
            );
        }
        let address = Address::of_source(restore, data_dir);
        let found = source::find(restore, &address, &ClusterFacts::default()).await?;
        pgbackrest::abilities::check_can_read(&address, &found.backup).await?;
        // The recovery must know the source's timeline before it passes the place where that begins.
        let timeline = found
            .restore
            .timeline
            .number()
            .unwrap_or(found.backup.timeline);
        (self.view).send_modify(|view| Arc::make_mut(view).followed_timeline = Some(timeline));
        Ok(Some(method(address.restore(&found.backup, data_dir))))
    }
}

fn method(command: String) -> Method {
    Method::Custom(CustomMethod {
        name: REPLICA_METHOD.to_owned(),
        command,
        no_params: true,
        no_leader: true,
        ..CustomMethod::default()
    })
}
