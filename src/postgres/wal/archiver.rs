//! The archiver of a running server: its backlog, and whether it makes progress.

use std::time::Duration;

use howdah_support::clock;
use howdah_support::threads::spawn_blocking_with;

use super::archive::is_segment;
use super::spool::Spool;
use crate::Settings;
use crate::process::pidfile::{self, Found};
use crate::sql::{Session, SqlError};

/// The interval between checks of the archiver.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why waiting for the archive to catch up failed.
#[derive(Debug, thiserror::Error)]
pub enum CatchUpError {
    /// The server could not be asked.
    #[error(transparent)]
    Sql(#[from] SqlError),
    #[error("cannot determine which WAL is waiting to be archived: {0}")]
    Spool(#[from] std::io::Error),
    /// The archive accepts no WAL.
    #[error("{waiting} WAL segments are waiting to be archived, and none has been archived for {} s: see patronictl backup list or PostgreSQL's log", .limit.as_secs())]
    Stalled {
        /// The number of unarchived segments.
        waiting: usize,
        /// How long the archive was given to accept a segment.
        limit: Duration,
    },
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

/// Switches to a new WAL segment and waits until the finished one and all earlier ones are archived, inherited ones included. Returns at once if
/// archiving is off.
///
/// # Errors
/// [`CatchUpError`] if a query fails, or if the archive accepts no segment for `limit`.
pub async fn catch_up(
    session: &Session,
    spool: &Spool,
    limit: Duration,
) -> Result<(), CatchUpError> {
    let switch = match session.version().await?.at_least(10) {
        true => "SELECT pg_catalog.pg_walfile_name(pg_catalog.pg_switch_wal())",
        false => "SELECT pg_catalog.pg_xlogfile_name(pg_catalog.pg_switch_xlog())",
    };
    let switch = format!("{switch}, pg_catalog.current_setting('archive_mode') <> 'off'");
    let row = session.query_one(&switch, &[]).await?;
    let (last, archives): (String, bool) = (row.get(0), row.get(1));
    let (mut before, mut since) = (usize::MAX, clock::now());
    loop {
        let names = spawn_blocking_with(spool, Spool::waiting).await?;
        let waiting = names
            .iter()
            .filter(|it| is_segment(it) && **it <= last)
            .count();
        if waiting == 0 || !archives {
            return Ok(());
        } else if waiting < before {
            (before, since) = (waiting, clock::now());
        } else if clock::now().since(since) > limit {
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
