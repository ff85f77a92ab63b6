//! Finds and rebuilds indexes that were built with another collation version than this server has. The system's C library or ICU decides how text
//! sorts, and another release of either may sort differently. A query then misses rows that are in the index, and a unique index admits duplicates
//! (PostgreSQL documentation, ALTER COLLATION, "Notes"). An image with another operating system release is enough to cause this, and so is a standby
//! that runs on another release than its leader.
//!
//! PostgreSQL records each collation's version when it is created, and compares it only when the collation is used.

use std::time::Duration;

use crate::Settings;
use crate::sql::{Session, SqlError, Target, quote_identifier, quote_literal};
use crate::types::PgVersion;

/// The timeout for examining the indexes of one database, which may have very many.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Lists the databases that accept connections. A database whose removal was interrupted (`datconnlimit = -2`) does not.
const DATABASES_SQL: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY 1";

/// Databases whose collation version differs from the server's, without those that the parameter names.
const OUTDATED_DATABASES_SQL: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2 \
     AND datcollversion <> pg_catalog.pg_database_collation_actual_version(oid) AND datname <> ALL ($1::text[]) ORDER BY 1";

/// The versions of the default collation from PostgreSQL 15 on, where each database records its own.
const DATABASE_VERSION_SQL: &str = "SELECT 100::oid AS coll, d.datcollversion AS made, \
     pg_catalog.pg_database_collation_actual_version(d.oid) AS present \
     FROM pg_catalog.pg_database d WHERE d.datname = pg_catalog.current_database()";
/// The versions of the default collation in PostgreSQL 13 and 14. These record one for each locale of the C library, including the database's, whose
/// name may be spelled differently.
const LOCALE_VERSION_SQL: &str = "SELECT 100::oid AS coll, c.collversion AS made, pg_catalog.pg_collation_actual_version(c.oid) AS present \
     FROM pg_catalog.pg_database d JOIN pg_catalog.pg_collation c ON c.collprovider = 'c' \
     AND lower(replace(c.collcollate, '-', '')) = lower(replace(d.datcollate, '-', '')) \
     WHERE d.datname = pg_catalog.current_database()";
/// Stands in for the default collation before PostgreSQL 13, which records versions only for ICU collations.
const NO_VERSION_SQL: &str = "SELECT 100::oid AS coll, NULL::text AS made, NULL::text AS present";

/// The objects in one database that depend on the sort order and were built with another collation version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleObjects {
    pub database: String,
    /// The recorded collation version and the server's current one.
    pub versions: [String; 2],
    /// The affected indexes.
    pub indexes: Vec<Index>,
    /// The tables that are partitioned by ranges of text. Their rows may be in the wrong partition.
    pub partitioned: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Index {
    /// The schema-qualified name, quoted for SQL.
    pub name: String,
    /// The index belongs to an exclusion constraint, so PostgreSQL cannot rebuild it concurrently.
    pub excludes: bool,
    /// The index is unique, so it may hold duplicate keys that the old collation version took for different ones.
    pub unique: bool,
}

/// A collation that is in use in a database, with the version that the server has of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CollationVersion {
    database: String,
    /// The collation's name, quoted for SQL, or `None` for the database's default collation.
    collation: Option<String>,
    version: String,
}

/// Why not all indexes were rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// A connection or a query failed.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// Some indexes cannot be built, for these reasons.
    #[error("{}", .0.join("; "))]
    Refused(Vec<String>),
}

/// Common table expressions, of which `changed` lists the collations that are in use in the database and whose version has changed.
fn changed(version: PgVersion) -> String {
    let default = match version {
        it if it.at_least(15) => DATABASE_VERSION_SQL,
        it if it.at_least(13) => LOCALE_VERSION_SQL,
        _ => NO_VERSION_SQL,
    };
    format!(
        "used AS (SELECT i.indexrelid AS rel, unnest(i.indcollation::oid[]) AS coll FROM pg_catalog.pg_index i WHERE i.indisvalid \
         UNION SELECT p.partrelid, unnest(p.partcollation::oid[]) FROM pg_catalog.pg_partitioned_table p WHERE p.partstrat = 'r'), \
         versions AS ({default} UNION ALL SELECT c.oid, c.collversion, pg_catalog.pg_collation_actual_version(c.oid) \
         FROM pg_catalog.pg_collation c WHERE c.collversion IS NOT NULL AND c.oid IN (SELECT coll FROM used)), \
         changed AS (SELECT coll, min(made) AS made, min(present) AS present FROM versions WHERE made <> present GROUP BY coll)"
    )
}

