//! The server's side of pooling: the role with which poolers look up users. Its sessions also show that poolers are connected.

use std::collections::BTreeMap;

use howdah_config::superusers::is_password;
use howdah_core::secret::Secret;
use howdah_core::types::PgVersion;

use crate::Settings;
use crate::creation::bootstrap::create_role;
use crate::creation::provision::session;
use crate::sql::{Session, SqlError, quote_identifier};

/// The role with which poolers look up users. It has no other privileges.
pub const ROLE: &str = "howdah_pooler";

/// Whether a row of `pg_database` is the database in which poolers look users up. It has the role's name, and nobody else works in it, so no lock on
/// a catalog holds up the logins of every application. A cluster whose role is older than that database looks users up in the agent's.
///
/// The owner must be a superuser, because a database's owner decides what a query in it means.
pub const IS_LOOKUP_DATABASE: &str = "(datname = 'howdah_pooler' AND datistemplate AND datdba IN (SELECT oid FROM pg_catalog.pg_roles WHERE rolsuper))";

/// PgBouncer's `auth_query`, which returns the name and password of a role that may log in with a password. Any other role must get no row,
/// because PgBouncer takes a NULL password for the word `md5`.
pub const AUTH_QUERY: &str = "SELECT rolname, rolpassword FROM pg_catalog.pg_authid WHERE rolname = $1 AND rolcanlogin AND rolpassword IS NOT NULL AND (rolvaliduntil IS NULL OR rolvaliduntil >= pg_catalog.now())";

/// The columns that [`AUTH_QUERY`] reads.
const COLUMNS: &str = "rolname, rolcanlogin, rolpassword, rolvaliduntil";

/// The role's attributes, which deny it these privileges even if it was given them in another way.
const ATTRIBUTES: &str = "NOSUPERUSER NOCREATEDB NOCREATEROLE NOREPLICATION NOBYPASSRLS NOINHERIT";

/// Whether the role `r` has its own right to connect to the current database.
const MAY_CONNECT: &str = "EXISTS (SELECT FROM pg_catalog.pg_database d, pg_catalog.aclexplode(d.datacl) g WHERE d.datname = pg_catalog.current_database() AND g.grantee = r.oid AND g.privilege_type = 'CONNECT')";

/// What a pooler needs to know of the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrimaryFacts {
    pub version: PgVersion,
    /// The connections that the server admits of ordinary roles.
    pub connections: u32,
    /// The database for look-ups exists, and the role has been admitted to it.
    pub has_lookup_database: bool,
    /// The connection limits of roles whose names PgBouncer's configuration takes without quotes.
    pub role_limits: BTreeMap<String, u32>,
    /// Digests of the settings that new sessions get.
    pub session_defaults: BTreeMap<Sessions, String>,
}

/// The sessions of a role in a database. `None` stands for every role or database.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sessions {
    pub role: Option<String>,
    pub database: Option<String>,
}

/// The rows of [`PrimaryFacts::session_defaults`], from `ALTER ROLE … SET`, `ALTER DATABASE … SET` and the server's configuration.
///
/// A name outside ASCII may be in any encoding, so it counts as every name. The server's values are read from `reset_val`, because PgBouncer overrides
/// some in this session too. The contexts that are left out reach open connections with a reload, and are not reported to clients.
const SESSION_DEFAULTS_SQL: &str = "SELECT r, d, pg_catalog.md5(pg_catalog.string_agg(v, ' ' ORDER BY v COLLATE \"C\")) FROM ( \
     SELECT CASE WHEN rolname ~ '^[ -~]+$' THEN rolname END, CASE WHEN datname ~ '^[ -~]+$' THEN datname END, ROW(setrole, setdatabase, setconfig)::text \
     FROM pg_catalog.pg_db_role_setting LEFT JOIN pg_catalog.pg_roles r ON r.oid = setrole LEFT JOIN pg_catalog.pg_database d ON d.oid = setdatabase \
     UNION ALL SELECT NULL, NULL, ROW(name, reset_val)::text FROM pg_catalog.pg_settings \
     WHERE context IN ('user', 'backend', 'superuser-backend') OR name IN ('server_version', 'session_preload_libraries')) s (r, d, v) GROUP BY r, d";

