//! Asks the local server for the hazards that `check` and the log report. It changes nothing.

use serde::{Deserialize, Serialize};

use crate::Settings;
use crate::sql::{Session, SqlError, Target};
use crate::upkeep::subscriptions::OF_USERS;
use crate::wal::senders;

/// What a server's shared catalogs and statistics show. All names are quoted for SQL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hazards {
    pub unwaiting_subscriptions: Vec<Subscription>,
    pub unwaiting_sessions: Vec<SessionDefault>,
    /// The WAL senders that share a member's name. A query of their own finds them, so the JSON of the other hazards lacks them.
    #[serde(default)]
    pub namesakes: Vec<senders::Namesakes>,
    /// How many queries this standby has cancelled because the primary removed rows that they needed. It is zero with `hot_standby_feedback`.
    pub cancelled_queries: u64,
    /// The databases that admit no application, other than templates.
    pub closed_databases: Vec<String>,
    /// The databases that are about to run out of transaction IDs.
    pub aged_databases: Vec<String>,
}

/// A database that fails its clients on one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BrokenDatabase {
    CannotBeOpened { database: String, error: String },
    LacksExtension { database: String, extension: String },
}

/// A subscription whose commits wait for no standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    pub name: String,
    pub database: String,
    /// Its value is not PostgreSQL's default, so a user has chosen it.
    pub declines: bool,
}

/// A role, a database or a role in one database whose commits wait for no standby. With neither, it applies to all roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionDefault {
    pub role: Option<String>,
    pub database: Option<String>,
}

/// The values of `synchronous_commit` with which a commit waits for no standby.
const UNWAITING: &str = "('local', 'off', 'false', 'no', '0')";

/// The databases that may have unlogged relations. Each of those has an `_init` file, which spares most databases a connection. Only the default
/// tablespace is searched.
const DATABASES_SQL: &str = "SELECT datname::text FROM pg_database WHERE datallowconn AND datconnlimit <> -2
    AND (EXISTS (SELECT FROM pg_tablespace WHERE spcname NOT IN ('pg_default', 'pg_global'))
        OR EXISTS (SELECT FROM pg_ls_dir('base/' || oid, true, false) AS file WHERE right(file, 5) = '_init'))
    ORDER BY 1";

/// A server may have thousands of databases, and each costs a connection.
const BUSIEST_DATABASES_SQL: &str = "SELECT datname::text FROM pg_database WHERE datallowconn AND datconnlimit <> -2 AND NOT datistemplate
    ORDER BY pg_stat_get_db_xact_commit(oid) DESC, 1 LIMIT 20";

/// A sequence that belongs to a table is covered by that table's name.
const UNLOGGED_SQL: &str = "SELECT format('%I.%I.%I', current_database(), nspname, relname)
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace
    WHERE relpersistence = 'u' AND (relkind = 'r' OR relkind = 'S' AND NOT EXISTS
        (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype IN ('a', 'i')))
    ORDER BY 1";

/// Reads the hazards of all databases through one session. Finds none before PostgreSQL 10. `members` has the `application_name` of each member.
pub async fn query(session: &Session, members: &[String]) -> Result<Hazards, SqlError> {
    if !session.version().await?.at_least(10) {
        return Ok(Hazards::default());
    }
    // The server refuses new transactions at an age of about 2.1 billion, and `autovacuum_freeze_max_age` may be up to 2 billion.
    const DANGEROUS_AGE: &str =
        "greatest(1600000000, current_setting('autovacuum_freeze_max_age')::bigint + 50000000)";
    let statement = format!(
        "SELECT json_build_object(
            'unwaiting_subscriptions', (SELECT coalesce(json_agg(json_build_object(
                    'name', quote_ident(subname), 'database', quote_ident(datname), 'declines', subsynccommit <> 'off')
                    ORDER BY datname, subname), '[]')
                FROM pg_subscription JOIN pg_database AS d ON d.oid = subdbid
                WHERE {OF_USERS} AND subenabled AND lower(subsynccommit) IN {UNWAITING}),
            'unwaiting_sessions', (SELECT coalesce(json_agg(json_build_object(
                    'role', quote_ident(rolname), 'database', quote_ident(datname)) ORDER BY datname, rolname), '[]')
                FROM pg_db_role_setting CROSS JOIN unnest(setconfig) AS setting
                LEFT JOIN pg_roles AS r ON r.oid = setrole LEFT JOIN pg_database AS d ON d.oid = setdatabase
                WHERE split_part(setting, '=', 1) = 'synchronous_commit' AND lower(split_part(setting, '=', 2)) IN {UNWAITING}),
            'closed_databases', (SELECT coalesce(json_agg(quote_ident(datname) ORDER BY datname), '[]') FROM pg_database
                WHERE NOT datistemplate AND (NOT datallowconn OR datconnlimit IN (0, -2))),
            'aged_databases', (SELECT coalesce(json_agg(quote_ident(datname) ORDER BY datname), '[]') FROM pg_database
                WHERE datconnlimit <> -2 AND greatest(age(datfrozenxid), mxid_age(datminmxid)) > {DANGEROUS_AGE}),
            'cancelled_queries', (SELECT coalesce(sum(confl_snapshot), 0) FROM pg_stat_database_conflicts
                WHERE pg_is_in_recovery() AND NOT current_setting('hot_standby_feedback')::bool))::text"
    );
    let text: String = session.query_one(&statement, &[]).await?.try_get(0)?;
    let found =
        serde_json::from_str(&text).map_err(|error| SqlError::Unexpected(error.to_string()))?;
    Ok(Hazards {
        namesakes: senders::namesakes(session, members).await?,
        ..found
    })
}

/// The databases that fail their clients on this server although it runs.
///
/// # Errors
/// A query fails, or a connection for a reason that is not the database's.
pub async fn broken_databases(
    settings: &Settings,
    session: &Session,
) -> Result<Vec<BrokenDatabase>, SqlError> {
    const MISSING_EXTENSIONS_SQL: &str = "SELECT extname::text FROM pg_extension EXCEPT SELECT name::text FROM pg_available_extensions ORDER BY 1";
    let mut broken = Vec::new();
    for row in session.query(BUSIEST_DATABASES_SQL, &[]).await? {
        let database: String = row.try_get(0)?;
        match Target::local(settings).database(&database).connect().await {
            Ok(session) => {
                for row in session.query(MISSING_EXTENSIONS_SQL, &[]).await? {
                    let (database, extension) = (database.clone(), row.try_get(0)?);
                    broken.push(BrokenDatabase::LacksExtension {
                        database,
                        extension,
                    });
                }
            }
            // A lock is no damage.
            Err(error @ SqlError::Timeout(_)) => return Err(error),
            // PostgreSQL reports missing files of a database as 3D000 or 22023.
            Err(error)
                if error.is_server_failure() || matches!(error.code(), Some("3D000" | "22023")) =>
            {
                let error = error.to_string();
                broken.push(BrokenDatabase::CannotBeOpened { database, error });
            }
            Err(error) => return Err(error),
        }
    }
    Ok(broken)
}

/// The qualified names of a primary's unlogged tables and sequences. A standby has none to lose.
pub async fn unlogged(settings: &Settings, session: &Session) -> Result<Vec<String>, SqlError> {
    let mut names = Vec::new();
    if session.is_in_recovery().await? {
        return Ok(names);
    }
    for database in session.query(DATABASES_SQL, &[]).await? {
        let target = Target::local(settings).database(database.try_get(0)?);
        for row in target.connect().await?.query(UNLOGGED_SQL, &[]).await? {
            names.push(row.try_get(0)?);
        }
    }
    Ok(names)
}
