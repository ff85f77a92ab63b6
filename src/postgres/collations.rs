//! Indexes that are sorted by other rules than the server has here. How text sorts is decided by the system's C library or ICU, and another release
//! of either may do it differently: a query then misses rows that are in the index, and a duplicate gets into a unique one (PostgreSQL documentation,
//! ALTER COLLATION, "Notes"). An image with another release of its system is enough, and so is a standby on another one than its leader.
//!
//! PostgreSQL writes down the versions with which collations were made, and compares them only when one is used.

use std::time::Duration;

use crate::postgres::Settings;
use crate::postgres::bootstrap::{quote_identifier, quote_literal};
use crate::postgres::sql::{Session, SqlError, Target};
use crate::types::PgVersion;

/// For a look at the indexes of one database, which may have very many.
const LIMIT: Duration = Duration::from_secs(60);

/// Without those whose removal was interrupted: nobody can connect to them.
const DATABASES: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY 1";

/// Databases whose collation version differs from the server's, without those that the parameter names.
const OUTDATED: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2 \
     AND datcollversion <> pg_catalog.pg_database_collation_actual_version(oid) AND datname <> ALL ($1::text[]) ORDER BY 1";

/// From 15 on a database has a version of its own.
const OF_DATABASE: &str = "SELECT 100::oid AS coll, d.datcollversion AS made, \
     pg_catalog.pg_database_collation_actual_version(d.oid) AS present \
     FROM pg_catalog.pg_database d WHERE d.datname = pg_catalog.current_database()";
/// 13 and 14 have one for each locale of the C library, among them that of the database. It may be spelled in another way.
const OF_LOCALE: &str = "SELECT 100::oid AS coll, c.collversion AS made, pg_catalog.pg_collation_actual_version(c.oid) AS present \
     FROM pg_catalog.pg_database d JOIN pg_catalog.pg_collation c ON c.collprovider = 'c' \
     AND lower(replace(c.collcollate, '-', '')) = lower(replace(d.datcollate, '-', '')) \
     WHERE d.datname = pg_catalog.current_database()";
/// Before that only ICU's are known.
const OF_NONE: &str = "SELECT 100::oid AS coll, NULL::text AS made, NULL::text AS present";

/// What depends on how text sorts in one database, and was made by other rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stale {
    pub database: String,
    /// The version of the rules that it was made by, and of those that the server has.
    pub versions: [String; 2],
    /// Indexes, as SQL names them.
    pub indexes: Vec<Index>,
    /// Tables with ranges of text as partitions: rows may lie in the wrong one.
    pub partitioned: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Index {
    /// With its schema, as SQL has it.
    pub name: String,
    /// PostgreSQL does not rebuild those of exclusion constraints beside their use.
    pub excludes: bool,
    /// It may have keys twice that the other rules took for different ones.
    pub unique: bool,
}

/// The rules by which something in a database is sorted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rules {
    database: String,
    /// As SQL names it; `None`: that of the database.
    collation: Option<String>,
    version: String,
}

/// Why not everything is sorted by the present rules.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// The server could not be asked.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// Some indexes cannot be built, for these reasons.
    #[error("{}", .0.join("; "))]
    Refused(Vec<String>),
}

/// The collations that something in the database uses and that have changed.
fn changed(version: PgVersion) -> String {
    let default = match version {
        it if it.at_least(15) => OF_DATABASE,
        it if it.at_least(13) => OF_LOCALE,
        _ => OF_NONE,
    };
    format!(
        "used AS (SELECT i.indexrelid AS rel, unnest(i.indcollation::oid[]) AS coll FROM pg_catalog.pg_index i WHERE i.indisvalid \
         UNION SELECT p.partrelid, unnest(p.partcollation::oid[]) FROM pg_catalog.pg_partitioned_table p WHERE p.partstrat = 'r'), \
         versions AS ({default} UNION ALL SELECT c.oid, c.collversion, pg_catalog.pg_collation_actual_version(c.oid) \
         FROM pg_catalog.pg_collation c WHERE c.collversion IS NOT NULL AND c.oid IN (SELECT coll FROM used)), \
         changed AS (SELECT coll, min(made) AS made, min(present) AS present FROM versions WHERE made <> present GROUP BY coll)"
    )
}

/// What was made by other rules than the server has, for each database that has any. It works on a standby, too.
///
/// # Errors
/// Not all databases could be looked at.
pub async fn survey(settings: &Settings) -> Result<Vec<Stale>, SqlError> {
    let target = Target::local(settings)
        .named("Patroni")
        .statement_limit(Some(LIMIT));
    let session = target.connect().await?;
    let version = session.version().await?;
    // Before that nothing is written down.
    if !version.at_least(10) {
        return Ok(Vec::new());
    }
    let mut found = Vec::new();
    for row in session.query(DATABASES, &[]).await? {
        let database: String = row.get(0);
        let inside = match target.clone().database(&database).connect().await {
            // It was removed meanwhile.
            Err(error) if error.code() == Some("3D000") => continue,
            inside => inside?,
        };
        found.extend(of_database(&inside, version, database).await?);
    }
    Ok(found)
}

