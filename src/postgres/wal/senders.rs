//! The WAL sender processes that serve standbys.

use crate::Settings;
use crate::sql::{SqlError, Target};

/// Terminates the WAL senders of the standby with this `application_name`. Returns how many were signalled.
///
/// # Errors
/// [`SqlError`] if the connection or the statement fails.
pub async fn end(settings: &Settings, standby: &str) -> Result<usize, SqlError> {
    let session = Target::local(settings).connect().await?;
    let statement = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_replication WHERE application_name = $1";
    Ok(session.query(statement, &[&standby]).await?.len())
}
