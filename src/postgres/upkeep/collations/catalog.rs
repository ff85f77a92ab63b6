//! What PostgreSQL's catalogs say about collations. Every session of the agent has `pg_catalog` as its `search_path`.

use howdah_core::types::PgVersion;

use super::Object;
use crate::sql::shared_name::SharedName;
use crate::sql::{Session, SqlError};

/// The OID of the collation `default`.
const DEFAULT: u32 = 100;

/// The OIDs of the collations that anything in a database names, including the text of a function. It needs PostgreSQL 10.
pub const IN_USE_SQL: &str = r#"SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass
    UNION SELECT attcollation FROM pg_attribute WHERE attrelid >= 12000
    UNION SELECT typcollation FROM pg_type WHERE typtype = 'd'
    UNION SELECT rngcollation FROM pg_range
    UNION SELECT unnest(partcollation::oid[]) FROM pg_partitioned_table
    UNION SELECT found[1]::oid FROM pg_index, regexp_matches(concat(indexprs, indpred), ':collOid (\d+)', 'g') AS found
    UNION SELECT c.oid FROM pg_proc p, regexp_matches(prosrc, 'collate\s+(?:(?:"[^"]+"|\w+)\.)?(?:"([^"]+)"|(\w+))', 'gi') AS found, pg_collation c
        WHERE p.oid >= 12000 AND c.collname = coalesce(found[1], lower(found[2]))"#;

/// Everything that decides the order of the default collation of the row `d` of `pg_database`. The columns differ between releases.
pub(super) const DATABASE_LOCALE: &str = "(SELECT concat_ws(' ', coalesce(j ->> 'datlocprovider', 'c'), \
    coalesce(j ->> 'datlocale', j ->> 'daticulocale', d.datcollate), j ->> 'daticurules', pg_encoding_to_char(d.encoding)) FROM to_jsonb(d) j)";
/// The same for the row `c` of `pg_collation`.
const COLLATION_LOCALE: &str = "(SELECT concat_ws(' ', c.collprovider, coalesce(j ->> 'colllocale', j ->> 'colliculocale', c.collcollate), \
    j ->> 'collicurules', nullif(j ->> 'collisdeterministic', 'true'), getdatabaseencoding()) FROM to_jsonb(c) j)";

/// The databases that accept connections. A database whose removal was interrupted (`datconnlimit = -2`) does not.
pub(super) const OPEN_DATABASES: &str = "pg_database d WHERE datallowconn AND datconnlimit <> -2";

/// The recorded and the present version of the default collation, from PostgreSQL 15 on.
const DATABASE_VERSIONS: &str =
    "SELECT d.datcollversion, pg_database_collation_actual_version(d.oid)";
/// The same for PostgreSQL 13 and 14. These record a version for each locale of the C library, including the database's, whose name may be spelled
/// differently.
const LOCALE_VERSIONS: &str = "SELECT c.collversion, pg_collation_actual_version(c.oid) FROM pg_collation c \
    WHERE c.collprovider = 'c' AND lower(replace(c.collcollate, '-', '')) = lower(replace(d.datcollate, '-', '')) \
    UNION ALL SELECT NULL, 'unknown' WHERE NOT EXISTS (SELECT FROM pg_collation WHERE collprovider = 'c' AND collcollate NOT IN ('C', 'POSIX')) \
    ORDER BY 1 LIMIT 1";
/// What [`LOCALE_VERSIONS`] gives for data from musl, where initdb finds no locales at all.
pub(super) const UNKNOWN_VERSION: &str = "unknown";
/// Earlier releases record versions only for ICU's collations.
const NO_VERSIONS: &str = "SELECT NULL::text, NULL::text";

#[derive(Debug, Clone)]
pub(super) struct Database {
    pub(super) oid: u32,
    pub(super) name: String,
    /// The [`Collation::locale`] of its default collation.
    pub(super) locale: String,
}

/// A collation that is in use in a database.
#[derive(Debug, Clone)]
pub(super) struct Collation {
    pub(super) oid: u32,
    /// The name, quoted for SQL, or `None` for the database's default collation.
    pub(super) name: Option<String>,
    /// The provider, the locale and the encoding, such as `c en_US.UTF-8 UTF8`.
    pub(super) locale: String,
    /// The version that PostgreSQL has recorded, and the one that it finds on this system. musl has none.
    pub(super) made: Option<String>,
    pub(super) present: Option<String>,
}

impl Collation {
    /// Whether a library provides the order. `C`, `POSIX` and the built-in provider compare bytes.
    fn needs_library(&self) -> bool {
        !["b ", "c C ", "c POSIX "]
            .iter()
            .any(|it| self.locale.starts_with(it))
    }

    /// Whether PostgreSQL has recorded the version of a library whose order is not that of the bytes.
    pub(super) fn has_version(&self) -> bool {
        self.made.is_some() && !self.locale.starts_with("c C.")
    }
}

