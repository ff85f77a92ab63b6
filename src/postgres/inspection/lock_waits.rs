//! Which processes wait for a lock, and who blocks them. It reads no statement and changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use howdah_core::types::PgVersion;

use crate::sql::{Session, SqlError, age_sql};

/// The process number under which PostgreSQL names a prepared transaction as a blocker.
pub const PREPARED: i32 = 0;

/// Names what the row `l` of `pg_locks` locks, such as `relation (database 5, relation 16384)`.
const OBJECT_SQL: &str = "l.locktype || ' (' || concat_ws(', ', 'database ' || l.database, 'relation ' || l.relation, 'page ' || l.page,
    'tuple ' || l.tuple, l.virtualxid, l.transactionid, 'class ' || l.classid, 'object ' || l.objid || '/' || l.objsubid) || ')'";

/// One process's wait.
#[derive(Debug, Clone, PartialEq)]
pub struct Wait {
    pub pid: i32,
    /// When it began, as the server writes it.
    pub since: String,
    pub seconds: f64,
    pub mode: String,
    pub object: String,
    pub blocked_by: Vec<i32>,
    /// How many of the blockers are prepared transactions.
    prepared_blockers: usize,
}

/// The line for the log, which begins as PostgreSQL's own does.
impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Wait {
            pid,
            mode,
            object,
            seconds,
            ..
        } = self;
        write!(
            f,
            "process {pid} still waiting for {mode} on {object} after {seconds:.1} s"
        )?;
        for (at, blocker) in self.blocked_by.iter().enumerate() {
            f.write_str(if at == 0 { ", blocked by " } else { ", " })?;
            match *blocker {
                PREPARED => f.write_str("a prepared transaction")?,
                pid => write!(f, "process {pid}")?,
            }
        }
        Ok(())
    }
}

/// The condition that some process waits. Unlike `pg_stat_activity`, the function needs no catalog that a statement could have locked.
fn anybody_waits_sql(version: PgVersion) -> String {
    let waits = match version >= PgVersion(90_600) {
        true => "wait_event_type = 'Lock'",
        false => "waiting",
    };
    format!("EXISTS (SELECT 1 FROM pg_stat_get_activity(NULL) WHERE {waits})")
}

/// A query for the locks that are waited for, with the columns `pid`, `mode`, `object` and `since`.
///
/// Reading `pg_locks` briefly stops every process that takes a lock, so it is read only if somebody waits.
pub(super) fn awaited_locks_sql(version: PgVersion) -> String {
    // Before 14, a wait is taken to be as old as its statement.
    let since = match version.at_least(14) {
        true => "coalesce(l.waitstart, now())",
        false => "a.query_start",
    };
    format!(
        "SELECT pid, l.mode, {since} AS since, {OBJECT_SQL} AS object
         FROM pg_locks l JOIN pg_stat_get_activity(NULL) a USING (pid) WHERE NOT l.granted AND {}",
        anybody_waits_sql(version)
    )
}

/// Every wait.
///
/// Whoever blocks a process also blocks those that want the same lock later. So only the first of them is asked about, because the cost of
/// `pg_blocking_pids` grows with the square of a queue's length.
pub(super) async fn all(session: &Session, version: PgVersion) -> Result<Vec<Wait>, SqlError> {
    let blockers = match version >= PgVersion(90_600) {
        true => "pg_blocking_pids((array_agg(pid ORDER BY since))[1])",
        false => "'{}'::int4[]",
    };
    let statement = format!(
        "SELECT array_agg(pid), array_agg({}), array_agg(coalesce(since::text, '')), mode, object, {blockers} FROM ({}) w GROUP BY object, mode",
        age_sql("coalesce(since, now())"),
        awaited_locks_sql(version)
    );
    let mut waits = Vec::new();
    for row in session.query(&statement, &[]).await? {
        let (pids, ages): (Vec<i32>, Vec<f64>) = (row.try_get(0)?, row.try_get(1)?);
        let (starts, blockers): (Vec<String>, Vec<i32>) = (row.try_get(2)?, row.try_get(5)?);
        let prepared_blockers = blockers.iter().filter(|it| **it == PREPARED).count();
        let blockers = BTreeSet::from_iter(blockers);
        for ((pid, seconds), since) in pids.into_iter().zip(ages).zip(starts) {
            waits.push(Wait {
                pid,
                since,
                seconds,
                mode: row.try_get(3)?,
                object: row.try_get(4)?,
                blocked_by: blockers.iter().copied().filter(|it| *it != pid).collect(),
                prepared_blockers,
            });
        }
    }
    Ok(waits)
}

/// The waits that have outlasted `deadlock_timeout`, unless the server logs them itself. While nobody waits, this costs one short query.
pub async fn unlogged(session: &Session, version: PgVersion) -> Result<Vec<Wait>, SqlError> {
    let statement = format!(
        "SELECT extract(epoch FROM current_setting('deadlock_timeout')::interval) WHERE current_setting('log_lock_waits') = 'off' AND {}",
        anybody_waits_sql(version)
    );
    let Some(timeout) = session
        .simple(&statement)
        .await?
        .into_iter()
        .flatten()
        .flatten()
        .next()
    else {
        return Ok(Vec::new());
    };
    let timeout: f64 = timeout.parse().map_err(|_| SqlError::Unexpected(timeout))?;
    let mut waits = all(session, version).await?;
    waits.retain(|it| it.seconds >= timeout);
    Ok(waits)
}

/// The IDs of the prepared transactions that provably block one of these waits.
///
/// PostgreSQL says how many prepared transactions block a process, but not which. They are known if that many have a lock on the object. If more do,
/// some of those locks are harmless, and none is named.
pub(super) async fn prepared_blockers(
    session: &Session,
    waits: &[Wait],
) -> Result<Vec<String>, SqlError> {
    let blocked = || waits.iter().filter(|it| it.prepared_blockers > 0);
    let objects = Vec::from_iter(blocked().map(|it| it.object.as_str()));
    if objects.is_empty() {
        return Ok(Vec::new());
    }
    // A transaction's locks have the same `virtualtransaction`, and one of them is on its own ID.
    let statement = format!(
        "WITH locks AS (SELECT virtualtransaction, transactionid, {OBJECT_SQL} AS object FROM pg_locks l WHERE pid IS NULL AND mode <> 'SIReadLock')
         SELECT held.object, array_agg(DISTINCT p.transaction::text)
         FROM locks held JOIN locks own USING (virtualtransaction) JOIN pg_prepared_xacts p ON p.transaction = own.transactionid
         WHERE held.object = ANY ($1) GROUP BY 1"
    );
    let mut holders: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for row in session.query(&statement, &[&objects]).await? {
        holders.insert(row.try_get(0)?, row.try_get(1)?);
    }
    let proven = blocked().filter_map(|wait| {
        holders
            .get(&wait.object)
            .filter(|it| it.len() == wait.prepared_blockers)
    });
    Ok(BTreeSet::from_iter(proven.flatten())
        .into_iter()
        .cloned()
        .collect())
}
