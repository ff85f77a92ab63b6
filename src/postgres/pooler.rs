//! The server's side of pooling: the role with which poolers look up users. Its sessions also show that poolers are connected.

use super::Settings;
use super::bootstrap::{create_role, quote_identifier};
use super::provision::session;
use super::sql::{Session, SqlError};
use crate::config::Secret;
use crate::config::superusers::is_password;

/// The role with which poolers look up users. It has no other privileges.
pub const ROLE: &str = "howdah_pooler";

/// PgBouncer's `auth_query`, which returns the name and password of a role that may log in with a password. Any other role must get no row,
/// because PgBouncer takes a NULL password for the word `md5`.
pub const AUTH_QUERY: &str = "SELECT rolname, rolpassword FROM pg_catalog.pg_authid WHERE rolname = $1 AND rolcanlogin AND rolpassword IS NOT NULL AND (rolvaliduntil IS NULL OR rolvaliduntil >= pg_catalog.now())";

/// The columns that [`AUTH_QUERY`] reads.
const COLUMNS: &str = "rolname, rolcanlogin, rolpassword, rolvaliduntil";

/// The role's attributes, which deny it these privileges even if it was given them in another way.
const ATTRIBUTES: &str = "NOSUPERUSER NOCREATEDB NOCREATEROLE NOREPLICATION NOBYPASSRLS NOINHERIT";

/// Creates or repairs the role, which may read the passwords in the agent's database. Returns `true` if anything had to be changed.
///
/// # Errors
/// The server cannot be reached or rejects a statement.
pub async fn provide_role(settings: &Settings, password: &Secret) -> Result<bool, SqlError> {
    let session = session(settings, &settings.database).await?;
    let found = "SELECT rolpassword, pg_catalog.has_column_privilege(rolname, 'pg_catalog.pg_authid', 'rolpassword', 'SELECT') AND NOT rolsuper AND EXISTS (SELECT FROM pg_catalog.pg_database d, pg_catalog.aclexplode(d.datacl) g WHERE d.datname = pg_catalog.current_database() AND g.grantee = a.oid AND g.privilege_type = 'CONNECT') FROM pg_catalog.pg_authid a WHERE rolname = $1::text";
    let found = session.query(found, &[&ROLE]).await?;
    let is_made = found.first().is_some_and(|row| {
        let stored: Option<String> = row.try_get(0).unwrap_or_default();
        let same = stored.and_then(|stored| is_password(&stored, password.expose()));
        // A stored password that cannot be compared is set again.
        same == Some(true) && row.try_get(1).unwrap_or(false)
    });
    if is_made {
        return Ok(false);
    }
    let role = create_role(session.client(), ROLE, Some(password.expose()), ATTRIBUTES);
    role.await?;
    let role = quote_identifier(ROLE);
    // The role needs its own right to connect, because that of PUBLIC is often revoked.
    let database = quote_identifier(&settings.database);
    let grant = format!(
        "GRANT SELECT ({COLUMNS}) ON pg_catalog.pg_authid TO {role}; GRANT CONNECT ON DATABASE {database} TO {role}"
    );
    session.execute(&grant).await?;
    Ok(true)
}

/// Whether the role has this password.
///
/// # Errors
/// The server cannot be reached or rejects the query.
pub async fn has_password(settings: &Settings, password: &Secret) -> Result<bool, SqlError> {
    let session = session(settings, &settings.database).await?;
    let stored = "SELECT rolpassword FROM pg_catalog.pg_authid WHERE rolname = $1::text";
    let stored = session.query(stored, &[&ROLE]).await?;
    let stored: Option<String> = stored.first().and_then(|row| row.try_get(0).ok());
    // A password that cannot be compared is taken to be this one.
    Ok(stored.is_some_and(|stored| is_password(&stored, password.expose()) != Some(false)))
}

/// The names of the standbys that are logged in to this server.
///
/// # Errors
/// The server cannot be reached or rejects the query.
pub async fn standbys(settings: &Settings) -> Result<Vec<String>, SqlError> {
    let session = session(settings, &settings.database).await?;
    let names = session.simple("SELECT application_name FROM pg_catalog.pg_stat_replication");
    Ok(names.await?.into_iter().flatten().flatten().collect())
}

/// Whether a pooler is still using this server. Each pooler keeps a session of [`ROLE`] open, and closes it with its other idle connections when it
/// is paused. Ending sessions before then would end some that the pooler hands to its next client.
///
/// # Errors
/// The server does not answer.
pub async fn is_connected(session: &Session) -> Result<bool, SqlError> {
    let own = "SELECT FROM pg_catalog.pg_stat_activity WHERE usename = $1::text LIMIT 1";
    Ok(!session.query(own, &[&ROLE]).await?.is_empty())
}

/// Whether the cluster is set up for poolers. Unlike their sessions, the role remains while they are paused.
///
/// # Errors
/// The server does not answer.
pub async fn has_role(session: &Session) -> Result<bool, SqlError> {
    let role = "SELECT FROM pg_catalog.pg_roles WHERE rolname = $1::text";
    Ok(!session.query(role, &[&ROLE]).await?.is_empty())
}
