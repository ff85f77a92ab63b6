//! Ends sessions that block WAL replay on a standby that is about to be promoted.
//!
//! A query on a standby may need data that the next WAL record removes. Replay waits for the query as long as `max_standby_streaming_delay` and
//! `max_standby_archive_delay` allow (PostgreSQL documentation, "Handling Query Conflicts"), and a promotion waits for replay. Lowering these limits
//! affects only later conflicts, so a wait that has begun can be cut short only by ending the session.

use std::time::Duration;

use howdah_core::types::PgVersion;

use crate::Settings;
use crate::files::params::Parameters;
use crate::process::{Postmaster, Process};
use crate::promote::titled;
use crate::sql::{Session, SqlError, Target};

/// The interval between checks. Most promotions are over before the first check.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after ending a session that held a snapshot. Replay sleeps for up to a second before it checks snapshots again
/// (`WaitExceedsMaxStandbyDelay` in PostgreSQL's `standby.c`). Until then, the next oldest snapshot would seem to block it.
const REPLAY_WAKEUP_DELAY: Duration = Duration::from_millis(1100);

/// Makes every later conflict cancel the query at once.
pub fn forbid_delay(parameters: &mut Parameters) {
    for name in ["max_standby_streaming_delay", "max_standby_archive_delay"] {
        parameters.set(name, "0");
    }
}

/// Keeps ending the sessions that replay waits for, until the future is dropped. Does nothing before PostgreSQL 10, which does not report what replay
/// waits for.
pub async fn end_blockers(settings: &Settings, version: PgVersion, postmaster: &Postmaster) -> ! {
    if !version.at_least(10) {
        std::future::pending::<!>().await;
    }
    let (mut session, mut pause) = (None, POLL_INTERVAL);
    loop {
        tokio::time::sleep(pause).await;
        // Before PostgreSQL 13 a snapshot conflict has no wait event, but the process title shows it after half a second.
        let known_to_wait = !version.at_least(13) && is_titled_waiting(postmaster);
        let looked = look(settings, &statement(known_to_wait), &mut session).await;
        pause = looked.unwrap_or_else(|error| {
            // Without hot_standby, or at the very end of recovery, the server refuses connections, and there are no sessions to end.
            tracing::debug!("cannot check what is blocking WAL replay: {error}");
            session = None;
            POLL_INTERVAL
        });
    }
}

/// Whether the title of the startup process says that it waits for a session.
#[must_use]
pub fn is_titled_waiting(postmaster: &Postmaster) -> bool {
    let startup = titled(postmaster, "startup");
    let title = startup.first().and_then(Process::command_line);
    title.is_some_and(|title| title.trim_end_matches(['\0', ' ']).ends_with(" waiting"))
}

/// Ends the blocking sessions once. Returns how long to wait before the next check.
async fn look(
    settings: &Settings,
    statement: &str,
    kept: &mut Option<Session>,
) -> Result<Duration, SqlError> {
    let session = match kept {
        Some(session) => session,
        None => {
            let target = Target::local(settings).named("Patroni");
            kept.insert(target.connect().await?)
        }
    };
    let mut pause = POLL_INTERVAL;
    for row in session.simple(statement).await? {
        let mut row = row.into_iter().map(Option::unwrap_or_default);
        let (pid, user, locked) = (row.next(), row.next(), row.next());
        tracing::warn!(
            "ended session {} of {:?}: it blocked WAL replay, and this member is about to be promoted",
            pid.unwrap_or_default(),
            user.unwrap_or_default()
        );
        if locked.as_deref() != Some("t") {
            pause = REPLAY_WAKEUP_DELAY;
        }
    }
    Ok(pause)
}

/// The statement that ends the blocking sessions. The holder of a lock is known exactly. For snapshots and buffer pins, it is only known that the
/// session with the oldest snapshot is among the blockers.
fn statement(known_to_wait: bool) -> String {
    let waits = match known_to_wait {
        true => "true",
        false => "wait_event_type IN ('Lock', 'BufferPin') OR wait_event LIKE 'RecoveryConflict%'",
    };
    let what = "locktype, database, relation, page, tuple, virtualxid, transactionid, classid, objid, objsubid";
    let [held, wanted] = ["held", "wanted"].map(|lock| {
        let columns = what.split(", ").map(|column| format!("{lock}.{column}"));
        columns.collect::<Vec<_>>().join(", ")
    });
    // pg_blocking_pids does not cover the startup process. pg_terminate_backend is in the select list, because in the WHERE clause the server could
    // evaluate it for any session.
    format!(
        "WITH replay AS (\
         SELECT pid, COALESCE(wait_event_type, '') = 'Lock' AS locked FROM pg_catalog.pg_stat_activity \
         WHERE backend_type = 'startup' AND ({waits})), \
         blockers AS (\
         SELECT held.pid FROM replay \
         JOIN pg_catalog.pg_locks wanted ON wanted.pid = replay.pid AND NOT wanted.granted \
         JOIN pg_catalog.pg_locks held ON held.granted AND held.pid <> replay.pid AND ({held}) IS NOT DISTINCT FROM ({wanted})), \
         oldest AS (\
         SELECT pid, rank() OVER (ORDER BY pg_catalog.age(backend_xmin) DESC) AS place FROM pg_catalog.pg_stat_activity \
         WHERE backend_xmin IS NOT NULL AND backend_type <> 'walsender' AND pid <> pg_catalog.pg_backend_pid()) \
         SELECT a.pid, a.usename, locked, pg_catalog.pg_terminate_backend(a.pid) FROM replay, pg_catalog.pg_stat_activity a \
         WHERE CASE WHEN locked THEN a.pid IN (SELECT pid FROM blockers) ELSE a.pid IN (SELECT pid FROM oldest WHERE place = 1) END"
    )
}
