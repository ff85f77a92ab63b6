//! What the server's sessions do and whom they wait for, for `patronictl activity`. It changes nothing.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use howdah_core::types::PgVersion;
use serde::{Deserialize, Serialize};
use tokio_postgres::Row;

use super::statement_text::without_passwords;
use super::usage::{CONNECTION_LIMIT_SQL, age_sql, awaited_locks_sql};
use crate::sql::{Session, SqlError, other_clients};
use crate::upkeep::pooler::ROLE as POOLER_ROLE;

/// The process number under which PostgreSQL names a prepared transaction as a blocker.
pub const PREPARED: i32 = 0;
/// How many statements and prepared transactions are listed.
const MAX_LISTED: usize = 10;
/// How much of a statement is read.
const MAX_STATEMENT_BYTES: usize = 1024;

/// The answer to `POST /activity`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Activity {
    /// The clients' sessions, and the server's own processes that wait for a lock or hold one up.
    pub sessions: Vec<Backend>,
    /// The oldest prepared transactions.
    pub prepared: Vec<PreparedTransaction>,
    /// The number of sessions at which ordinary users are refused.
    pub connection_limit: i64,
    /// The limits of the roles that have one.
    pub role_limits: BTreeMap<String, i32>,
    pub database_limits: BTreeMap<String, i32>,
    /// The statements that have taken the most time.
    pub statements: Vec<Statement>,
    /// Why there are no `statements`.
    pub statements_problem: Option<String>,
}

/// A row of `pg_stat_activity`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Backend {
    pub pid: i32,
    pub is_client: bool,
    pub role: String,
    pub database: String,
    /// The client's `application_name`, or the kind of a server's process.
    pub application: String,
    /// The address that the server sees, or `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    /// Who is behind `address`, if that is a router's. Only the routers know it.
    pub client: Option<String>,
    pub state: String,
    /// What an active session waits for, such as `SyncRep`.
    pub wait_event: Option<String>,
    pub transaction_seconds: Option<f64>,
    /// The running statement, or else the last one of an open transaction.
    pub statement: String,
    pub lock_wait: Option<LockWait>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LockWait {
    pub seconds: f64,
    /// The lock's mode, such as `AccessExclusiveLock`.
    pub mode: String,
    pub blocked_by: Vec<i32>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PreparedTransaction {
    pub name: String,
    pub role: String,
    pub database: String,
    pub seconds: f64,
}

/// A row of `pg_stat_statements`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Statement {
    pub role: String,
    pub database: String,
    pub calls: i64,
    pub total_seconds: f64,
    pub statement: String,
}

/// An expression for the bytes of a text. The text has the encoding of another session's database, so the server must not convert it.
fn bytes_sql(text: &str) -> String {
    format!(
        r"substring(replace(coalesce({text}::text, ''), '\', '\\')::bytea FOR {MAX_STATEMENT_BYTES})"
    )
}

fn text(row: &Row, column: usize) -> Result<String, SqlError> {
    Ok(String::from_utf8_lossy(row.try_get(column)?).into_owned())
}

/// Asks the server. The session must be a superuser's.
pub async fn query(session: &Session) -> Result<Activity, SqlError> {
    let version = session.version().await?;
    let mut sessions = sessions(session, version).await?;
    let mut waits = lock_waits(session, version).await?;
    let blockers = waits.values().flat_map(|it| it.blocked_by.iter().copied());
    let blockers = std::collections::BTreeSet::from_iter(blockers);
    sessions.retain_mut(|it| {
        it.lock_wait = waits.remove(&it.pid);
        it.is_client || it.lock_wait.is_some() || blockers.contains(&it.pid)
    });
    let limit = format!("SELECT {CONNECTION_LIMIT_SQL}");
    let mut activity = Activity {
        sessions,
        prepared: prepared(session).await?,
        connection_limit: session.query_one(&limit, &[]).await?.try_get(0)?,
        role_limits: limits(session, "pg_authid", "rolname", "rolconnlimit").await?,
        database_limits: limits(session, "pg_database", "datname", "datconnlimit").await?,
        statements: Vec::new(),
        statements_problem: None,
    };
    match statements(session).await {
        Ok(Some(found)) => activity.statements = found,
        Ok(None) => {
            let remedy = "outside the production mode, add pg_stat_statements to PATRONI_EXTENSIONS, restart, and run CREATE EXTENSION pg_stat_statements in the database postgres";
            activity.statements_problem = Some(remedy.to_owned());
        }
        Err(error) => activity.statements_problem = Some(error.to_string()),
    }
    Ok(activity)
}

