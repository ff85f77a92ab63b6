//! The sessions of a move on both of its sides, and the statements that its steps share.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::future::BoxFuture;
use futures_util::{SinkExt as _, StreamExt as _};
use howdah_config::import::Address;
use howdah_core::types::Lsn;
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::sql::{Session, SqlError, Target};
use howdah_postgres::{Credentials, Settings};

/// The beginning of the names of a move's slots and publications, and the name of its schema.
pub const PREFIX: &str = "howdah_move";

/// The database from which others are fenced. It does not move.
pub const CONTROL_DATABASE: &str = "template1";

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between two looks at something that clients are waiting for.
pub const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Makes both sides print and read a value alike, and makes row security an error instead of a filter. Commits are flushed, so that they are sent at
/// once, but wait for no standby. Keepalives end the session of a member whose host has died, and with it its slots and locks.
pub(crate) const SESSION_SQL: &str = "SET datestyle = iso; SET intervalstyle = postgres; SET extra_float_digits = 3; SET timezone = 'UTC'; SET bytea_output = hex; \
    SET lc_monetary = 'C'; SET xmloption = content; SET array_nulls = on; SET row_security = off; SET jit = off; SET synchronous_commit = local; \
    SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3; SET application_name = 'howdah move'";

/// A reason why the move cannot go on, however often it is tried.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Broken(pub String);

/// The source's address and login, for the agent's own sessions and for PostgreSQL's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    pub upstream: Upstream,
    pub credentials: Credentials,
    /// A database that the source has.
    pub first: String,
}

impl Source {
    /// # Errors
    /// The URL has no host, or an option that only libpq's own tools understand.
    pub fn new(address: &Address) -> anyhow::Result<Source> {
        let upstream = Upstream::from_url(&address.with(&[]));
        let mut upstream = upstream
            .ok()
            .context("the source's URL must name its host before the options")?;
        let first = upstream.dbname.take();
        let mut credentials = Credentials {
            username: Some(address.user().unwrap_or_else(|| "postgres".to_owned())),
            password: address.password.clone(),
            ..Credentials::default()
        };
        for (name, value) in address.options() {
            let place = match name.as_str() {
                "sslmode" => &mut credentials.sslmode,
                "sslcert" => &mut credentials.sslcert,
                "sslkey" => &mut credentials.sslkey,
                "sslrootcert" => &mut credentials.sslrootcert,
                "sslcrl" => &mut credentials.sslcrl,
                "sslcrldir" => &mut credentials.sslcrldir,
                "sslnegotiation" => &mut credentials.sslnegotiation,
                "channel_binding" => &mut credentials.channel_binding,
                // These are for PostgreSQL's tools. The agent has its own timeout, and always looks for the primary.
                "connect_timeout" | "target_session_attrs" => continue,
                _ => bail!("a move cannot use the option {name} of the source's URL; remove it"),
            };
            *place = Some(value);
        }
        Ok(Source {
            upstream,
            credentials,
            first: first.unwrap_or_else(|| "postgres".to_owned()),
        })
    }

    pub fn target(&self, database: &str) -> Target {
        Target::remote(&self.upstream, database, &self.credentials)
            .named("howdah move")
            .connect_limit(CONNECT_TIMEOUT)
            .statement_limit(None)
            .writable()
    }

    /// Whether a PostgreSQL server answers at any of the addresses, if only to refuse.
    pub async fn answers(&self) -> bool {
        self.target(CONTROL_DATABASE).answers(PROBE_TIMEOUT).await
    }

    /// Opens a session at the source. Its statements have no time limit.
    ///
    /// # Errors
    /// The source cannot be reached, or refuses the login.
    pub async fn session(&self, database: &str) -> anyhow::Result<Session> {
        let session = prepared(self.target(database)).await;
        session.with_context(|| format!("connect to the source's database {database}"))
    }
}

/// Opens a session of the local superuser, for which no ordinary trigger fires.
pub async fn local(settings: &Settings, database: &str) -> anyhow::Result<Session> {
    let target = Target::local(settings)
        .database(database)
        .named("howdah move");
    let session = prepared(target.statement_limit(None)).await;
    let session = session.with_context(|| format!("connect to the database {database}"))?;
    session
        .execute("SET session_replication_role = replica")
        .await?;
    Ok(session)
}

