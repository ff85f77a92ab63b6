//! An open connection, and a few one-line statements.

use std::time::Duration;

use futures_util::future::BoxFuture;
use howdah_core::types::history::{HistoryEntry, parse_history};
use howdah_core::types::{Lsn, PgVersion, SystemId, Timeline};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row, SimpleQueryMessage};

use super::error::SqlError;
use crate::protocol::wire::Stream;

pub struct Session {
    /// Why the server refused the configured address, if this session uses the fallback.
    pub(super) refused: Option<SqlError>,
    /// The session is in `template1`, where it makes CREATE DATABASE wait, so it must not be kept.
    pub is_stopgap: bool,
    pub(super) client: Client,
    /// The version that a server before 10 has announced. Such a server knows no `SHOW` on a replication connection.
    pub(super) before_ten: Option<PgVersion>,
    pub(super) driver: JoinHandle<()>,
    /// Tells the driver when this is dropped.
    pub(super) _alive: oneshot::Sender<()>,
    /// The client-side timeout for an answer.
    pub(super) limit: Option<Duration>,
    /// Receives a replication connection once the driver has ended.
    pub(super) stream_after_driver: Option<oneshot::Receiver<Box<dyn Stream>>>,
}

/// Reads a version such as `9.6.3`.
pub(super) fn version_before_ten(announced: &str) -> Option<PgVersion> {
    let mut numbers = announced
        .strip_prefix("9.")?
        .split(|c: char| !c.is_ascii_digit());
    let mut next = || numbers.next()?.parse::<u8>().ok().map(u32::from);
    Some(PgVersion(90_000 + next()? * 100 + next().unwrap_or(0)))
}

/// What `IDENTIFY_SYSTEM` answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SystemIdentity {
    /// The database system identifier.
    pub system_id: SystemId,
    /// The current timeline. On a standby, the one that it replays.
    pub timeline: Timeline,
    /// The flush position. On a standby, the position that it has received.
    pub position: Lsn,
}

impl Session {
    /// Ends the driver and returns the connection, which must be an idle replication connection.
    pub(crate) async fn into_stream(mut self) -> Result<Box<dyn Stream>, SqlError> {
        self.driver.abort();
        let stream = match self.stream_after_driver.take() {
            Some(stream) => stream.await.ok(),
            None => None,
        };
        stream
            .ok_or_else(|| SqlError::Unexpected("this is not a replication connection".to_owned()))
    }

    /// The driver's client, for operations that have no method here.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Why the server refused the configured address, if this session uses the fallback.
    #[must_use]
    pub fn refused(&self) -> Option<&SqlError> {
        self.refused.as_ref()
    }

    /// Whether the connection is known to be closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    async fn limited<T>(
        &self,
        what: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, SqlError> {
        match self.limit {
            None => Ok(what.await?),
            Some(limit) => match tokio::time::timeout(limit, what).await {
                Ok(result) => Ok(result?),
                Err(_) => Err(SqlError::Timeout("query")),
            },
        }
    }

