//! The server's side of pooling: the role with which poolers look up users. Its sessions also show that poolers are connected.

use super::Settings;
use super::bootstrap::{create_role, quote_identifier};
use super::provision::session;
use super::sql::{Session, SqlError};
use crate::config::Secret;
use crate::config::superusers::is_password;
use crate::types::PgVersion;

/// The role with which poolers look up users. It has no other privileges.
pub const ROLE: &str = "howdah_pooler";

/// PgBouncer's `auth_query`, which returns the name and password of a role that may log in with a password. Any other role must get no row,
/// because PgBouncer takes a NULL password for the word `md5`.
pub const AUTH_QUERY: &str = "SELECT rolname, rolpassword FROM pg_catalog.pg_authid WHERE rolname = $1 AND rolcanlogin AND rolpassword IS NOT NULL AND (rolvaliduntil IS NULL OR rolvaliduntil >= pg_catalog.now())";

/// The columns that [`AUTH_QUERY`] reads.
const COLUMNS: &str = "rolname, rolcanlogin, rolpassword, rolvaliduntil";

/// The role's attributes, which deny it these privileges even if it was given them in another way.
const ATTRIBUTES: &str = "NOSUPERUSER NOCREATEDB NOCREATEROLE NOREPLICATION NOBYPASSRLS NOINHERIT";

/// The defaults of a cluster's poolers. They are those of the release that created the role, because applications have come to rely on them. The
/// comment on the role records them, so they stay with the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Defaults {
    /// The pooler has TLS only if it is configured to.
    Plain,
    /// The pooler requires TLS if pg_hba.conf does.
    Tls,
    /// In addition, a server connection is reset after every transaction.
    Reset,
}

impl Defaults {
    fn comment(self) -> &'static str {
        match self {
            Defaults::Plain => "Howdah pooler defaults: plain",
            Defaults::Tls => "Howdah pooler defaults: tls",
            Defaults::Reset => "Howdah pooler defaults: tls, reset",
        }
    }

    /// Of the releases that wrote no comment, only the one with [`Defaults::Tls`] gave the role its own right to connect.
    fn of(comment: Option<&str>, may_connect: bool) -> Defaults {
        let mut all = [Defaults::Plain, Defaults::Tls, Defaults::Reset].into_iter();
        all.find(|it| comment == Some(it.comment()))
            .unwrap_or(if may_connect {
                Defaults::Tls
            } else {
                Defaults::Plain
            })
    }
}

/// The two arguments of [`Defaults::of`], for the role `r`.
const DEFAULTS_COLUMNS: &str = "pg_catalog.shobj_description(r.oid, 'pg_authid'), EXISTS (SELECT FROM pg_catalog.pg_database d, pg_catalog.aclexplode(d.datacl) g WHERE d.datname = pg_catalog.current_database() AND g.grantee = r.oid AND g.privilege_type = 'CONNECT')";

/// What a pooler needs to know of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Survey {
    pub version: PgVersion,
    /// The connections that the server admits of ordinary roles.
    pub connections: u32,
    pub defaults: Defaults,
}

impl Survey {
    /// Asks through a session of [`ROLE`].
    ///
    /// # Errors
    /// The server does not answer, or not as expected.
    pub async fn take(client: &tokio_postgres::Client) -> anyhow::Result<Survey> {
        let query = format!(
            "SELECT {DEFAULTS_COLUMNS}, pg_catalog.current_setting('server_version_num'), pg_catalog.current_setting('max_connections')::int - \
             (SELECT pg_catalog.sum(setting::int) FROM pg_catalog.pg_settings WHERE name IN ('reserved_connections', 'superuser_reserved_connections')) \
             FROM pg_catalog.pg_roles r WHERE rolname = current_user"
        );
        for message in client.simple_query(&query).await? {
            if let tokio_postgres::SimpleQueryMessage::Row(row) = message {
                let number =
                    |at: usize| anyhow::Ok(row.try_get(at)?.unwrap_or_default().parse::<u32>()?);
                return Ok(Survey {
                    defaults: Defaults::of(row.try_get(0)?, row.try_get(1)? == Some("t")),
                    version: PgVersion(number(2)?),
                    connections: number(3)?,
                });
            }
        }
        anyhow::bail!("the role {ROLE} does not exist")
    }
}

/// Creates or repairs the role, which may read the passwords in the agent's database. Returns `true` if anything had to be changed.
///
/// # Errors
/// The server cannot be reached or rejects a statement.
pub async fn provide_role(settings: &Settings, password: &Secret) -> Result<bool, SqlError> {
    let session = session(settings, &settings.database).await?;
    let found = format!(
        "SELECT {DEFAULTS_COLUMNS}, rolpassword, pg_catalog.has_column_privilege(rolname, 'pg_catalog.pg_authid', 'rolpassword', 'SELECT') AND NOT rolsuper FROM pg_catalog.pg_authid r WHERE rolname = $1::text"
    );
    let found = session.query(&found, &[&ROLE]).await?;
    let role = quote_identifier(ROLE);
    // The defaults are recorded before the role can log in, and before the grant below hides which release has made it.
    let record = |before: &str, defaults: Defaults| {
        let comment = defaults.comment();
        format!(
            "BEGIN; SET LOCAL synchronous_commit = 'local'; {before} COMMENT ON ROLE {role} IS '{comment}'; COMMIT"
        )
    };
    if let Some(row) = found.first() {
        let (comment, may_connect): (Option<&str>, bool) = (row.try_get(0)?, row.try_get(1)?);
        let defaults = Defaults::of(comment, may_connect);
        if comment != Some(defaults.comment()) {
            session.execute(&record("", defaults)).await?;
        }
        let stored: Option<&str> = row.try_get(2)?;
        // A stored password that cannot be compared is set again.
        let is_same = stored.and_then(|stored| is_password(stored, password.expose()));
        if is_same == Some(true) && may_connect && row.try_get(3)? {
            return Ok(false);
        }
    } else {
        let create = record(&format!("CREATE ROLE {role};"), Defaults::Reset);
        session.execute(&create).await?;
    }
    create_role(session.client(), ROLE, Some(password.expose()), ATTRIBUTES).await?;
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

/// Whether a pooler is still using this server. Each pooler keeps a session of [`ROLE`] open, and closes it last when it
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
