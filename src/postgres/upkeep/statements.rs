//! Makes readable what a preloaded `pg_stat_statements` records.

use crate::Settings;
use crate::sql::{SqlError, Target};

/// Returns a row if the library is loaded and the extension is not installed. A database without the schema `public` is left alone.
const IS_LACKING_SQL: &str = "SELECT FROM pg_available_extensions WHERE name = 'pg_stat_statements' AND installed_version IS NULL
    AND EXISTS (SELECT FROM pg_settings WHERE name = 'pg_stat_statements.max') AND EXISTS (SELECT FROM pg_namespace WHERE nspname = 'public')";

/// The commit waits for no standby, because the next leader creates the extension again if it is lost.
const CREATE_SQL: &str = "SET synchronous_commit TO 'local'; CREATE EXTENSION IF NOT EXISTS pg_stat_statements SCHEMA public";

/// Creates the extension in the agent's database if it is lacking, and returns whether it was.
pub async fn provide_view(settings: &Settings) -> Result<bool, SqlError> {
    let limit = std::time::Duration::from_secs(60);
    let target = Target::local(settings).statement_limit(Some(limit));
    let session = target.connect().await?;
    let is_lacking = !session.query(IS_LACKING_SQL, &[]).await?.is_empty();
    if is_lacking {
        session.execute(CREATE_SQL).await?;
    }
    Ok(is_lacking)
}
