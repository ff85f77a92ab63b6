//! Finds the indexes that were built with another collation than this server has. The system's C library or ICU decides how text sorts, and another
//! release of either may sort differently. A query then misses rows that are in the index, and a unique index admits duplicates (PostgreSQL
//! documentation, ALTER COLLATION, "Notes"). An image with another operating system release is enough to cause this.
//!
//! Two things are compared:
//!
//! - The collation's *version*, which PostgreSQL records. If it has changed, the indexes are *stale*. They are rebuilt while clients are served,
//!   because most releases sort as the one before.
//! - The collation's *order* of a fixed sample (`order`), which the leader records (`record`). If that has changed too, this member is *missorted*,
//!   and must get no clients.

mod catalog;
mod marks;
mod order;
mod rebuild;
mod record;
mod survey;

use howdah_core::types::PgVersion;

use crate::Settings;
use crate::files::locales::Locales;
use crate::sql::shared_name::SharedName;
use crate::sql::{SqlError, Target, quote_literal};

pub use catalog::IN_USE_SQL;
pub use marks::{
    FirstCheck, end_first_check, first_check, first_check_file, note_start, note_system,
};
pub use rebuild::{Occasion, RebuildError, may_pass, rebuild};
pub use survey::{Extent, Peers, Survey, signature};

/// The error of a login to a database whose locale the system lacks. PostgreSQL gives it no code of its own.
const UNKNOWN_LOCALE: &str = "XX000";

/// The objects in one database that depend on the sort order and were built with another collation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleObjects {
    pub database: String,
    /// The recorded collation version and the server's current one. They are equal if only the order has changed, or if the rebuild was incomplete.
    pub versions: [String; 2],
    /// This server sorts the sample in another order than these objects have.
    pub is_missorted: bool,
    pub indexes: Vec<Object>,
    /// The tables that are partitioned by ranges of text. Their rows may be in the wrong partition.
    pub partitioned: Vec<Object>,
}

/// An index, or a partitioned table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    oid: u32,
    /// The schema-qualified name, quoted for SQL.
    pub name: String,
    /// The path of its file, which a rebuild changes.
    file: String,
    /// The index belongs to an exclusion constraint, so PostgreSQL cannot rebuild it concurrently.
    excludes: bool,
    /// The index is unique, so it may hold duplicate keys that the old collation version took for different ones.
    unique: bool,
    bytes: u64,
    /// A rebuild has failed for a reason that only an operator can remove.
    is_refused: bool,
}

/// A collation that is in use in a database, with the version that the server has of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CollationVersion {
    database: String,
    /// The collation's name, quoted for SQL, or `None` for the database's default collation.
    collation: Option<String>,
    version: String,
}

/// Finds the stale objects of each database that has any. Works on a standby too.
pub async fn find_stale(settings: &Settings) -> Result<Vec<StaleObjects>, SqlError> {
    let survey = Survey::take(settings, Extent::Whole, &mut Peers::default()).await?;
    Ok(survey.stale().cloned().collect())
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
    let survey = Survey::take(settings, Extent::Whole, &mut Peers::default()).await?;
    let all = survey.databases.iter().flat_map(|database| {
        database.collations.iter().filter_map(|it| {
            Some(CollationVersion {
                database: database.name.clone(),
                collation: it.name.clone(),
                version: it.present.clone()?,
            })
        })
    });
    Ok(all.collect())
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

fn names_of(objects: &[Object]) -> String {
    named(objects.iter().map(|it| it.name.as_str()))
}

impl StaleObjects {
    /// Names the affected indexes and tables, for a message.
    #[must_use]
    pub fn names(&self) -> String {
        let mut parts = Vec::new();
        if !self.indexes.is_empty() {
            parts.push(format!("the indexes {}", names_of(&self.indexes)));
        }
        if !self.partitioned.is_empty() {
            parts.push(format!("the partitions of {}", names_of(&self.partitioned)));
        }
        format!("{} in {}", parts.join(" and "), self.database)
    }

    /// Whether the leader has tried everything that it can do by itself.
    #[must_use]
    pub fn needs_operator(&self) -> bool {
        !self.is_missorted && (self.indexes.iter().chain(&self.partitioned)).all(|it| it.is_refused)
    }

    /// One sentence for what [`rebuild`] does about these objects, and one for what it cannot do.
    #[must_use]
    pub fn remedies(&self) -> Vec<String> {
        let rebuilding = (!self.indexes.is_empty()).then(|| {
            format!(
                "Rebuilding {} in {}",
                names_of(&self.indexes),
                self.database
            )
        });
        rebuilding
            .into_iter()
            .chain(self.misplaced_rows())
            .collect()
    }

    fn misplaced_rows(&self) -> Option<String> {
        let (tables, database) = (names_of(&self.partitioned), &self.database);
        (!self.partitioned.is_empty()).then(|| format!(
            "Rows may be in the wrong partition of {tables} in {database}, which is partitioned by text ranges: copy them out and back in"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_cut() {
        let names: Vec<String> = (1..=23).map(|number| format!("i{number}")).collect();
        let text = named(names.iter().map(String::as_str));
        assert!(text.ends_with("i20 and 3 more"), "{text}");
    }
}
