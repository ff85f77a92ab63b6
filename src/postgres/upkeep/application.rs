//! The application's role in a running cluster: its password, and whether it can log in.

use std::time::Duration;

use howdah_config::Application;
use howdah_config::superusers::is_password;
use howdah_core::secret::Secret;

use crate::creation::bootstrap::{encrypted, suppress_logging};
use crate::files::conninfo::Upstream;
use crate::sql::{Session, SqlError, Target, quote_identifier, quote_literal};
use crate::{Credentials, Settings};

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoginFailure {
    /// pg_hba.conf does not admit the application.
    NoRule,
    ReadOnly,
    Other(String),
}

const PASSWORD_SQL: &str = "SELECT rolpassword FROM pg_catalog.pg_authid WHERE rolname = $1::text";
/// A router lets a connection wait for a primary much longer than `check` waits for its facts.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(4);

/// How a role compares with the configured password.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PasswordMatch {
    Missing,
    HasPassword,
    HasOtherPassword,
    /// Only a login would tell.
    Incomparable,
}

impl PasswordMatch {
    /// What to tell an operator, who may have changed the role on purpose.
    pub fn advice(self, application: &Application) -> Option<String> {
        let role = quote_identifier(&application.username);
        match self {
            PasswordMatch::Missing => Some(format!(
                "the role {role} does not exist, because PATRONI_APPLICATION_USERNAME creates it only in a new cluster. Run `CREATE ROLE {role} LOGIN PASSWORD '…'` on the leader, or make the variable agree"
            )),
            PasswordMatch::HasOtherPassword if application.password_variable().is_some() => {
                Some(format!(
                    "PATRONI_APPLICATION_PASSWORD is not the password of the role {role}. Run `ALTER ROLE {role} PASSWORD '…'` on the leader, or make the variable agree"
                ))
            }
            PasswordMatch::HasOtherPassword
            | PasswordMatch::HasPassword
            | PasswordMatch::Incomparable => None,
        }
    }
}

async fn read(
    session: &Session,
    query: &str,
    role: &str,
    password: Option<&Secret>,
) -> Result<PasswordMatch, SqlError> {
    let Some(row) = session.query(query, &[&role]).await?.pop() else {
        return Ok(PasswordMatch::Missing);
    };
    let (Some(stored), Some(password)) = (
        row.try_get::<_, Option<&str>>(0)?,
        password.map(Secret::expose),
    ) else {
        return Ok(PasswordMatch::HasOtherPassword);
    };
    let is_same = match stored.starts_with("md5") {
        true => Some(stored == postgres_protocol::password::md5(password.as_bytes(), role)),
        false => is_password(stored, password),
    };
    Ok(match is_same {
        Some(true) => PasswordMatch::HasPassword,
        Some(false) => PasswordMatch::HasOtherPassword,
        None => PasswordMatch::Incomparable,
    })
}

/// Compares the role on the local server with the configuration.
pub async fn compare(
    settings: &Settings,
    application: &Application,
) -> Result<PasswordMatch, SqlError> {
    let session = Target::local(settings).connect().await?;
    read(
        &session,
        PASSWORD_SQL,
        &application.username,
        application.password.as_ref(),
    )
    .await
}

/// Gives an existing role this password and changes nothing else. Returns how the role compared before.
pub async fn set_password(
    primary: Target,
    role: &str,
    password: &Secret,
) -> Result<PasswordMatch, SqlError> {
    let session = primary.writable().statement_limit(None).connect().await?;
    session.execute(&suppress_logging()).await?;
    session
        .execute("SET synchronous_commit = on; SET lock_timeout = '10s'; BEGIN")
        .await?;
    // The lock makes members take turns. A second change would bring a new salt, with which poolers cannot log in for their present clients.
    let before = read(
        &session,
        &format!("{PASSWORD_SQL} FOR UPDATE"),
        role,
        Some(password),
    )
    .await?;
    if matches!(
        before,
        PasswordMatch::HasOtherPassword | PasswordMatch::Incomparable
    ) {
        let verifier = encrypted(session.client(), role, password.expose()).await?;
        session
            .execute(&format!(
                "ALTER ROLE {} PASSWORD {}",
                quote_identifier(role),
                quote_literal(&verifier)
            ))
            .await?;
    }
    session.execute("COMMIT").await?;
    Ok(before)
}

