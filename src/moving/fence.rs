//! The fence that stops all writes to the source's databases: `ALLOW_CONNECTIONS false`, and the end of their sessions. It is the only one that holds
//! against superusers, and that a database's owner may set.

use anyhow::{Context as _, bail};
use howdah_postgres::sql::{Session, SqlError, quote_identifier, quote_literal};

use super::{
    CONTROL_DATABASE, POLL_INTERVAL, Source, listed, publication, relations, slots, texts,
};

/// The first half of the advisory lock's key.
const LOCK_CLASS: i32 = 0x686f_7764;

/// The condition that the session `a` could write. Autovacuum has no user. A replication connection can run SQL, so only a move's own stream is
/// spared. The scheduler of `pg_cron` needs a new session for each job; few logins may see its type, and its user is the first superuser.
pub(super) const MAY_WRITE: &str = "usesysid IS NOT NULL
    AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = a.pid AND starts_with(slot_name, 'howdah_move') AND usename = session_user)
    AND NOT coalesce(backend_type = 'pg_cron launcher', usesysid = 10 AND application_name = 'pg_cron scheduler')";

/// The sessions that could write to the databases `$1`, except those of the process IDs `$2`.
fn sessions_sql() -> String {
    format!(
        "FROM pg_stat_activity a WHERE datname = ANY ($1::text[]) AND pid <> ALL ($2::int[]) AND {MAY_WRITE}"
    )
}

/// The only session through which this move changes the fence (see [`howdah_core::moving`]).
pub struct Control(Session);

impl Control {
    /// Takes the move's lock at the source, and ends the session that holds it. The caller limits the wait.
    pub async fn take(source: &Source, name: &str) -> anyhow::Result<Control> {
        let session = source.session(CONTROL_DATABASE).await?;
        let key = format!("hashtext('{name}') & 2147483647");
        let take = format!("SELECT 1 WHERE pg_try_advisory_lock({LOCK_CLASS}, {key})");
        let free = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory' AND classid = {LOCK_CLASS} AND objid = ({key})::oid AND objsubid = 2"
        );
        while texts(&session, &take).await?.is_empty() {
            session.execute(&free).await?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // A failover of the source must not lose the fence.
        session.execute("SET synchronous_commit = on").await?;
        Ok(Control(session))
    }

    /// Whether the source's address leads to the server of `local`, as it does once the lost source's name has been given to this cluster.
    pub async fn leads_to(&self, local: &Session) -> Result<bool, SqlError> {
        let started = "SELECT pg_postmaster_start_time()";
        Ok(texts(&self.0, started).await? == texts(local, started).await?)
    }

    /// Closes the databases, and returns when only the sessions with the process IDs `spared` are left. The caller limits the wait.
    ///
    /// # Errors
    /// A session cannot be ended, or a prepared transaction could still commit. The fence may stand.
    pub async fn fence(&self, databases: &[String], spared: &[i32]) -> anyhow::Result<()> {
        const LOGINS: &str = "SELECT virtualtransaction FROM pg_locks JOIN pg_database d ON d.oid = objid
            WHERE locktype = 'object' AND classid = 'pg_database'::regclass AND datname = ANY ($1::text[])";

        let Control(session) = self;
        allow_connections(session, databases, false).await?;
        // A login that has passed the check holds a lock on its database until it shows as a session.
        let logins = async || -> Result<Vec<String>, SqlError> {
            let rows = session.query(LOGINS, &[&databases]).await?;
            Ok(rows.iter().map(|row| row.get(0)).collect())
        };
        let mut earlier = logins().await?;
        let end = format!("SELECT pg_terminate_backend(pid) {}", sessions_sql());
        loop {
            let ended = session.query(&end, &[&databases, &spared]).await;
            if ended.context("end the source's sessions")?.is_empty() && earlier.is_empty() {
                return refuse_prepared(session, databases).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let present = logins().await?;
            earlier.retain(|it| present.contains(it));
        }
    }

    /// The databases that admit sessions, other than PostgreSQL's own.
    pub(crate) async fn open_databases(&self) -> Result<Vec<String>, SqlError> {
        let open = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 AND datname NOT IN ('template0', 'template1', 'postgres')";
        texts(&self.0, open).await
    }

    /// # Errors
    /// A database is open that [`all_databases`] would have listed.
    pub(crate) async fn refuse_open(&self) -> anyhow::Result<()> {
        let open = self.open_databases().await?;
        anyhow::ensure!(
            open.is_empty(),
            "these databases were created at the source during the cutover: {}; try again",
            listed(&open)
        );
        Ok(())
    }

    /// # Errors
    /// A statement fails.
    pub async fn lift(&self, databases: &[String]) -> Result<(), SqlError> {
        allow_connections(&self.0, databases, true).await
    }
}

/// Opens or closes those of the databases that exist, in one transaction.
pub(crate) async fn allow_connections(
    session: &Session,
    databases: &[String],
    allows: bool,
) -> Result<(), SqlError> {
    let differing = "SELECT datname::text FROM pg_database WHERE datname = ANY ($1::text[]) AND datallowconn <> $2";
    let rows = session.query(differing, &[&databases, &allows]).await?;
    let statement = |name| {
        format!(
            "ALTER DATABASE {} ALLOW_CONNECTIONS {allows};",
            quote_identifier(name)
        )
    };
    session
        .execute(
            &rows
                .iter()
                .map(|row| statement(row.get(0)))
                .collect::<String>(),
        )
        .await
}

async fn refuse_prepared(session: &Session, databases: &[String]) -> anyhow::Result<()> {
    let prepared = "SELECT gid FROM pg_prepared_xacts WHERE database = ANY ($1::text[])";
    let prepared: Vec<String> = session
        .query(prepared, &[&databases])
        .await?
        .iter()
        .map(|row| row.get(0))
        .collect();
    if !prepared.is_empty() {
        bail!(
            "the source has prepared transactions: {}; commit them or roll them back",
            listed(&prepared)
        );
    }
    Ok(())
}

/// Selects the users of the sessions that this login may not end, given the condition `FROM … WHERE …` on them.
pub(super) fn unendable_sql(sessions: &str) -> String {
    format!(
        "SELECT DISTINCT usename::text {sessions} AND current_setting('is_superuser') = 'off' AND ((SELECT rolsuper FROM pg_roles WHERE oid = a.usesysid)
            OR NOT (pg_has_role(a.usesysid, 'USAGE') OR pg_has_role('pg_signal_backend', 'USAGE')))"
    )
}

