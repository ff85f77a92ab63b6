//! What a server has for poolers: the role that tells them who may log in, by whose sessions a server knows that there are poolers, too.

use super::Settings;
use super::bootstrap::{create_role, quote_identifier};
use super::provision::session;
use super::sql::{Session, SqlError};
use crate::config::Secret;
use crate::config::superusers::is_password;

/// Looks users up in the database, and may do nothing else.
pub const ROLE: &str = "howdah_pooler";

/// Who may log in, and with which password, in the words of PgBouncer's `auth_query`.
pub const LOOK_UP: &str = "SELECT rolname, CASE WHEN rolvaliduntil < pg_catalog.now() THEN NULL ELSE rolpassword END FROM pg_catalog.pg_authid WHERE rolname = $1 AND rolcanlogin";

/// The columns that this reads.
const COLUMNS: &str = "rolname, rolcanlogin, rolpassword, rolvaliduntil";

/// Nobody gets these by another way.
const ATTRIBUTES: &str = "NOSUPERUSER NOCREATEDB NOCREATEROLE NOREPLICATION NOBYPASSRLS NOINHERIT";

/// Makes the role, or makes it so again; `true`: something was missing. It reads the passwords in the database of the agent.
///
/// # Errors
/// The server cannot be reached, or refuses.
pub async fn provide_role(settings: &Settings, password: &Secret) -> Result<bool, SqlError> {
    let session = session(settings, &settings.database).await?;
    let found = "SELECT rolpassword, pg_catalog.has_column_privilege(rolname, 'pg_catalog.pg_authid', 'rolpassword', 'SELECT') AND NOT rolsuper FROM pg_catalog.pg_authid WHERE rolname = $1::text";
    let found = session.query(found, &[&ROLE]).await?;
    let is_made = found.first().is_some_and(|row| {
        let stored: Option<String> = row.try_get(0).unwrap_or_default();
        let same = stored.and_then(|stored| is_password(&stored, password.expose()));
        // One that cannot be compared is written anew.
        same == Some(true) && row.try_get(1).unwrap_or(false)
    });
    if is_made {
        return Ok(false);
    }
    let role = create_role(session.client(), ROLE, Some(password.expose()), ATTRIBUTES);
    role.await?;
    let role = quote_identifier(ROLE);
    let grant = format!("GRANT SELECT ({COLUMNS}) ON pg_catalog.pg_authid TO {role}");
    session.execute(&grant).await?;
    Ok(true)
}

/// Whether a pooler still works with this server. Each keeps a session of its role there, which it closes with all others that are idle when it
/// is paused. Whoever ended sessions before that would end some that a pooler gives to its next client.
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
