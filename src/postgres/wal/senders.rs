//! The WAL sender processes that serve standbys.

use serde::{Deserialize, Serialize};

use crate::Settings;
use crate::sql::{Session, SqlError, Target};

/// Terminates the WAL senders of the standby with this `application_name`. Returns how many were signalled.
///
/// # Errors
/// [`SqlError`] if the connection or the statement fails.
pub async fn end(settings: &Settings, standby: &str) -> Result<usize, SqlError> {
    let session = Target::local(settings).connect().await?;
    let statement = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_replication WHERE application_name = $1";
    Ok(session.query(statement, &[&standby]).await?.len())
}

/// Several WAL senders with one `application_name`, which PostgreSQL takes for one standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namesakes {
    pub name: String,
    pub addresses: Vec<String>,
}

/// Finds the namesakes under any of `names`. A sender that has had no reply since another of its name began is left out, because a standby that
/// comes back from a crash leaves one behind. PostgreSQL shows replies from version 12 on, and only to privileged roles.
pub async fn namesakes(session: &Session, names: &[String]) -> Result<Vec<Namesakes>, SqlError> {
    let statement = "SELECT min(application_name), array_agg(coalesce(host(client_addr), 'unknown') ORDER BY client_addr)
        FROM (SELECT application_name, client_addr, (to_json(r) ->> 'reply_time')::timestamptz AS reply_time,
                max(backend_start) OVER (PARTITION BY lower(application_name)) > backend_start AS is_older,
                max(backend_start) OVER (PARTITION BY lower(application_name)) AS newest
            FROM pg_catalog.pg_stat_replication AS r
            WHERE state IS DISTINCT FROM 'backup' AND lower(application_name) IN (SELECT lower(unnest($1::text[])))) AS senders
        WHERE (is_older AND reply_time < newest) IS NOT TRUE GROUP BY lower(application_name) HAVING count(*) > 1 ORDER BY 1";
    let rows = session.query(statement, &[&names]).await?;
    let of_row = |row: &tokio_postgres::Row| Namesakes {
        name: row.get(0),
        addresses: row.get(1),
    };
    Ok(rows.iter().map(of_row).collect())
}