/// Finds the objects that were built with another collation version than the server has, for each database that has any. Works on a standby too.
///
/// # Errors
/// A database could not be queried.
pub async fn find_stale(settings: &Settings) -> Result<Vec<StaleObjects>, SqlError> {
    let target = Target::local(settings).statement_limit(Some(STATEMENT_TIMEOUT));
    let session = target.connect().await?;
    let version = session.version().await?;
    // Before PostgreSQL 10, no collation versions are recorded.
    if !version.at_least(10) {
        return Ok(Vec::new());
    }
    let mut found = Vec::new();
    for row in session.query(DATABASES_SQL, &[]).await? {
        let database: String = row.get(0);
        let inside = match target.clone().database(&database).connect().await {
            // The database has been dropped in the meantime.
            Err(error) if error.code() == Some("3D000") => continue,
            inside => inside?,
        };
        found.extend(of_database(&inside, version, database).await?);
    }
    Ok(found)
}

/// Refreshes the recorded collation version of each database in which nothing depends on it, because PostgreSQL refuses to create a database from a
/// template with another version. `found` lists the databases to skip, from [`find_stale`].
///
/// # Errors
/// A connection or a statement failed. Some databases may still have their old version.
pub async fn refresh_unused(settings: &Settings, found: &[StaleObjects]) -> Result<(), SqlError> {
    let session = Target::local(settings).connect().await?;
    if !session.version().await?.at_least(15) {
        return Ok(());
    }
    let used: Vec<&str> = found.iter().map(|stale| stale.database.as_str()).collect();
    for row in session.query(OUTDATED_DATABASES_SQL, &[&used]).await? {
        let database: String = row.get(0);
        session.execute(&refresh(&database)).await?;
        tracing::info!(
            "nothing in {database} depends on the collation; its version now matches this system's"
        );
    }
    Ok(())
}

fn refresh(database: &str) -> String {
    let name = quote_identifier(database);
    format!("ALTER DATABASE {name} REFRESH COLLATION VERSION")
}

/// The collations that are in use on this server, with their current versions.
///
/// # Errors
/// A database could not be queried.
pub async fn rules(settings: &Settings) -> Result<Vec<CollationVersion>, SqlError> {
    let target = Target::local(settings).statement_limit(Some(STATEMENT_TIMEOUT));
    let session = target.connect().await?;
    let version = session.version().await?;
    if !version.at_least(10) {
        return Ok(Vec::new());
    }
    let query = format!(
        "WITH {} SELECT DISTINCT CASE WHEN c.oid IS NOT NULL THEN pg_catalog.format('%I.%I', n.nspname, c.collname) END, v.present FROM versions v \
         LEFT JOIN pg_catalog.pg_collation c ON c.oid = v.coll AND c.oid <> 100 LEFT JOIN pg_catalog.pg_namespace n ON n.oid = c.collnamespace \
         WHERE v.present IS NOT NULL AND v.coll IN (SELECT coll FROM used)",
        changed(version)
    );
    let mut rules = Vec::new();
    for row in session.query(DATABASES_SQL, &[]).await? {
        let database: String = row.get(0);
        let inside = target.clone().database(&database).connect().await?;
        let found = inside.query(&query, &[]).await?;
        rules.extend(found.iter().map(|row| CollationVersion {
            database: database.clone(),
            collation: row.get(0),
            version: row.get(1),
        }));
    }
    Ok(rules)
}

impl CollationVersion {
    #[must_use]
    pub fn database(&self) -> &str {
        &self.database
    }

    /// A statement that records this collation version in the catalogue, so that a server of `version` treats the existing data as sorted by it. A
    /// superuser must run it in this collation's database. Returns `None` if that release does not record such a version.
    #[must_use]
    pub fn recall(&self, version: PgVersion) -> Option<String> {
        let made = quote_literal(&self.version);
        match &self.collation {
            Some(name) => Some(format!(
                "UPDATE pg_catalog.pg_collation AS c SET collversion = {made} FROM pg_catalog.pg_namespace AS n \
                 WHERE n.oid = c.collnamespace AND pg_catalog.format('%I.%I', n.nspname, c.collname) = {}",
                quote_literal(name)
            )),
            None => version.at_least(15).then(|| {
                format!(
                    "UPDATE pg_catalog.pg_database SET datcollversion = {made} WHERE datname = pg_catalog.current_database()"
                )
            }),
        }
    }
}

