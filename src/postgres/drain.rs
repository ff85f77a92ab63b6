//! Ends client sessions between their transactions, before a planned stop. A pool that checks a connection before using it then sees no error, and no
//! transaction is lost half-way.

use std::time::Duration;

use crate::clock;

use super::sql::{Session, SqlError, Target};
use super::{Settings, pooler};

/// The interval between checks of the remaining sessions.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The length of the first phase, which ends only sessions that have been idle for [`MIN_IDLE_TIME`]. A pool uses a connection right after checking it, so one
/// that has only just become idle is spared. After this phase, the sessions of clients that never pause are ended too.
const GRACE_PERIOD: Duration = Duration::from_millis(50);
/// How long a session must have been idle to be ended during [`GRACE_PERIOD`].
const MIN_IDLE_TIME: Duration = Duration::from_millis(5);
/// How long a session is spared after a health check, or after it was opened. Its client is about to use it, and would not check it again. On a
/// busy machine that can take much longer than [`MIN_IDLE_TIME`].
pub const HEALTH_CHECK_GRACE: Duration = Duration::from_millis(250);
/// Matches the statements with which drivers and pools check a connection, and the empty statement of a new session.
const HEALTH_CHECK: &str = "^ *(select 1|-- ping|/[*] *ping *[*]/.*)? *;? *$";
/// Replaces [`GRACE_PERIOD`] and [`MIN_IDLE_TIME`] in a cluster with poolers. A paused pooler closes its own connections. One that it keeps open belongs to a
/// client whose transaction is about to arrive, although the server shows it as idle.
const POOLER_GRACE: Duration = Duration::from_millis(500);

/// Ends every session as soon as it has no transaction, for at most `limit`. Returns how many sessions still had one at the end. Those end when the
/// server stops.
///
/// It first waits for poolers to pause, also for at most `limit`. Until then they could give a client a connection that has just been ended.
///
/// Sessions with state that outlives a transaction (an advisory lock, a `LISTEN`) are ended only after all others.
///
/// # Errors
/// The server does not answer.
pub async fn drain(settings: &Settings, limit: Duration) -> Result<usize, SqlError> {
    let draining = async {
        let session = Target::local(settings).named("Patroni").connect().await?;
        let announced_at = clock::now();
        while pooler::is_connected(&session).await? && clock::now().since(announced_at) < limit {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let (rest, considerate) = match pooler::has_role(&session).await? {
            true => (POOLER_GRACE, POOLER_GRACE.min(limit / 2)),
            false => (MIN_IDLE_TIME, GRACE_PERIOD),
        };
        let began = clock::now();
        loop {
            let filter = match clock::now().since(began) < considerate {
                true => SessionFilter::Resting(rest),
                false => SessionFilter::Unbound,
            };
            let is_over = clock::now().since(began) >= limit;
            // A client that does nothing but check its connection must not hold the stop up.
            let spares_checked =
                clock::now().since(began) < (HEALTH_CHECK_GRACE * 2).min(limit / 2);
            if is_over || look(&session, filter, spares_checked).await? == 0 {
                // A client may have begun a transaction since the last check.
                let left = look(&session, SessionFilter::Everybody, spares_checked).await?;
                if is_over || left == 0 {
                    return Ok(left);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    // Limit the total time, so that a hanging server does not get much longer than a responsive one.
    tokio::time::timeout(limit.saturating_mul(3), draining)
        .await
        .unwrap_or(Err(SqlError::Timeout("end idle sessions")))
}

/// Which idle sessions a pass ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SessionFilter {
    /// Sessions that have been idle for this long, and neither hold an advisory lock nor listen.
    Resting(Duration),
    /// Sessions that neither hold an advisory lock nor listen.
    Unbound,
    Everybody,
}

/// Ends idle sessions. Returns how many sessions are in a transaction, run a statement, or have not been idle for long enough.
async fn look(
    session: &Session,
    filter: SessionFilter,
    spares_checked: bool,
) -> Result<usize, SqlError> {
    let rows = session.simple(&statement(filter, spares_checked)).await?;
    let is_busy = |row: &&Vec<Option<String>>| row.first() == Some(&Some("busy".to_owned()));
    Ok(rows.iter().filter(is_busy).count())
}

/// The statement that ends idle sessions. `pg_terminate_backend` is in the select list, because in the WHERE clause the server could evaluate it for
/// any row. The agent's own connections are spared. If `track_activities` is off, a session's state is unknown, so it is neither ended nor waited
/// for.
///
/// Each session's state is read again right before it is ended. The view is a snapshot, and on a busy machine a client can begin a transaction
/// while the sessions before it are being ended. Before PostgreSQL 10 the view has no `backend_type`, and shows workers and WAL senders as
/// sessions.
fn statement(filter: SessionFilter, spares_checked: bool) -> String {
    let bound = "(query ILIKE 'listen %' OR EXISTS (SELECT FROM pg_catalog.pg_locks l WHERE l.pid = a.pid AND l.locktype = 'advisory'))";
    let recent = |rest: Duration| {
        format!(
            "state_change > pg_catalog.clock_timestamp() - interval '{} ms'",
            rest.as_millis()
        )
    };
    let (is_busy, is_bound) = match filter {
        SessionFilter::Resting(rest) => (recent(rest), bound),
        SessionFilter::Unbound => ("false".to_owned(), bound),
        SessionFilter::Everybody => ("false".to_owned(), "false"),
    };
    let is_checked = match spares_checked {
        true => format!(
            "(query ~* '{HEALTH_CHECK}' AND {})",
            recent(HEALTH_CHECK_GRACE)
        ),
        false => "false".to_owned(),
    };
    format!(
        "SELECT CASE WHEN state <> 'idle' THEN 'busy' WHEN {is_bound} THEN 'bound' \
         WHEN pg_catalog.pg_stat_clear_snapshot() IS NULL THEN 'busy' \
         WHEN (SELECT state <> 'idle' OR {is_busy} OR {is_checked} FROM pg_catalog.pg_stat_get_activity(a.pid)) THEN 'busy' \
         ELSE pg_catalog.pg_terminate_backend(pid)::pg_catalog.text END \
         FROM pg_catalog.pg_stat_activity a \
         WHERE COALESCE(pg_catalog.row_to_json(a)->>'backend_type', 'client backend') = 'client backend' AND datid <> 0 \
         AND query NOT LIKE 'autovacuum: %' AND pid NOT IN (SELECT pid FROM pg_catalog.pg_stat_replication) AND pid <> pg_catalog.pg_backend_pid() \
         AND state IN ('idle', 'active', 'idle in transaction', 'idle in transaction (aborted)', 'fastpath function call') \
         AND application_name NOT LIKE 'Patroni%'"
    )
}
