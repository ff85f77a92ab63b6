//! Lets autovacuum know of the dead rows from before a promotion.
//!
//! PostgreSQL does not replicate the counters by which autovacuum picks its tables, so a new primary takes every table for clean. ANALYZE estimates
//! the dead rows again. The server's own statistics show which tables still need it, so work that was interrupted goes on where it stopped.

use std::time::Duration;

use crate::Settings;
use crate::sql::{Session, SqlError, Target};

const APPLICATION_NAME: &str = "Patroni analyze";
/// How often ANALYZE is checked for sessions that wait for it.
const BLOCKING_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// When this timeline began. There is no row on the first timeline, or without autovacuum.
const PROMOTED_SQL: &str = "SELECT modification::text
    FROM pg_stat_file('pg_wal/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) || '.history', true)
    WHERE modification IS NOT NULL AND current_setting('autovacuum')::bool";

const DATABASES_SQL: &str = "SELECT datname::text FROM pg_database WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2 ORDER BY 1";

/// Works at the pace of autovacuum, and waits neither for locks nor for standbys.
const PACE_SQL: &str = "SET lock_timeout = '100ms'; SET synchronous_commit = local;
    SELECT set_config('vacuum_cost_delay', setting, false) FROM pg_settings WHERE name = 'autovacuum_vacuum_cost_delay' AND setting <> '-1'";

/// The users' tables that autovacuum looks after and whose dead rows have not been counted since `$1`. Tables of a few pages cannot hold enough dead
/// rows to matter. The size is that of the file, because `relpages` may be outdated and `pg_relation_size` waits for a lock.
const TABLES_SQL: &str = "SELECT c.oid::regclass::text FROM pg_stat_user_tables AS s JOIN pg_class AS c ON c.oid = relid
    WHERE relkind IN ('r', 'm') AND relpersistence = 'p'
        AND coalesce(greatest(last_analyze, last_autoanalyze, last_vacuum, last_autovacuum) < $1::text::timestamptz, true)
        AND NOT EXISTS (SELECT FROM pg_options_to_table(reloptions)
            WHERE CASE WHEN option_name = 'autovacuum_enabled' THEN NOT option_value::bool END)
        AND (pg_stat_file(pg_relation_filepath(c.oid), true)).size > 65536
    ORDER BY relpages DESC";

const CANCEL_IF_BLOCKING_SQL: &str = "SELECT pg_cancel_backend($1::int4)
    WHERE EXISTS (SELECT FROM pg_stat_activity WHERE CASE WHEN wait_event_type = 'Lock' THEN $1::int4 = ANY (pg_blocking_pids(pid)) END)";

/// What one pass over all databases has done.
#[derive(Debug, Default)]
pub struct Pass {
    pub analyzed: usize,
    /// The tables and databases that were left out, each with the reason.
    pub failures: Vec<String>,
}

/// Analyzes the tables whose dead rows a primary has not counted since its promotion. Does nothing before PostgreSQL 10.
pub async fn recount(settings: &Settings) -> Result<Pass, SqlError> {
    let mut pass = Pass::default();
    let target = Target::local(settings).named(APPLICATION_NAME);
    let observer = target.connect().await?;
    if !observer.version().await?.at_least(10) {
        return Ok(pass);
    }
    let promoted = observer.query(PROMOTED_SQL, &[]).await?;
    let Some(promoted) = promoted.first() else {
        return Ok(pass);
    };
    let promoted: &str = promoted.try_get(0)?;
    for database in observer.query(DATABASES_SQL, &[]).await? {
        let database: &str = database.try_get(0)?;
        let inside = target.clone().database(database).statement_limit(None);
        if let Err(error) = recount_in(&inside, promoted, &observer, &mut pass).await {
            pass.failures
                .push(format!("the database {database}: {error}"));
        }
    }
    Ok(pass)
}

async fn recount_in(
    database: &Target,
    promoted: &str,
    observer: &Session,
    pass: &mut Pass,
) -> Result<(), SqlError> {
    let session = database.connect().await?;
    session.execute(PACE_SQL).await?;
    let pid = session.query_one("SELECT pg_backend_pid()", &[]).await?;
    let pid: i32 = pid.try_get(0)?;
    for table in session.query(TABLES_SQL, &[&promoted]).await? {
        let table: &str = table.try_get(0)?;
        let statement = format!("ANALYZE {table}");
        let analyzed = tokio::select! {
            analyzed = session.execute(&statement) => analyzed,
            never = give_way(observer, pid) => match never {},
        };
        match analyzed {
            Ok(()) => pass.analyzed += 1,
            Err(error) if session.is_closed() => return Err(error),
            Err(error) => pass.failures.push(format!("the table {table}: {error}")),
        }
    }
    Ok(())
}

/// Cancels the statement of this backend whenever a session waits for it, as PostgreSQL does with autovacuum.
async fn give_way(observer: &Session, pid: i32) -> ! {
    loop {
        tokio::time::sleep(BLOCKING_POLL_INTERVAL).await;
        if let Err(error) = observer.query(CANCEL_IF_BLOCKING_SQL, &[&pid]).await {
            tracing::debug!("cannot check whether ANALYZE blocks a session: {error}");
        }
    }
}