async fn of_database(
    session: &Session,
    version: PgVersion,
    database: String,
) -> Result<Option<StaleObjects>, SqlError> {
    let query = format!(
        "WITH {} SELECT DISTINCT pg_catalog.format('%I.%I', n.nspname, r.relname), r.relkind = 'p', coalesce(i.indisexclusion, false), \
         coalesce(i.indisunique, false), max(c.made) OVER (), max(c.present) OVER () FROM changed c JOIN used u ON u.coll = c.coll \
         JOIN pg_catalog.pg_class r ON r.oid = u.rel JOIN pg_catalog.pg_namespace n ON n.oid = r.relnamespace \
         LEFT JOIN pg_catalog.pg_index i ON i.indexrelid = r.oid \
         WHERE r.relkind IN ('i', 'p') AND r.relpersistence <> 't' AND n.nspname NOT IN ('pg_catalog', 'pg_toast', 'information_schema') ORDER BY 1",
        changed(version)
    );
    let rows = session.query(&query, &[]).await?;
    let Some(first) = rows.first() else {
        return Ok(None);
    };
    let mut stale = StaleObjects {
        database,
        versions: [first.get(4), first.get(5)],
        indexes: Vec::new(),
        partitioned: Vec::new(),
    };
    for row in &rows {
        let (name, is_table, excludes) = (row.get(0), row.get(1), row.get(2));
        match is_table {
            true => stale.partitioned.push(name),
            false => stale.indexes.push(Index {
                name,
                excludes,
                unique: row.get(3),
            }),
        }
    }
    Ok(Some(stale))
}

/// The maximum number of names that a message lists.
const MAX_LISTED_NAMES: usize = 20;

fn named<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = names.len().saturating_sub(MAX_LISTED_NAMES);
    let mut text = names.take(MAX_LISTED_NAMES).collect::<Vec<_>>().join(", ");
    if more > 0 {
        text += &format!(" and {more} more");
    }
    text
}

impl StaleObjects {
    /// Names the affected indexes and tables, for a message.
    #[must_use]
    pub fn names(&self) -> String {
        let mut parts = Vec::new();
        if !self.indexes.is_empty() {
            parts.push(format!("the indexes {}", self.index_names()));
        }
        if !self.partitioned.is_empty() {
            let tables = named(self.partitioned.iter().map(String::as_str));
            parts.push(format!("the partitions of {tables}"));
        }
        format!("{} in {}", parts.join(" and "), self.database)
    }

    fn index_names(&self) -> String {
        named(self.indexes.iter().map(|index| index.name.as_str()))
    }

    /// One sentence for what [`rebuild`] does about these objects, and one for what it cannot do.
    #[must_use]
    pub fn remedies(&self) -> Vec<String> {
        let mut remedies = Vec::new();
        let database = &self.database;
        if !self.indexes.is_empty() {
            let names = self.index_names();
            remedies.push(format!("Rebuilding {names} in {database}"));
        }
        if !self.partitioned.is_empty() {
            let tables = named(self.partitioned.iter().map(String::as_str));
            remedies.push(format!(
                "Rows may be in the wrong partition of {tables} in {database}, which is partitioned by text ranges: copy them out and back in"
            ));
        }
        remedies
    }
}

/// The statement that rebuilds an index on a primary. From PostgreSQL 12 on it runs concurrently where possible, so clients can go on.
fn statement(index: &Index, version: PgVersion) -> String {
    let beside = match version.at_least(12) && !index.excludes {
        true => "CONCURRENTLY ",
        false => "",
    };
    format!("REINDEX INDEX {beside}{}", index.name)
}

/// Rebuilds the indexes, and then records the current collation versions.
///
/// # Errors
/// The server could not be queried, or an index could not be rebuilt. Such an index stays as it is and still counts as stale.
pub async fn rebuild(settings: &Settings, found: &[StaleObjects]) -> Result<(), RebuildError> {
    let target = Target::local(settings).statement_limit(None);
    let mut refused = Vec::new();
    for stale in found {
        let session = target.clone().database(&stale.database).connect().await?;
        match rebuild_in(&session, stale).await? {
            more if more.is_empty() => record_versions(&session, &stale.database).await?,
            more => refused.extend(more),
        }
    }
    match refused.is_empty() {
        true => Ok(()),
        false => Err(RebuildError::Refused(refused)),
    }
}

