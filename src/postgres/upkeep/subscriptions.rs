//! Changes the subscriptions of all databases at once. It updates the catalogue directly, because `ALTER SUBSCRIPTION` works only in the
//! subscription's own database and fires event triggers there.

use howdah_core::types::PgVersion;
use tokio_postgres::Row;

use crate::sql::{Session, SqlError};

/// A setting that keeps a server from running its subscriptions, until it is started without it.
pub const NO_WORKERS: &str = "max_logical_replication_workers=0";

/// The condition that leaves out the subscriptions of a move and of Citus.
pub(crate) const OF_USERS: &str =
    r"subname <> 'howdah_move' AND subname NOT LIKE 'citus\_shard\_%'";

const DISABLE_SQL: &str =
    "UPDATE pg_catalog.pg_subscription AS s SET subenabled = false FROM pg_catalog.pg_database AS d
    WHERE s.subenabled AND d.oid = s.subdbid RETURNING s.subname::text, d.datname::text";

/// Whether this release supports subscriptions.
#[must_use]
pub fn exist(version: PgVersion) -> bool {
    version.at_least(10)
}

pub(crate) const ENABLED_SQL: &str =
    "SELECT s.subname::text, d.datname::text FROM pg_catalog.pg_subscription AS s JOIN pg_catalog.pg_database AS d ON d.oid = s.subdbid
    WHERE s.subenabled ORDER BY 2, 1";

fn names(rows: &[Row]) -> Vec<String> {
    rows.iter()
        .map(|row| format!("{} in {}", row.get::<_, String>(0), row.get::<_, String>(1)))
        .collect()
}

/// Disables all subscriptions, on a server that runs with [`NO_WORKERS`]. Returns the names of those that were enabled, for display.
///
/// A publisher sends each change once, so a change that a copy of the cluster consumes never reaches the original. `pg_dump` disables subscriptions
/// too (PostgreSQL documentation, pg_dump, "Notes").
///
/// # Errors
/// The statement fails. The subscriptions are then unchanged.
pub async fn disable(session: &Session, version: PgVersion) -> Result<Vec<String>, SqlError> {
    if !exist(version) {
        return Ok(Vec::new());
    }
    let mut names = names(&session.query(DISABLE_SQL, &[]).await?);
    names.sort();
    if !names.is_empty() {
        tracing::warn!(
            "these subscriptions are disabled: {}. A publisher hands out each change once: what it has handed out since this moment does not come \
             again, and what it hands out here reaches nobody else. ALTER SUBSCRIPTION … ENABLE lets one go on",
            names.join(", ")
        );
    }
    Ok(names)
}

/// Makes the subscriptions that have PostgreSQL's default wait for the synchronous standbys, and returns their names. Running workers read the
/// change by themselves.
pub async fn make_synchronous(session: &Session) -> Result<Vec<String>, SqlError> {
    let is_due = format!("subsynccommit = 'off' AND {OF_USERS}");
    // Even an UPDATE that finds no row takes a write lock on the catalogue, and appears in a log of changes.
    let look = format!("SELECT FROM pg_catalog.pg_subscription WHERE {is_due}");
    if session.query(&look, &[]).await?.is_empty() {
        return Ok(Vec::new());
    }
    let statement = format!(
        "UPDATE pg_catalog.pg_subscription AS s SET subsynccommit = 'on' FROM pg_catalog.pg_database AS d
        WHERE {is_due} AND d.oid = s.subdbid RETURNING s.subname::text, d.datname::text"
    );
    Ok(names(&session.query(&statement, &[]).await?))
}