    /// Runs one statement with parameters and returns its rows.
    pub fn query<'a>(
        &'a self,
        statement: &'a str,
        parameters: &'a [&(dyn ToSql + Sync)],
    ) -> BoxFuture<'a, Result<Vec<Row>, SqlError>> {
        Box::pin(self.limited(self.client.query(statement, parameters)))
    }

    /// Runs one statement and returns its only row.
    ///
    /// # Errors
    /// Fails like [`Session::query`], and also if the result does not have exactly one row.
    pub fn query_one<'a>(
        &'a self,
        statement: &'a str,
        parameters: &'a [&(dyn ToSql + Sync)],
    ) -> BoxFuture<'a, Result<Row, SqlError>> {
        Box::pin(self.limited(self.client.query_one(statement, parameters)))
    }

    /// Runs statements without parameters and returns their rows as text. A replication connection supports only this simple query protocol.
    pub fn simple<'a>(
        &'a self,
        statements: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Vec<Option<String>>>, SqlError>> {
        Box::pin(async move {
            let messages = self.limited(self.client.simple_query(statements)).await?;
            let rows = messages.into_iter().filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(
                    (0..row.len())
                        .map(|n| row.try_get(n).ok().flatten().map(str::to_owned))
                        .collect(),
                ),
                _ => None,
            });
            Ok(rows.collect())
        })
    }

    /// Runs statements without looking at their rows.
    pub fn execute<'a>(&'a self, statements: &'a str) -> BoxFuture<'a, Result<(), SqlError>> {
        Box::pin(self.limited(self.client.batch_execute(statements)))
    }

    /// The server's version.
    ///
    /// # Errors
    /// The query fails, or its result is not a version number.
    pub async fn version(&self) -> Result<PgVersion, SqlError> {
        if let Some(version) = self.before_ten {
            return Ok(version);
        }
        let text = self.single("SHOW server_version_num").await?;
        text.parse()
            .map(PgVersion)
            .map_err(|_| SqlError::Unexpected(text))
    }

    /// Whether the server is in recovery.
    pub async fn is_in_recovery(&self) -> Result<bool, SqlError> {
        Ok(self.single("SELECT pg_catalog.pg_is_in_recovery()").await? == "t")
    }

    /// Whether the server is in recovery, for a replication connection, which cannot call functions. Requires PostgreSQL 14 or later.
    pub(crate) async fn replicates_in_recovery(&self) -> Result<bool, SqlError> {
        Ok(self.single("SHOW in_hot_standby").await? == "on")
    }

    /// The server's system identifier, or `None` if the function for it is missing (before 9.6) or this role may not call it.
    ///
    /// # Errors
    /// The query fails for another reason.
    pub async fn system_id(&self) -> Result<Option<SystemId>, SqlError> {
        if self
            .before_ten
            .is_some_and(|version| version < PgVersion(90_600))
        {
            return Ok(None);
        }
        let asked = self
            .single("SELECT system_identifier FROM pg_catalog.pg_control_system()")
            .await;
        match asked {
            Ok(text) => Ok(text.parse().ok()),
            Err(error) if matches!(error.code(), Some("42883" | "42501")) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn single(&self, statement: &str) -> Result<String, SqlError> {
        self.simple(statement)
            .await?
            .into_iter()
            .next()
            .and_then(|row| row.into_iter().next().flatten())
            .ok_or_else(|| SqlError::Unexpected(format!("{statement}: no value")))
    }

    /// Runs `CHECKPOINT`, for which the session should have no statement limit. From 19 on, unlogged relations are flushed too.
    pub async fn checkpoint(&self, version: PgVersion) -> Result<(), SqlError> {
        let statement = if version.at_least(19) {
            "CHECKPOINT (FLUSH_UNLOGGED)"
        } else {
            "CHECKPOINT"
        };
        self.execute(statement).await
    }

    /// Ends every client backend except this one. Returns how many were signalled.
    pub async fn terminate_clients(&self) -> Result<usize, SqlError> {
        let statement = &format!(
            "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity WHERE {}",
            other_clients(self.version().await?)
        );
        Ok(self.simple(statement).await?.len())
    }

    /// `IDENTIFY_SYSTEM`, on a replication connection.
    ///
    /// # Errors
    /// The command fails, or its result cannot be parsed.
    pub async fn identify_system(&self) -> Result<SystemIdentity, SqlError> {
        let rows = self.simple("IDENTIFY_SYSTEM").await?;
        let row = rows.first().map(Vec::as_slice);
        let parsed = match row {
            Some([Some(system_id), Some(timeline), Some(position), ..]) => (|| {
                Some(SystemIdentity {
                    system_id: system_id.parse().ok()?,
                    timeline: Timeline(timeline.parse().ok()?),
                    position: position.parse().ok()?,
                })
            })(),
            _ => None,
        };
        parsed.ok_or_else(|| SqlError::Unexpected(format!("IDENTIFY_SYSTEM: {row:?}")))
    }

    /// `TIMELINE_HISTORY`, on a replication connection: the ancestors of a timeline, oldest first.
    ///
    /// # Errors
    /// The command fails, for example because the server does not have the history file (SQLSTATE 58P01).
    pub async fn timeline_history(
        &self,
        timeline: Timeline,
    ) -> Result<Vec<HistoryEntry>, SqlError> {
        // The first timeline has no ancestors and no history file. Asking for it would leave an error in the server's log.
        if timeline <= Timeline(1) {
            return Ok(Vec::new());
        }
        let rows = self.simple(&format!("TIMELINE_HISTORY {timeline}")).await?;
        let content = rows
            .into_iter()
            .next()
            .and_then(|row| row.into_iter().nth(1).flatten());
        let content = content
            .ok_or_else(|| SqlError::Unexpected("TIMELINE_HISTORY: no content".to_owned()))?;
        parse_history(&content).map_err(|error| SqlError::Unexpected(error.to_string()))
    }
}

/// The condition for the rows of `pg_stat_activity` that are other clients' sessions. It reads no query text, which may be in any encoding.
pub(crate) fn other_clients(version: PgVersion) -> String {
    // Before PostgreSQL 10 the view has no `backend_type`, and shows workers and WAL senders as sessions.
    let kind = match version.at_least(10) {
        true => "backend_type = 'client backend'",
        false => {
            "pg_catalog.left(query, 12) <> 'autovacuum: ' AND pid NOT IN (SELECT pid FROM pg_catalog.pg_stat_replication)"
        }
    };
    format!("{kind} AND pid <> pg_catalog.pg_backend_pid()")
}

/// An expression for the seconds that have passed since `time`.
pub(crate) fn age_sql(time: &str) -> String {
    format!("abs(extract(epoch FROM clock_timestamp() - {time}))::float8")
}