/// Connects on the heap, because the future is large and would otherwise be part of every caller's.
pub(crate) fn prepared(target: Target) -> BoxFuture<'static, Result<Session, SqlError>> {
    Box::pin(async move {
        let session = target.connect().await?;
        session.execute(SESSION_SQL).await?;
        Ok(session)
    })
}

/// Returns the first column of a query's rows.
pub async fn texts(session: &Session, query: &str) -> Result<Vec<String>, SqlError> {
    let rows = session.simple(query).await?.into_iter();
    Ok(rows
        .filter_map(|row| row.into_iter().next().flatten())
        .collect())
}

/// Returns the WAL position that a query selects, or zero if it selects none.
pub async fn position(session: &Session, query: &str) -> anyhow::Result<Lsn> {
    let found = texts(session, query).await?;
    Ok(found.first().map_or(Ok(Lsn::ZERO), |it| it.parse())?)
}

/// Writes a record to the source's WAL, and returns its position. All commits that were acknowledged before lie before it.
pub(crate) async fn emit_marker(source: &Session) -> anyhow::Result<Lsn> {
    position(
        source,
        "SELECT pg_logical_emit_message(true, 'howdah_move', ''::text)",
    )
    .await
}

/// Waits until the position that `query` selects has reached `wanted`. The caller limits the wait.
pub async fn await_position(session: &Session, query: &str, wanted: Lsn) -> anyhow::Result<()> {
    let mut pause = POLL_INTERVAL;
    while position(session, query).await? < wanted {
        tokio::time::sleep(pause).await;
        pause = (pause + pause / 16).min(POLL_INTERVAL * 40);
    }
    Ok(())
}

/// Copies `origin`, a table or a query in parentheses, into `table`. A table may have a list of columns. Both databases must have the same encoding.
pub(crate) async fn pipe(
    from: &Session,
    origin: &str,
    to: &Session,
    table: &str,
) -> Result<(), SqlError> {
    let encoding = texts(to, "SHOW server_encoding").await?.concat();
    let (out, into) = (
        format!("COPY {origin} TO STDOUT (ENCODING '{encoding}')"),
        format!("COPY {table} FROM STDIN (ENCODING '{encoding}')"),
    );
    let mut rows = pin!(from.client().copy_out(&out).await?);
    let mut sink = pin!(to.client().copy_in(&into).await?);
    while let Some(row) = rows.next().await {
        sink.feed(row?).await?;
    }
    sink.finish().await?;
    Ok(())
}

/// Ends the local sessions whose locks keep another waiting, other than the move's own. Until the cutover they can only be trying the copy out.
pub(crate) async fn evict_blockers(local: &Session) -> Result<(), SqlError> {
    let end = "SELECT pid, pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE application_name <> 'howdah move' AND backend_type IN ('client backend', 'autovacuum worker')
        AND pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE wait_event_type = 'Lock')";
    for pid in texts(local, end).await? {
        tracing::info!(
            "move: the session {pid} on the copy is ended, because its locks are in the way"
        );
    }
    Ok(())
}

tokio::task_local! {
    /// Whether the user has asked for whole lists.
    pub static LISTS_ALL: bool;
}

/// Joins names for a message: only a few, unless [`LISTS_ALL`] is set.
#[must_use]
pub fn listed(names: &[String]) -> String {
    const SHOWN: usize = 10;
    match names.split_at_checked(SHOWN) {
        Some((shown, rest)) if !rest.is_empty() && LISTS_ALL.try_with(|it| *it) != Ok(true) => {
            format!(
                "{} and {} more (--all lists them)",
                shown.join(", "),
                rest.len()
            )
        }
        Some(_) | None => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_has_a_login_and_tls_settings_of_its_own() {
        let source = |url: &str| Source::new(&Address::parse(url).unwrap());
        let found =
            source("postgresql://a%40b:secret@old:5433/shop?sslmode=verify-full&sslrootcert=%2Fca")
                .unwrap();
        assert_eq!(
            (&*found.upstream.host, &*found.upstream.port, &*found.first),
            ("old", "5433", "shop")
        );
        assert_eq!(found.credentials.username.as_deref(), Some("a@b"));
        assert_eq!(found.credentials.sslrootcert.as_deref(), Some("/ca"));
        let bound = source("postgresql://old?channel_binding=require").unwrap();
        assert_eq!(
            bound.credentials.channel_binding.as_deref(),
            Some("require")
        );
        let refused = source("postgresql://old?hostaddr=10.0.0.1").unwrap_err();
        assert!(refused.to_string().contains("hostaddr"), "{refused}");
    }
}
