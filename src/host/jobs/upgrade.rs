//! Upgrades the data to another major version while the server is stopped: the leader's with `pg_upgrade`, the other members' from the leader's result or by a copy.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use howdah_core::ha::decision::ReplaceReason;
use howdah_core::ha::observation::{Divergence, JobEnd, Upstream};
use howdah_postgres::directory::exchange::Replacement;
use howdah_postgres::files::write;
use howdah_postgres::server::stop::Mode;
use howdah_postgres::sql::Target;
use howdah_postgres::upgrade::standby::{self, Manifest, Origin};
use howdah_postgres::upgrade::{Prepared, marks, slots, subscriptions};
use howdah_postgres::wal::archive;
use howdah_postgres::{control, operations};
use howdah_support::{causes, clock};

use super::{Ended, JobContext, Reporter, SessionShutdown};
use crate::host::instance::callbacks::CallbackState;
use crate::host::instance::plan::{StartAs, address_of};

/// How long the archive may take to accept at least one more segment before the upgrade. Writes are down meanwhile, and the archive was up to date
/// before.
const ARCHIVE_PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);

impl JobContext {
    /// Upgrades the present data into the prepared directory, which then replaces the data directory.
    pub(super) async fn upgrade(&self) -> anyhow::Result<()> {
        let done = self.replace_by_upgraded().await;
        if let Err(error) = &done {
            Prepared::give_up(&self.settings().data_dir, &causes::line(error));
        }
        done
    }

    async fn replace_by_upgraded(&self) -> anyhow::Result<()> {
        let settings = self.settings();
        let data_dir = &settings.data_dir;
        let prepared = Prepared::read(data_dir)?;
        let before = control::read(settings).await?;
        let slots = match self.version.at_least(17) {
            true => Vec::new(),
            false => slots::settled(settings, self.version, &before)?,
        };
        let origin = Origin::of(settings, self.version, &before);
        // Archive all WAL first, because this directory is not used again unless the upgrade fails.
        let archives = self.archive_everything().await?;
        let subscriptions = subscriptions::of_stopped(settings, self.version).await?;
        let finish = async {
            let staged = prepared.staged(settings);
            if self.has_other_members()
                && let Err(error) =
                    async { standby::pack(settings, self.version, &before, origin?, &staged).await }
                        .await
            {
                standby::remove(&staged.data_dir);
                tracing::warn!(
                    "the standbys cannot be upgraded in place, and will be cloned: {error:#}"
                );
            }
            prepared
                .create_slots(settings, &slots, archives)
                .await
                .context("recreate the logical slots")?;
            prepared
                .resume_subscriptions(settings, &subscriptions, archives)
                .await
                .context("carry the subscriptions over")?;
            // Without the lease, another leader continues with the old data, so this member must keep it too.
            if self.clearance.has_lost_lease() {
                bail!("the leader key is not ours any more; the data is unchanged");
            }
            if self.clearance.gate.is_shut() {
                bail!("cancelled; the data is unchanged");
            }
            Ok(())
        };
        operations::upgrade(settings, &prepared, &before.system_id, finish).await?;
        if let Err(error) = prepared.reindex_collations(settings, archives).await {
            tracing::error!("not all text indexes were rebuilt; run patronictl reindex: {error}");
        }
        Ok(())
    }

    /// Archives the WAL that the server wrote before it stopped, for as long as the archive makes progress. Unarchived WAL would be lost with the old
    /// data. Returns whether there is an archive.
    ///
    /// The last segment stays out, because the server goes on writing in it if the upgrade fails. It holds only the shutdown checkpoint:
    /// a server that archives switches to a new segment before it writes that record.
    async fn archive_everything(&self) -> anyhow::Result<bool> {
        if self.archive_command().await.is_none() {
            return Ok(false);
        }
        let waiting = || archive::not_archived(self.settings(), self.version).map(|it| it.len());
        let mut left = waiting()?;
        loop {
            self.archive_waiting(ARCHIVE_PROGRESS_TIMEOUT).await;
            match waiting()? {
                0 => return Ok(true),
                now if now < left => left = now,
                now => bail!(
                    "the last WAL could not be archived, and {now} segments are pending: see patronictl backup list"
                ),
            }
        }
    }

    fn has_other_members(&self) -> bool {
        let view = self.view.borrow();
        view.current_cluster(clock::now())
            .is_none_or(|cluster| cluster.members.len() > 1)
    }