async fn session_defaults(
    client: &tokio_postgres::Client,
) -> anyhow::Result<BTreeMap<Sessions, String>> {
    let mut digests = BTreeMap::new();
    for message in client.simple_query(SESSION_DEFAULTS_SQL).await? {
        if let tokio_postgres::SimpleQueryMessage::Row(row) = message {
            let text = |at: usize| anyhow::Ok(row.try_get(at)?.map(str::to_owned));
            let (role, database) = (text(0)?, text(1)?);
            digests.insert(Sessions { role, database }, text(2)?.unwrap_or_default());
        }
    }
    Ok(digests)
}

impl PrimaryFacts {
    /// The sessions that would begin with other settings now than they did `before`.
    pub fn changed_since<'a>(&'a self, before: &'a PrimaryFacts) -> impl Iterator<Item = Sessions> {
        let (now, then) = (&self.session_defaults, &before.session_defaults);
        let all = now.keys().chain(then.keys());
        all.filter(|it| now.get(it) != then.get(it)).cloned()
    }

    /// Asks through a session of [`ROLE`].
    pub async fn take(client: &tokio_postgres::Client) -> anyhow::Result<PrimaryFacts> {
        let query = format!(
            "SELECT pg_catalog.current_setting('server_version_num'), pg_catalog.current_setting('max_connections')::int - \
             (SELECT pg_catalog.sum(setting::int) FROM pg_catalog.pg_settings WHERE name IN ('reserved_connections', 'superuser_reserved_connections')), \
             EXISTS (SELECT FROM pg_catalog.pg_database, pg_catalog.aclexplode(datacl) g WHERE {IS_LOOKUP_DATABASE} AND g.grantee = r.oid), \
             (SELECT pg_catalog.json_object_agg(rolname, rolconnlimit) FROM pg_catalog.pg_roles \
              WHERE rolconnlimit > 0 AND rolcanlogin AND NOT rolsuper AND rolname ~ '^[A-Za-z0-9_.-]+$') \
             FROM pg_catalog.pg_roles r WHERE rolname = current_user"
        );
        for message in client.simple_query(&query).await? {
            if let tokio_postgres::SimpleQueryMessage::Row(row) = message {
                let number =
                    |at: usize| anyhow::Ok(row.try_get(at)?.unwrap_or_default().parse::<u32>()?);
                return Ok(PrimaryFacts {
                    version: PgVersion(number(0)?),
                    connections: number(1)?,
                    has_lookup_database: row.try_get(2)? == Some("t"),
                    role_limits: serde_json::from_str(row.try_get(3)?.unwrap_or("{}"))?,
                    session_defaults: session_defaults(client).await?,
                });
            }
        }
        anyhow::bail!("the role {ROLE} does not exist")
    }
}

/// Counts the server's connections. `pg_stat_activity` would hide from [`ROLE`] which processes are clients.
pub async fn count_connections(client: &tokio_postgres::Client) -> anyhow::Result<u32> {
    let query = "SELECT pg_catalog.sum(numbackends) FROM pg_catalog.pg_stat_database";
    for message in client.simple_query(query).await? {
        if let tokio_postgres::SimpleQueryMessage::Row(row) = message {
            return Ok(row.try_get(0)?.unwrap_or_default().parse()?);
        }
    }
    anyhow::bail!("the server has not counted its connections")
}

