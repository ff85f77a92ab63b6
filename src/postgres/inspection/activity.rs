//! What the server's sessions do and whom they wait for, for `patronictl activity`. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use howdah_core::types::PgVersion;
use serde::{Deserialize, Serialize};
use tokio_postgres::Row;

use super::lock_waits;
use super::statement_text::without_passwords;
use super::usage::CONNECTION_LIMIT_SQL;
use crate::sql::{Session, SqlError, age_sql, other_clients};
use crate::upkeep::pooler::ROLE as POOLER_ROLE;

/// How many statements and prepared transactions are listed.
const MAX_LISTED: usize = 10;
/// How much of a statement is read.
const MAX_STATEMENT_BYTES: usize = 1024;

/// The answer to `POST /activity`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Activity {
    /// The clients' sessions, and the server's own processes that wait for a lock or hold one up.
    pub sessions: Vec<Backend>,
    /// The prepared transactions that block a process, and the oldest others.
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
    /// For a blocker, the statement that ends its session and rolls its transaction back, if one does.
    #[serde(default)]
    pub ending: Option<String>,
}

impl Backend {
    /// Whether it has committed, and keeps its locks until a standby confirms that. Nothing rolls such a transaction back.
    #[must_use]
    pub fn awaits_standby(&self) -> bool {
        self.wait_event.as_deref() == Some("SyncRep")
    }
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
    /// For a proven blocker, the statement that rolls it back in its database.
    #[serde(default)]
    pub ending: Option<String>,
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
    let waits = lock_waits::all(session, version).await?;
    let prepared_blockers = lock_waits::prepared_blockers(session, &waits).await?;
    // The sessions are read after the waits, so that a blocker that has committed meanwhile is seen as such.
    let mut sessions = sessions(session, version).await?;
    let blockers = BTreeSet::from_iter(waits.iter().flat_map(|it| it.blocked_by.clone()));
    let mut waits = BTreeMap::from_iter(waits.into_iter().map(|it| (it.pid, it)));
    sessions.retain_mut(|it| {
        it.lock_wait = waits.remove(&it.pid).map(|wait| LockWait {
            seconds: wait.seconds,
            mode: wait.mode,
            blocked_by: wait.blocked_by,
        });
        let blocks = blockers.contains(&it.pid);
        // Ending one of the server's own processes fails, or stops work that the server begins again.
        it.ending = (blocks && it.is_client && !it.awaits_standby())
            .then(|| format!("SELECT pg_terminate_backend({});", it.pid));
        it.is_client || it.lock_wait.is_some() || blocks
    });
    let prepared = prepared(session, &prepared_blockers, &sessions).await?;
    let limit = format!("SELECT {CONNECTION_LIMIT_SQL}");
    let mut activity = Activity {
        sessions,
        prepared,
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
        true => "CASE WHEN state = 'active' OR wait_event = 'SyncRep' THEN wait_event END",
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
            ending: None,
        })
    };
    let rows = session.query(&statement, &[]).await?;
    rows.iter().map(backend).collect()
}

/// `blockers` are transaction IDs.
async fn prepared(
    session: &Session,
    blockers: &[String],
    sessions: &[Backend],
) -> Result<Vec<PreparedTransaction>, SqlError> {
    let statement = format!(
        "SELECT {}, {}, {}, {}, transaction::text = ANY ($1) FROM pg_prepared_xacts ORDER BY 5 DESC, prepared LIMIT {MAX_LISTED}",
        bytes_sql("gid"),
        bytes_sql("owner"),
        bytes_sql("database"),
        age_sql("prepared")
    );
    let transaction = |row: &Row| {
        let database = text(row, 2)?;
        // While its `PREPARE TRANSACTION` or `COMMIT PREPARED` waits for a standby, a transaction is listed but cannot be rolled back.
        let may_be_busy = sessions.iter().any(|it| {
            it.awaits_standby()
                && it.database == database
                && it.statement.to_ascii_lowercase().contains("prepare")
        });
        let (name, blocks) = (row.try_get(0)?, row.try_get(4)?);
        Ok(PreparedTransaction {
            name: text(row, 0)?,
            role: text(row, 1)?,
            database,
            seconds: row.try_get(3)?,
            ending: (blocks && !may_be_busy)
                .then(|| format!("ROLLBACK PREPARED {};", literal(name))),
        })
    };
    let rows = session.query(&statement, &[&blockers]).await?;
    rows.iter().map(transaction).collect()
}

/// A string constant in printable ASCII for exactly these bytes, so that neither a terminal nor an encoding changes what it names.
fn literal(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && *byte != b'\\';
    let text = String::from_iter(bytes.iter().map(|byte| match byte {
        b'\'' => "''".to_owned(),
        _ if is_plain(byte) => char::from(*byte).to_string(),
        _ => format!(r"\x{byte:02x}"),
    }));
    let prefix = if bytes.iter().all(is_plain) { "" } else { "E" };
    format!("{prefix}'{text}'")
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
