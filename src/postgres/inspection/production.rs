//! Asks the local server for what `patronictl check` judges.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use howdah_config::sample::FIXME;
use howdah_config::superusers::is_password;
use serde::{Deserialize, Serialize};

use super::hazards;
use crate::Settings;
use crate::access::gaps::Gaps;
use crate::access::{Listing, RoutedAccess, Row};
use crate::inspection::exposure::Exposure;
use crate::sql::{Session, SqlError, Target};

/// The facts that come from the running PostgreSQL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    pub ssl: bool,
    pub access: Exposure,
    /// `synchronous_commit` waits for standbys.
    pub commits_wait: bool,
    /// Which of `fsync`, `full_page_writes` and the like have a value that can damage the data, each with its safe value.
    pub unsafe_settings: BTreeMap<String, String>,
    /// The bytes of `/dev/shm` that a parallel index build can take.
    pub index_build_memory: u64,
    pub hazards: hazards::Hazards,
    /// A primary's unlogged tables, or why they could not be listed.
    pub unlogged: Option<Result<Vec<String>, String>>,
    /// The databases that fail their clients here, or why they could not be checked.
    pub broken_databases: Option<Result<Vec<hazards::BrokenDatabase>, String>>,
    /// The first roles that log in with an MD5 password.
    pub md5_roles: Vec<String>,
    /// The agent's users whose password is the sample configuration's placeholder.
    pub placeholder_roles: Vec<String>,
    /// A rule of pg_hba.conf accepts only SCRAM.
    pub asks_for_scram: bool,
}

/// Many databases must not keep the other facts from arriving in time.
const DATABASES_TIMEOUT: Duration = Duration::from_secs(4);

/// `synchronous_commit` comes from the files, because the agent's own sessions may override it.
const FACTS_SQL: &str = "
    WITH RECURSIVE roles (superuser, role) AS (
        SELECT rolname, oid FROM pg_roles WHERE rolsuper AND rolcanlogin
        UNION SELECT superuser, roleid FROM roles JOIN pg_auth_members ON member = role),
    superusers (names) AS (
        SELECT array_agg('+' || pg_get_userbyid(role)) || superuser::text FROM roles GROUP BY superuser)
    SELECT json_build_object(
        'ssl', current_setting('ssl')::bool,
        'rules', (SELECT coalesce(json_agg(r), '[]') FROM pg_hba_file_rules AS r WHERE error IS NULL),
        'superusers', (SELECT coalesce(json_agg(names), '[]') FROM superusers),
        'commits_wait', NOT EXISTS (SELECT FROM pg_file_settings
            WHERE lower(name) = 'synchronous_commit' AND applied AND lower(setting) IN ('local', 'off', 'false', 'no', '0')),
        'unsafe_settings', (SELECT coalesce(json_object_agg(name, boot_val), '{}') FROM pg_settings WHERE setting <> boot_val
            AND name IN ('fsync', 'full_page_writes', 'ignore_checksum_failure', 'ignore_invalid_pages', 'zero_damaged_pages')),
        'md5_roles', ARRAY(SELECT quote_ident(rolname) FROM pg_authid WHERE rolcanlogin AND rolpassword LIKE 'md5%' ORDER BY 1 LIMIT 20),
        'asks_for_scram', EXISTS (SELECT FROM pg_hba_file_rules WHERE auth_method = 'scram-sha-256'),
        'index_build_memory', (SELECT setting::int8 * 1024 FROM pg_settings WHERE name = 'maintenance_work_mem'))";

#[derive(Deserialize)]
struct Answer {
    ssl: bool,
    rules: Vec<Row>,
    superusers: Vec<Vec<String>>,
    commits_wait: bool,
    unsafe_settings: std::collections::BTreeMap<String, String>,
    index_build_memory: u64,
    md5_roles: Vec<String>,
    asks_for_scram: bool,
}

/// Reads the facts from the running server.
///
/// # Errors
/// The connection or the query failed. The query needs PostgreSQL 10.
pub async fn facts(
    config: &howdah_config::Config,
    settings: &Settings,
    members: &[String],
) -> anyhow::Result<Server> {
    let session = Target::local(settings).connect().await?;
    let rows = session.simple(FACTS_SQL).await?;
    let text = rows.into_iter().flatten().flatten().next();
    let answer: Answer = serde_json::from_str(&text.context("the query returned no row")?)?;
    let (unlogged, broken_databases) = tokio::join!(
        in_each_database(hazards::unlogged(settings, &session)),
        in_each_database(hazards::broken_databases(settings, &session)),
    );
    let mut listing = Listing::of_rows(answer.rules.clone());
    listing.expand(&session).await?;
    let (routed, has_tls) = (RoutedAccess::new(config, &listing), answer.ssl);
    // Hundreds of rules take a while, and must not hold up the thread that keeps the lease.
    let gaps = tokio::task::spawn_blocking(move || Gaps::of(&routed, has_tls)).await?;
    Ok(Server {
        ssl: answer.ssl,
        access: Exposure::of(&answer.rules, &answer.superusers, gaps),
        commits_wait: answer.commits_wait,
        unsafe_settings: answer.unsafe_settings,
        index_build_memory: answer.index_build_memory,
        md5_roles: answer.md5_roles,
        placeholder_roles: placeholder_roles(settings, &session).await?,
        asks_for_scram: answer.asks_for_scram,
        hazards: hazards::query(&session, members).await?,
        unlogged: Some(unlogged),
        broken_databases: Some(broken_databases),
    })
}

async fn placeholder_roles(
    settings: &Settings,
    session: &Session,
) -> Result<Vec<String>, SqlError> {
    let names: Vec<&str> = settings
        .users()
        .filter_map(|it| it.username.as_deref())
        .collect();
    // A server in FIPS mode has no function md5(), and no such password either.
    let query = "SELECT rolname::text, rolpassword, CASE WHEN rolpassword LIKE 'md5%' THEN rolpassword = 'md5' || md5($2::text || rolname) END \
        FROM pg_authid WHERE rolpassword IS NOT NULL AND (rolname = current_user OR rolname = ANY ($1::text[])) ORDER BY 1";
    let rows = session.query(query, &[&names, &FIXME]).await?;
    let found =
        (rows.iter()).filter(|row| is_password(row.get(1), FIXME).or(row.get(2)) == Some(true));
    Ok(found.map(|row| row.get(0)).collect())
}

/// The parameters that the user's own files set, with their values.
pub async fn parameters_in_files(
    settings: &Settings,
) -> Result<BTreeMap<String, String>, SqlError> {
    let session = Target::local(settings).connect().await?;
    let query = "SELECT lower(name), setting FROM pg_catalog.pg_file_settings \
        WHERE sourcefile <> current_setting('config_file') AND name IS NOT NULL ORDER BY seqno";
    let rows = session.query(query, &[]).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

async fn in_each_database<T>(
    asking: impl Future<Output = Result<T, SqlError>>,
) -> Result<T, String> {
    let answer = tokio::time::timeout(DATABASES_TIMEOUT, asking).await;
    let answer = answer.unwrap_or(Err(SqlError::Timeout("asking each database")));
    answer.map_err(|error| error.to_string())
}
