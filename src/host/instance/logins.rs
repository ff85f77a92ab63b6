//! Checks beside the loop that a new client could log in and commit. The agent's own session is old, and keeps working through many failures that
//! end every new one. The check writes nothing, so an idle server stays idle.

use std::time::Duration;

use howdah_core::ha::observation::Malfunction;
use howdah_postgres::Settings;
use howdah_postgres::process::Postmaster;
use howdah_postgres::sql::{SqlError, Target};
use howdah_support::clock;
use tokio::sync::watch;

/// The time between checks of a healthy server is an eighth of `primary_answer_timeout`, within these bounds. Each check costs the server a process.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(15);

/// A login may take half of `primary_answer_timeout`, within these bounds. A busy server must not be taken for a broken one.
const MIN_LOGIN_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the flush position if a session waits for another to write the WAL, and none waits for the disk to do so.
const WAL_IS_AWAITED: &str = "SELECT pg_catalog.pg_current_wal_flush_lsn() FROM pg_catalog.pg_stat_activity \
     HAVING NOT pg_catalog.pg_is_in_recovery() \
     AND pg_catalog.bool_or(wait_event_type = 'LWLock' AND wait_event ~* '^wal_?(write|insert)') \
     AND NOT pg_catalog.bool_or(wait_event_type = 'IO' AND wait_event ~* '^wal')";

/// The server to check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::host) struct CheckedServer {
    pub(in crate::host) postmaster: Postmaster,
    pub(in crate::host) settings: Settings,
    pub(in crate::host) answer_timeout: Duration,
}

/// The handle of the checking task. Dropping it ends the task.
pub(in crate::host) struct LoginCheck {
    server: watch::Sender<Option<CheckedServer>>,
    found: watch::Receiver<Option<(Postmaster, Malfunction)>>,
}

impl LoginCheck {
    /// Needs a `LocalSet`.
    pub(in crate::host) fn start() -> LoginCheck {
        let (server, mut wanted) = watch::channel(None::<CheckedServer>);
        let (findings, found) = watch::channel(None);
        tokio::task::spawn_local(async move {
            loop {
                findings.send_if_modified(|found| found.take().is_some());
                let server = wanted.borrow_and_update().clone();
                tokio::select! {
                    changed = wanted.changed() => if changed.is_err() { return },
                    () = keep_checking(server, &findings) => {}
                }
            }
        });
        LoginCheck { server, found }
    }

    /// Sets the server to check, and returns what is wrong with it. With `None`, the task is idle.
    pub(in crate::host) fn check(&self, server: Option<CheckedServer>) -> Option<Malfunction> {
        let found = self.found.borrow().clone();
        let found = found.filter(|(of, _)| server.as_ref().is_some_and(|it| it.postmaster == *of));
        self.server
            .send_if_modified(|before| std::mem::replace(before, server) != *before);
        found.map(|(_, malfunction)| malfunction)
    }

    /// Resolves when a malfunction begins or ends.
    pub(in crate::host) async fn changed(&mut self) {
        if self.found.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Reports a failure once two checks in a row have failed. Never returns.
async fn keep_checking(
    server: Option<CheckedServer>,
    findings: &watch::Sender<Option<(Postmaster, Malfunction)>>,
) {
    let Some(server) = server else {
        return std::future::pending().await;
    };
    let timeout = Some(server.answer_timeout)
        .filter(|it| !it.is_zero())
        .unwrap_or(Duration::MAX);
    let mut has_failed = false;
    loop {
        let pause = if has_failed {
            MIN_INTERVAL
        } else {
            (timeout / 8).clamp(MIN_INTERVAL, MAX_INTERVAL)
        };
        tokio::time::sleep_until(clock::beat(pause)).await;
        let failure = match commits_hang(
            &server.settings,
            (timeout / 2).clamp(MIN_LOGIN_TIMEOUT, MAX_LOGIN_TIMEOUT),
        )
        .await
        {
            Ok(hangs) => hangs.then_some(Malfunction::CommitsHang),
            // The loop sees a crash recovery or a shutdown by itself.
            Err(error) if error.is_not_accepting_connections() || !error.is_server_failure() => {
                None
            }
            Err(error) => Some(Malfunction::NoLogins(error.to_string())),
        };
        let is_repeated = std::mem::replace(&mut has_failed, failure.is_some());
        let found = failure
            .filter(|_| is_repeated)
            .map(|it| (server.postmaster.clone(), it));
        findings.send_if_modified(|before| std::mem::replace(before, found) != *before);
    }
}

/// Logs in, and finds out whether the WAL stands still although sessions wait for it.
async fn commits_hang(settings: &Settings, limit: Duration) -> Result<bool, SqlError> {
    let target = Target::local(settings)
        .named("Patroni login check")
        .any_database();
    let session = target
        .connect_limit(limit)
        .statement_limit(Some(limit))
        .connect()
        .await?;
    if !session.version().await?.at_least(10) {
        return Ok(false);
    }
    let before = session.simple(WAL_IS_AWAITED).await?;
    if before.is_empty() {
        return Ok(false);
    }
    tokio::time::sleep(MIN_INTERVAL).await;
    Ok(session.simple(WAL_IS_AWAITED).await? == before)
}
