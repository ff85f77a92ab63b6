//! Checks a password against the one that the server has for the agent's superuser. A login could not tell, because pg_hba.conf may trust it.

use howdah_config::BasicAuth;
use howdah_config::superusers::is_password;
use postgres_protocol::password::md5;

use crate::Settings;
use crate::sql::{SqlError, Target};

/// Whether the superuser has this name, and could log in with this password.
pub async fn has_password(settings: &Settings, given: BasicAuth) -> Result<bool, SqlError> {
    const STORED: &str = "SELECT rolname::text, rolpassword FROM pg_authid \
        WHERE rolname = current_user AND rolpassword IS NOT NULL AND coalesce(rolvaliduntil >= now(), true)";
    let session = Target::local(settings).any_database().connect().await?;
    let Some(row) = session.query(STORED, &[]).await?.pop() else {
        return Ok(false);
    };
    let (name, stored): (String, String) = (row.try_get(0)?, row.try_get(1)?);
    let comparing = tokio::task::spawn_blocking(move || {
        let password = given.password.expose();
        let is_same = is_password(&stored, password)
            .unwrap_or_else(|| md5(password.as_bytes(), &name) == stored);
        is_same && given.username == name
    });
    Ok(comparing.await.unwrap_or(false))
}