/// Rebuilds the indexes of one database and returns the reasons for any failures. Unique indexes can fail on duplicates, so they come first and the
/// operator does not wait hours to find out.
async fn rebuild_in(session: &Session, stale: &StaleObjects) -> Result<Vec<String>, SqlError> {
    let version = session.version().await?;
    let mut refused = Vec::new();
    let (unique, others): (Vec<_>, Vec<_>) = stale.indexes.iter().partition(|it| it.unique);
    for index in unique.into_iter().chain(others) {
        if !refused.is_empty() && !index.unique {
            break;
        }
        // Clean up after an earlier agent that was killed during a rebuild.
        remove_unfinished(session, index).await;
        tracing::info!("rebuilding {} in {}", index.name, stale.database);
        let Err(error) = session.execute(&statement(index, version)).await else {
            continue;
        };
        remove_unfinished(session, index).await;
        // Only PostgreSQL's own log shows which rows are duplicates.
        let advice = match error.code() {
            Some("23505") => {
                ". It has a duplicate key, which PostgreSQL's log names: remove one of the rows and try again"
            }
            // The index has been dropped in the meantime.
            Some("42P01" | "42704") => continue,
            _ if session.is_closed() => return Err(error),
            _ => "",
        };
        refused.push(format!(
            "{} in {} cannot be rebuilt: {error}{advice}",
            index.name, stale.database
        ));
    }
    Ok(refused)
}

/// Drops the invalid indexes that an unfinished concurrent rebuild left. PostgreSQL would keep updating them for nothing (PostgreSQL documentation,
/// REINDEX, "Rebuilding Indexes Concurrently").
async fn remove_unfinished(session: &Session, index: &Index) {
    let left = "SELECT pg_catalog.format('%I.%I', n.nspname, r.relname) FROM pg_catalog.pg_index i \
         JOIN pg_catalog.pg_class r ON r.oid = i.indexrelid JOIN pg_catalog.pg_namespace n ON n.oid = r.relnamespace \
         WHERE NOT i.indisvalid AND r.relname ~ '_cc(new|old)[0-9]*$' \
         AND i.indrelid = (SELECT indrelid FROM pg_catalog.pg_index WHERE indexrelid = pg_catalog.to_regclass($1::text))";
    let removing = async {
        for row in session.query(left, &[&index.name]).await? {
            let name: String = row.get(0);
            let removal = format!("DROP INDEX CONCURRENTLY {name}");
            session.execute(&removal).await?;
        }
        Ok::<(), SqlError>(())
    };
    if let Err(error) = removing.await {
        tracing::warn!(
            "cannot remove the unfinished rebuild of {}: {error}",
            index.name
        );
    }
}

async fn record_versions(session: &Session, database: &str) -> Result<(), SqlError> {
    // All indexes that use one of these collations have been rebuilt.
    let changed = "SELECT pg_catalog.format('%I.%I', n.nspname, c.collname) FROM pg_catalog.pg_collation c \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.collnamespace \
         WHERE c.collversion <> pg_catalog.pg_collation_actual_version(c.oid)";
    for row in session.query(changed, &[]).await? {
        let collation: String = row.get(0);
        session
            .execute(&format!("ALTER COLLATION {collation} REFRESH VERSION"))
            .await?;
    }
    if session.version().await?.at_least(15) {
        session.execute(&refresh(database)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_is_rebuilt_beside_its_use_where_postgresql_can() {
        let index = |excludes| Index {
            name: "public.\"A b\"".to_owned(),
            excludes,
            unique: true,
        };
        let of = |excludes, version| statement(&index(excludes), PgVersion(version));
        assert_eq!(
            of(false, 150_000),
            "REINDEX INDEX CONCURRENTLY public.\"A b\""
        );
        assert_eq!(of(true, 150_000), "REINDEX INDEX public.\"A b\"");
        assert_eq!(of(false, 110_000), "REINDEX INDEX public.\"A b\"");
    }

    #[test]
    fn a_long_list_is_cut() {
        let names: Vec<String> = (1..=23).map(|number| format!("i{number}")).collect();
        let text = named(names.iter().map(String::as_str));
        assert!(text.ends_with("i20 and 3 more"), "{text}");
    }
}