/// Creates or repairs the role, which may read the passwords in the agent's database and in its own. Returns `true` if anything had to be changed.
pub async fn provide_role(settings: &Settings, password: &Secret) -> Result<bool, SqlError> {
    let agents = session(settings, &settings.database).await?;
    let found =
        "SELECT rolpassword, NOT rolsuper FROM pg_catalog.pg_authid WHERE rolname = $1::text";
    let found = agents.query(found, &[&ROLE]).await?;
    let role = quote_identifier(ROLE);
    let mut can_log_in = false;
    if let Some(row) = found.first() {
        let stored: Option<&str> = row.try_get(0)?;
        // A stored password that cannot be compared is set again.
        let is_same = stored.and_then(|stored| is_password(stored, password.expose()));
        can_log_in = is_same == Some(true) && row.try_get(1)?;
    } else {
        // The database comes first, because only a missing role shows that the cluster is new to poolers.
        if !has_database(&agents, &format!("datname = '{ROLE}'")).await? {
            let create = format!("CREATE DATABASE {role} TEMPLATE template0 IS_TEMPLATE true");
            agents.execute(&create).await?;
        }
        let create =
            format!("BEGIN; SET LOCAL synchronous_commit = 'local'; CREATE ROLE {role}; COMMIT");
        agents.execute(&create).await?;
    }
    let mut has_granted = admit(&agents, &settings.database).await?;
    let is_open = format!("{IS_LOOKUP_DATABASE} AND datallowconn");
    if has_database(&agents, &is_open).await? {
        let lookups = session(settings, ROLE).await?;
        has_granted |= admit(&lookups, ROLE).await?;
        // Tools such as pg_dumpall fail unless they get into every database. The comment keeps this from undoing a user's own REVOKE.
        let is_new =
            format!("{is_open} AND pg_catalog.shobj_description(oid, 'pg_database') IS NULL");
        if has_database(&agents, &is_new).await? {
            let open = format!(
                "REVOKE ALL ON DATABASE {role} FROM PUBLIC; GRANT CONNECT ON DATABASE {role} TO PUBLIC; \
                 DO $$ BEGIN REVOKE CREATE ON SCHEMA public FROM PUBLIC; EXCEPTION WHEN invalid_schema_name THEN END $$; \
                 COMMENT ON DATABASE {role} IS 'Poolers look users up here'"
            );
            lookups.execute(&open).await?;
        }
    }
    // The login comes last, because a pooler chooses its database as soon as it gets in.
    if !can_log_in {
        create_role(agents.client(), ROLE, Some(password.expose()), ATTRIBUTES).await?;
    }
    Ok(has_granted || !can_log_in)
}

async fn has_database(session: &Session, condition: &str) -> Result<bool, SqlError> {
    let query = format!("SELECT FROM pg_catalog.pg_database WHERE {condition}");
    Ok(!session.query(&query, &[]).await?.is_empty())
}

/// Lets the role read the passwords in the session's database. Returns `true` if it could not before.
async fn admit(session: &Session, database: &str) -> Result<bool, SqlError> {
    let is_admitted = format!(
        "SELECT FROM pg_catalog.pg_roles r WHERE rolname = $1::text AND {MAY_CONNECT} \
         AND pg_catalog.has_column_privilege(rolname, 'pg_catalog.pg_authid', 'rolpassword', 'SELECT') AND NOT rolsuper"
    );
    if !session.query(&is_admitted, &[&ROLE]).await?.is_empty() {
        return Ok(false);
    }
    // The role needs its own right to connect, because that of PUBLIC is often revoked.
    let (role, database) = (quote_identifier(ROLE), quote_identifier(database));
    let grant = format!(
        "GRANT SELECT ({COLUMNS}) ON pg_catalog.pg_authid TO {role}; GRANT CONNECT ON DATABASE {database} TO {role}"
    );
    session.execute(&grant).await?;
    Ok(true)
}

/// Whether the role has this password.
pub async fn has_password(settings: &Settings, password: &Secret) -> Result<bool, SqlError> {
    let session = session(settings, &settings.database).await?;
    let stored = "SELECT rolpassword FROM pg_catalog.pg_authid WHERE rolname = $1::text";
    let stored = session.query(stored, &[&ROLE]).await?;
    let stored: Option<String> = stored.first().and_then(|row| row.try_get(0).ok());
    // A password that cannot be compared is taken to be this one.
    Ok(stored.is_some_and(|stored| is_password(&stored, password.expose()) != Some(false)))
}

/// The names of the standbys that are logged in to this server.
pub async fn standbys(settings: &Settings) -> Result<Vec<String>, SqlError> {
    let session = session(settings, &settings.database).await?;
    let names = session.simple("SELECT application_name FROM pg_catalog.pg_stat_replication");
    Ok(names.await?.into_iter().flatten().flatten().collect())
}

/// Whether a pooler is still using this server. Each pooler keeps a session of [`ROLE`] open, and closes it last when it
/// is paused. Ending sessions before then would end some that the pooler hands to its next client.
pub async fn is_connected(session: &Session) -> Result<bool, SqlError> {
    let own = "SELECT FROM pg_catalog.pg_stat_activity WHERE usename = $1::text LIMIT 1";
    Ok(!session.query(own, &[&ROLE]).await?.is_empty())
}

/// Whether the cluster is set up for poolers. Unlike their sessions, the role remains while they are paused.
pub(crate) async fn has_role(session: &Session) -> Result<bool, SqlError> {
    let role = "SELECT FROM pg_catalog.pg_roles WHERE rolname = $1::text";
    Ok(!session.query(role, &[&ROLE]).await?.is_empty())
}