/// Has PostgreSQL write down the present version for each database in which nothing depends on it: from one with another version it makes no new
/// database. `found`: the others, from [`survey`].
///
/// # Errors
/// Some have their old one.
pub async fn refresh_unused(settings: &Settings, found: &[Stale]) -> Result<(), SqlError> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    if !session.version().await?.at_least(15) {
        return Ok(());
    }
    let used: Vec<&str> = found.iter().map(|stale| stale.database.as_str()).collect();
    for row in session.query(OUTDATED, &[&used]).await? {
        let database: String = row.get(0);
        session.execute(&refresh(&database)).await?;
        tracing::info!(
            "nothing in {database} depends on how text is sorted; its version is that of this system"
        );
    }
    Ok(())
}

fn refresh(database: &str) -> String {
    let name = quote_identifier(database);
    format!("ALTER DATABASE {name} REFRESH COLLATION VERSION")
}

/// The rules that this server has for what is sorted in it.
///
/// # Errors
/// Not all databases could be looked at.
pub async fn rules(settings: &Settings) -> Result<Vec<Rules>, SqlError> {
    let target = Target::local(settings)
        .named("Patroni")
        .statement_limit(Some(LIMIT));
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
    for row in session.query(DATABASES, &[]).await? {
        let database: String = row.get(0);
        let inside = target.clone().database(&database).connect().await?;
        let found = inside.query(&query, &[]).await?;
        rules.extend(found.iter().map(|row| Rules {
            database: database.clone(),
            collation: row.get(0),
            version: row.get(1),
        }));
    }
    Ok(rules)
}

impl Rules {
    #[must_use]
    pub fn database(&self) -> &str {
        &self.database
    }

    /// Has a server of this version take what is there for sorted by these, in the words of SQL, for a superuser in that database. `None`: it keeps
    /// no such version.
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
) -> Result<Option<Stale>, SqlError> {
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
    let mut stale = Stale {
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

/// How many names a sentence has.
const NAMED: usize = 20;

fn named<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = names.len().saturating_sub(NAMED);
    let mut text = names.take(NAMED).collect::<Vec<_>>().join(", ");
    if more > 0 {
        text += &format!(" and {more} more");
    }
    text
}

impl Stale {
    /// What it is about, for people: the names of everything.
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

    /// What [`rebuild`] does about it, and what it cannot do: a sentence each.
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
                "Rows may lie in the wrong partition of {tables} in {database}, whose ranges are of text: copy them out and in again"
            ));
        }
        remedies
    }
}

/// Builds an index anew, on a server that takes writes. From 12 on whoever uses it goes on meanwhile.
fn statement(index: &Index, version: PgVersion) -> String {
    let beside = match version.at_least(12) && !index.excludes {
        true => "CONCURRENTLY ",
        false => "",
    };
    format!("REINDEX INDEX {beside}{}", index.name)
}

/// Rebuilds the indexes, and then has PostgreSQL write down the present versions.
///
/// # Errors
/// What was not rebuilt goes on as it is, and counts as made by the other rules.
pub async fn rebuild(settings: &Settings, found: &[Stale]) -> Result<(), RebuildError> {
    let target = Target::local(settings)
        .named("Patroni")
        .statement_limit(None);
    let mut refused = Vec::new();
    for stale in found {
        let session = target.clone().database(&stale.database).connect().await?;
        match rebuild_in(&session, stale).await? {
            more if more.is_empty() => write_down(&session, &stale.database).await?,
            more => refused.extend(more),
        }
    }
    match refused.is_empty() {
        true => Ok(()),
        false => Err(RebuildError::Refused(refused)),
    }
}

/// Why some cannot be built. Those that can fail come first, so that nobody waits for hours to learn of it.
async fn rebuild_in(session: &Session, stale: &Stale) -> Result<Vec<String>, SqlError> {
    let version = session.version().await?;
    let mut refused = Vec::new();
    let (unique, others): (Vec<_>, Vec<_>) = stale.indexes.iter().partition(|it| it.unique);
    for index in unique.into_iter().chain(others) {
        if !refused.is_empty() && !index.unique {
            break;
        }
        // An agent that was killed could not.
        remove_unfinished(session, index).await;
        tracing::info!("rebuilding {} in {}", index.name, stale.database);
        let Err(error) = session.execute(&statement(index, version)).await else {
            continue;
        };
        remove_unfinished(session, index).await;
        // What the rows are is in PostgreSQL's own log only.
        let advice = match error.code() {
            Some("23505") => {
                ". It has a key twice, which PostgreSQL's log names: remove one of the rows, and begin again"
            }
            // It was removed meanwhile.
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

/// What is left of a rebuild that was not completed would be kept up to date for nothing (PostgreSQL documentation, REINDEX, "Rebuilding Indexes
/// Concurrently").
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
        tracing::warn!("what was begun of {} stays: {error}", index.name);
    }
}

async fn write_down(session: &Session, database: &str) -> Result<(), SqlError> {
    // Everything that uses one of them is new.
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
