//! The archiver of a running server: its backlog, and whether it makes progress.

use std::time::Duration;

use crate::clock;
use crate::postgres::Settings;
use crate::postgres::process::pidfile::{self, Found};
use crate::postgres::sql::{Session, SqlError};

/// The interval between checks of the archiver.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Why waiting for the archive to catch up failed.
#[derive(Debug, thiserror::Error)]
pub enum CatchUpError {
    /// The server could not be asked.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// The archive accepts no WAL.
    #[error("{waiting} WAL segments are waiting to be archived, and none has been archived for {} s: see patronictl backup list or PostgreSQL's log", .limit.as_secs())]
    Stalled {
        /// The number of unarchived segments.
        waiting: i64,
        /// How long the archive was given to accept a segment.
        limit: Duration,
    },
}

/// The number of WAL segments that are waiting to be archived.
///
/// # Errors
/// [`SqlError`] if a query fails.
pub async fn waiting(session: &Session) -> Result<i64, SqlError> {
    let wal = super::directory_name(session.version().await?);
    let query = format!(
        "SELECT count(*) FROM pg_catalog.pg_ls_dir('{wal}/archive_status') AS name WHERE name ~ '^[0-9A-F]{{24}}[.]ready$'"
    );
    Ok(session.query_one(&query, &[]).await?.get(0))
}

/// Commits an empty transaction. A recovery reaches a target time only at a later commit, so an idle server's latest moments cannot be
/// restored without one.
///
/// # Errors
/// [`SqlError`] if the statement fails.
pub async fn mark_time(session: &Session) -> Result<(), SqlError> {
    let commit = "SELECT pg_catalog.txid_current()";
    session.query_one(commit, &[]).await.map(drop)
}

/// Switches to a new WAL segment and waits until the finished one and all earlier ones are archived. Returns at once if archiving is off.
///
/// # Errors
/// [`CatchUpError`] if a query fails, or if the archive accepts no segment for `limit`.
pub async fn catch_up(session: &Session, limit: Duration) -> Result<(), CatchUpError> {
    let switch = match session.version().await?.at_least(10) {
        true => "SELECT pg_catalog.pg_walfile_name(pg_catalog.pg_switch_wal()), 'pg_wal'",
        false => "SELECT pg_catalog.pg_xlogfile_name(pg_catalog.pg_switch_xlog()), 'pg_xlog'",
    };
    let row = session.query_one(switch, &[]).await?;
    let (last, wal): (String, String) = (row.get(0), row.get(1));
    let mark = format!("{wal}/archive_status/{last}.ready");
    let looking = "SELECT (pg_catalog.pg_stat_file($1::text, true)).size IS NOT NULL, a.archived_count FROM pg_catalog.pg_stat_archiver AS a";
    let (mut taken, mut since) = (-1, clock::now());
    loop {
        let row = session.query_one(looking, &[&mark]).await?;
        if !row.get::<_, bool>(0) {
            return Ok(());
        }
        let (count, now): (i64, _) = (row.get(1), clock::now());
        if count != taken {
            (taken, since) = (count, now);
        } else if now.since(since) > limit {
            let waiting = waiting(session).await?;
            return Err(CatchUpError::Stalled { waiting, limit });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Makes the archiver look for work. After a few failures it waits for a minute, unless a new file wakes it.
pub fn wake(settings: &Settings) {
    let Found::Postmaster(postmaster) = pidfile::find(settings) else {
        return;
    };
    // The signal does no harm to another process of the server whose title has this word.
    for archiver in postmaster.children_that(|title| title.contains(" archiver")) {
        if let Err(error) = archiver.signal(rustix::process::Signal::USR1) {
            tracing::debug!("cannot wake the archiver: {error}");
        }
    }
}
