//! Keeps a restore to a moment before `DROP DATABASE` from ending in the middle of it.
//!
//! A recovery stops at the first commit after its target, and PostgreSQL invalidates a database and removes its files before that commit. The
//! recovery is therefore repeated up to the commit before, which gives the same rows.

use anyhow::Context as _;
use howdah_config::restore::{Restore, Target};
use howdah_postgres::sql::{self, SqlError};
use howdah_postgres::wal::content::{Lineage, LocalWal};
use howdah_postgres::wal::history::newest_history;
use howdah_postgres::{Settings, control, directory};
use howdah_view::backups::inventory::BackupInfo;

use crate::options::{Address, WorkDirectory};
use crate::repository::commits::ArchivedWal;

/// Older minor releases do not mark the database as invalid, so the query also looks for its directory in the default tablespace.
const QUERY: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datconnlimit = -2
    OR dattablespace = 1663 AND (pg_catalog.pg_stat_file('base/' || oid::text, true)).size IS NULL ORDER BY 1";

/// A warning for each database of a recovered server that is partly dropped.
pub(crate) async fn find(restored: &Settings) -> Result<Vec<String>, SqlError> {
    let session = sql::Target::local(restored).connect().await?;
    let rows = session.query(QUERY, &[]).await?;
    let warning = |name: String| {
        format!(
            "the database {name} was being dropped at that moment and cannot be used: choose an earlier one to get it back"
        )
    };
    Ok(rows.iter().map(|row| warning(row.get(0))).collect())
}

/// The restore that stops right after the last commit that the data directory `restored` has replayed, or `None` if that changes nothing.
pub(crate) async fn before_the_drop(
    (address, work): (&Address, &WorkDirectory),
    restored: &Settings,
    backup: &BackupInfo,
    restore: &Restore,
) -> anyhow::Result<Option<Restore>> {
    if matches!(
        restore.target,
        Target::End | Target::Name(_) | Target::Backup(_)
    ) {
        return Ok(None);
    }
    let segment_bytes = control::read(restored).await?.wal_segment_size;
    let version = directory::major_version(&restored.data_dir)
        .context("the data directory has no version")?;
    let history = newest_history(restored, version).unwrap_or_default();
    let (switch, ancestors) = history
        .split_last()
        .context("recovery did not start a new timeline")?;
    let wal = |directory| {
        LocalWal::fetched(
            directory,
            segment_bytes,
            Lineage::new(ancestors, switch.timeline),
        )
    };
    let last = ArchivedWal::open(address, restored, work, wal)?
        .last_commit(backup.end..switch.switch_point)
        .await?;
    let end = last.map_or(backup.end, |last| last.next);
    if end >= switch.switch_point {
        return Ok(None);
    }
    tracing::warn!(
        "recovery ended in the middle of DROP DATABASE, and is repeated up to the preceding commit, at {end}"
    );
    Ok(Some(Restore {
        target: Target::Position(end),
        inclusive: false,
        ..restore.clone()
    }))
}