pub(super) async fn databases(session: &Session) -> Result<Vec<Database>, SqlError> {
    let query =
        format!("SELECT oid, datname::text, {DATABASE_LOCALE} FROM {OPEN_DATABASES} ORDER BY 2");
    let rows = session.query(&query, &[]).await?;
    Ok(Vec::from_iter(rows.iter().map(|row| Database {
        oid: row.get(0),
        name: row.get::<_, SharedName>(1).0,
        locale: row.get(2),
    })))
}

/// The collations in use in the session's database whose order a library provides.
pub(super) async fn collations(
    session: &Session,
    version: PgVersion,
) -> Result<Vec<Collation>, SqlError> {
    let versions = match version {
        it if it.at_least(15) => DATABASE_VERSIONS,
        it if it.at_least(13) => LOCALE_VERSIONS,
        _ => NO_VERSIONS,
    };
    let query = format!(
        "SELECT {DEFAULT}::oid, NULL, {DATABASE_LOCALE}, v.* FROM pg_database d LEFT JOIN LATERAL ({versions}) v ON true WHERE datname = current_database() \
         UNION ALL SELECT c.oid, format('%s.%I', c.collnamespace::regnamespace, c.collname), {COLLATION_LOCALE}, c.collversion, \
         pg_collation_actual_version(c.oid) FROM pg_collation c \
         WHERE c.oid <> {DEFAULT} AND c.oid IN ({IN_USE_SQL}) AND c.collencoding IN (-1, pg_char_to_encoding(getdatabaseencoding())) ORDER BY 1"
    );
    let rows = session.query(&query, &[]).await?;
    let all = rows.iter().map(|row| Collation {
        oid: row.get(0),
        name: row.get(1),
        locale: row.get(2),
        made: row.get(3),
        present: row.get(4),
    });
    Ok(all.filter(Collation::needs_library).collect())
}

/// Whether the provider of this collation has the version that it had when initdb ran. A rebuild records new versions only in some rows of
/// `pg_collation`, and the others are older than the dictionaries that initdb installs next.
pub(super) async fn is_as_at_initdb(
    session: &Session,
    collation: &Collation,
) -> Result<bool, SqlError> {
    const QUERY: &str = "SELECT bool_and(collversion = pg_collation_actual_version(oid)) FROM (SELECT oid, collversion FROM pg_collation \
        WHERE collprovider::text = left($1, 1) AND collversion IS NOT NULL \
        AND xmin::text::int8 < (SELECT xmin::text::int8 FROM pg_ts_template WHERE tmplname = 'snowball') ORDER BY oid LIMIT 3) unchanged";
    let row = session.query_one(QUERY, &[&collation.locale]).await?;
    Ok(row.get::<_, Option<bool>>(0) == Some(true))
}

/// An object that may depend on a collation.
pub(super) struct Dependent {
    pub(super) object: Object,
    pub(super) is_table: bool,
    /// The OIDs of those collations. Zero stands for any.
    collations: Vec<u32>,
    /// The collations of its key columns.
    of_columns: Vec<u32>,
}

impl Dependent {
    pub(super) fn may_use(&self, collation: &Collation) -> bool {
        (self.collations.iter()).any(|it| *it == 0 || *it == collation.oid)
    }

    /// Whether `indcollation` shows the dependency. Many tools look nowhere else.
    pub(super) fn names(&self, collation: &Collation) -> bool {
        self.of_columns.contains(&collation.oid)
    }
}

pub(super) async fn dependents(session: &Session) -> Result<Vec<Dependent>, SqlError> {
    let rows = session.query(include_str!("objects.sql"), &[]).await?;
    Ok(Vec::from_iter(rows.iter().map(|row| Dependent {
        object: Object {
            oid: row.get(0),
            name: row.get(1),
            file: row.get(2),
            excludes: row.get(4),
            unique: row.get(5),
            bytes: row.get::<_, i64>(6).unsigned_abs(),
            is_refused: false,
        },
        is_table: row.get(3),
        collations: row.get(7),
        of_columns: row.get(8),
    })))
}

/// The statements that record the present versions of the collations that are in use, which ends PostgreSQL's warnings.
///
/// They change the catalogs directly, because `REFRESH VERSION` refuses a change from or to no version.
pub(super) fn refresh_sql(version: PgVersion) -> String {
    let actual = "pg_collation_actual_version(oid)";
    let (more, rest) = match version {
        it if it.at_least(15) => (
            "false",
            "UPDATE pg_database SET datcollversion = pg_database_collation_actual_version(oid) \
             WHERE datname = current_database() AND datcollversion IS DISTINCT FROM pg_database_collation_actual_version(oid)",
        ),
        // These have the default collation's version in a locale's row, which data from musl lacks.
        it if it.at_least(13) => (
            "collprovider = 'c'",
            "SELECT pg_import_system_collations('pg_catalog')",
        ),
        _ => ("false", ""),
    };
    format!(
        "UPDATE pg_collation SET collversion = {actual} WHERE CASE WHEN oid <> {DEFAULT} AND \
         (oid IN ({IN_USE_SQL}) OR collversion IS NOT NULL AND collprovider = 'i' OR {more}) THEN collversion IS DISTINCT FROM {actual} END; {rest}"
    )
}
