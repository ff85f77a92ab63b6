//! Asks the leader's PostgreSQL how its archiving goes.

use super::error::BackupError;
use super::program;
use crate::backup::options::{self, Address};
use crate::backup::report;
use crate::postgres::sql::{SqlError, Target};
use crate::postgres::{Settings, directory, wal};
use crate::types::WallTime;

/// Checks that WAL archiving works. Without WAL a backup is useless, and pgBackRest would wait for it in vain.
pub(super) async fn check(address: &Address, settings: &Settings) -> Result<(), BackupError> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    let row = session
        .query_one(
            "SELECT current_setting('archive_mode'), current_setting('archive_command'),
                CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity')
                    AND (pg_stat_file('pg_wal/archive_status/' || last_failed_wal || '.ready', true)).size IS NOT NULL
                    THEN last_failed_wal END
             FROM pg_stat_archiver",
            &[],
        )
        .await?;
    let (mode, command, refused): (String, String, Option<String>) =
        (row.get(0), row.get(1), row.get(2));
    if mode == "off" {
        return Err(BackupError::NotArchiving);
    }
    if !command.contains(options::PROGRAM) {
        return Err(BackupError::OwnCommand);
    }
    match refused {
        Some(name) => Ok(program::push(address, settings, &name).await?),
        None => Ok(()),
    }
}

/// Queries the state of WAL archiving and the free space for WAL.
pub(super) async fn state(settings: &Settings) -> Result<report::Archive, SqlError> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    let row = session
        .query_one(
            "WITH waiting AS (
                SELECT count(*) AS segments, min((pg_stat_file('pg_wal/archive_status/' || name, true)).modification) AS since
                FROM pg_ls_dir('pg_wal/archive_status') AS name WHERE name LIKE '%.ready' OR name LIKE '%.inherited'
             )
             SELECT segments, extract(epoch FROM since)::float8,
                extract(epoch FROM coalesce((pg_stat_file('pg_wal/' || last_archived_wal, true)).modification, last_archived_time))::float8,
                pg_size_bytes(current_setting('wal_segment_size'))
             FROM waiting, pg_stat_archiver",
            &[],
        )
        .await?;
    let time = |at: usize| {
        let seconds: Option<f64> = row.get(at);
        seconds.map(|seconds| WallTime((seconds * 1000.0) as i64))
    };
    let number = |at: usize| u64::try_from(row.get::<_, i64>(at)).unwrap_or_default();
    let wal = wal::directory_of(&settings.data_dir);
    let free = wal::beside(&wal, |it| directory::free_space(it)).await;
    Ok(report::Archive {
        waiting: number(0),
        since: time(1),
        until: time(2),
        bytes: number(0) * number(3),
        // Unknown free space must not cause a warning.
        free: free.unwrap_or(u64::MAX),
    })
}