/// Fails if a fence would have to be given up, before any client notices it.
///
/// # Errors
/// Names what is in the way.
pub async fn check(source: &Session, databases: &[String]) -> anyhow::Result<()> {
    let rows = source
        .query(
            &unendable_sql(&sessions_sql()),
            &[&databases, &Vec::<i32>::new()],
        )
        .await?;
    let users: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    if !users.is_empty() {
        bail!(
            "the source has sessions that the move's login may not end, of {}; close them first",
            listed(&users)
        );
    }
    refuse_prepared(source, databases).await
}

/// Lists the databases that a physical move has to fence. `postgres` is spared while it is empty, because the source's own agent may need it.
pub(crate) async fn all_databases(source: &Source) -> anyhow::Result<Vec<String>> {
    let session = source.session("postgres").await?;
    let query = format!(
        "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 AND datname NOT IN ('template0', 'template1')
            AND (datname <> 'postgres' OR EXISTS ({})) ORDER BY 1",
        relations::has_contents_sql()
    );
    Ok(texts(&session, &query).await?)
}

/// Gives the members of a standby cluster a role of their own, which they cannot create in the copy. It has no password at the source.
pub async fn provide_role(
    source: &Session,
    role: &str,
    attribute: &str,
    name: &str,
) -> Result<(), SqlError> {
    let there = "SELECT FROM pg_roles WHERE rolname = $1::text";
    if !source.query(there, &[&role]).await?.is_empty() {
        return Ok(());
    }
    let role = quote_identifier(role);
    source
        .execute(&format!(
            "CREATE ROLE {role} LOGIN {attribute}; COMMENT ON ROLE {role} IS '{name}'"
        ))
        .await
}

/// Removes the mark of [`provide_role`] in the promoted copy, where the role is to stay.
pub(crate) async fn adopt_role(local: &Session) -> Result<(), SqlError> {
    let marked = "SELECT format('COMMENT ON ROLE %I IS NULL;', rolname) FROM pg_roles WHERE starts_with(shobj_description(oid, 'pg_authid'), 'howdah_move')";
    local.execute(&texts(local, marked).await?.concat()).await
}

/// Takes the objects of the moves whose names begin with `prefix` off the source. `open` are sessions in databases that may be fenced. Returns the
/// closed databases that could not be looked at.
///
/// # Errors
/// A statement fails. The call can be repeated.
pub async fn clean(
    source: &Source,
    prefix: &str,
    open: &[(&str, &Session)],
) -> anyhow::Result<Vec<String>> {
    let control = source.session(CONTROL_DATABASE).await?;
    slots::remove(&control, prefix).await?;
    let roles = format!(
        "SELECT format('DROP ROLE %I', rolname) FROM pg_roles WHERE starts_with(shobj_description(oid, 'pg_authid'), {})",
        quote_literal(prefix)
    );
    for statement in texts(&control, &roles).await? {
        control.execute(&statement).await?;
    }
    let databases = "SELECT datname::text, datallowconn FROM pg_database
        WHERE pg_has_role(datdba, 'USAGE') AND datconnlimit <> -2 AND datname NOT IN ('template0', 'template1') ORDER BY 1";
    let databases = control.query(databases, &[]).await?;
    // A session in the template keeps others from creating a database.
    drop(control);
    let mut closed = Vec::new();
    for row in databases {
        let database: String = row.get(0);
        let own;
        let session = match open
            .iter()
            .find(|(name, session)| *name == database && !session.is_closed())
        {
            Some((_, session)) => *session,
            None if row.get(1) => match super::prepared(source.target(&database)).await {
                // The move was never let into this database.
                Err(error) if error.is_refusal() => continue,
                session => {
                    own = session
                        .with_context(|| format!("connect to the source's database {database}"))?;
                    &own
                }
            },
            None => {
                closed.push(database);
                continue;
            }
        };
        publication::remove(session, prefix).await?;
        super::late::remove_stash(session, prefix).await?;
    }
    Ok(closed)
}