async fn sessions(session: &Session, version: PgVersion) -> Result<Vec<Backend>, SqlError> {
    let application = match version.at_least(10) {
        true => {
            "CASE backend_type WHEN 'client backend' THEN application_name ELSE backend_type END"
        }
        false => "application_name",
    };
    let wait_event = match version >= PgVersion(90_600) {
        true => "CASE state WHEN 'active' THEN wait_event END",
        false => "NULL::text",
    };
    let statement = format!(
        "SELECT pid, coalesce({} OR pid = pg_backend_pid(), false), {}, {}, {}, client_addr, client_port, coalesce(state, ''), {}, {}, {wait_event}
         FROM pg_stat_activity ORDER BY pid",
        other_clients(version),
        bytes_sql("usename"),
        bytes_sql("datname"),
        bytes_sql(application),
        age_sql("CASE WHEN pid <> pg_backend_pid() THEN xact_start END"),
        bytes_sql("CASE WHEN state <> 'idle' AND pid <> pg_backend_pid() THEN query END"),
    );
    let backend = |row: &Row| {
        let host: Option<IpAddr> = row.try_get(5)?;
        let port = (row.try_get::<_, Option<i32>>(6)?).and_then(|it| u16::try_from(it).ok());
        Ok(Backend {
            pid: row.try_get(0)?,
            is_client: row.try_get(1)?,
            role: text(row, 2)?,
            database: text(row, 3)?,
            application: text(row, 4)?,
            address: host.map(|it| it.to_canonical()).zip(port).map(Into::into),
            client: None,
            state: row.try_get(7)?,
            wait_event: row.try_get(10)?,
            transaction_seconds: row.try_get(8)?,
            statement: without_passwords(&text(row, 9)?),
            lock_wait: None,
        })
    };
    let rows = session.query(&statement, &[]).await?;
    rows.iter().map(backend).collect()
}

/// The waits by process.
///
/// Whoever blocks a process also blocks those that want the same lock later. So only the first of them is asked about, because the cost of
/// `pg_blocking_pids` grows with the square of a queue's length.
async fn lock_waits(
    session: &Session,
    version: PgVersion,
) -> Result<BTreeMap<i32, LockWait>, SqlError> {
    let blockers = match version >= PgVersion(90_600) {
        true => "pg_blocking_pids((array_agg(pid ORDER BY since))[1])",
        false => "'{}'::int4[]",
    };
    let statement = format!(
        "SELECT array_agg(pid), array_agg({}), mode, {blockers} FROM ({}) w GROUP BY object, mode",
        age_sql("coalesce(since, now())"),
        awaited_locks_sql(version)
    );
    let mut waits = BTreeMap::new();
    for row in session.query(&statement, &[]).await? {
        let (pids, ages): (Vec<i32>, Vec<f64>) = (row.try_get(0)?, row.try_get(1)?);
        let mut blockers: Vec<i32> = row.try_get(3)?;
        blockers.sort_unstable();
        blockers.dedup();
        for (pid, seconds) in pids.into_iter().zip(ages) {
            let wait = LockWait {
                seconds,
                mode: row.try_get(2)?,
                blocked_by: blockers.iter().copied().filter(|it| *it != pid).collect(),
            };
            waits.insert(pid, wait);
        }
    }
    Ok(waits)
}

async fn prepared(session: &Session) -> Result<Vec<PreparedTransaction>, SqlError> {
    let statement = format!(
        "SELECT {}, {}, {}, {} FROM pg_prepared_xacts ORDER BY prepared LIMIT {MAX_LISTED}",
        bytes_sql("gid"),
        bytes_sql("owner"),
        bytes_sql("database"),
        age_sql("prepared")
    );
    let transaction = |row: &Row| {
        Ok(PreparedTransaction {
            name: text(row, 0)?,
            role: text(row, 1)?,
            database: text(row, 2)?,
            seconds: row.try_get(3)?,
        })
    };
    let rows = session.query(&statement, &[]).await?;
    rows.iter().map(transaction).collect()
}

async fn limits(
    session: &Session,
    catalog: &str,
    name: &str,
    limit: &str,
) -> Result<BTreeMap<String, i32>, SqlError> {
    let name = bytes_sql(name);
    let statement = format!("SELECT {name}, {limit} FROM {catalog} WHERE {limit} >= 0");
    let rows = session.query(&statement, &[]).await?;
    (rows.iter().map(|row| Ok((text(row, 0)?, row.try_get(1)?)))).collect()
}

/// Returns `None` if the extension is not loaded, or not installed in this database.
async fn statements(session: &Session) -> Result<Option<Vec<Statement>>, SqlError> {
    const EXTENSION_SQL: &str = r"SELECT extnamespace::regnamespace::text, extversion ~ '^1\.[0-7]$' FROM pg_extension
        WHERE extname = 'pg_stat_statements' AND EXISTS (SELECT FROM pg_settings WHERE name = 'pg_stat_statements.max')";
    let Some(extension) = session.query(EXTENSION_SQL, &[]).await?.pop() else {
        return Ok(None);
    };
    let schema: &str = extension.try_get(0)?;
    let time = match extension.try_get(1)? {
        true => "total_time",
        false => "total_exec_time",
    };
    let statement = format!(
        "SELECT {}, {}, calls, total / 1000, {} FROM (
             SELECT userid, dbid, calls, {time} AS total, query FROM {schema}.pg_stat_statements(true)
             WHERE userid NOT IN (SELECT oid FROM pg_authid WHERE rolname = '{POOLER_ROLE}') ORDER BY 4 DESC LIMIT {MAX_LISTED}) s
         LEFT JOIN pg_authid r ON r.oid = userid LEFT JOIN pg_database d ON d.oid = dbid ORDER BY 4 DESC",
        bytes_sql("rolname"),
        bytes_sql("datname"),
        bytes_sql("query")
    );
    let entry = |row: &Row| {
        Ok(Statement {
            role: text(row, 0)?,
            database: text(row, 1)?,
            calls: row.try_get(2)?,
            total_seconds: row.try_get(3)?,
            statement: without_passwords(&text(row, 4)?),
        })
    };
    let rows = session.query(&statement, &[]).await?;
    rows.iter().map(entry).collect::<Result<_, _>>().map(Some)
}