/// Whether a rule of pg_hba.conf admits the application from certain addresses, or by name on the socket.
pub async fn has_address_rule(
    settings: &Settings,
    application: &Application,
) -> Result<bool, SqlError> {
    const RULES: &str = "WITH own AS (
            SELECT line_number, auth_method = 'reject' AS rejects, address IN ('all', '0.0.0.0', '::') AS is_for_all, u = $1::text OR d = $2::text AS is_named
            FROM pg_hba_file_rules, unnest(user_name) u, unnest(database) d
            WHERE CASE WHEN u ~ '^/' THEN $1::text ~ substr(u, 2)
                    ELSE u IN ('all', $1::text) OR u IN (SELECT '+' || rolname FROM pg_roles WHERE pg_has_role($1::name, oid, 'MEMBER')) END
                AND CASE WHEN d ~ '^/' THEN $2::text ~ substr(d, 2) ELSE d IN ('all', $2::text, 'sameuser', 'samerole') END)
        SELECT FROM own WHERE NOT rejects
            AND coalesce(NOT is_for_all AND line_number < ALL (SELECT line_number FROM own WHERE rejects AND is_for_all) OR is_for_all IS NULL AND is_named, false)";

    let session = Target::local(settings).connect().await?;
    Ok(!session
        .query(RULES, &[&application.username, &application.database])
        .await?
        .is_empty())
}

/// Logs in as the application does, with TLS or else without. It counts as shut out only if neither has a rule.
pub async fn try_login(
    address: &Upstream,
    application: &Application,
    role: PasswordMatch,
) -> Option<LoginFailure> {
    let trying = async {
        let first = match attempt(address, application, role, "require").await {
            Err(error) if error.is_tls() => LoginFailure::NoRule,
            result => judge(result)?,
        };
        match first {
            LoginFailure::NoRule => judge(attempt(address, application, role, "disable").await),
            LoginFailure::ReadOnly | LoginFailure::Other(_) => Some(first),
        }
    };
    let tried = tokio::time::timeout(LOGIN_TIMEOUT, trying).await;
    tried.unwrap_or_else(|_| judge(Err(SqlError::Timeout("logging in"))))
}

/// Returns whether the session may write. A password that is known to be wrong is not sent, because the server may count failures.
async fn attempt(
    address: &Upstream,
    application: &Application,
    role: PasswordMatch,
    sslmode: &str,
) -> Result<bool, SqlError> {
    let credentials = Credentials {
        username: Some(application.username.clone()),
        password: application
            .password
            .clone()
            .filter(|_| role != PasswordMatch::HasOtherPassword),
        sslmode: Some(sslmode.to_owned()),
        ..Credentials::default()
    };
    let target = Target::remote(address, &application.database, &credentials)
        .personal()
        .named("patronictl check")
        .held_logins(1);
    let session = target.connect_limit(LOGIN_TIMEOUT).connect().await?;
    Ok(session.simple("SHOW transaction_read_only").await? == [[Some("off".to_owned())]])
}

fn judge(result: Result<bool, SqlError>) -> Option<LoginFailure> {
    let text = match result {
        Ok(may_write) => return (!may_write).then_some(LoginFailure::ReadOnly),
        Err(error) => error.to_string(),
    };
    // The server's message names the file in every language.
    if text.contains("pg_hba.conf") {
        Some(LoginFailure::NoRule)
    } else if text.ends_with("password missing") {
        None
    } else {
        Some(LoginFailure::Other(text))
    }
}
