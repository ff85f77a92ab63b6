//! The role that writes imported rows. Constraints, domains and generated columns call user-defined functions with the privileges of the role that
//! writes the row. So this role has the privileges of one table owner at a time, and never those of a superuser.

use super::bootstrap::quote_identifier;
use super::provision::session;
use super::session_settings;
use super::sql::SqlError;
use super::{Credentials, Settings};

const NAME: &str = "howdah_import";

/// Lists the grants that are needed to write an owner's tables but that the owner lacks, having revoked them. The statements have no `TO` clause yet.
const MISSING_GRANTS_SQL: &str = "WITH own AS (SELECT c.oid, c.relname, n.oid AS schema, n.nspname FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.relkind IN ('r', 'p') AND pg_catalog.pg_get_userbyid(c.relowner) = $1::text::name) \
     SELECT DISTINCT pg_catalog.format('GRANT USAGE ON SCHEMA %I', nspname) FROM own \
         WHERE NOT pg_catalog.has_schema_privilege($1::text::name, schema, 'USAGE') \
     UNION ALL SELECT pg_catalog.format('GRANT INSERT ON TABLE %I.%I', nspname, relname) FROM own \
         WHERE NOT pg_catalog.has_table_privilege($1::text::name, oid, 'INSERT')";

/// The import role, which exists from [`Loader::create`] to [`Loader::remove`].
#[derive(Debug)]
pub struct Loader<'a> {
    /// The superuser's connection settings. With these, the server accepts every role without a password.
    inside: &'a Settings,
}

impl<'a> Loader<'a> {
    /// Creates the role.
    ///
    /// # Errors
    /// The server cannot be reached or rejects a statement, for example because a role of this name exists.
    pub async fn create(inside: &'a Settings) -> Result<Loader<'a>, SqlError> {
        let session = session(inside, &inside.database).await?;
        let role = format!("CREATE ROLE {NAME} LOGIN");
        session.execute(&role).await?;
        // Only a superuser may set lc_messages, so the role cannot do it itself.
        let language = format!("ALTER ROLE {NAME} SET lc_messages TO 'C'");
        session.execute(&language).await?;
        Ok(Loader { inside })
    }

    /// The connection settings and `PGOPTIONS` for tools that connect as this role.
    #[must_use]
    pub fn login(&self) -> (Settings, String) {
        let superuser = Credentials {
            username: Some(NAME.to_owned()),
            ..Credentials::default()
        };
        let settings = Settings {
            superuser,
            ..self.inside.clone()
        };
        let mut options = self.inside.disabled_timeouts();
        options.push(("synchronous_commit", "local"));
        (settings, session_settings::options(&options))
    }

    /// Grants the role the privileges of `owner` and access to the database, and lifts the database's connection limit. Returns the previous limit,
    /// for [`Loader::revoke_owner`].
    ///
    /// # Errors
    /// The server cannot be reached or rejects a statement.
    pub async fn grant_owner(&self, owner: &str, database: &str) -> Result<i32, SqlError> {
        let session = session(self.inside, database).await?;
        let limit = "SELECT datconnlimit FROM pg_catalog.pg_database WHERE datname = $1::text";
        let limit: i32 = session.query_one(limit, &[&database]).await?.get(0);
        if limit >= 0 {
            session.execute(&limited(database, -1)).await?;
        }
        for right in [
            format!("GRANT {}", quote_identifier(owner)),
            format!("GRANT CONNECT ON DATABASE {}", quote_identifier(database)),
        ] {
            session.execute(&format!("{right} TO {NAME}")).await?;
        }
        for row in session.query(MISSING_GRANTS_SQL, &[&owner]).await? {
            let right: String = row.get(0);
            session.execute(&format!("{right} TO {NAME}")).await?;
        }
        Ok(limit)
    }

    /// Revokes what the role was granted, drops what it has created, and restores the database's connection limit.
    ///
    /// # Errors
    /// The server cannot be reached or rejects a statement.
    pub async fn revoke_owner(
        &self,
        owner: &str,
        database: &str,
        limit: i32,
    ) -> Result<(), SqlError> {
        let session = session(self.inside, database).await?;
        session.execute(&format!("DROP OWNED BY {NAME}")).await?;
        let member = format!("REVOKE {} FROM {NAME}", quote_identifier(owner));
        session.execute(&member).await?;
        if limit >= 0 {
            session.execute(&limited(database, limit)).await?;
        }
        Ok(())
    }

    /// Removes the role.
    ///
    /// # Errors
    /// The server cannot be reached or rejects the statement.
    pub async fn remove(self) -> Result<(), SqlError> {
        let session = session(self.inside, &self.inside.database).await?;
        session.execute(&format!("DROP ROLE {NAME}")).await
    }
}

fn limited(database: &str, connections: i32) -> String {
    let name = quote_identifier(database);
    format!("ALTER DATABASE {name} CONNECTION LIMIT {connections}")
}
