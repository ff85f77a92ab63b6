//! Makes sure that a standby has the WAL that its leader has not archived. What no slot holds is copied (`spare`): from the local server, or from
//! the leader if it is older than this standby. A leader that publishes no position is asked for it.
//!
//! A standby that is promoted before it has all of that WAL collects the rest from the others.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;

use super::archive::is_segment;
use super::content::LocalWal;
use super::spare::{REFUSED_BYTES, Spares};
use super::{beside, inherited, older_wal};
use crate::postgres::Settings;
use crate::postgres::control::ControlData;
use crate::postgres::directory::free_space;
use crate::postgres::files::conninfo::Upstream;
use crate::postgres::sql::{Session, Target};
use crate::types::{Lsn, PgVersion, Timeline};

/// How long the leader may take to send a part of a segment.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// A primary collects no WAL into the last of its free space, because it stops when it cannot write its own.
const RESERVE_BYTES: u64 = 1 << 30;

/// The name of a segment while it is being collected. PostgreSQL removes files with this prefix after a crash.
const COLLECTED: &str = "xlogtemp.howdah-collected";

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
    /// The segments that the last leader to publish a position had set aside.
    pub refused: Vec<String>,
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
        // Refused segments are copied first, because their other copies are about to be removed.
        let (missing, has_room) = self.copy_refused(&wal).await?;
        let kept = self
            .keep_waiting(settings, &wal, &missing, &is_outdated)
            .await;
        let theirs = Spares::refused(Path::new(super::directory_name(self.version))).directory;
        let (theirs, spares) = (theirs.to_string_lossy(), Spares::refused(wal.directory()));
        self.fetch(settings, &theirs, &spares, missing, is_outdated)
            .await?;
        anyhow::ensure!(
            has_room,
            "there is no room for all segments that the archive refuses"
        );
        kept
    }

    /// Keeps the WAL that waits for the archive, and the copies of refused segments that are `unsaved` so far.
    async fn keep_waiting(
        &self,
        settings: &Settings,
        wal: &LocalWal,
        unsaved: &[String],
        is_outdated: impl Fn() -> bool,
    ) -> anyhow::Result<()> {
        let (spares, size) = (Spares::unarchived(wal.directory()), wal.segment_bytes());
        let Some(waiting) = self.waiting(settings, wal).await? else {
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
                Err(_) if unsaved.contains(&name) => {}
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
        let theirs = super::directory_name(self.version);
        self.fetch(settings, theirs, &spares, missing, is_outdated)
            .await?;
        anyhow::ensure!(
            unheld.is_empty(),
            "it would take more than half of the free space, or more than max_slot_wal_keep_size"
        );
        Ok(())
    }

    /// Sets the same segments aside as the leader. Returns those that have to be fetched, and whether there is room for all.
    async fn copy_refused(&self, wal: &LocalWal) -> anyhow::Result<(Vec<String>, bool)> {
        let (spares, size) = (Spares::refused(wal.directory()), wal.segment_bytes());
        let mut wanted = self.refused.clone();
        wanted.retain(|name| is_segment(name));
        let (count, mut missing) = (wanted.len(), Vec::new());
        if count > 0 {
            wanted = beside(&spares, move |it| it.admit(wanted, size, REFUSED_BYTES)).await?;
        }
        let has_room = wanted.len() == count;
        for name in wanted {
            let is_whole = wal
                .locate(&name)
                .is_some_and(|(_, start)| self.replayed.ahead_of(start) >= size);
            let copying = move |it: &Spares| {
                let is_kept = it.has(&name) || is_whole && it.copy(&name)?;
                Ok((!is_kept).then_some(name))
            };
            missing.extend(beside(&spares, copying).await?);
        }
        Ok((missing, has_room))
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
        let session = connect(settings, self.version, &self.control, leader).await?;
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
        directory: &str,
        spares: &Spares,
        missing: Vec<String>,
        is_outdated: impl Fn() -> bool,
    ) -> anyhow::Result<()> {
        let Some(leader) = self.leader.as_ref().filter(|_| !missing.is_empty()) else {
            return Ok(());
        };
        let session = connect(settings, self.version, &self.control, leader).await?;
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
}

/// The other running members, as a primary sees them.
#[derive(Debug, Clone)]
pub struct Standbys {
    pub version: PgVersion,
    pub control: ControlData,
    /// The address of each, once it has reached the primary's timeline. Until then its segments may be incomplete, or of another history.
    pub addresses: Vec<Option<Upstream>>,
}

impl Standbys {
    /// Fetches the inherited segments that this primary lacks. The search ends when every standby has answered, or if it `is_last_try`. Returns
    /// whether it has ended.
    ///
    /// # Errors
    /// The status directory cannot be read or changed.
    pub async fn collect(&self, settings: &Settings, is_last_try: bool) -> anyhow::Result<bool> {
        let wal = super::directory_of(&settings.data_dir);
        let mut missing = beside(&wal, |wal| inherited::missing(wal)).await?;
        let mut is_everybody_asked = self.addresses.iter().all(Option::is_some);
        for standby in self.addresses.iter().flatten() {
            if !missing.is_empty()
                && let Err(error) = self.fetch(settings, standby, &mut missing).await
            {
                tracing::warn!("cannot fetch unarchived WAL from a standby: {error:#}");
                is_everybody_asked = false;
            }
        }
        if !(missing.is_empty() || is_everybody_asked || is_last_try) {
            return Ok(false);
        }
        if let Some(first) = missing.first() {
            tracing::warn!(
                "no member has {} WAL segments from {first} on: take a new backup unless the archive has them",
                missing.len()
            );
        }
        for name in missing {
            beside(&wal, move |it| inherited::settle_missing(it, &name, None)).await?;
        }
        Ok(true)
    }

    /// Fetches what one standby has of the `missing` segments, and takes them off that list.
    async fn fetch(
        &self,
        settings: &Settings,
        standby: &Upstream,
        missing: &mut Vec<String>,
    ) -> anyhow::Result<()> {
        let session = connect(settings, self.version, &self.control, standby).await?;
        let (wal, size) = (
            super::directory_of(&settings.data_dir),
            self.control.wal_segment_size,
        );
        let theirs = Path::new(super::directory_name(self.version));
        for directory in [theirs, &Spares::unarchived(theirs).directory] {
            let directory = directory.to_string_lossy();
            for name in older_wal::list(&session, &directory).await? {
                let Ok(at) = missing.binary_search(&name) else {
                    continue;
                };
                let free = beside(&wal, |wal| free_space(wal)).await?;
                anyhow::ensure!(free > RESERVE_BYTES, "the WAL volume has no room for it");
                let (file, copy) = (format!("{directory}/{name}"), wal.join(COLLECTED));
                if older_wal::download(&session, &file, size, &copy, &settings.data_dir).await? {
                    beside(&wal, move |it| {
                        inherited::settle_missing(it, &name, Some(&copy))
                    })
                    .await?;
                    missing.remove(at);
                }
            }
        }
        Ok(())
    }
}

async fn connect(
    settings: &Settings,
    version: PgVersion,
    control: &ControlData,
    server: &Upstream,
) -> anyhow::Result<Session> {
    let target = Target::remote(
        server,
        &settings.database,
        settings.rewind_credentials(version),
    )
    .of_system(Some(control.system_id.clone()))
    .statement_limit(Some(READ_TIMEOUT));
    target
        .connect()
        .await
        .context("cannot ask the other member")
}

/// The most WAL that the user lets this server keep for others, in bytes.
async fn limit(settings: &Settings) -> anyhow::Result<u64> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    let limit: Option<i64> = session.query_one(LIMIT_QUERY, &[]).await?.try_get(0)?;
    Ok(limit.and_then(|it| it.try_into().ok()).unwrap_or(u64::MAX))
}