    /// Gets the leader's data after an upgrade, or after its undoing. Until that is done only the leader has it, so the local data is kept as long
    /// as possible. If the leader is lost meanwhile, the cluster can continue with that data.
    pub(super) async fn follow_upgrade(
        &self,
        from: &Upstream,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        let data_dir = &self.settings().data_dir;
        let because = ReplaceReason::Upgraded;
        self.check_source(from, true).await?;
        // Stop the standby, so that clients do not read stale data.
        if let Some(postmaster) = self.postmaster() {
            self.stop_server(
                &postmaster,
                Mode::Fast,
                None,
                SessionShutdown::Drained,
                &mut (),
            )
            .await?;
            self.caller.run_callback(&self.plan, CallbackState::stopped);
        }
        // These futures are too large to pass on the stack.
        let clone = Box::pin(self.clone_beside(from, because, reporter));
        if marks::predecessor(data_dir).is_some_and(|it| Some(&it) == self.system_id.as_ref()) {
            return operations::follow_undo(data_dir, clone).await;
        }
        let link = Box::pin(self.link_upgrade(from));
        let replace = Box::pin(self.replace(from, because, reporter));
        operations::follow_upgrade(data_dir, link, clone, replace).await
    }

    /// A copy of this `JobContext` that works on the directory which is to replace the data directory.
    fn in_new_directory(&self) -> JobContext {
        let mut in_new_directory = self.clone();
        let place = &mut Arc::make_mut(&mut in_new_directory.plan).effective.settings;
        let staging = Replacement::Upgrade.staging_path(&place.data_dir);
        if place.config_dir == place.data_dir {
            place.config_dir.clone_from(&staging);
        }
        place.data_dir = staging;
        in_new_directory
    }

    pub(super) async fn clone_beside(
        &self,
        from: &Upstream,
        because: ReplaceReason,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        let in_new_directory = self.in_new_directory();
        let copied = in_new_directory
            .copy_from(from, Some(because), reporter)
            .await?;
        // The copy may include the old data that the leader kept from its own upgrade.
        Replacement::Upgrade.clear_copy(&in_new_directory.settings().data_dir)?;
        Ok(copied)
    }

    /// Makes the upgraded directory from the leader's bundle and this standby's own tables (`postgres::upgrade::standby`).
    async fn link_upgrade(&self, from: &Upstream) -> anyhow::Result<Ended> {
        let settings = self.settings();
        let new = self
            .with_binaries_of(from)
            .await?
            .context("the leader did not report its version")?
            .in_new_directory();
        let address = address_of(from).ok_or_else(|| anyhow!("the leader has no address"))?;
        let target = Target::remote(
            &address,
            &settings.database,
            settings.rewind_credentials(new.version),
        );
        let leader = target.of_system(self.system_id.clone()).connect().await?;
        let manifest = Manifest::fetch(&leader).await?;
        let before = control::read(settings).await?.system_id;
        let staging = Replacement::Upgrade.staging_path(&settings.data_dir);
        manifest
            .unpack(&leader, self.clone_rate(), settings, &staging)
            .await?;
        if self.plan.backup.is_none() && !manifest.is_continued_by(&leader).await? {
            bail!("the leader has removed the WAL that follows its upgrade");
        }
        marks::write_for_standby(&staging, &before)?;
        write::write(
            new.settings(),
            &new.plan
                .layout(new.version, &StartAs::Standby(from), None)
                .wanted,
        )?;
        tracing::info!("this standby's data is upgraded in place");
        Ok(Ended {
            follows: Some(from.clone()),
            divergence: Some(Divergence::Unchecked),
            ..JobEnd::Done.into()
        })
    }

    /// The bytes per second to which `max-rate` limits a clone.
    fn clone_rate(&self) -> Option<u64> {
        let (options, _) = howdah_postgres::files::options::parse(
            "pg_basebackup",
            &self.plan.effective.basebackup,
            &[],
        );
        let rate = options
            .iter()
            .find_map(|option| option.strip_prefix("--max-rate="))?;
        let (number, unit) = match rate.strip_suffix('M') {
            Some(number) => (number, 1 << 20),
            None => (rate.trim_end_matches('k'), 1 << 10),
        };
        Some((number.trim().parse::<f64>().ok()? * f64::from(unit)) as u64)
    }
}
