//! Upgrades the data to another major version while the server is stopped: the leader's with `pg_upgrade`, the other members' by a copy.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;

use crate::agent::instance::callbacks::CallbackState;
use crate::ha::decision::ReplaceReason;
use crate::ha::observation::Upstream;
use crate::postgres::directory::exchange::Replacement;
use crate::postgres::stop::Mode;
use crate::postgres::upgrade::{Prepared, marks};
use crate::postgres::wal::archive;
use crate::postgres::{control, directory};
use crate::{causes, clock};

use super::{Ended, JobContext, Reporter, SessionShutdown};

/// How long the archive may take to accept at least one more segment before the upgrade. Writes are down meanwhile, and the archive was up to date
/// before.
const ARCHIVE_PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a standby with data from before the upgrade may take to stop.
const STANDBY_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Prepares the place for a second copy beside the data. Returns the reason if there can be no such copy.
fn staging_obstacle(data_dir: &Path) -> Option<String> {
    if let Err(error) = Replacement::Upgrade.begin(data_dir) {
        return Some(error.to_string());
    }
    let (size, free) = (directory::size(data_dir), directory::free_space(data_dir));
    let free = free.unwrap_or_default();
    let needed = size + size / 10;
    if free >= needed {
        return None;
    }
    if let Err(error) = Replacement::Upgrade.clear(data_dir) {
        tracing::warn!("{error}");
    }
    let (needed, free) = (needed >> 20, free >> 20);
    Some(format!(
        "a second copy takes {needed} MB, and {free} MB are free"
    ))
}

/// Restores the name of the old data's control file if the job ends, or is dropped, without having replaced the data.
struct RollbackGuard<'a>(&'a JobContext);

impl Drop for RollbackGuard<'_> {
    fn drop(&mut self) {
        let data_dir = &self.0.settings().data_dir;
        if let Err(error) = marks::restore_control_file(data_dir) {
            tracing::error!("the data cannot be used: {error}");
        }
    }
}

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
        let before = control::read(settings).await?.system_id;
        // Archive all WAL first, because this directory is not used again unless the upgrade fails.
        let archives = self.archive_everything().await?;
        let _reversible = RollbackGuard(self);
        for gone in prepared.link(settings).await? {
            tracing::warn!("not known any more, and left out: {gone}");
        }
        // Without the lease, another leader continues with the old data, so this member must keep it too.
        if self.leased && !self.authority.holds(clock::now()) {
            bail!("the leader key is not ours any more; the data stay as they were");
        }
        if self.gate.is_shut() {
            bail!("cancelled; the data stay as they were");
        }
        marks::write(&Replacement::Upgrade.staging_path(data_dir), &before)?;
        Replacement::Upgrade.exchange(data_dir)?;
        if let Err(error) = prepared.reindex_collations(settings, archives).await {
            tracing::error!(
                "not all indexes on text are rebuilt, patronictl reindex does it: {error}"
            );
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
                    "the archive does not take the last WAL, and {now} segments wait for it: patronictl backup list"
                ),
            }
        }
    }

    /// Copies the leader's upgraded data. Until that is done only the leader has it, so the old data is kept if there is room for both. If the leader
    /// is lost meanwhile, the cluster can continue with the old data.
    pub(super) async fn follow_upgrade(
        &self,
        from: &Upstream,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        let settings = self.settings();
        let data_dir = &settings.data_dir;
        let because = ReplaceReason::Upgraded;
        self.check_source(from, true).await?;
        if let Some(reason) = staging_obstacle(data_dir) {
            tracing::warn!("the data from before the upgrade are given up first: {reason}");
            return self.replace(from, because, reporter).await;
        }
        // Stop the standby, so that clients do not read stale data from before the upgrade.
        if let Some(postmaster) = self.postmaster() {
            let limit = Some(STANDBY_STOP_TIMEOUT);
            let sessions = SessionShutdown::Drained;
            self.stop_server(&postmaster, Mode::Fast, limit, sessions, &mut ())
                .await?;
            self.caller.run_callback(&self.plan, CallbackState::stopped);
        }
        let mut beside = self.clone();
        let place = &mut Arc::make_mut(&mut beside.plan).effective.settings;
        if place.config_dir == place.data_dir {
            place.config_dir = Replacement::Upgrade.staging_path(data_dir);
        }
        place.data_dir = Replacement::Upgrade.staging_path(data_dir);
        let copied = beside.copy_from(from, Some(because), reporter).await?;
        // The copy may include the old data that the leader kept from its own upgrade.
        Replacement::Upgrade.clear_copy(&beside.settings().data_dir)?;
        let before = Replacement::Upgrade.exchange(data_dir)?;
        if let Err(error) = directory::remove(&before, directory::Removal::ReplacedByUpgrade) {
            tracing::warn!("{} stays: {}", before.display(), error.source);
        }
        Ok(copied)
    }
}
