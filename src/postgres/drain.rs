//! Ends the sessions of clients between their transactions, before a planned stop: a pool that looks at a connection before it uses it sees
//! no error then, and no transaction is lost half-way.

use std::time::Duration;

use crate::clock;

use super::sql::{Session, SqlError, Target};
use super::{Settings, pooler};

/// Between two looks at the sessions that are left.
const PERIOD: Duration = Duration::from_millis(5);
/// A pool uses a connection within a moment after it has looked at it. Only sessions that have been idle for longer are ended during this time;
/// then those of clients that never rest are, too.
const CONSIDERATE: Duration = Duration::from_millis(50);
/// How long a session must have been idle to be ended during [`CONSIDERATE`].
const REST: Duration = Duration::from_millis(5);
/// Replaces both times in a cluster with poolers. A paused pooler closes its own connections, and one that it keeps belongs to a client whose
/// transaction is on its way, although the server shows it as idle.
const POOLER_GRACE: Duration = Duration::from_millis(500);

/// Ends every session as soon as it has no transaction, for `limit` at most. Returns how many still had one then; those end with the server.
///
/// Poolers are waited for first, as long at most: until they have paused they would give a client a connection that has just ended.
///
/// Sessions that hold something which outlives a transaction (an advisory lock, a `LISTEN`) keep it until all others have left.
///
/// # Errors
/// The server does not answer.
pub async fn drain(settings: &Settings, limit: Duration) -> Result<usize, SqlError> {
    let draining = async {
        let session = Target::local(settings).named("Patroni").connect().await?;
        let told = clock::now();
        while pooler::is_connected(&session).await? && clock::now().since(told) < limit {
            tokio::time::sleep(PERIOD).await;
        }
        let (rest, considerate) = match pooler::has_role(&session).await? {
            true => (POOLER_GRACE, POOLER_GRACE.min(limit / 2)),
            false => (REST, CONSIDERATE),
        };
        let began = clock::now();
        loop {
            let whom = match clock::now().since(began) < considerate {
                true => Whom::Resting(rest),
                false => Whom::Unbound,
            };
            let is_over = clock::now().since(began) >= limit;
            if is_over || look(&session, whom).await? == 0 {
                // Somebody may have begun something since.
                let left = look(&session, Whom::Everybody).await?;
                if is_over || left == 0 {
                    return Ok(left);
                }
            }
            tokio::time::sleep(PERIOD).await;
        }
    };
    // A server that hangs does not get much more time than one that answers.
    tokio::time::timeout(limit.saturating_mul(3), draining)
        .await
        .unwrap_or(Err(SqlError::Timeout("end idle sessions")))
}

/// Which idle sessions a look ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Whom {
    /// A session has to have been idle for this long, and must not hold anything.
    Resting(Duration),
    /// A session that holds an advisory lock or listens is left alone.
    Unbound,
    Everybody,
}

/// Ends idle sessions; how many have a transaction or run a statement.
async fn look(session: &Session, whom: Whom) -> Result<usize, SqlError> {
    let rows = session.simple(&statement(whom)).await?;
    let is_busy = |row: &&Vec<Option<String>>| row.first() == Some(&Some("busy".to_owned()));
    Ok(rows.iter().filter(is_busy).count())
}

/// Sessions are ended in the list of results, and not among the conditions, which the server may ask of any row. The agent's own connections
/// stay. Where `track_activities` is off nobody knows what a session does: it is neither ended nor waited for.
///
/// Each session's state is read again right before it is ended. The view is a snapshot, and on a busy machine a client can begin a transaction
/// while the sessions before it are being ended.
fn statement(whom: Whom) -> String {
    let bound = "(query ILIKE 'listen %' OR EXISTS (SELECT FROM pg_catalog.pg_locks l WHERE l.pid = a.pid AND l.locktype = 'advisory'))";
    let recent = |rest: Duration| {
        format!(
            "state_change > pg_catalog.clock_timestamp() - interval '{} ms'",
            rest.as_millis()
        )
    };
    let (is_busy, is_bound) = match whom {
        Whom::Resting(rest) => (recent(rest), bound),
        Whom::Unbound => ("false".to_owned(), bound),
        Whom::Everybody => ("false".to_owned(), "false"),
    };
    format!(
        "SELECT CASE WHEN state <> 'idle' THEN 'busy' WHEN {is_bound} THEN 'bound' \
         WHEN pg_catalog.pg_stat_clear_snapshot() IS NULL THEN 'busy' \
         WHEN (SELECT state <> 'idle' OR {is_busy} FROM pg_catalog.pg_stat_get_activity(a.pid)) THEN 'busy' \
         ELSE pg_catalog.pg_terminate_backend(pid)::pg_catalog.text END \
         FROM pg_catalog.pg_stat_activity a \
         WHERE backend_type = 'client backend' AND pid <> pg_catalog.pg_backend_pid() \
         AND state IN ('idle', 'active', 'idle in transaction', 'idle in transaction (aborted)', 'fastpath function call') \
         AND application_name NOT LIKE 'Patroni%'"
    )
}
