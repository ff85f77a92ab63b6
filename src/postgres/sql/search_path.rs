//! Keeps a database's own `search_path` through `CREATE EXTENSION`. PostGIS's scripts store the session's, with their schemas, in its place.

use crate::sql::session_settings::FIXED_PATH_SQL;
use crate::sql::{Session, SqlError, quote_identifier, quote_literal};

/// A database's own setting.
#[derive(Debug)]
pub(crate) struct OwnSearchPath {
    database: String,
    value: Option<String>,
}

impl OwnSearchPath {
    /// # Errors
    /// The query fails.
    pub(crate) async fn of(session: &Session) -> Result<OwnSearchPath, SqlError> {
        const QUERY: &str = "SELECT datname::text, (SELECT substr(it, 13) FROM pg_db_role_setting, unnest(setconfig) it \
            WHERE setdatabase = d.oid AND setrole = 0 AND it LIKE 'search\\_path=%') FROM pg_database d WHERE datname = current_database()";
        let row = session.query_one(QUERY, &[]).await?;
        Ok(OwnSearchPath {
            database: quote_identifier(row.try_get(0)?),
            value: row.try_get(1)?,
        })
    }

    /// What follows `CREATE EXTENSION` in its transaction. A database without a setting keeps the one that the script has given it.
    #[must_use]
    pub(crate) fn keeping_sql(&self) -> String {
        let set = self.value.as_deref().map(|it| {
            format!("; SELECT pg_catalog.set_config('search_path', {}, true); ALTER DATABASE {} SET search_path FROM CURRENT", quote_literal(it), self.database)
        });
        format!("{}; {FIXED_PATH_SQL}", set.unwrap_or_default())
    }

    /// Makes the setting what it was, also if there was none.
    #[must_use]
    pub(crate) fn restoring_sql(&self) -> String {
        format!(
            "ALTER DATABASE {} RESET search_path{}",
            self.database,
            self.keeping_sql()
        )
    }
}
