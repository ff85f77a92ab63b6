//! Asks the leader's PostgreSQL how its archiving goes.

use std::time::Duration;

use howdah_core::types::WallTime;
use howdah_postgres::inspection::usage;
use howdah_postgres::sql::Target;
use howdah_postgres::wal::spool::Spool;
use howdah_postgres::{Settings, directory, wal};
use howdah_support::clock;
use howdah_support::threads::spawn_blocking_with;
use howdah_view::backups::report;

use super::error::BackupError;
use crate::options::{self, Address};
use crate::pgbackrest;

/// How long the archiver gets to try a file again. If it is slower, the backup itself waits for it.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Checks that WAL archiving works. Without WAL a backup is useless, and pgBackRest would wait for it in vain.
pub(super) async fn check(address: &Address, settings: &Settings) -> Result<(), BackupError> {
    const FAILURES: &str = "SELECT failed_count FROM pg_catalog.pg_stat_archiver";

    let Some(name) = check_settings(settings).await? else {
        return Ok(());
    };
    let session = Target::local(settings).connect().await?;
    let before = session.simple(FAILURES).await?;
    let until = clock::now() + RETRY_TIMEOUT;
    // The failure may be over, and the archiver would log a warning about a segment that is stored already. So it goes first.
    let look = |settings: &Settings| {
        wal::archiver::wake(settings);
        Spool::of(&settings.data_dir).queue()
    };
    while clock::now() < until
        && spawn_blocking_with(settings, look)
            .await
            .is_ok_and(|it| it.contains(&name))
    {
        if session.simple(FAILURES).await? != before {
            // PostgreSQL does not record the reason.
            return Ok(pgbackrest::push(
                address,
                &wal::directory_of(&settings.data_dir).join(name),
            )
            .await?);
        }
        tokio::time::sleep(RETRY_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Checks that PostgreSQL archives with pgBackRest, and returns the file on which it has just failed.
pub(super) async fn check_settings(settings: &Settings) -> Result<Option<String>, BackupError> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    let row = session
        .query_one(
            "SELECT current_setting('archive_mode'), current_setting('archive_command'),
                CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity') THEN last_failed_wal END
             FROM pg_stat_archiver",
            &[],
        )
        .await?;
    let (mode, command): (String, String) = (row.get(0), row.get(1));
    if mode == "off" {
        return Err(BackupError::NotArchiving);
    }
    if !command.contains(options::PROGRAM) {
        return Err(BackupError::OwnCommand);
    }
    Ok(row.get(2))
}

/// Queries the state of WAL archiving and the free space for WAL.
pub(super) async fn state(settings: &Settings) -> anyhow::Result<report::Archive> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    let row = session
        .query_one(
            "SELECT extract(epoch FROM coalesce((pg_stat_file('pg_wal/' || last_archived_wal, true)).modification, last_archived_time))::float8,
                pg_size_bytes(current_setting('wal_segment_size'))
             FROM pg_stat_archiver",
            &[],
        )
        .await?;
    let (until, segment_bytes): (Option<f64>, i64) = (row.get(0), row.get(1));
    let backlog = spawn_blocking_with(&settings.data_dir, |it| usage::backlog(it)).await?;
    let wal = wal::directory_of(&settings.data_dir);
    let free = spawn_blocking_with(&wal, |it| directory::free_space(it)).await;
    Ok(report::Archive {
        waiting: backlog.segments,
        since: backlog.since,
        until: until.map(|seconds| WallTime((seconds * 1000.0) as i64)),
        bytes: backlog.segments * segment_bytes.unsigned_abs(),
        // Unknown free space must not cause a warning.
        free: free.unwrap_or(u64::MAX),
    })
}
