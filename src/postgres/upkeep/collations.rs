//! Finds and rebuilds indexes that were built with another collation version than this server has. The system's C library or ICU decides how text
//! sorts, and another release of either may sort differently. A query then misses rows that are in the index, and a unique index admits duplicates
//! (PostgreSQL documentation, ALTER COLLATION, "Notes"). An image with another operating system release is enough to cause this, and so is a standby
//! that runs on another release than its leader.
//!
//! PostgreSQL records each collation's version when it is created, and compares it only when the collation is used.

mod records;

use std::time::Duration;

use howdah_core::types::PgVersion;

use crate::Settings;
use crate::files::locales::Locales;
use crate::sql::shared_name::SharedName;
use crate::sql::{Session, SqlError, Target, quote_literal};

pub use records::{await_first_check, end_first_check, first_check, is_first_check_awaited};

/// The timeout for examining the indexes of one database, which may have very many.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The error of a login to a database whose locale the system lacks. PostgreSQL gives it no code of its own.
const UNKNOWN_LOCALE: &str = "XX000";

/// Lists the databases that accept connections. A database whose removal was interrupted (`datconnlimit = -2`) does not.
const DATABASES_SQL: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY 1";

/// Databases whose collation version differs from the server's, without those that the parameter names.
const OUTDATED_DATABASES_SQL: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2 \
     AND coalesce(datcollversion, '') <> pg_catalog.pg_database_collation_actual_version(oid) AND datname <> ALL ($1::text[]) ORDER BY 1";

/// The versions of the default collation from PostgreSQL 15 on, where each database records its own.
const DATABASE_VERSION_SQL: &str = "SELECT 100::oid AS coll, d.datcollversion AS made, \
     pg_catalog.pg_database_collation_actual_version(d.oid) AS present \
     FROM pg_catalog.pg_database d WHERE d.datname = pg_catalog.current_database()";
/// The versions of the default collation in PostgreSQL 13 and 14. These record one for each locale of the C library, including the database's, whose
/// name may be spelled differently. With musl, initdb finds no locales at all.
const LOCALE_VERSION_SQL: &str = "SELECT 100::oid AS coll, c.collversion AS made, pg_catalog.pg_collation_actual_version(c.oid) AS present \
     FROM pg_catalog.pg_database d JOIN pg_catalog.pg_collation c ON c.collprovider = 'c' \
     AND lower(replace(c.collcollate, '-', '')) = lower(replace(d.datcollate, '-', '')) \
     WHERE d.datname = pg_catalog.current_database() \
     UNION ALL SELECT 100::oid, NULL, 'unknown' FROM pg_catalog.pg_database d WHERE d.datname = pg_catalog.current_database() \
     AND d.datcollate !~ '^(C|POSIX)([.]|$)' \
     AND NOT EXISTS (SELECT FROM pg_catalog.pg_collation WHERE collprovider = 'c' AND collcollate NOT IN ('C', 'POSIX'))";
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
    pub bytes: u64,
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

/// Common table expressions, of which `changed` lists the collations that are in use in the database and whose version has changed. musl has no versions,
/// so one that is missing beside a present one has changed.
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
         FROM pg_catalog.pg_collation c WHERE (c.collversion IS NOT NULL OR {has_versions}) AND c.oid <> 100 AND c.oid IN (SELECT coll FROM used)), \
         changed AS (SELECT coll, coalesce(min(made), 'none') AS made, min(present) AS present FROM versions \
         WHERE coalesce(made, '') <> present GROUP BY coll)",
        has_versions = version.at_least(15)
    )
}

/// Finds the objects that were built with another collation version than the server has, for each database that has any. Works on a standby too.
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
        let SharedName(database) = row.get(0);
        let inside = match target.clone().database(&database).connect().await {
            // The database has been dropped in the meantime, or nobody can open it here. That must not hide the others.
            Err(error) if matches!(error.code(), Some("3D000" | UNKNOWN_LOCALE)) => continue,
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

/// `ALTER DATABASE … REFRESH COLLATION VERSION` refuses a database that has no version yet.
fn refresh(database: &str) -> String {
    let name = quote_literal(database);
    format!(
        "UPDATE pg_catalog.pg_database SET datcollversion = pg_catalog.pg_database_collation_actual_version(oid) WHERE datname = {name}"
    )
}

/// A database that this server cannot open because the system lacks its locale, with that locale.
pub async fn lacking_locale(settings: &Settings) -> Result<Option<(String, String)>, SqlError> {
    const UNUSUAL: &str = "SELECT datname::text, locale FROM pg_catalog.pg_database, unnest(ARRAY[datcollate::text, datctype::text]) AS locale \
         WHERE datallowconn AND datconnlimit <> -2 AND locale NOT IN ('C', 'POSIX') AND locale NOT IN \
         (SELECT unnest(ARRAY[datcollate::text, datctype::text]) FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()) \
         ORDER BY 2, 1";
    let target = Target::local(settings);
    let mut rows = target.connect().await?.query(UNUSUAL, &[]).await?;
    rows.dedup_by_key(|row| row.get::<_, String>(1));
    for row in rows {
        let (SharedName(database), locale): (_, String) = (row.get(0), row.get(1));
        let opened = target.clone().database(&database).connect().await;
        if opened.is_err_and(|it| it.code() == Some(UNKNOWN_LOCALE))
            && Locales::of_this_system()
                .await
                .is_some_and(|it| !it.have(&locale))
        {
            return Ok(Some((database, locale)));
        }
    }
    Ok(None)
}

/// The collations that are in use on this server, with their current versions.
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
         coalesce(i.indisunique, false), max(c.made) OVER (), max(c.present) OVER (), \
         r.relpages::int8 * current_setting('block_size')::int8 FROM changed c JOIN used u ON u.coll = c.coll \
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
                bytes: row.get::<_, i64>(6).unsigned_abs(),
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
fn statement(index: &Index, version: PgVersion, occasion: Occasion) -> String {
    let beside = match version.at_least(12) && !index.excludes && occasion != Occasion::FirstStart {
        true => "CONCURRENTLY ",
        false => "",
    };
    format!("REINDEX INDEX {beside}{}", index.name)
}

/// Why indexes are rebuilt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// An operator has asked, and so knows of the partitions that no rebuild mends.
    Request,
    /// The leader has found them, and serves clients.
    Unasked,
    /// No client has been admitted yet.
    FirstStart,
}

