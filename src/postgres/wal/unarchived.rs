//! Makes sure that a standby has the WAL that its leader has not archived. What no slot holds is copied (`spare`): from the local server, or from
//! the leader if it is older than this standby. A leader that publishes no position is asked for it.

use std::ops::Range;
use std::time::Duration;

use anyhow::Context as _;

use super::content::LocalWal;
use super::spare::Spares;
use super::{beside, inherited, older_wal};
use crate::postgres::Settings;
use crate::postgres::control::ControlData;
use crate::postgres::files::conninfo::Upstream;
use crate::postgres::sql::{Session, Target};
use crate::types::{Lsn, PgVersion, Timeline};

/// How long the leader may take to send a part of a segment.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

const LIMIT_QUERY: &str = "SELECT max(setting::bigint) * 1048576 FROM pg_catalog.pg_settings WHERE name = 'max_slot_wal_keep_size'";

/// A running standby in a cluster that archives.
#[derive(Debug, Clone)]
pub struct Standby {
    pub version: PgVersion,
    pub control: ControlData,
    pub timeline: Timeline,
    /// No later WAL is copied, because the local server still needs it.
    pub replayed: Lsn,
    /// The oldest position that a local slot holds.
    pub held_from: Option<Lsn>,
    /// The WAL that was unarchived when the leader last published its position.
    pub published: Option<Range<Lsn>>,
    /// The leader, if it runs and has this standby's history.
    pub leader: Option<Upstream>,
}

impl Standby {
    /// Brings the copies up to date. Stops after any segment if `is_outdated`, so that a long transfer does not delay the removal of copies.
    ///
    /// # Errors
    /// Some of the WAL is not kept, because there is no room, the leader cannot be asked, or a file operation fails.
    pub async fn keep(
        &self,
        settings: &Settings,
        is_outdated: impl Fn() -> bool,
    ) -> anyhow::Result<()> {
        let owned = (self.clone(), settings.clone());
        let wal = beside(&owned, |(it, settings)| {
            Ok(LocalWal::of(settings, it.version, &it.control, it.timeline))
        });
        let wal = wal.await?;
        let (spares, size) = (Spares::unarchived(wal.directory()), wal.segment_bytes());
        let Some(waiting) = self.waiting(settings, &wal).await? else {
            return Ok(());
        };
        let unpublished = Some(waiting.start).filter(|_| self.published.is_none());
        beside(&spares, move |it| it.set_position(unpublished)).await?;

        // Slots wait for the archive only at a published position.
        let held_from = self.held_from.filter(|_| self.published.is_some());
        let end = waiting.end.min(self.replayed).0 / size;
        let first_held = held_from.map_or(end, |from| end.min(from.0 / size));
        let mut unheld = waiting.start.0 / size..first_held;
        let mut room = 0;
        if !unheld.is_empty() {
            let limit = limit(settings).await?;
            room = beside(&spares, move |it| it.room(size, limit)).await?;
            room = room.saturating_sub((first_held..end).count());
        }
        let wanted = unheld.by_ref().take(room);
        let mut wanted: Vec<_> = wanted.map(|number| wal.name(Lsn(number * size))).collect();
        // A restarted standby replays WAL again whose copies are still needed.
        let later = Lsn(end * size).max(waiting.start);
        for name in beside(&spares, Spares::segments).await? {
            match wanted.binary_search(&name) {
                Ok(at) => drop(wanted.remove(at)),
                Err(_) if wal.locate(&name).is_some_and(|(_, start)| start >= later) => {}
                Err(_) => beside(&spares, move |it| it.remove(&name)).await?,
            }
        }
        let mut missing = Vec::new();
        for name in wanted {
            let segment = name.clone();
            if !beside(&spares, move |it| it.copy(&segment)).await? {
                missing.push(name);
            } else if is_outdated() {
                break;
            }
        }
        self.fetch(settings, &spares, missing, is_outdated).await?;
        anyhow::ensure!(
            unheld.is_empty(),
            "it would take more than half of the free space, or more than max_slot_wal_keep_size"
        );
        Ok(())
    }

    /// The WAL that waits for the archive, or `None` if nobody can tell at the moment.
    async fn waiting(
        &self,
        settings: &Settings,
        wal: &LocalWal,
    ) -> anyhow::Result<Option<Range<Lsn>>> {
        let (None, Some(leader)) = (&self.published, &self.leader) else {
            return Ok(self.published.clone());
        };
        let session = self.connect(settings, leader).await?;
        if session.is_in_recovery().await? {
            return Ok(None);
        }
        let statuses = format!("{}/archive_status", super::directory_name(self.version));
        let statuses = older_wal::list(&session, &statuses).await?;
        let backlog = inherited::Backlog::of(wal, self.replayed, &statuses);
        Ok(Some(backlog.first..self.replayed))
    }

    async fn fetch(
        &self,
        settings: &Settings,
        spares: &Spares,
        missing: Vec<String>,
        is_outdated: impl Fn() -> bool,
    ) -> anyhow::Result<()> {
        let Some(leader) = self.leader.as_ref().filter(|_| !missing.is_empty()) else {
            return Ok(());
        };
        let session = self.connect(settings, leader).await?;
        let directory = super::directory_name(self.version);
        // The leader removes only what it has archived.
        let there = older_wal::list(&session, directory).await?;
        for name in missing.into_iter().filter(|name| there.contains(name)) {
            let (file, size) = (format!("{directory}/{name}"), self.control.wal_segment_size);
            let draft = beside(spares, Spares::draft).await?;
            if older_wal::download(&session, &file, size, &draft, &settings.data_dir).await? {
                beside(spares, move |it| it.finish(&name)).await?;
            }
            if is_outdated() {
                break;
            }
        }
        Ok(())
    }

    async fn connect(&self, settings: &Settings, leader: &Upstream) -> anyhow::Result<Session> {
        let credentials = settings.rewind_credentials(self.version);
        let target = Target::remote(leader, &settings.database, credentials)
            .of_system(Some(self.control.system_id.clone()))
            .statement_limit(Some(READ_TIMEOUT));
        target.connect().await.context("cannot ask the leader")
    }
}

/// The most WAL that the user lets this server keep for others, in bytes.
async fn limit(settings: &Settings) -> anyhow::Result<u64> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    let limit: Option<i64> = session.query_one(LIMIT_QUERY, &[]).await?.try_get(0)?;
    Ok(limit.and_then(|it| it.try_into().ok()).unwrap_or(u64::MAX))
}
