//! Checks that a recovery reached its target or the end of the archive. PostgreSQL treats missing or damaged WAL as the end, and reports success.

use anyhow::{Context as _, bail};
use howdah_config::restore::Target;
use howdah_core::types::Lsn;
use howdah_postgres::comparison::HistoryEntry;
use howdah_postgres::control::{self, wal_file};
use howdah_postgres::wal::archive;
use howdah_postgres::{Settings, directory};
use howdah_view::backups::timelines::NewestSegment;

/// Fails if the last recovery of this data directory ended before the WAL segment `newest`.
pub async fn check(settings: &Settings, newest: &NewestSegment) -> anyhow::Result<()> {
    let (switch, segment_size) = end(settings).await?;
    let last = wal_file(switch.timeline, switch.switch_point, segment_size);
    // Skip the timeline part of the names, because the newest WAL may be on an earlier timeline.
    if last.get(8..) < newest.segment.get(8..) {
        bail!(
            "the archive continues to {}, but recovery ended at {} on timeline {}: the next WAL in the archive is missing or damaged; restore to an earlier time to do without it",
            newest.segment,
            switch.switch_point,
            switch.timeline
        );
    }
    Ok(())
}

/// Like [`check`], for an archive that cannot be listed: asks the `restore_command` in `command` for the next two segments. The source cluster may
/// still be writing, so only a gap is a failure.
pub async fn probe(settings: &Settings, command: &str) -> anyhow::Result<()> {
    // A bootstrap method may supply data that needs no recovery.
    let Ok((switch, segment_size)) = end(settings).await else {
        return Ok(());
    };
    let place = settings.data_dir.join("howdah.probe");
    let fetch = async |segments: u64| {
        let next = Lsn(switch.switch_point.0 + segments * u64::from(segment_size));
        let name = wal_file(switch.timeline, next, segment_size);
        let never = std::future::pending::<()>();
        let is_there = archive::fetch(settings, command, &name, &place, never).await;
        // The file usually does not exist.
        let _ = std::fs::remove_file(&place);
        anyhow::Ok(is_there?.then_some(name))
    };
    let (second, first) = (fetch(2).await?, fetch(1).await?);
    let (end, timeline) = (switch.switch_point, switch.timeline);
    match (first, second) {
        (None, Some(later)) => bail!(
            "the archive has {later}, and the recovery has ended at {end} on timeline {timeline}: the WAL between them cannot be fetched; set a \
             recovery target to do without it"
        ),
        (Some(next), _) => tracing::warn!(
            "the recovery has ended at {end} on timeline {timeline}, and the archive has {next}: unless that came just now, the WAL before it is \
             damaged"
        ),
        (None, None) => {}
    }
    Ok(())
}

/// Why a recovery has failed for which [`has_missed`] holds.
pub(crate) const MISSED: &str = "the WAL ended before the target";

/// Whether the last recovery ran out of WAL before its restore point or transaction. PostgreSQL 12 and earlier report success then, and leave the
/// target blank in the timeline's history. Other targets are compared with the archive's gaps before the restore.
pub(crate) async fn has_missed(settings: &Settings, target: &Target) -> anyhow::Result<bool> {
    let blank = match target {
        Target::Name(_) => "at restore point \"\"",
        Target::Transaction(_) => "before transaction 0",
        Target::End | Target::Time(_) | Target::Position(_) | Target::Backup(_) => {
            return Ok(false);
        }
    };
    Ok(end(settings).await?.0.reason == blank)
}

/// Where the recovery left the last timeline, and the size of a segment.
pub(super) async fn end(settings: &Settings) -> anyhow::Result<(HistoryEntry, u32)> {
    let segment_size = control::read(settings).await?.wal_segment_size;
    let version = directory::major_version(&settings.data_dir);
    let version = version.context("the data directory has no version")?;
    let history =
        howdah_postgres::wal::history::newest_history(settings, version).unwrap_or_default();
    let switch = history.into_iter().next_back();
    let switch = switch.context("recovery did not start a new timeline")?;
    Ok((switch, segment_size))
}