/// Whether another attempt may succeed: the statement was ended, has met a deadlock, or has lacked room or memory.
#[must_use]
pub fn may_pass(error: &SqlError) -> bool {
    let class = error.code().and_then(|it| it.get(..2));
    error.is_connection() || matches!(class, Some("40" | "53" | "55" | "57"))
}

/// Whether these are the objects that were left when this member last rebuilt by itself. Only an operator can mend them. It blocks.
#[must_use]
pub fn were_left(settings: &Settings, found: &[StaleObjects]) -> bool {
    found
        .iter()
        .all(|it| records::was_left(&settings.data_dir, it))
}

/// Rebuilds the indexes, and then records the current collation versions. `show` gets a line before each index.
///
/// # Errors
/// The server could not be queried, or an index could not be rebuilt. Its database keeps its version, and still counts as stale.
pub async fn rebuild(
    settings: &Settings,
    found: &[StaleObjects],
    occasion: Occasion,
    show: &impl Fn(String),
) -> Result<(), RebuildError> {
    let target = Target::local(settings).statement_limit(None);
    let (total, done) = (
        found.iter().map(|it| it.indexes.len()).sum::<usize>(),
        std::sync::atomic::AtomicUsize::new(1),
    );
    let (mut refused, mut left) = (Vec::new(), Vec::new());
    for stale in found {
        let session = target.clone().database(&stale.database).connect().await?;
        let begin = |index: &Index| {
            let number = done.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            tracing::info!(
                "rebuilding {} in {} ({number} of {total})",
                index.name,
                stale.database
            );
            show(format!("rebuilding index {number} of {total}"));
        };
        let mut problems = rebuild_in(&session, stale, occasion, &begin).await?;
        if occasion != Occasion::Request && !stale.partitioned.is_empty() {
            problems.extend(
                stale
                    .remedies()
                    .pop()
                    .map(|it| format!("{it}, and run patronictl reindex")),
            );
        }
        match problems.is_empty() {
            true => record_versions(&session, &stale.database).await?,
            false => left.push(stale.clone()),
        }
        refused.append(&mut problems);
    }
    if refused.is_empty() {
        return Ok(());
    }
    if occasion != Occasion::Request {
        let data_dir = settings.data_dir.clone();
        if let Ok(Err(error)) =
            tokio::task::spawn_blocking(move || records::note_left(&data_dir, &left)).await
        {
            tracing::warn!("cannot record which indexes are left: {error}");
        }
    }
    Err(RebuildError::Refused(refused))
}

/// Rebuilds the indexes of one database and returns the reasons for any failures. Unique indexes can fail on duplicates, so they come first and an
/// operator does not wait hours to find out.
async fn rebuild_in(
    session: &Session,
    stale: &StaleObjects,
    occasion: Occasion,
    begin: &impl Fn(&Index),
) -> Result<Vec<String>, SqlError> {
    let version = session.version().await?;
    let mut refused = Vec::new();
    let (unique, others): (Vec<_>, Vec<_>) = stale.indexes.iter().partition(|it| it.unique);
    for index in unique.into_iter().chain(others) {
        if !refused.is_empty() && !index.unique && occasion == Occasion::Request {
            break;
        }
        // Clean up after an earlier agent that was killed during a rebuild.
        remove_unfinished(session, index).await;
        begin(index);
        let Err(error) = session.execute(&statement(index, version, occasion)).await else {
            continue;
        };
        remove_unfinished(session, index).await;
        if may_pass(&error) {
            return Err(error);
        }
        // Only PostgreSQL's own log shows which rows are duplicates.
        let advice = match error.code() {
            Some("23505") => {
                ". It has a duplicate key, which PostgreSQL's log names: remove one of the rows and run patronictl reindex"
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
    let version = session.version().await?;
    let outdated = match version.at_least(15) {
        // Asking for the version of a locale that this system lacks is an error, so only those in use are asked.
        true => {
            "oid <> 100 AND (oid IN (SELECT unnest(indcollation::oid[]) FROM pg_catalog.pg_index) \
                 OR oid IN (SELECT unnest(partcollation::oid[]) FROM pg_catalog.pg_partitioned_table) OR collversion IS NOT NULL AND collprovider = 'i')"
        }
        false => "collversion IS NOT NULL",
    };
    let actual = "pg_catalog.pg_collation_actual_version(oid)";
    session.execute(&format!("UPDATE pg_catalog.pg_collation SET collversion = {actual} WHERE CASE WHEN {outdated} THEN coalesce(collversion, '') <> {actual} END")).await?;
    if version.at_least(15) {
        session.execute(&refresh(database)).await?;
    } else if version.at_least(13) {
        // Data from musl has no row that could hold the version of its locale.
        session
            .execute("SELECT pg_catalog.pg_import_system_collations('pg_catalog')")
            .await?;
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
            bytes: 0,
        };
        let of =
            |excludes, version| statement(&index(excludes), PgVersion(version), Occasion::Request);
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
